//! Compares the replicas of each region under test, as `strata region verify` does.
//!
//! The voters compute checksums of the whole region at one log index, so other clients may continue
//! to write. Replicas that do not respond are skipped. A region with fewer than two responses is
//! not compared.

use super::plan::Group;
use crate::commands::region::verify::describe;
use futures::future::join_all;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};
use strata_client::{Admin, Error};
use strata_proto::stratapb::Comparison;

/// A node may have been restarted just before the comparison. Until this time has passed, a
/// comparison that lacks a replica is therefore repeated.
const SILENT_MAX: Duration = Duration::from_secs(5);
/// Pause between two comparisons.
const PAUSE: Duration = Duration::from_millis(100);
/// How much each replica reads per second at most, which is the default of `strata region verify`.
const BYTES_PER_SECOND: NonZeroU64 = NonZeroU64::new(64 << 20).unwrap();

/// The combined results for all regions.
#[derive(Debug, Default)]
pub struct Compared {
    /// Number of regions whose replicas agree.
    pub equal: usize,
    /// Differences between replicas.
    pub violations: Vec<String>,
    /// Regions that were not compared, with the reason.
    pub not_compared: Vec<String>,
    /// Replicas that did not respond, with the reason.
    pub silent: Vec<String>,
}

/// Compares the replicas of every region under test. The regions are compared concurrently.
pub async fn compare(admin: &Admin, groups: &[Group]) -> Compared {
    let ids = groups.iter().map(Group::region_id);
    let results = join_all(ids.clone().map(|id| compare_region(admin, id))).await;
    let mut compared = Compared::default();
    for (id, result) in ids.zip(results) {
        match result {
            Ok(done) => compared.add(id, &done),
            Err(error) => compared.not_compared.push(format!("region {id}: {error}")),
        }
    }
    compared
}

async fn compare_region(admin: &Admin, id: u64) -> Result<Comparison, Error> {
    let began = Instant::now();
    loop {
        let result = admin.verify_region(id, BYTES_PER_SECOND, |_| ()).await;
        let is_final = result.as_ref().is_ok_and(|done| {
            done.mismatch.is_some() || done.replicas.iter().all(|one| one.crc64.is_some())
        });
        if is_final || began.elapsed() >= SILENT_MAX {
            return result;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl Compared {
    fn add(&mut self, id: u64, done: &Comparison) {
        let lines = Vec::from_iter(describe(done));
        let details = lines.join("; ");
        let responses = done.replicas.iter().filter_map(|one| one.crc64).count();
        if done.mismatch.is_some() {
            let line = format!("region {id}: replicas differ: {details}");
            self.violations.push(line);
        } else if responses < done.replicas.len().min(2) {
            self.not_compared.push(format!("region {id}: {details}"));
        } else {
            self.equal += 1;
            self.silent.extend(lines);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::stratapb::{Mismatch, ReplicaChecksum};

    fn comparison(sums: &[Option<u64>], odd_store: Option<u64>) -> Comparison {
        let replica = |(store_id, crc64): (u64, &Option<u64>)| ReplicaChecksum {
            store_id,
            index: 9,
            keys: 2,
            crc64: *crc64,
            error: crc64.map_or("refused", |_| "").into(),
            ..ReplicaChecksum::default()
        };
        Comparison {
            replicas: (1..).zip(sums).map(replica).collect(),
            mismatch: odd_store.map(|store| Mismatch {
                odd_stores: vec![store],
                ..Mismatch::default()
            }),
            ..Comparison::default()
        }
    }

    #[test]
    fn difference_is_a_violation_but_a_silent_replica_is_not() {
        let mut compared = Compared::default();
        compared.add(2, &comparison(&[Some(7); 3], None));
        compared.add(3, &comparison(&[Some(7)], None));
        compared.add(4, &comparison(&[Some(7), Some(7), None], None));
        compared.add(5, &comparison(&[Some(7), None], None));
        compared.add(6, &comparison(&[Some(8), Some(7), Some(7)], Some(1)));
        assert_eq!(compared.equal, 3);
        assert_eq!(compared.silent, ["store 3 was not compared: refused"]);
        assert_eq!(
            compared.not_compared,
            ["region 5: store 2 was not compared: refused"]
        );
        let [violation] = &compared.violations[..] else {
            panic!("{compared:?}");
        };
        let first = "region 6: replicas differ: store 1 differs from the majority: \
                     2 keys with checksum 0000000000000008 at index 9; store 2 agrees";
        assert!(violation.starts_with(first), "{violation}");
    }
}
