//! A server's second certificate, which browsers and hosted functions trust without the cluster's CA.

use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::files::Loaded;

/// Chooses the public certificate for the host names that only it has. Nodes and their clients
/// trust only the cluster's CA, so all other names must keep the node's own certificate.
#[derive(Debug)]
struct ByName {
    own: Arc<CertifiedKey>,
    public: Arc<CertifiedKey>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default();
        let is_public = names(&self.public, host) && !names(&self.own, host);
        Some(if is_public { &self.public } else { &self.own }.clone())
    }
}

fn names(key: &CertifiedKey, host: &str) -> bool {
    let leaf = key.end_entity_cert().and_then(ParsedCertificate::try_from);
    (leaf.ok().zip(ServerName::try_from(host).ok()))
        .is_some_and(|(leaf, host)| verify_server_name(&leaf, &host).is_ok())
}

impl Loaded {
    /// Adds the certificate of `public` to those that the server presents, and watches its expiry.
    pub(super) fn add_public(&mut self, public: Loaded) {
        let server = Arc::make_mut(&mut self.configs.server);
        server.cert_resolver = Arc::new(ByName {
            own: self.key.clone(),
            public: public.key,
        });
        self.lifetimes.extend(public.lifetimes);
    }
}
