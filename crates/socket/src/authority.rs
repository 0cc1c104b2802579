//! A certificate authority for single-machine clusters and for tests.
//!
//! Its key is never written to disk, so no further certificates can be signed later.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

pub use rcgen::Error;

use crate::CertificateFiles;

/// A certificate authority with a self-signed certificate.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The authority's certificate in PEM form.
    pub pem: String,
}

/// A certificate with its private key, both in PEM form.
pub struct Signed {
    /// The certificate.
    pub certificate: String,
    /// The certificate's private key.
    pub key: String,
}

impl Authority {
    /// Creates an authority with this name and a new key.
    ///
    /// # Errors
    /// The key cannot be generated, because no source of randomness is available.
    pub fn new(name: &str) -> Result<Self, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Authority {
            issuer: Issuer::new(params, key),
            pem,
        })
    }

    /// Signs a certificate that both servers and clients can use. It is valid for `hosts`, which
    /// are names or IP addresses, and expires on 1 January of `last_year`.
    ///
    /// # Errors
    /// A host name is invalid.
    pub fn sign(&self, name: &str, hosts: &[&str], last_year: i32) -> Result<Signed, Error> {
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate()?;
        Ok(Signed {
            certificate: params.signed_by(&key, &self.issuer)?.pem(),
            key: key.serialize_pem(),
        })
    }
}

impl Signed {
    /// Writes the CA certificate, this certificate and its key into `dir`, which is created if
    /// necessary.
    ///
    /// # Errors
    /// The directory or a file cannot be written.
    pub fn write(&self, authority: &Authority, dir: &Path) -> io::Result<CertificateFiles> {
        std::fs::create_dir_all(dir)?;
        let files = CertificateFiles::in_dir(dir);
        std::fs::write(&files.ca, &authority.pem)?;
        std::fs::write(&files.certificate, &self.certificate)?;
        std::fs::write(&files.key, "")?;
        std::fs::set_permissions(&files.key, Permissions::from_mode(0o600))?;
        std::fs::write(&files.key, &self.key)?;
        Ok(files)
    }
}

impl CertificateFiles {
    /// Returns the paths that [`Signed::write`] uses in `dir`.
    #[must_use]
    pub fn in_dir(dir: &Path) -> Self {
        CertificateFiles {
            ca: dir.join("ca.pem"),
            certificate: dir.join("cert.pem"),
            key: dir.join("key.pem"),
        }
    }
}
