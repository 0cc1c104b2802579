//! Findings related to transactions: old locks, blocked garbage collection, timestamps ahead of
//! the wall clock, and raw regions that cannot be split.

use std::collections::BTreeMap;

use strata_keys::split_keyspace;
use strata_keys::text::shown;
use strata_proto::stratapb::{GcSummary, NodeSummary, Version1Use};

use super::{Finding, Kind, combined, finding, lasting, named, size};
use crate::key_names::KeyNames;

/// Garbage collection is reported as late once its delay exceeds this many GC intervals.
const LATE_ROUNDS: u64 = 3;
/// Garbage collection is never reported as late if its delay is below this minimum. With a short GC
/// life time, rounds are so frequent that a single election delays several of them, and that should
/// not cause a finding.
const LATE_MS_MIN: u64 = 10_000;
/// Maximum time by which a normal failover can put timestamps ahead of the wall clock. It is the
/// largest `scheduler.timestamp-window` plus the tolerated clock skew.
const FAILOVER_AHEAD_MS_MAX: u64 = 120_000;
/// Maximum number of transactions that a finding names.
const OLD_LOCKS_MAX: usize = 4;

/// Returns the GC summary with the highest term, which comes from region 1's latest leader. There
/// may be several GC summaries, because a former leader's summary may still be present.
pub fn newest_gc<'a>(summaries: impl Iterator<Item = &'a NodeSummary>) -> Option<&'a GcSummary> {
    summaries
        .filter_map(|summary| summary.gc.as_ref())
        .max_by_key(|gc| gc.term)
}

pub(super) fn gc_held_up(gc: &GcSummary, names: &KeyNames) -> Option<Finding> {
    let limit_ms = gc
        .round_interval_ms
        .saturating_mul(LATE_ROUNDS)
        .max(LATE_MS_MIN);
    if let Some(round) = gc
        .open_round
        .as_ref()
        .filter(|round| round.age_ms > limit_ms)
    {
        let keys = match round.key.is_empty() {
            true => "the first key".to_owned(),
            false => format!("the key {}", names.boundary(&round.key)),
        };
        let failure = match round.failure.as_str() {
            "" => "its leader has not reported".to_owned(),
            failure => format!("the last failure is on {failure}"),
        };
        let cause = format!(
            "garbage collection has waited {} for the old locks of region {} to be resolved, starting at {keys}; {failure}",
            lasting(round.age_ms),
            round.region_id
        );
        return Some(Finding {
            regions: vec![round.region_id],
            ..finding(Kind::GcHeldUp, None, cause)
        });
    }
    let behind = match gc.overdue_ms {
        _ if gc.held_by.is_empty() => return None,
        Some(overdue_ms) if overdue_ms <= limit_ms => return None,
        Some(overdue_ms) => format!("is {} behind", lasting(overdue_ms)),
        None => "has not started".to_owned(),
    };
    let cause = format!("garbage collection {behind} because of {}", gc.held_by);
    Some(finding(Kind::GcHeldUp, None, cause))
}

pub(super) fn old_locks<'a>(
    summaries: impl Iterator<Item = &'a NodeSummary>,
    names: &KeyNames,
) -> Option<Finding> {
    let locks = summaries.flat_map(|summary| &summary.old_locks);
    let oldest = BTreeMap::from_iter(locks.map(|lock| (lock.start_ts, lock)));
    let causes = oldest.values().take(OLD_LOCKS_MAX).map(|lock| {
        let key = match split_keyspace(&lock.key) {
            Some((id, rest)) if lock.is_api_v2 => {
                format!("{} in keyspace {}", shown(rest), names.name(id))
            }
            _ => shown(&lock.key),
        };
        let (start_ts, age) = (lock.start_ts, lasting(lock.age_ms));
        format!("transaction {start_ts} began {age} ago, and locks the key {key}")
    });
    combined(Kind::LockOld, causes)
}

/// Reports timestamps that are ahead of the wall clock. The finding concerns the whole cluster,
/// because timestamps stay ahead even if another node becomes the scheduler's leader.
pub(super) fn timestamps_ahead<'a>(
    summaries: impl Iterator<Item = (u64, &'a NodeSummary)>,
) -> Option<Finding> {
    let (ahead_ms, store_id) = summaries
        .filter_map(|(id, summary)| Some((summary.figures?.timestamps_ahead_ms, id)))
        .max()
        .filter(|(ahead_ms, _)| *ahead_ms > FAILOVER_AHEAD_MS_MAX)?;
    let cause = format!(
        "timestamps are {} ahead of the wall clock of node {store_id}, so they advance at half speed",
        lasting(ahead_ms)
    );
    Some(finding(Kind::TimestampsAhead, None, cause))
}

/// Reports the raw regions or transactions that the API v1 mode holds up.
pub(super) fn api_v1<'a>(summaries: impl Iterator<Item = &'a NodeSummary>) -> Option<Finding> {
    let summaries = Vec::from_iter(summaries);
    let is_mode = |mode| summaries.iter().any(|summary| summary.api_v1() == mode);
    if is_mode(Version1Use::Raw) {
        return None;
    }
    let (kind, reason) = if is_mode(Version1Use::Transactional) {
        (Kind::RegionOversized, "API v1 is transactional")
    } else if summaries.iter().any(|summary| summary.has_refused_v1) {
        let cause = "an application's transaction was refused, because API v1 holds much raw data";
        return Some(finding(Kind::ApiUndecided, None, cause.to_owned()));
    } else {
        (
            Kind::ApiUndecided,
            "the application of a prefix without raw data may need API v1 transactions",
        )
    };
    let regions: Vec<_> = summaries
        .iter()
        .flat_map(|summary| &summary.oversized)
        .collect();
    let largest = regions.iter().max_by_key(|region| region.bytes)?;
    let cause = format!(
        "region {} holds {} and cannot be split: its raw keys share their first eight bytes ({}), and {reason}",
        largest.region_id,
        size(largest.bytes),
        shown(&largest.prefix)
    );
    Some(Finding {
        regions: named(regions.iter().map(|region| region.region_id).collect()),
        ..finding(kind, None, cause)
    })
}

/// Extends the advice for a full disk if transactions are in use. A transaction deletes a key by
/// writing a new version, so a store with a full disk also rejects transactional deletes.
pub(super) fn amend_disk_advice<'a>(
    mut summaries: impl Iterator<Item = &'a NodeSummary>,
    found: &mut [Finding],
) {
    if !summaries.any(uses_transactions) {
        return;
    }
    for finding in found
        .iter_mut()
        .filter(|finding| finding.kind == Kind::DiskFull)
    {
        finding.help += "; while writes are rejected, only `strata txn delete-range` deletes transactional keys, and a shorter gc.life-time frees old versions";
    }
}

/// Returns whether the node knows of any use of transactions.
pub fn uses_transactions(summary: &NodeSummary) -> bool {
    summary.transactions.is_some() || summary.api_v1() == Version1Use::Transactional
}

#[cfg(test)]
mod tests {
    use strata_keys::memcomparable::encode;
    use strata_proto::stratapb::{OpenGcRound, OversizedRegion};

    use super::*;

    const MINUTE_MS: u64 = 60_000;

    fn cause(change: impl FnOnce(&mut GcSummary)) -> Option<String> {
        let mut gc = GcSummary {
            round_interval_ms: 10 * MINUTE_MS,
            overdue_ms: Some(0),
            ..GcSummary::default()
        };
        change(&mut gc);
        gc_held_up(&gc, &KeyNames::new(None).with(1, "orders")).map(|finding| finding.cause)
    }

    #[test]
    fn stuck_gc_round_reports_its_region_key_and_failure() {
        let open = |minutes, failure: &str| {
            cause(|gc| {
                gc.open_round = Some(OpenGcRound {
                    age_ms: minutes * MINUTE_MS,
                    key: encode(b"x\0\0\x01order/7").into(),
                    region_id: 12,
                    failure: failure.to_owned(),
                });
            })
        };
        assert_eq!(open(30, "store 2, region 12: corrupt lock"), None);
        assert_eq!(
            open(31, "store 2, region 12: corrupt lock").unwrap(),
            "garbage collection has waited 31 min for the old locks of region 12 to be resolved, starting at \
             the key (keyspace orders, txn) order/7; the last failure is on store 2, region 12: corrupt lock"
        );
        assert!(
            open(31, "")
                .unwrap()
                .ends_with("its leader has not reported")
        );
    }

    #[test]
    fn gc_blocker_is_reported_only_when_the_safe_point_is_overdue() {
        let held = |overdue_ms, by: &str| {
            cause(|gc| (gc.overdue_ms, gc.held_by) = (overdue_ms, by.to_owned()))
        };
        assert_eq!(held(Some(30 * MINUTE_MS), "transaction 7"), None);
        assert_eq!(
            held(Some(45 * MINUTE_MS), ""),
            None,
            "a cluster that was stopped catches up by itself"
        );
        assert_eq!(
            held(Some(45 * MINUTE_MS), "transaction 7").unwrap(),
            "garbage collection is 45 min behind because of transaction 7"
        );
        assert!(held(None, "a service").unwrap().contains("has not started"));
    }

    #[test]
    fn newest_gc_summary_and_largest_oversized_region_are_selected() {
        let summaries =
            [(9, 5, 300), (8, 6, 700)].map(|(term, region_id, mib): (u64, u64, u64)| NodeSummary {
                gc: Some(GcSummary {
                    term,
                    ..GcSummary::default()
                }),
                oversized: vec![OversizedRegion {
                    region_id,
                    bytes: mib << 20,
                    prefix: "customer".into(),
                }],
                ..NodeSummary::default()
            });
        assert_eq!(newest_gc(summaries.iter()).unwrap().term, 9);
        let found = api_v1(summaries.iter()).unwrap();
        assert_eq!(found.regions, [5, 6]);
        assert!(
            found.cause.starts_with("region 6 holds 700 MiB") && found.cause.contains("(customer)"),
            "{found}"
        );
    }
}
