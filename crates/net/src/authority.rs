//! A certificate authority, for `strata cert`, local clusters and tests.
//!
//! Keys are ECDSA P-256 in PKCS #8, which all supported clients read. A certificate with hosts is a
//! node's. One without is a user's, and cannot pose as a server.

use std::fs::Permissions;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use x509_cert::der::Encode;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};

use crate::CertificateFiles;
use crate::credentials::expiry::{Fields, parse};
use crate::credentials::name::owner_name;

/// When a certificate is valid, as times since the Unix epoch. It must end before the year 10000.
pub type Validity = Range<Duration>;

/// Why a certificate cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A key cannot be read or generated, or a field cannot be encoded.
    #[error(transparent)]
    Encoding(#[from] rcgen::Error),
    /// A certificate cannot be parsed.
    #[error("the file is not a certificate in PEM form")]
    Malformed,
    /// A node would reject the certificate, for example because the CA's key is the wrong one.
    #[error("the CA's certificate does not verify it ({0})")]
    Unverified(String),
    /// This host is invalid.
    #[error("{0:?} is not a host name or an IP address, without a port or final dot")]
    Host(String),
    /// The certificate to renew belongs to someone else.
    #[error("the certificate has another name than its file")]
    OtherName,
    /// The file to renew has contents that the new one would lack.
    #[error(
        "a renewal would drop further names, certificates or keys in the file; use the tool that created it"
    )]
    Lossy,
}

/// A certificate authority with a self-signed certificate.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The authority's certificate in PEM form.
    pub pem: String,
    /// When that certificate expires, as the time since the Unix epoch.
    pub expiry: Duration,
}

/// A certificate with its private key, both in PEM form.
pub struct Signed {
    /// The certificate.
    pub certificate: String,
    /// The certificate's private key.
    pub key: String,
}

impl Authority {
    /// Like [`Authority::create`], for an authority that needs no renewal.
    ///
    /// # Errors
    /// Same as [`Authority::create`].
    pub fn new(name: &str) -> Result<Self, Error> {
        Self::create(name, &until_year(4096))
    }

    /// Creates an authority with this name and a new key.
    ///
    /// # Errors
    /// No source of randomness is available.
    pub fn create(name: &str, validity: &Validity) -> Result<Self, Error> {
        let mut params = params(name, Vec::new(), validity)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        Self::load(&params.self_signed(&key)?.pem(), &key.serialize_pem())
    }

    /// Reads an authority's certificate and key, both in PEM form.
    ///
    /// # Errors
    /// One of them is malformed.
    pub fn load(pem: &str, key: &str) -> Result<Self, Error> {
        let (der, fields) = decode(pem)?;
        Ok(Authority {
            issuer: Issuer::from_ca_cert_der(&der, KeyPair::from_pem(key)?)?,
            pem: pem.to_owned(),
            expiry: fields.validity().not_after.to_unix_duration(),
        })
    }

    /// Returns the authority's own certificate and key.
    #[must_use]
    pub fn own(&self) -> Signed {
        Signed {
            certificate: self.pem.clone(),
            key: self.issuer.key().serialize_pem(),
        }
    }

    /// Like [`Authority::issue`], for a certificate that expires on 1 January of `last_year`.
    ///
    /// # Errors
    /// Same as [`Authority::issue`].
    pub fn sign(&self, name: &str, hosts: &[&str], last_year: i32) -> Result<Signed, Error> {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        self.issue(name, hosts, &until_year(last_year))
    }

    /// Issues a certificate with a new key. `hosts` are names or IP addresses.
    ///
    /// # Errors
    /// A host is invalid, or the authority's key does not belong to its certificate.
    pub fn issue(
        &self,
        name: &str,
        hosts: Vec<String>,
        validity: &Validity,
    ) -> Result<Signed, Error> {
        let key = KeyPair::generate()?;
        Ok(Signed {
            certificate: self.certify(name, hosts, &key, validity)?,
            key: key.serialize_pem(),
        })
    }

    /// Returns a certificate with the name, hosts and key of `old`, which may have expired.
    ///
    /// # Errors
    /// This authority has not issued `old` to `name`.
    pub fn renew(&self, name: &str, old: &str, validity: &Validity) -> Result<String, Error> {
        let (der, fields) = decode(old)?;
        self.verify(&der, fields.validity().not_before.to_unix_duration())?;
        if owner_name(&der).as_deref() != Some(name) {
            return Err(Error::OtherName);
        }
        let key = fields.subject_public_key_info().to_der();
        let key = SubjectPublicKeyInfo::from_der(&key.map_err(|_| Error::Malformed)?)?;
        let hosts = served_hosts(&fields).unwrap_or_default();
        let names = fields.get_extension().map_err(|_| Error::Malformed)?;
        let names = names.map_or(0, |(_, SubjectAltName(names))| names.len());
        if old.matches("-----BEGIN").count() > 1
            || fields.subject().iter().count() > 1
            || names > hosts.len()
        {
            return Err(Error::Lossy);
        }
        self.certify(name, hosts, &key, validity)
    }

    fn certify(
        &self,
        name: &str,
        hosts: Vec<String>,
        key: &impl PublicKeyData,
        validity: &Validity,
    ) -> Result<String, Error> {
        let mut params = params(name, hosts, validity)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !params.subject_alt_names.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let certificate = params.signed_by(key, &self.issuer)?;
        self.verify(certificate.der(), validity.start)?;
        Ok(certificate.pem())
    }

    /// Checks that a node which trusts this authority accepts a certificate at a given time.
    fn verify(&self, certificate: &CertificateDer<'_>, at: Duration) -> Result<(), Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([decode(&self.pem)?.0]);
        let builder = WebPkiClientVerifier::builder_with_provider(
            Arc::new(roots),
            Arc::new(default_provider()),
        );
        let verifier = builder.build().map_err(|_| Error::Malformed)?;
        let verified =
            verifier.verify_client_cert(certificate, &[], UnixTime::since_unix_epoch(at));
        verified
            .map(drop)
            .map_err(|error| Error::Unverified(error.to_string()))
    }
}

fn until_year(year: i32) -> Validity {
    let start_of = |year| {
        Duration::from_secs(
            rcgen::date_time_ymd(year, 1, 1)
                .unix_timestamp()
                .unsigned_abs(),
        )
    };
    start_of(1975)..start_of(year)
}

fn params(name: &str, hosts: Vec<String>, validity: &Validity) -> Result<CertificateParams, Error> {
    // Nodes never match a name with a final dot, or a wildcard directly under a top-level domain.
    let is_invalid = |host: &&String| {
        let domain = host.strip_prefix("*.").filter(|rest| rest.contains('.'));
        host.ends_with('.') || ServerName::try_from(domain.unwrap_or(host)).is_err()
    };
    if let Some(host) = hosts.iter().find(is_invalid) {
        return Err(Error::Host(host.clone()));
    }
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    (params.not_before, params.not_after) = (epoch + validity.start, epoch + validity.end);
    // The default depends only on the key, and browsers reject a renewal that repeats a number.
    let mut serial = [0; 16];
    let drawn = default_provider().secure_random.fill(&mut serial);
    drawn.map_err(|_| rcgen::Error::RingUnspecified)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn decode(pem: &str) -> Result<(CertificateDer<'static>, Fields), Error> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| Error::Malformed)?;
    let fields = parse(&der).ok_or(Error::Malformed)?;
    Ok((der, fields))
}

/// Returns the hosts of a certificate that a server may use.
fn served_hosts(fields: &Fields) -> Option<Vec<String>> {
    if let Some((_, ExtendedKeyUsage(usages))) = fields.get_extension().ok()?
        && !usages.contains(&ID_KP_SERVER_AUTH)
    {
        return None;
    }
    let (_, SubjectAltName(names)) = fields.get_extension().ok()??;
    let hosts = names.iter().filter_map(|name| match name {
        GeneralName::DnsName(host) => Some(host.as_str().to_owned()),
        GeneralName::IpAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    });
    Some(hosts.collect())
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
