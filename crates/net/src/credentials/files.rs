//! Loads certificate files into TLS configurations.
//!
//! Servers request a client certificate, but also accept connections without one. The code that
//! uses this crate must limit what such connections may access. Clients present their certificate
//! and verify the server's host name.
//!
//! Session resumption is disabled, because a resumed session could outlive its certificate.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::defect::Defect;
use super::expiry::{Lifetime, lifetimes};

const UNSUPPORTED_KEY: &str = "the key is malformed or of an unsupported type, such as secp256k1 \
    (use ECDSA P-256, P-384 or P-521, Ed25519, or RSA with 2048 to 8192 bits)";

/// Paths of the PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The CA certificates that are trusted to sign remote certificates.
    pub ca: PathBuf,
    /// The local certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The local certificate's private key, without a password.
    pub key: PathBuf,
}

/// Why certificates cannot be used. Each message is one line that names the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    /// A file cannot be read.
    #[error("cannot read {path}: {reason}")]
    Unreadable {
        /// Path of the file.
        path: String,
        /// The operating system's error message.
        reason: String,
    },
    /// A file lacks the expected PEM section.
    #[error("{path} contains no {wanted} in PEM format")]
    Missing {
        /// Path of the file.
        path: String,
        /// The kind of content that was expected.
        wanted: &'static str,
    },
    /// A certificate or key is invalid, or the two do not match.
    #[error("{path} cannot be used: {reason}")]
    Unusable {
        /// Path of the file.
        path: String,
        /// Why the file cannot be used.
        reason: String,
    },
}

/// The contents of the files.
pub(super) struct Loaded {
    pub(super) configs: Configs,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: Arc<CertifiedKey>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    pub(super) lifetimes: Vec<Lifetime>,
}

/// The TLS configurations for accepting and for opening connections.
#[derive(Clone)]
pub(crate) struct Configs {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
}

/// The inode, modification time and size of each file, used to detect changes. `None` for a missing
/// file.
pub(super) type Stamps = [Option<(u64, i64, i64, u64)>; 3];

impl CertificateFiles {
    pub(super) fn stamps(&self) -> Stamps {
        [&self.ca, &self.certificate, &self.key].map(|path| {
            let found = std::fs::metadata(path).ok()?;
            Some((found.ino(), found.mtime(), found.mtime_nsec(), found.len()))
        })
    }

    pub(super) fn load(&self) -> Result<Loaded, CredentialsError> {
        let authorities = certificates(&self.ca)?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots
                .add(authority.clone())
                .map_err(|error| unusable(&self.ca, &Defect::from(error)))?;
        }
        let roots = Arc::new(roots);
        let chain = certificates(&self.certificate)?;
        let key = private_key(&self.key)?;
        let provider = Arc::new(default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .allow_unauthenticated()
            .build()
            .map_err(|error| unusable(&self.ca, &error))?;
        // Validate the key on its own first, so that an error names the key file and not the
        // certificate file.
        let signer = provider
            .key_provider
            .load_private_key(key.clone_key())
            .map_err(|_| unusable(&self.key, &UNSUPPORTED_KEY))?;
        let certificate_error = |error| match error {
            rustls::Error::InconsistentKeys(_) => {
                let reason = format!("it does not match the key in {}", self.key.display());
                unusable(&self.certificate, &reason)
            }
            error => unusable(&self.certificate, &Defect::from(error)),
        };
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(certificate_error)?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(certificate_error)?;
        // gRPC clients close the connection unless ALPN negotiates a protocol.
        server.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(certificate_error)?
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(chain.clone(), key)
            .map_err(certificate_error)?;
        client.alpn_protocols = vec![b"h2".to_vec()];
        client.resumption = Resumption::disabled();
        let configs = Configs {
            server: Arc::new(server),
            client: Arc::new(client),
        };
        Ok(Loaded {
            lifetimes: lifetimes((&self.certificate, &chain), (&self.ca, &authorities)),
            key: Arc::new(CertifiedKey::new(chain.clone(), signer)),
            configs,
            chain,
            roots,
            verifier,
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    std::fs::read(path).map_err(|error| CredentialsError::Unreadable {
        path: path.display().to_string(),
        reason: one_line(&error),
    })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(&read(path)?)
        .collect::<Result<_, _>>()
        .unwrap_or_default();
    if found.is_empty() {
        return Err(missing(path, "certificate"));
    }
    Ok(found)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, CredentialsError> {
    PrivateKeyDer::from_pem_slice(&read(path)?)
        .map_err(|_| missing(path, "private key without a password"))
}

pub(super) fn unusable(path: &Path, reason: &dyn fmt::Display) -> CredentialsError {
    CredentialsError::Unusable {
        path: path.display().to_string(),
        reason: one_line(reason),
    }
}

fn missing(path: &Path, wanted: &'static str) -> CredentialsError {
    CredentialsError::Missing {
        path: path.display().to_string(),
        wanted,
    }
}

fn one_line(error: &dyn fmt::Display) -> String {
    error.to_string().replace(char::is_control, " ")
}
