//! Compares checksums across the replicas of each region under test, in two steps.
//!
//! 1. After the load, each replica returns a checksum of the check's own keys. No other client
//!    writes them, so the replicas must converge once the last writes are applied. A persistent
//!    difference is a violation.
//! 2. Each replica returns checksums of the whole region, in both raw key spaces. Other clients may
//!    be writing there, so this step is inconclusive for a region that is being written to.
//!
//! A write between two reads can make equal replicas look different. To rule that out, a difference
//! counts only under two conditions. The first replica must return the same checksum before and
//! after the other replicas are read. Several consecutive comparisons must also show the same
//! difference.
//!
//! Replicas that do not respond are skipped. A region with fewer than two responses is not
//! compared.

use super::plan::Group;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use strata_client::{Admin, Checksum, ReplicaRange};
use strata_proto::kvrpcpb::ApiVersion;
use strata_proto::metapb::Region;

/// How long replicas may differ before the difference counts as a violation. This gives delayed
/// writes time to expire, and lagging replicas time to catch up.
const DIFFERENT_MAX: Duration = Duration::from_secs(10);
/// How long to keep retrying an unresponsive replica.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// Timeout for comparing one region.
const COMPARE_MAX: Duration = Duration::from_secs(15);
/// Timeout of one checksum request.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A difference between replicas is a violation only if this many consecutive comparisons show it.
const COMPARISONS_MIN: u32 = 10;
/// Pause between two comparisons.
const PAUSE: Duration = Duration::from_millis(100);

/// The result of one comparison of a region's replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Comparison {
    /// All responses are equal. If a replica did not respond, `silent` holds the reason.
    Equal { silent: Option<String> },
    /// The responses differ, and the first replica did not change during the comparison.
    Different(String),
    /// The first replica changed during the comparison.
    Changing,
    /// Fewer than two replicas responded.
    Silent(String),
}

/// The combined results for all regions.
#[derive(Debug, Default)]
pub struct Compared {
    /// Number of regions whose replicas agree on the check's keys.
    pub equal: usize,
    /// Number of regions whose replicas agree on all keys, not only on the check's keys.
    pub whole: usize,
    /// Differences between replicas.
    pub violations: Vec<String>,
    /// Regions that were not compared, with the reason.
    pub not_compared: Vec<String>,
    /// Replicas that did not respond, with the reason.
    pub silent: Vec<String>,
}

/// Compares the replicas of every region under test. The regions are compared concurrently.
pub async fn compare(admin: &Admin, groups: &[Group]) -> Compared {
    let mut regions = tokio::task::JoinSet::new();
    for group in groups {
        let (admin, group) = (admin.clone(), group.clone());
        regions.spawn(async move { compare_region(&admin, &group).await });
    }
    let mut compared = Compared::default();
    // Keep the results sorted by region.
    let mut results = BTreeMap::new();
    while let Some(done) = regions.join_next().await {
        let (region, own, whole) = done.expect("a comparison does not panic");
        results.insert(region, (own, whole));
    }
    for (region, (own, whole)) in results {
        compared.add(region, own, whole);
    }
    compared
}

impl Compared {
    fn add(&mut self, region: u64, own: Comparison, whole: Comparison) {
        let different = |what: &str| format!("region {region}: replicas differ: {what}");
        match own {
            Comparison::Equal { silent } => {
                self.equal += 1;
                self.silent.extend(silent);
            }
            Comparison::Different(what) => self.violations.push(different(&what)),
            // A change is unexpected here: the check's own writes have ended, and no other client
            // uses these keys.
            Comparison::Changing => {
                let what = "they keep changing although no client is writing";
                self.not_compared.push(format!("region {region}: {what}"));
            }
            Comparison::Silent(why) => self.not_compared.push(format!("region {region}: {why}")),
        }
        match whole {
            Comparison::Equal { .. } => self.whole += 1,
            Comparison::Different(what) => self.violations.push(different(&what)),
            Comparison::Changing | Comparison::Silent(_) => {}
        }
    }
}

/// Compares a region's replicas, first on the check's keys and then on all keys.
async fn compare_region(admin: &Admin, group: &Group) -> (u64, Comparison, Comparison) {
    let began = Instant::now();
    let keys = [(ApiVersion::V1, group.range())];
    let own = compare_until_stable(admin, group, &keys, began).await;
    let whole = if matches!(own, Comparison::Equal { .. }) {
        let spaces = [ApiVersion::V1, ApiVersion::V2];
        let spaces = spaces.map(|space| (space, (Bytes::new(), Bytes::new())));
        compare_until_stable(admin, group, &spaces, began).await
    } else {
        Comparison::Silent("its keys were not equal".into())
    };
    (group.region_id(), own, whole)
}

type Part = (ApiVersion, (Bytes, Bytes));

async fn compare_until_stable(
    admin: &Admin,
    group: &Group,
    parts: &[Part],
    began: Instant,
) -> Comparison {
    let mut streak = Streak::default();
    loop {
        let left = COMPARE_MAX.saturating_sub(began.elapsed());
        let comparison = tokio::time::timeout(left, compare_once(admin, group, parts)).await;
        let comparison = comparison.unwrap_or_else(|_| {
            Comparison::Silent(format!("not all replicas responded within {COMPARE_MAX:?}"))
        });
        if let Some(result) = streak.add(comparison, began.elapsed()) {
            return result;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The latest result, and how many consecutive comparisons have returned it.
#[derive(Default)]
struct Streak {
    last: Option<Comparison>,
    same: u32,
}

impl Streak {
    /// Returns the final result, or `None` to compare again.
    fn add(&mut self, comparison: Comparison, elapsed: Duration) -> Option<Comparison> {
        let wait_max = match &comparison {
            Comparison::Equal { silent: None } => return Some(comparison),
            Comparison::Equal { silent: Some(_) } | Comparison::Silent(_) => {
                // If the previous comparison found a difference, the replica that differed may be
                // the one that is now unresponsive. Keep retrying until `DIFFERENT_MAX` has
                // elapsed.
                if matches!(self.last, Some(Comparison::Different(_))) {
                    self.same = 0;
                    return (elapsed >= DIFFERENT_MAX).then_some(comparison);
                }
                SILENT_MAX
            }
            Comparison::Different(_) | Comparison::Changing => DIFFERENT_MAX,
        };
        self.same = match self.last.replace(comparison.clone()) == Some(comparison.clone()) {
            true => self.same + 1,
            false => 1,
        };
        (elapsed >= wait_max).then_some(match comparison {
            Comparison::Different(_) if self.same < COMPARISONS_MIN => Comparison::Changing,
            comparison => comparison,
        })
    }
}

/// Reads each replica's checksums once. If they differ, reads the first replica again to detect a
/// concurrent write.
async fn compare_once(admin: &Admin, group: &Group, parts: &[Part]) -> Comparison {
    let region = match admin.scheduler().region_by_id(group.region_id()).await {
        Ok(info) => info.region,
        Err(error) => return Comparison::Silent(error.to_string()),
    };
    let mut sums: Vec<(u64, Vec<Checksum>)> = Vec::new();
    let mut silent = None;
    for peer in &region.peers {
        match sums_of(admin, &region, peer.store_id, parts).await {
            Ok(sum) => sums.push((peer.store_id, sum)),
            Err(error) => silent = Some(format!("store {}: {error}", peer.store_id)),
        }
    }
    // A comparison needs two responses. If the region has only one replica, one response is enough,
    // and the result is `Equal`.
    if sums.len() < region.peers.len().min(2) {
        return Comparison::Silent(silent.unwrap_or_else(|| "no replica".into()));
    }
    let Some(((first, held), others)) = sums.split_first() else {
        return Comparison::Silent("no replica".into());
    };
    if others.iter().all(|(_, other)| other == held) {
        return Comparison::Equal { silent };
    }
    match sums_of(admin, &region, *first, parts).await {
        Ok(again) if again == *held => Comparison::Different(describe(&sums)),
        Ok(_) => Comparison::Changing,
        Err(error) => Comparison::Silent(format!("store {first}: {error}")),
    }
}

async fn sums_of(
    admin: &Admin,
    region: &Region,
    store_id: u64,
    parts: &[Part],
) -> Result<Vec<Checksum>, String> {
    let peer = region.peers.iter().find(|peer| peer.store_id == store_id);
    let peer = *peer.ok_or("it no longer has a replica")?;
    let store = admin.scheduler().store(store_id).await;
    let address = store.map_err(|error| error.to_string())?.address;
    let mut sums = Vec::new();
    for (space, (start, end)) in parts {
        let range = ReplicaRange {
            region: region.clone(),
            peer,
            space: *space,
            start: start.clone(),
            end: end.clone(),
        };
        let sum = admin.replica_checksum(&address, &range, CALL_TIMEOUT).await;
        sums.push(sum.map_err(|error| error.to_string())?);
    }
    Ok(sums)
}

/// Formats each store's pair count and checksum as one line.
fn describe(sums: &[(u64, Vec<Checksum>)]) -> String {
    let of_store = |(store, sums): &(u64, Vec<Checksum>)| {
        let pairs: u64 = sums.iter().map(|sum| sum.pairs).sum();
        let crc64 = sums.iter().fold(0, |all, sum| all ^ sum.crc64);
        format!("store {store} holds {pairs} pairs, crc64 {crc64:016x}")
    };
    sums.iter().map(of_store).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_difference_is_a_violation_but_a_silent_replica_is_not() {
        let equal = || Comparison::Equal { silent: None };
        let different = || Comparison::Different("store 1 holds more".into());
        let mut compared = Compared::default();
        compared.add(2, equal(), equal());
        compared.add(3, equal(), Comparison::Changing);
        compared.add(4, different(), Comparison::Changing);
        compared.add(5, equal(), different());
        compared.add(6, Comparison::Silent("nobody".into()), Comparison::Changing);
        let one_down = Comparison::Equal {
            silent: Some("store 3: refused".into()),
        };
        compared.add(7, one_down, Comparison::Silent("busy".into()));
        assert_eq!((compared.equal, compared.whole), (4, 1));
        let violation = |region| format!("region {region}: replicas differ: store 1 holds more");
        assert_eq!(compared.violations, [violation(4), violation(5)]);
        assert_eq!(compared.not_compared, ["region 6: nobody"]);
        assert_eq!(compared.silent, ["store 3: refused"]);
    }

    #[test]
    fn single_timeout_does_not_hide_a_difference_between_replicas() {
        let different = Comparison::Different("sums".into());
        let late = Comparison::Equal {
            silent: Some("store 3".into()),
        };
        let result_after = |repeats: u32| {
            let mut streak = Streak::default();
            for _ in 0..COMPARISONS_MIN {
                assert_eq!(streak.add(different.clone(), SILENT_MAX), None);
            }
            assert_eq!(streak.add(late.clone(), SILENT_MAX), None);
            for _ in 1..repeats {
                assert_eq!(streak.add(different.clone(), SILENT_MAX), None);
            }
            streak.add(different.clone(), DIFFERENT_MAX)
        };
        assert_eq!(result_after(COMPARISONS_MIN), Some(different.clone()));
        // A difference that was seen only once is not a violation, because a replica that was
        // paused may just be lagging.
        assert_eq!(result_after(1), Some(Comparison::Changing));
    }

    #[test]
    fn checksums_are_reported_per_store() {
        let sum = |pairs, crc64| Checksum {
            pairs,
            crc64,
            bytes: 0,
        };
        let line = describe(&[(1, vec![sum(2, 1), sum(1, 3)]), (2, vec![sum(2, 1)])]);
        assert_eq!(
            line,
            "store 1 holds 3 pairs, crc64 0000000000000002; \
             store 2 holds 2 pairs, crc64 0000000000000001"
        );
    }
}
