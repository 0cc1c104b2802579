//! Compares the replicas of the regions with keys of a check, by checksums.
//!
//! Own keys  After the load each replica returns the checksum over the check's keys. No other client
//!           writes them, so replicas become equal when the last writes have been applied. A difference
//!           that lasts is a violation.
//! Whole     Then the checksums over the whole region, in both raw key spaces. Other clients may write
//!           there, so a region under load is not compared as a whole.
//!
//! A difference counts if the first replica returns the same checksum before and after the others, and if
//! several comparisons in a row show the same difference. One that comes from a write between two answers
//! does not last.
//!
//! Replicas that do not answer are left out. A region with less than two answers is not compared.

use super::plan::Group;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use strata_client::{Admin, Checksum, ReplicaRange};
use strata_proto::kvrpcpb::ApiVersion;
use strata_proto::metapb::Region;

/// How long replicas may differ. Late writes end within their deadlines, and replicas that lag catch up.
const DIFFERENT_MAX: Duration = Duration::from_secs(10);
/// How long a silent replica is asked again.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// Longest time for the comparison of a region.
const COMPARE_MAX: Duration = Duration::from_secs(15);
/// Longest time of one answer.
const CALL_TIME: Duration = Duration::from_secs(2);
/// Comparisons in a row that must show the same difference before it counts.
const LOOKS_MIN: u32 = 10;
/// Pause between two comparisons.
const PAUSE: Duration = Duration::from_millis(100);

/// The result of one comparison of a region's replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Look {
    /// All answers are equal. `silent`: why a replica did not answer.
    Equal { silent: Option<String> },
    /// Answers differ, and the first replica did not change meanwhile.
    Different(String),
    /// The first replica changed meanwhile.
    Changing,
    /// Less than two replicas answered.
    Silent(String),
}

/// The results of all regions.
#[derive(Debug, Default)]
pub struct Compared {
    /// Regions with at least two replicas that are equal in the check's keys.
    pub equal: usize,
    /// Those whose replicas are equal in all other keys, too.
    pub whole: usize,
    /// Differences between replicas.
    pub violations: Vec<String>,
    /// Regions that were not compared, with the reason.
    pub not_compared: Vec<String>,
    /// Replicas that did not answer, with the reason.
    pub silent: Vec<String>,
}

/// Compares the replicas of all groups' regions, side by side.
pub async fn compare(admin: &Admin, groups: &[Group]) -> Compared {
    let mut regions = tokio::task::JoinSet::new();
    for group in groups {
        let (admin, group) = (admin.clone(), group.clone());
        regions.spawn(async move { compare_region(&admin, &group).await });
    }
    let mut compared = Compared::default();
    // Sorted by region.
    let mut looks = BTreeMap::new();
    while let Some(done) = regions.join_next().await {
        let (region, own, whole) = done.expect("a comparison does not panic");
        looks.insert(region, (own, whole));
    }
    for (region, (own, whole)) in looks {
        compared.add(region, own, whole);
    }
    compared
}

impl Compared {
    fn add(&mut self, region: u64, own: Look, whole: Look) {
        let different = |what: &str| format!("region {region}: replicas differ: {what}");
        match own {
            Look::Equal { silent } => {
                self.equal += 1;
                self.silent.extend(silent);
            }
            Look::Different(what) => self.violations.push(different(&what)),
            // The check's own writes have ended by now, and no other client has these keys.
            Look::Changing => {
                let what = "they keep changing although no client is writing";
                self.not_compared.push(format!("region {region}: {what}"));
            }
            Look::Silent(why) => self.not_compared.push(format!("region {region}: {why}")),
        }
        match whole {
            Look::Equal { .. } => self.whole += 1,
            Look::Different(what) => self.violations.push(different(&what)),
            Look::Changing | Look::Silent(_) => {}
        }
    }
}

/// Compares a region's replicas by the check's keys, then as a whole.
async fn compare_region(admin: &Admin, group: &Group) -> (u64, Look, Look) {
    let began = Instant::now();
    let keys = [(ApiVersion::V1, group.range())];
    let own = ask_until_equal(admin, group, &keys, began).await;
    let whole = if matches!(own, Look::Equal { .. }) {
        let spaces = [ApiVersion::V1, ApiVersion::V2];
        let spaces = spaces.map(|space| (space, (Bytes::new(), Bytes::new())));
        ask_until_equal(admin, group, &spaces, began).await
    } else {
        Look::Silent("its keys were not equal".into())
    };
    (group.region_id(), own, whole)
}

type Part = (ApiVersion, (Bytes, Bytes));

async fn ask_until_equal(admin: &Admin, group: &Group, parts: &[Part], began: Instant) -> Look {
    let mut streak = Streak::default();
    loop {
        let left = COMPARE_MAX.saturating_sub(began.elapsed());
        let look = tokio::time::timeout(left, look(admin, group, parts)).await;
        let look = look.unwrap_or_else(|_| {
            Look::Silent(format!("not all replicas responded within {COMPARE_MAX:?}"))
        });
        if let Some(result) = streak.add(look, began.elapsed()) {
            return result;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The latest comparison, and how many in a row had its result.
#[derive(Default)]
struct Streak {
    last: Option<Look>,
    same: u32,
}

impl Streak {
    /// Returns the final result, or `None` to compare again.
    fn add(&mut self, look: Look, elapsed: Duration) -> Option<Look> {
        let wait_max = match &look {
            Look::Equal { silent: None } => return Some(look),
            Look::Equal { silent: Some(_) } | Look::Silent(_) => {
                // The silent replica may be the one that differs.
                if matches!(self.last, Some(Look::Different(_))) {
                    self.same = 0;
                    return (elapsed >= DIFFERENT_MAX).then_some(look);
                }
                SILENT_MAX
            }
            Look::Different(_) | Look::Changing => DIFFERENT_MAX,
        };
        self.same = match self.last.replace(look.clone()) == Some(look.clone()) {
            true => self.same + 1,
            false => 1,
        };
        (elapsed >= wait_max).then_some(match look {
            Look::Different(_) if self.same < LOOKS_MIN => Look::Changing,
            look => look,
        })
    }
}

/// Asks each replica once, and if they differ the first one again.
async fn look(admin: &Admin, group: &Group, parts: &[Part]) -> Look {
    let region = match admin.scheduler().region_by_id(group.region_id()).await {
        Ok(info) => info.region,
        Err(error) => return Look::Silent(error.to_string()),
    };
    let mut sums: Vec<(u64, Vec<Checksum>)> = Vec::new();
    let mut silent = None;
    for peer in &region.peers {
        match sums_of(admin, &region, peer.store_id, parts).await {
            Ok(sum) => sums.push((peer.store_id, sum)),
            Err(error) => silent = Some(format!("store {}: {error}", peer.store_id)),
        }
    }
    // A region with a single replica counts as equal.
    if sums.len() < region.peers.len().min(2) {
        return Look::Silent(silent.unwrap_or_else(|| "no replica".into()));
    }
    let Some(((first, held), others)) = sums.split_first() else {
        return Look::Silent("no replica".into());
    };
    if others.iter().all(|(_, other)| other == held) {
        return Look::Equal { silent };
    }
    match sums_of(admin, &region, *first, parts).await {
        Ok(again) if again == *held => Look::Different(describe(&sums)),
        Ok(_) => Look::Changing,
        Err(error) => Look::Silent(format!("store {first}: {error}")),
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
        let sum = admin.replica_checksum(&address, &range, CALL_TIME).await;
        sums.push(sum.map_err(|error| error.to_string())?);
    }
    Ok(sums)
}

/// Number of pairs and checksum of each store, in a line.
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
    fn a_difference_that_stays_is_a_violation_and_silence_is_none() {
        let equal = || Look::Equal { silent: None };
        let different = || Look::Different("store 1 holds more".into());
        let mut compared = Compared::default();
        compared.add(2, equal(), equal());
        compared.add(3, equal(), Look::Changing);
        compared.add(4, different(), Look::Changing);
        compared.add(5, equal(), different());
        compared.add(6, Look::Silent("nobody".into()), Look::Changing);
        let one_down = Look::Equal {
            silent: Some("store 3: refused".into()),
        };
        compared.add(7, one_down, Look::Silent("busy".into()));
        assert_eq!((compared.equal, compared.whole), (4, 1));
        let violation = |region| format!("region {region}: replicas differ: store 1 holds more");
        assert_eq!(compared.violations, [violation(4), violation(5)]);
        assert_eq!(compared.not_compared, ["region 6: nobody"]);
        assert_eq!(compared.silent, ["store 3: refused"]);
    }

    #[test]
    fn one_late_response_does_not_hide_a_difference() {
        let different = Look::Different("sums".into());
        let late = Look::Equal {
            silent: Some("store 3".into()),
        };
        let result_after = |looks_again: u32| {
            let mut streak = Streak::default();
            for _ in 0..LOOKS_MIN {
                assert_eq!(streak.add(different.clone(), SILENT_MAX), None);
            }
            assert_eq!(streak.add(late.clone(), SILENT_MAX), None);
            for _ in 1..looks_again {
                assert_eq!(streak.add(different.clone(), SILENT_MAX), None);
            }
            streak.add(different.clone(), DIFFERENT_MAX)
        };
        assert_eq!(result_after(LOOKS_MIN), Some(different.clone()));
        // A replica that was paused may merely lag.
        assert_eq!(result_after(1), Some(Look::Changing));
    }

    #[test]
    fn sums_are_told_by_store() {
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
