//! Verifies the local certificate as a remote side would, assuming that both trust the same CA
//! file.

use std::time::Duration;

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ParsedCertificate;

use super::defect::Defect;
use super::files::Loaded;

/// Returns the certificate's defects at `now` (Unix seconds). The certificate is always checked for
/// use by a client. If `host` is given, it is also checked for use by a server.
///
/// The dates, roles and host name are checked separately, because a rustls verifier stops at the
/// first defect. With a single check, an old defect could hide a new one in a renewed certificate.
pub(super) fn defects(loaded: &Loaded, host: Option<&str>, mut now: u64) -> Vec<Defect> {
    let Some((leaf, intermediates)) = loaded.chain.split_first() else {
        return vec![Defect::Malformed];
    };
    let parsed = match ParsedCertificate::try_from(leaf) {
        Ok(parsed) => parsed,
        Err(error) => return vec![error.into()],
    };
    let mut defects = Vec::new();
    // If the certificate has expired or is not yet valid, record that defect. Then move `now` into
    // the validity period, so that the other checks can find further defects.
    if let Some(lifetime) = loaded.lifetimes.first() {
        if now > lifetime.not_after {
            now = lifetime.not_after;
            defects.push(Defect::Expired(now));
        } else if now < lifetime.not_before {
            now = lifetime.not_before;
            defects.push(Defect::NotYetValid(now));
        }
    }
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    let as_client = loaded.verifier.verify_client_cert(leaf, intermediates, now);
    defects.extend(as_client.err().map(Defect::from));
    if let Some(host) = host {
        let provider = loaded.configs.client.crypto_provider();
        let algorithms = provider.signature_verification_algorithms.all;
        let as_server = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &loaded.roots,
            intermediates,
            now,
            algorithms,
        );
        defects.extend(as_server.err().map(Defect::from));
        let name = ServerName::try_from(host);
        if !name.is_ok_and(|name| verify_server_name(&parsed, &name).is_ok()) {
            defects.push(Defect::WrongName(host.to_owned()));
        }
    }
    // Remove duplicates, because a broken chain fails both the client and the server check.
    defects.dedup();
    defects
}
