//! The reasons for rejecting a certificate, each with its fix.

use std::mem::discriminant;

use rustls::{CertificateError, ExtendedKeyPurpose};

use super::expiry::date;

/// Common signature algorithms that are not supported. Each entry holds the DER encoding of the
/// algorithm's object identifier (RFC 3279), and its name.
const UNSUPPORTED_SIGNATURES: [(&[u8], &str); 2] = [
    (b"\x06\x07\x2a\x86\x48\xce\x3d\x04\x01", "ECDSA with SHA-1"),
    (
        b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05",
        "RSA with SHA-1",
    ),
];
const OTHER_SIGNATURE: &str = "an unusual hash or CA key, such as secp256k1";

/// Why a certificate is rejected. The messages omit the current time, so that repeated checks
/// produce the same message, which is then logged only once.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Defect {
    #[error("it expired at {} (renew it)", date(*.0))]
    Expired(u64),
    #[error("it is not valid before {} (check the clocks)", date(*.0))]
    NotYetValid(u64),
    #[error("it is not valid for name {0} (reissue it with that host in subjectAltName)")]
    WrongName(String),
    #[error("it does not allow server authentication (add serverAuth to extendedKeyUsage)")]
    NoServerAuth,
    #[error("it does not allow client authentication (add clientAuth to extendedKeyUsage)")]
    NoClientAuth,
    #[error(
        "it is not signed by a trusted CA (add its CA to the CA file, or append the intermediate \
         certificates to the certificate file)"
    )]
    Untrusted,
    #[error(
        "it is a CA certificate (use it to sign a separate certificate with \
         basicConstraints=CA:FALSE)"
    )]
    IsCa,
    #[error("its issuer is not a CA (reissue the intermediate with basicConstraints=CA:TRUE)")]
    IssuerIsNoCa,
    #[error(
        "it is not X.509 version 3 (reissue it with extensions such as subjectAltName; without \
         any, OpenSSL can create version 1)"
    )]
    OldVersion,
    #[error(
        "it is signed using {0}, which is not supported (sign it with SHA-256 and an RSA, P-256 or \
         P-384 CA key)"
    )]
    UnsupportedSignature(&'static str),
    #[error("it has an unsupported critical extension (reissue it without that extension)")]
    CriticalExtension,
    #[error("it is malformed (copy the file again or reissue it)")]
    Malformed,
    #[error("it fails verification with {0} (inspect it with `openssl verify`)")]
    Other(String),
}

impl Defect {
    /// Returns whether two defects are of the same kind, ignoring details such as dates.
    pub(super) fn is_same_kind(&self, other: &Defect) -> bool {
        match self {
            Defect::Other(_) => self == other,
            _ => discriminant(self) == discriminant(other),
        }
    }
}

impl From<&CertificateError> for Defect {
    fn from(error: &CertificateError) -> Self {
        use CertificateError as E;
        match error {
            E::ExpiredContext { not_after, .. } => Defect::Expired(not_after.as_secs()),
            E::NotValidYetContext { not_before, .. } => Defect::NotYetValid(not_before.as_secs()),
            E::NotValidForNameContext { expected, .. } => {
                Defect::WrongName(expected.to_str().into_owned())
            }
            E::InvalidPurposeContext { required, .. } => match required {
                ExtendedKeyPurpose::ClientAuth => Defect::NoClientAuth,
                _ => Defect::NoServerAuth,
            },
            // Report a bad signature as an untrusted CA too. `BadSignature` occurs when an
            // untrusted issuer has the same name as a trusted CA.
            E::UnknownIssuer | E::BadSignature => Defect::Untrusted,
            E::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: id,
                ..
            } => {
                let mut known = UNSUPPORTED_SIGNATURES.iter();
                let found = known.find(|(prefix, _)| id.starts_with(prefix));
                Defect::UnsupportedSignature(found.map_or(OTHER_SIGNATURE, |(_, name)| name))
            }
            E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
                Defect::UnsupportedSignature(OTHER_SIGNATURE)
            }
            // rustls returns `Expired` without a date if the validity period ends before it begins.
            E::BadEncoding | E::Expired => Defect::Malformed,
            E::Other(other) => match other.0.downcast_ref() {
                Some(webpki::Error::UnsupportedCertVersion) => Defect::OldVersion,
                Some(webpki::Error::CaUsedAsEndEntity) => Defect::IsCa,
                Some(webpki::Error::EndEntityUsedAsCa) => Defect::IssuerIsNoCa,
                Some(webpki::Error::UnsupportedCriticalExtension) => Defect::CriticalExtension,
                _ => Defect::Other(other.to_string()),
            },
            other => Defect::Other(other.to_string()),
        }
    }
}

impl From<rustls::Error> for Defect {
    fn from(error: rustls::Error) -> Self {
        match &error {
            rustls::Error::InvalidCertificate(error) => error.into(),
            other => Defect::Other(other.to_string()),
        }
    }
}
