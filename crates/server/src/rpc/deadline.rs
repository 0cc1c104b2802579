//! Computes how long a request may take.
//!
//! A client sets its timeout in the `grpc-timeout` header. A margin is subtracted so that the
//! response reaches the client in time, but at least half of the timeout always remains.

use std::time::Duration;

use strata_proto::rpc::{Rpc, Timeout};
use tonic::metadata::MetadataMap;

use crate::config::{Config, ServerConfig};

/// Maximum duration of a call that splits regions, as in PD.
const SPLIT_TIME_MAX: Duration = Duration::from_secs(60);
/// Maximum duration of a call that reads or updates safe points.
const SAFE_POINT_TIME_MAX: Duration = Duration::from_secs(3);

/// Returns the time that its row allows for a call with these headers.
pub(crate) fn allowed_time(rpc: &Rpc, metadata: &MetadataMap, config: &Config) -> Duration {
    match rpc.timeout {
        Timeout::Store => request_time(metadata, &config.server),
        Timeout::Forward => scheduler_time_within(metadata, config.scheduler.forward_time),
        Timeout::Election => election_time(metadata),
        Timeout::SafePoint => scheduler_time_within(metadata, SAFE_POINT_TIME_MAX),
        Timeout::Split => scheduler_time_within(metadata, SPLIT_TIME_MAX),
        Timeout::Unused => Duration::ZERO,
    }
}

/// Returns the time allowed for a request with these headers.
pub(crate) fn request_time(metadata: &MetadataMap, config: &ServerConfig) -> Duration {
    match grpc_timeout(metadata) {
        Some(timeout) => timeout
            .saturating_sub(config.deadline_margin)
            .max(timeout / 2),
        None => config.default_deadline,
    }
}

/// The margin that is subtracted from the timeout of a scheduler call, so that the response arrives
/// before the caller times out. Each hop of a forwarded call subtracts the margin again, and
/// published clients allow as little as 200 ms in total. The margin is therefore capped at a
/// quarter of the timeout.
const SCHEDULER_MARGIN: Duration = Duration::from_millis(100);

/// Returns the time allowed for a scheduler call with these headers, or `None` if the caller set no
/// timeout.
pub(crate) fn scheduler_time(metadata: &MetadataMap) -> Option<Duration> {
    let requested = grpc_timeout(metadata)?;
    Some(requested - SCHEDULER_MARGIN.min(requested / 4))
}

/// Returns the time allowed for a scheduler call that may take at most `limit`.
pub(crate) fn scheduler_time_within(metadata: &MetadataMap, limit: Duration) -> Duration {
    scheduler_time(metadata).map_or(limit, |requested| requested.min(limit))
}

/// Returns the time allowed for a scheduler call that waits for an election, such as GetMembers.
/// The wait is needed because published clients try each node only once, and fail if no node names
/// a leader. The Rust client sets no timeout, and the other clients allow several seconds.
fn election_time(metadata: &MetadataMap) -> Duration {
    const DEFAULT: Duration = Duration::from_secs(3);
    const MAX: Duration = Duration::from_secs(10);
    scheduler_time(metadata).unwrap_or(DEFAULT).min(MAX)
}

/// Parses the `grpc-timeout` header, which has up to eight digits and a unit. A malformed header is
/// ignored; the gRPC specification leaves that choice to the server.
pub(crate) fn grpc_timeout(metadata: &MetadataMap) -> Option<Duration> {
    let text = metadata.get("grpc-timeout")?.to_str().ok()?;
    let digits = text.get(..text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match text.as_bytes()[digits.len()] {
        b'H' => Some(Duration::from_secs(number * 3600)),
        b'M' => Some(Duration::from_secs(number * 60)),
        b'S' => Some(Duration::from_secs(number)),
        b'm' => Some(Duration::from_millis(number)),
        b'u' => Some(Duration::from_micros(number)),
        b'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn time(header: Option<&str>) -> Duration {
        let mut metadata = MetadataMap::new();
        if let Some(header) = header {
            metadata.insert("grpc-timeout", header.parse().unwrap());
        }
        request_time(&metadata, &Config::default().server)
    }

    #[test]
    fn deadline_margin_takes_at_most_half_of_the_timeout() {
        assert_eq!(time(Some("2000000u")), Duration::from_millis(1900));
        assert_eq!(time(Some("2S")), Duration::from_millis(1900));
        assert_eq!(time(Some("120m")), Duration::from_millis(60));
        assert_eq!(time(Some("1M")), Duration::from_millis(59_900));
        assert_eq!(time(Some("0m")), Duration::ZERO);
    }

    #[test]
    fn scheduler_call_timeout_shrinks_by_a_margin_on_each_hop() {
        let time = |requested| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", format!("{requested}m").parse().unwrap());
            scheduler_time(&metadata).unwrap()
        };
        assert_eq!(time(3000), Duration::from_millis(2900));
        assert_eq!(time(200), Duration::from_millis(150));
        assert_eq!(time(150), Duration::from_micros(112_500));
        assert_eq!(time(0), Duration::ZERO);
        assert_eq!(scheduler_time(&MetadataMap::new()), None);
    }

    #[test]
    fn missing_or_malformed_timeout_defaults_to_ten_minutes() {
        for header in [
            None,
            Some("m"),
            Some("5"),
            Some("123456789m"),
            Some("-1m"),
            Some("5x"),
        ] {
            assert_eq!(time(header), Duration::from_secs(600), "{header:?}");
        }
    }

    #[test]
    fn row_limits_a_long_timeout_and_never_extends_a_short_one() {
        let time = |path, timeout: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", timeout.parse().unwrap());
            let rpc = strata_proto::rpc::find(path).unwrap();
            allowed_time(rpc, &metadata, &Config::default()).as_millis()
        };
        assert_eq!(time("/pdpb.PD/GetRegion", "1H"), 500);
        assert_eq!(time("/pdpb.PD/GetGCState", "1H"), 3_000);
        assert_eq!(time("/pdpb.PD/GetMembers", "1H"), 10_000);
        assert_eq!(time("/pdpb.PD/SplitRegions", "1H"), 60_000);
        assert!(time("/tikvpb.Tikv/RawPut", "1H") > 3_590_000);
        for rpc in strata_proto::rpc::ALL {
            assert!(time(rpc.path, "200m") < 200, "{}", rpc.path);
        }
    }
}
