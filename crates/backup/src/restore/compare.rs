//! Compares the restored data with the archive, ignoring keys that expire during the restore.
//!
//! Which keys have expired is known only after the cluster has been read back. By then the archive
//! cannot be read again, because it may come from a pipe. The keys are therefore grouped into
//! buckets by expiry time, for both the archive and the cluster, and each bucket keeps only totals.
//! The comparison then skips every bucket in which a key may have expired.

use std::collections::BTreeMap;

use strata_client::Timestamp;
use strata_proto::stratapb::{ArchiveHeader, ArchiveTotals, StoredPair, Version1Use};

use crate::archive::{bytes_of, count, sum};
use crate::cluster::Cluster;
use crate::pace::Pace;
use crate::space::Scope;
use crate::{Error, Result, Space};

/// Precision of the expiry buckets. Buckets get wider for later expiry times: a bucket that begins
/// `t` ms after the start of the restore is at most `t / 2^PRECISION_BITS` ms wide, but at least 1
/// ms. This gives fewer than 2,000 buckets per key space.
const PRECISION_BITS: u32 = 5;

/// Totals of pairs, grouped by key space and by expiry time.
pub(super) struct Sums {
    pub(super) start_ms: u64,
    pub(super) locks: u64,
    buckets: BTreeMap<(Space, u64), ArchiveTotals>,
}

impl Sums {
    /// Creates empty totals for a restore that starts at `start_ms`. Keys that have expired by then
    /// are not restored.
    pub(super) fn new(start_ms: u64) -> Self {
        Sums {
            start_ms,
            locks: 0,
            buckets: BTreeMap::new(),
        }
    }

    /// Returns the bucket for an expiry time. A bucket is identified by its start, in milliseconds
    /// since the start of the restore. Bucket 0 holds the keys that had expired before the restore
    /// started.
    fn bucket(&self, time_ms: u64) -> u64 {
        let after = time_ms.saturating_sub(self.start_ms);
        let dropped = after.max(1).ilog2().saturating_sub(PRECISION_BITS);
        after >> dropped << dropped
    }

    pub(super) fn add(&mut self, space: Space, pairs: &[StoredPair]) {
        for pair in pairs {
            let bucket = match pair.expires_at_ms {
                0 => u64::MAX,
                expiry => self.bucket(expiry),
            };
            count(self.buckets.entry((space, bucket)).or_default(), pair);
        }
    }

    pub(super) fn total(&self) -> ArchiveTotals {
        self.buckets.values().fold(ArchiveTotals::default(), sum)
    }

    pub(super) fn expired(&self) -> u64 {
        let expired = Space::ALL
            .iter()
            .filter_map(|space| self.buckets.get(&(*space, 0)));
        expired.map(|totals| totals.pairs).sum()
    }

    /// Returns the totals of the buckets in which no key has expired by `now_ms`.
    fn live(&self, space: Space, now_ms: u64) -> ArchiveTotals {
        let later = self
            .buckets
            .range((space, self.bucket(now_ms) + 1)..=(space, u64::MAX));
        later
            .map(|(_, totals)| totals)
            .fold(ArchiveTotals::default(), sum)
    }
}

pub(super) async fn compare(
    cluster: &Cluster,
    header: &ArchiveHeader,
    timestamp: Timestamp,
    archive: &Sums,
    pace: &mut Pace,
) -> Result<()> {
    for space in Space::ALL {
        if space == Space::TxnV1 && header.api_v1() != Version1Use::Transactional {
            continue;
        }
        let (mut target, mut now_ms) = (Sums::new(archive.start_ms), timestamp.physical as u64);
        let read = cluster.read((space, Scope::of(header)), timestamp, async |page| {
            target.add(space, &page.pairs);
            now_ms = page.clock_ms.max(now_ms);
            pace.pass(page.pairs.iter().map(bytes_of).sum()).await;
            Ok(true)
        });
        read.await?;
        let (expected, found) = (archive.live(space, now_ms), target.live(space, now_ms));
        if found != expected {
            return Err(Error::Mismatch {
                space,
                expected: expected.pairs,
                found: found.pairs,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_000_000;

    fn sums(expiries: impl IntoIterator<Item = u64>) -> Sums {
        let pair = |expires_at_ms| StoredPair {
            expires_at_ms,
            ..StoredPair::default()
        };
        let mut sums = Sums::new(START_MS);
        sums.add(
            Space::RawV1,
            &Vec::from_iter(expiries.into_iter().map(pair)),
        );
        sums
    }

    #[test]
    fn comparison_ignores_only_keys_that_expire_during_the_restore() {
        let expiries = || (START_MS - 50..START_MS + 5000).chain([0, u64::MAX]);
        let archive = sums(expiries());
        assert_eq!(archive.expired(), 51);
        for now_ms in [
            0,
            START_MS,
            START_MS + 1,
            START_MS + 63,
            START_MS + 1024,
            START_MS + 4000,
        ] {
            let left =
                || expiries().filter(move |expiry| *expiry == 0 || *expiry > now_ms.max(START_MS));
            let expected = archive.live(Space::RawV1, now_ms);
            assert_eq!(sums(left()).live(Space::RawV1, now_ms), expected);
            for lost in [0, START_MS + 4125] {
                let target = sums(left().filter(|expiry| *expiry != lost));
                assert_ne!(target.live(Space::RawV1, now_ms), expected, "at {now_ms}");
            }
        }
    }
}
