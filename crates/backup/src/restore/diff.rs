//! Finds the differences between an archive and a cluster, by merging their keys in order, and
//! writes them in batches. It holds one page, one batch and a few blocks at a time.
//!
//! In an undo, an earlier snapshot of the cluster stands for the archive. Only a key with a later commit
//! can differ from it, so only the ranges of such keys are merged.

use std::collections::VecDeque;

use bytes::Bytes;
use strata_client::internal::changed_ranges;
use strata_client::{Scan, Timestamp};
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::{ArchiveHeader, StoredPair, Version1Use};

use super::later::count_written;
use super::locks::LockNames;
use super::marker::Marker;
use super::origin::{Origin, Pairs, Past, take_up_to};
use crate::archive::{ArchiveError, bytes_of};
use crate::cluster::{Cluster, Included, Page, is_expired, next_pairs};
use crate::pace::Pace;
use crate::repository::Uncertain;
use crate::space::{Api, Scope, SpaceExt};
use crate::{Error, Result, Space, ranges};

/// A batch is written once it has this many keys, or this many bytes.
const BATCH_KEYS_MAX: usize = 4096;
const BATCH_BYTES_MAX: u64 = 1 << 20;

/// What an overwrite does with the keys of one key space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// Number of keys that only the archive has.
    pub added: u64,
    /// Number of keys with a different value or expiry time.
    pub changed: u64,
    /// Number of keys that only the cluster has.
    pub deleted: u64,
    /// Number of keys that were compared, and are equal.
    pub unchanged: u64,
    /// Number of keys that differ, but stay because they are in a missing range of the archive.
    pub skipped: u64,
    /// Number of locks, on either side. They stay as they are.
    pub locks: u64,
    /// If an interrupted undo is resumed, the number of keys that it would overwrite although a
    /// client has written them since its first run began.
    pub later: u64,
}

impl Differences {
    /// Returns the number of keys to overwrite.
    #[must_use]
    pub fn total(self) -> u64 {
        self.added + self.changed + self.deleted
    }
}

/// What an overwrite does with a key that differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Only the archive has the key.
    Added,
    /// The value or the expiry time differs.
    Changed,
    /// Only the cluster has the key.
    Deleted,
}

/// Receives each pair, and how it changes. It is the archive's, unless it is deleted.
pub(super) type Observer<'a> = &'a dyn Fn(Space, &StoredPair, Option<Change>);

/// What a pass does with a difference, apart from counting it.
#[derive(Clone, Copy)]
pub(super) enum Mode<'a> {
    /// With `sees_all`, the observer also receives the keys that an undo need not compare.
    Count {
        observer: Observer<'a>,
        sees_all: bool,
    },
    Write(&'a Marker),
    /// Like `Count`, but accepts that a written key has expired by a region's clock.
    Confirm,
}

/// Compares `part` of the origin with the cluster, whose transactional keys are read at
/// `timestamp`. Fails at a difference in a disabled keyspace. A resumed undo passes the time at which
/// its first run began as `since`.
pub(super) async fn pass(
    cluster: &Cluster,
    (origin, part, uncertain): (&mut Origin<'_>, &ArchiveHeader, &[Uncertain]),
    (since, timestamp): (Option<u64>, Timestamp),
    mode: Mode<'_>,
    pace: &mut Pace,
    mut locks: Option<&mut LockNames<'_>>,
) -> Result<[Differences; 4]> {
    let (mut archive, mut past) = match origin {
        Origin::Archive(file) => (Some(Pairs::open(file, part).await?), None),
        Origin::Past(past) => (None, Some(&mut **past)),
    };
    let mut disabled = cluster.policy().await?.keyspaces;
    disabled.retain(|keyspace| keyspace.state() == KeyspaceState::Disabled);
    let is_v1_raw = cluster.api_v1().await? == Version1Use::Raw;
    let mut differences = [Differences::default(); 4];
    for space in Space::ALL {
        let erased = part
            .erased
            .iter()
            .filter(|range| range.space == space as i32);
        let lacking = if part.erased.is_empty() {
            part.missing.clone()
        } else {
            erased.map(ranges::boundaries).collect()
        };
        let missing = ranges::merged([lacking, Uncertain::ranges(uncertain, space)].concat());
        let mut merge = Merge {
            cluster,
            space,
            mode,
            included: included(part),
            past: past.as_deref_mut(),
            missing: &missing,
            disabled: &disabled,
            now: timestamp,
            archive_ts: part.timestamp,
            clock_ms: 0,
            later: since.map(|since| (since, timestamp.version())),
            pace,
            counts: &mut differences[space as usize],
            locks: locks.as_deref_mut(),
            batch: Vec::new(),
            batch_bytes: 0,
        };
        let range = (space.range(Scope::of(part))).filter(|_| space != Space::TxnV1 || !is_v1_raw);
        match (&mut archive, range) {
            (Some(archive), range) => {
                merge
                    .run(range, async |last| archive.next(space, last).await)
                    .await?
            }
            (None, Some(range)) => merge.run_on_past(range, included(part)).await?,
            (None, None) => {}
        }
        merge.flush().await?;
    }
    if let Some(archive) = archive {
        archive.assert_ended();
    }
    Ok(differences)
}

fn included(part: &ArchiveHeader) -> Included {
    Included::new(part.keyspaces.iter().chain(&part.deleted_keyspaces))
}

/// The state of a pass within one key space.
struct Merge<'a, 'b> {
    cluster: &'a Cluster,
    space: Space,
    mode: Mode<'a>,
    included: Included,
    past: Option<&'a mut Past>,
    missing: &'a [KeyRange],
    disabled: &'a [KeyspaceMeta],
    /// A pair that has expired by this time counts as absent, on both sides.
    now: Timestamp,
    archive_ts: u64,
    /// The latest region clock so far.
    clock_ms: u64,
    /// In a resumed undo, the timestamps of its first run and of this one. Keys that were written
    /// in between count as [`Differences::later`].
    later: Option<(u64, u64)>,
    pace: &'a mut Pace,
    counts: &'a mut Differences,
    /// Tells the user about the keys that differ from the archive, but are treated as applications'
    /// locks.
    locks: Option<&'a mut LockNames<'b>>,
    /// The keys to write, each with its value unless it is deleted, and its expiry time.
    batch: Vec<(Bytes, Option<Bytes>, u64)>,
    batch_bytes: u64,
}

impl Merge<'_, '_> {
    /// Merges the cluster's pairs in `range` with the wanted ones. `next` takes the next of those, unless
    /// it comes after the given key.
    async fn run(
        &mut self,
        range: Option<(Bytes, Bytes)>,
        mut next: impl AsyncFnMut(Option<&Bytes>) -> Result<Option<StoredPair>>,
    ) -> Result<()> {
        let (cluster, space, now, mut last) = (self.cluster, self.space, self.now, None);
        let visit = async |mut page: Page| {
            let bytes = page.pairs.iter().map(bytes_of).sum();
            self.clock_ms = self.clock_ms.max(page.clock_ms);
            self.included
                .filter(cluster, space, &mut page.pairs)
                .await?;
            for found in &page.pairs {
                // A key out of order would find no partner, and be deleted.
                if last.replace(found.key.clone()) >= last {
                    return Err(ArchiveError::Unordered(space).into());
                }
                let mut wanted = next(Some(&found.key)).await?;
                while let Some(absent) = wanted.take_if(|wanted| wanted.key < found.key) {
                    self.compare(Some(&absent), None).await?;
                    wanted = next(Some(&found.key)).await?;
                }
                self.compare(wanted.as_ref(), Some(found)).await?;
            }
            self.pace.pass(bytes).await;
            Ok(true)
        };
        if let Some(range) = range {
            cluster.read_range(space, range, now, visit).await?;
        }
        while let Some(absent) = next(None).await? {
            self.compare(Some(&absent), None).await?;
        }
        Ok(())
    }

    /// Merges the cluster's transactional pairs in `range` with its earlier ones.
    async fn run_on_past(&mut self, range: (Bytes, Bytes), mut included: Included) -> Result<()> {
        let (cluster, space) = (self.cluster, self.space);
        let Api::Txn(api) = space.api() else {
            unreachable!("{space} keys have no history");
        };
        let client = cluster.txn.clone().with_api_version(api);
        let past = client.snapshot(Timestamp::from_version(self.archive_ts));
        let ranges = match self.mode {
            Mode::Count { sees_all: true, .. } => vec![range],
            _ => {
                changed_ranges(
                    &client,
                    &Scan::range(range.0, range.1),
                    past.timestamp(),
                    self.now,
                )
                .await?
            }
        };
        for range in ranges {
            let (mut pages, mut page) = (
                past.pages(Scan::range(&range.0, &range.1))?,
                VecDeque::new(),
            );
            let next = async |last: Option<&Bytes>| {
                while page.is_empty()
                    && let Some(mut pairs) = next_pairs(&mut pages).await?
                {
                    included.filter(cluster, space, &mut pairs).await?;
                    page = pairs.into();
                }
                Ok(take_up_to(&mut page, last))
            };
            self.run(Some(range), next).await?;
        }
        Ok(())
    }

    /// Compares the archive's and the cluster's pair of one key.
    async fn compare(
        &mut self,
        wanted: Option<&StoredPair>,
        found: Option<&StoredPair>,
    ) -> Result<()> {
        let space = self.space;
        let [mut wanted, mut found] = [wanted, found].map(|pair| {
            pair.filter(|pair| !is_expired(pair, self.now.physical as u64) || space.is_lock(pair))
        });
        let lock_of = |pair: Option<_>, ts| {
            pair.filter(|pair: &&StoredPair| {
                space.is_lock(pair) || space.is_unmarked_lock(pair, ts)
            })
        };
        let found_lock = lock_of(found, self.now.version());
        if let Some(lock) = lock_of(wanted, self.archive_ts).or(found_lock) {
            let was_data = wanted.or(found).is_some_and(|pair| !space.is_lock(pair));
            if let Some(locks) = self.locks.as_mut().filter(|_| was_data && wanted != found) {
                locks.name(space, &lock.key);
            }
            // Data that has replaced a lock is deleted, unless that may have been data too.
            let was_lock = wanted.is_some_and(|pair| space.is_lock(pair));
            (wanted, found) = (None, found.filter(|_| was_lock && found_lock.is_none()));
            self.counts.locks += u64::from(found.is_none());
        }
        let Some(pair) = wanted.or(found) else {
            return Ok(());
        };
        let mode = self.mode;
        let observe = |change| {
            if let Mode::Count { observer, .. } = mode {
                observer(space, pair, change);
            }
        };
        if wanted == found {
            observe(None);
            self.counts.unchanged += 1;
            return Ok(());
        }
        let has_just_expired = matches!(self.mode, Mode::Confirm)
            && found.is_none()
            && is_expired(pair, self.clock_ms);
        if has_just_expired {
            return Ok(());
        }
        if ranges::contains(self.missing, &self.space.compared(&pair.key)) {
            self.counts.skipped += 1;
            return Ok(());
        }
        self.check_enabled(&pair.key)?;
        let (change, count) = match (wanted, found) {
            (None, _) => (Change::Deleted, &mut self.counts.deleted),
            (_, None) => (Change::Added, &mut self.counts.added),
            _ => (Change::Changed, &mut self.counts.changed),
        };
        *count += 1;
        observe(Some(change));
        if matches!(self.mode, Mode::Write(_)) || self.later.is_some() {
            // Copy the bytes, because a slice would keep its whole block or page in memory.
            let key = Bytes::copy_from_slice(&pair.key);
            let value = wanted.map(|wanted| Bytes::copy_from_slice(&wanted.value));
            self.batch_bytes += wanted.map_or(key.len() as u64, bytes_of);
            self.batch.push((key, value, pair.expires_at_ms));
            if self.batch.len() >= BATCH_KEYS_MAX || self.batch_bytes >= BATCH_BYTES_MAX {
                self.flush().await?;
            }
        }
        Ok(())
    }

    fn check_enabled(&self, key: &[u8]) -> Result<()> {
        let id = self.space.keyspace_id(key);
        match self
            .disabled
            .iter()
            .find(|keyspace| Some(keyspace.id) == id)
        {
            None => Ok(()),
            Some(KeyspaceMeta { name, .. }) => Err(Error::Conflict(format!(
                "keyspace {name:?} differs from the archive, but it is disabled: stop its clients, and run `strata keyspace enable`"
            ))),
        }
    }

    async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        let bytes = std::mem::take(&mut self.batch_bytes);
        if let Some(past) = &mut self.past {
            past.confirm(self.cluster).await?;
        }
        if let Some(period) = self.later {
            let keys = batch.iter().map(|(key, ..)| key.clone()).collect();
            self.counts.later += count_written(self.cluster, self.space, keys, period).await?;
        }
        match self.mode {
            Mode::Write(marker) if !batch.is_empty() => marker.check().await?,
            _ => return Ok(()),
        }
        match self.space.api() {
            Api::Txn(api) => {
                let client = self.cluster.txn.clone().with_api_version(api);
                client.restore_changes(batch).await?;
            }
            Api::Raw(space) => {
                let (mut pairs, mut deleted) = (Vec::new(), Vec::new());
                for (key, value, expires_at_ms) in batch {
                    match value {
                        Some(value) => pairs.push(StoredPair {
                            key,
                            value,
                            expires_at_ms,
                        }),
                        None => deleted.push(key),
                    }
                }
                self.cluster.raw.unload(space, &deleted).await?;
                self.cluster.raw.load(space, pairs).await?;
            }
        }
        self.pace.pass(bytes).await;
        Ok(())
    }
}
