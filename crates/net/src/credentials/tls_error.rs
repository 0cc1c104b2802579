//! Explains why a TLS connection failed.

use std::fmt;

use rustls::{AlertDescription, Error};

use super::defect::Defect;

/// Describes a TLS error in plain language. This type deliberately has no `source`. Callers display
/// only the innermost cause of an error, so a source would hide this description.
#[derive(Debug)]
pub(crate) struct TlsError(pub(crate) Error);

impl std::error::Error for TlsError {}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Error::InvalidCertificate(error) => {
                write!(
                    f,
                    "the remote certificate is invalid: {}",
                    Defect::from(error)
                )
            }
            Error::AlertReceived(alert) => match rejection(*alert) {
                Some(cause) => write!(
                    f,
                    "the remote side rejected the local certificate with a TLS alert: {cause}"
                ),
                None => self.0.fmt(f),
            },
            Error::InvalidMessage(_) => f.write_str(
                "the remote side sent data that is not TLS (check that it has TLS enabled)",
            ),
            other => other.fmt(f),
        }
    }
}

/// Returns the likely reason why the remote side rejected the certificate. The alert itself carries
/// no details.
fn rejection(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateExpired => "it has expired or is not yet valid",
        AlertDescription::UnknownCA => "its CA is not trusted there",
        AlertDescription::UnsupportedCertificate => {
            "check that extendedKeyUsage includes serverAuth and clientAuth"
        }
        AlertDescription::DecryptError => "check its CA and its signature algorithm",
        AlertDescription::BadCertificate => "check its CA and the hosts in subjectAltName",
        AlertDescription::CertificateUnknown => {
            "check that it is X.509 version 3 and not a CA certificate"
        }
        _ => return None,
    })
}
