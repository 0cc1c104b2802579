//! Verifies the local certificate as a peer with the same CA file would.

use std::time::Duration;

use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::server::ParsedCertificate;

use super::defect::Defect;
use super::files::Loaded;

/// Returns the certificate's defects at `now` (Unix seconds) as a client and, given a `host`, as a
/// server.
///
/// A verifier stops at the first defect. Dates, roles and name are therefore checked separately, so
/// that a tolerated defect does not hide a new one in a renewal.
pub(super) fn defects(loaded: &Loaded, host: Option<&str>, mut now: u64) -> Vec<Defect> {
    let Some((leaf, intermediates)) = loaded.chain.split_first() else {
        return vec![Defect::Malformed];
    };
    let parsed = match ParsedCertificate::try_from(leaf) {
        Ok(parsed) => parsed,
        Err(error) => return vec![error.into()],
    };
    let mut defects = Vec::new();
    // The other checks run at the nearest time at which the dates are valid.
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
    // A broken chain fails in both roles.
    defects.dedup();
    defects
}
