//! Detects the erasures that tear a backup. An *erasure* is a range deletion of transactional keys.
//! It also removes the versions of the backup's snapshot.
//!
//! A store records an erasure in region 1 before it deletes anything. A backup therefore:
//! 1. lists the erasures, and waits for those that are pending;
//! 2. takes its timestamp;
//! 3. after reading keys, checks that no later erasure overlaps them.
//!
//! An erasure of keys that have been read and checked is harmless.

use std::time::Duration;

use bytes::Bytes;
use strata_client::RawClient;
use strata_client::txn::ApiVersion;
use strata_keys::{KeyRange, Mode};
use strata_proto::stratapb::{Erasure, ErasureList};
use strata_raftstore::KeyRanges;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::space::{Scope, SpaceExt};
use crate::{Error, Result, Space};

/// Minimum interval between two checks while a backup reads.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A deletion proceeds region by region. It counts as complete after this time without an erasure.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// Maximum wait for a deletion to complete.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(60);

/// The transactional keys that a command reads: at most one range in each of API v1 and v2.
#[derive(Clone, Default)]
pub(crate) struct TxnRanges(pub(crate) [KeyRanges; 2]);

impl TxnRanges {
    pub(crate) fn of(scope: Scope<'_>) -> Self {
        TxnRanges([Space::TxnV1, Space::TxnV2].map(|space| KeyRanges::new(space.range(scope))))
    }

    /// Returns the keys from `from` to the erasure's end that lie in these ranges.
    pub(crate) fn overlap<'a>(
        &'a self,
        erasure: &'a Erasure,
        from: &'a [u8],
    ) -> Option<(&'a [u8], &'a [u8])> {
        self.0[usize::from(erasure.is_api_v2)]
            .clip(from, &erasure.end_key, false)
            .next()
    }
}

/// Follows the erasures during one backup or read.
pub(crate) struct ErasureWatch {
    ranges: TxnRanges,
    /// The transactional keys of deleted keyspaces, which the archive omits.
    omitted: KeyRanges,
    /// The number of the last erasure that is known to be harmless.
    seen: u64,
    /// All keys before this one were read before the last check.
    checked_to: (Space, Bytes),
    checked_at: Instant,
}

impl ErasureWatch {
    fn new(ranges: TxnRanges, deleted_ids: impl IntoIterator<Item = u32>) -> Self {
        let omitted = deleted_ids
            .into_iter()
            .map(|id| Mode::Txn.range(id, b"").into_pair());
        ErasureWatch {
            ranges,
            omitted: KeyRanges::new(omitted),
            seen: 0,
            checked_to: (Space::TxnV1, Bytes::new()),
            checked_at: Instant::now(),
        }
    }

    /// Waits for pending erasures, except in the keyspaces `deleted_ids`. Call this before taking the
    /// backup's timestamp.
    pub(crate) async fn begin(
        cluster: &Cluster,
        ranges: TxnRanges,
        deleted_ids: impl IntoIterator<Item = u32>,
    ) -> Result<Self> {
        let mut watch = Self::new(ranges, deleted_ids);
        // The first pass may take long. The second covers the erasures that began meanwhile, so that
        // they do not fail the backup.
        for _ in 0..2 {
            let list = cluster.erasures(watch.seen).await?;
            watch.seen = list.last_number;
            for (is_api_v2, api) in [(false, ApiVersion::V1), (true, ApiVersion::V2AllKeyspaces)] {
                let client = cluster.txn.clone().with_api_version(api);
                for (start, end) in watch.coalesced(&list, is_api_v2) {
                    client.await_erasures(&start, &end).await?;
                }
            }
        }
        Ok(watch)
    }

    /// Returns the unchecked parts of one API's erasures, with those that overlap or touch joined.
    /// Gaps remain, because the caller may have no grant for them.
    fn coalesced(&self, list: &ErasureList, is_api_v2: bool) -> Vec<(Bytes, Bytes)> {
        let erasures = list
            .erasures
            .iter()
            .filter(|one| one.is_api_v2 == is_api_v2);
        let parts = erasures.filter_map(|one| self.unchecked_part(one));
        KeyRange::union(parts).map(KeyRange::into_pair).collect()
    }

    /// Notes that the backup has read up to `key`, and checks for erasures if that is due.
    pub(crate) async fn advance(
        &mut self,
        cluster: &Cluster,
        space: Space,
        key: Bytes,
    ) -> Result<()> {
        if self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.check(cluster).await?;
            (self.checked_to, self.checked_at) = ((space, key), Instant::now());
        }
        Ok(())
    }

    /// Fails if a new erasure overlaps the keys that were unread at the last check.
    pub(crate) async fn check(&mut self, cluster: &Cluster) -> Result<()> {
        let list = cluster.raw.admin().erasures(self.seen).await?;
        if self.is_torn_by(&list) {
            return Err(Error::Erased);
        }
        self.seen = list.last_number;
        Ok(())
    }

    fn is_torn_by(&self, new: &ErasureList) -> bool {
        // An erasure that began just before the backup's timestamp may be pruned unseen.
        new.pruned_number > self.seen
            || new
                .erasures
                .iter()
                .any(|erasure| self.unchecked_part(erasure).is_some())
    }

    /// Returns the part of an erasure that belongs in the archive, from `checked_to` on.
    fn unchecked_part(&self, erasure: &Erasure) -> Option<(Bytes, Bytes)> {
        let space = Space::new(Mode::Txn, erasure.is_api_v2);
        let (from_space, from) =
            (space, &erasure.start_key).max((self.checked_to.0, &self.checked_to.1));
        let (start, end) = self
            .ranges
            .overlap(erasure, from)
            .filter(|_| from_space == space)?;
        let is_omitted = erasure.is_api_v2 && self.omitted.covers(start, end);
        (!is_omitted).then(|| (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end)))
    }
}

/// Waits for up to a minute until range deletions pause. Call this after [`Error::Erased`], so that
/// the rest of the same deletion does not fail the next attempt.
///
/// # Errors
/// The cluster does not respond.
pub async fn await_end_of_erasures(client: &RawClient) -> Result<()> {
    let (deadline, mut seen) = (Instant::now() + QUIET_WAIT_MAX, None);
    loop {
        let last = Some(client.admin().erasures(u64::MAX).await?.last_number);
        if last == seen || Instant::now() >= deadline {
            return Ok(());
        }
        seen = last;
        sleep(QUIET_TIME).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_erasures_of_unchecked_keys_of_the_archive_tear_it() {
        use Space::{TxnV1, TxnV2};
        for (prefix, (checked_space, checked_key), (space, start, end), tears) in [
            ("", (TxnV1, ""), (TxnV1, "", ""), true),
            ("", (TxnV1, "m"), (TxnV1, "a", "m"), false),
            ("", (TxnV1, "m"), (TxnV1, "a", "n"), true),
            ("", (TxnV1, "z"), (TxnV2, "x\0\0\0a", "x\0\0\0b"), true),
            ("", (TxnV2, "x\0\0\0"), (TxnV1, "", ""), false),
            ("b", (TxnV1, ""), (TxnV1, "a", "b"), false),
            ("b", (TxnV1, ""), (TxnV1, "c", ""), false),
            ("b", (TxnV1, ""), (TxnV1, "bb", ""), true),
            ("b", (TxnV1, ""), (TxnV2, "a", "c"), false),
            ("", (TxnV1, ""), (TxnV2, "x\0\0\x07", "x\0\0\x08"), false),
            ("", (TxnV1, ""), (TxnV2, "x\0\0\x07", "x\0\0\x09"), true),
            ("", (TxnV1, ""), (TxnV1, "x\0\0\x07", "x\0\0\x08"), true),
        ] {
            let scope = Scope {
                keyspace_id: None,
                prefix: prefix.as_bytes(),
                ..Scope::default()
            };
            let mut watch = ErasureWatch::new(TxnRanges::of(scope), [7]);
            watch.checked_to = (checked_space, checked_key.into());
            let mut list = ErasureList::default();
            list.erasures.push(Erasure {
                is_api_v2: space == TxnV2,
                start_key: start.into(),
                end_key: end.into(),
                ..Erasure::default()
            });
            assert_eq!(watch.is_torn_by(&list), tears, "{prefix:?} {list:?}");
            list.pruned_number = 1;
            assert!(watch.is_torn_by(&list));
        }
    }
}
