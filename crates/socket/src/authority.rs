//! An authority that signs certificates, for clusters on one machine and for tests.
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

/// Signs certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate in PEM form.
    pub pem: String,
}

/// A certificate with its private key, both in PEM form.
pub struct Signed {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

impl Authority {
    /// A new one, of this name.
    ///
    /// # Errors
    /// There is no randomness.
    pub fn new(name: &str) -> Result<Self, Error> {
        let mut own = CertificateParams::default();
        own.distinguished_name.push(DnType::CommonName, name);
        own.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        own.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let pem = own.self_signed(&key)?.pem();
        Ok(Authority {
            issuer: Issuer::new(own, key),
            pem,
        })
    }

    /// Signs a certificate for servers and clients that are reached by `hosts`, names or IP
    /// addresses. `last_year`: it expires with this one's beginning.
    ///
    /// # Errors
    /// A host that is none.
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
    /// Writes the three files of one side into a folder, which is made.
    ///
    /// # Errors
    /// What the system says.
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
    /// Under the names that [`Signed::write`] gives them.
    #[must_use]
    pub fn in_dir(dir: &Path) -> Self {
        CertificateFiles {
            ca: dir.join("ca.pem"),
            certificate: dir.join("cert.pem"),
            key: dir.join("key.pem"),
        }
    }
}
