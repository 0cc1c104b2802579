//! The lifetimes of a certificate and its issuers. Times are seconds since the Unix epoch.

use std::path::Path;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use x509_cert::certificate::{CertificateInner, Raw, TbsCertificateInner};
use x509_cert::der::{DateTime, Decode};

/// A certificate is due for renewal two weeks before it expires.
const WARNING_SECONDS: u64 = 14 * 24 * 3600;
/// A short-lived certificate is due for renewal only in the last fifth of its lifetime. Without
/// this limit, a certificate whose lifetime is at most `WARNING_SECONDS` would always be due.
const WARNING_LIFETIME_DIVISOR: u64 = 5;

pub(crate) type Fields = TbsCertificateInner<Raw>;

/// The validity period of one certificate.
pub(super) struct Lifetime {
    /// How error and warning messages refer to the certificate.
    label: String,
    pub(super) not_before: u64,
    pub(super) not_after: u64,
}

impl Lifetime {
    fn new(fields: &Fields, role: &str, file: &Path) -> Self {
        let validity = fields.validity();
        Lifetime {
            label: format!("{role} in {}", file.display()),
            not_before: validity.not_before.to_unix_duration().as_secs(),
            not_after: validity.not_after.to_unix_duration().as_secs(),
        }
    }

    fn is_due(&self, now: u64) -> bool {
        let length = self.not_after.saturating_sub(self.not_before);
        self.not_after.saturating_sub(now) <= WARNING_SECONDS.min(length / WARNING_LIFETIME_DIVISOR)
    }
}

/// Returns the lifetimes of the first certificate in `chain` and of its issuers, or nothing if that
/// certificate cannot be parsed.
///
/// The result includes the CA's lifetime. Although rustls ignores the CA's dates, other TLS
/// libraries check them. Unrelated certificates in a bundle are excluded.
pub(super) fn lifetimes(
    (chain_file, chain): (&Path, &[CertificateDer<'_>]),
    (ca_file, authorities): (&Path, &[CertificateDer<'_>]),
) -> Vec<Lifetime> {
    let Some(mut last) = chain.first().and_then(parse) else {
        return Vec::new();
    };
    let mut lifetimes = vec![Lifetime::new(&last, "the certificate", chain_file)];
    let mut intermediates = chain.iter().skip(1).filter_map(parse).collect();
    let mut authorities = authorities.iter().filter_map(parse).collect();
    loop {
        if let Some(ca) = take_issuer(&mut authorities, &last) {
            lifetimes.push(Lifetime::new(&ca, "the CA certificate", ca_file));
            return lifetimes;
        }
        let Some(issuer) = take_issuer(&mut intermediates, &last) else {
            return lifetimes;
        };
        lifetimes.push(Lifetime::new(
            &issuer,
            "an intermediate certificate",
            chain_file,
        ));
        last = issuer;
    }
}

pub(crate) fn parse(der: &CertificateDer<'_>) -> Option<Fields> {
    let certificate = CertificateInner::<Raw>::from_der(der).ok()?;
    Some(certificate.tbs_certificate().clone())
}

/// Removes the issuer of `issued` from `candidates` and returns it. If several candidates match,
/// such as a CA and its renewal, returns the one that expires last.
fn take_issuer(candidates: &mut Vec<Fields>, issued: &Fields) -> Option<Fields> {
    candidates
        .extract_if(.., |candidate| candidate.subject() == issued.issuer())
        .max_by_key(|issuer| issuer.validity().not_after.to_unix_duration())
}

/// Returns a warning if any certificate is due for renewal. If several are, the warning is about
/// the one that expires first.
pub(super) fn warning(lifetimes: &[Lifetime], now: u64) -> Option<String> {
    let due = lifetimes.iter().filter(|lifetime| lifetime.is_due(now));
    let first = due.min_by_key(|lifetime| lifetime.not_after)?;
    let verb = if now > first.not_after {
        "expired"
    } else {
        "expires"
    };
    Some(format!(
        "{} {verb} at {}",
        first.label,
        date(first.not_after)
    ))
}

/// Formats a time as in RFC 3339.
pub(super) fn date(seconds: u64) -> String {
    DateTime::from_unix_duration(Duration::from_secs(seconds))
        .map_or_else(|_| format!("Unix time {seconds}"), |date| date.to_string())
}
