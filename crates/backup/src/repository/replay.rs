//! Computes the data of one time from a base and the log.
//!
//! The changes and cleared ranges are numbered in log order, sorted by key, and merged with the base.
//! A cleared range hides the base, and all changes with a lower sequence number. Among the rest, the
//! newest version of a transactional key wins, and the last state of a raw key.

use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::path::Path;

use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::Message;
use strata_proto::LOCK_EXPIRY_MS;
use strata_proto::stratapb::{FeedChange, FeedPage, StoredPair};
use strata_scheduler::overlap;

use super::format::{Base, Manifest, RoundEnd, decode_page};
use super::sort::{Sorted, Sorter};
use super::{Name, Problem, Repository};
use crate::space::{Scope, SpaceExt};
use crate::{Error, Progress, Result, Selection, Space};

/// Number of objects that are read at the same time.
pub(super) const READS_IN_FLIGHT: usize = 4;
/// A record's rank is one of these minus its sequence number: ranges come first, and the newest first.
const RANGE_RANK: u64 = u64::MAX / 2;
const CHANGE_RANK: u64 = u64::MAX;

/// What to replay.
#[derive(Clone, Copy)]
pub(super) struct Target {
    /// The snapshot of the transactional keys.
    pub timestamp: u64,
    /// Raw keys come from the last round that ended by this time. The replay ends once it is resolved.
    pub raw_ts: u64,
    /// The replay ends with this entry at the latest.
    pub last_number: u64,
}

/// The sorted changes since a base.
pub(super) struct Replayed {
    base: Base,
    records: Sorted,
    /// The keyspaces with a put that is newer than the round of the raw keys, up to the snapshot.
    pub written_keyspaces: Vec<u32>,
    /// The last sequence number that applies to raw keys.
    raw_sequence: u64,
    /// The sequence numbers and ends of the cleared ranges that have begun.
    cleared: BinaryHeap<(u64, Vec<u8>)>,
}

impl Manifest {
    /// Returns the resolved timestamp of the selected keys, which the locks of others do not hold back.
    pub(super) fn resolved_for(&self, selection: &Selection) -> u64 {
        let later = self.round.as_ref().and_then(|round| {
            let (delay, part) = (
                round.delay.as_ref()?,
                crate::narrow(round.policy.as_ref()?, selection).ok()?,
            );
            (!overlap(&delay.ranges, &Scope::of(&part).ranges())).then_some(delay.resolved_ts)
        });
        self.position.resolved_ts.max(later.unwrap_or(0))
    }
}

fn space_of(change: &FeedChange) -> Space {
    Space::ALL[change.space() as usize]
}

/// Returns a key that sorts in archive order, given one in region boundary format.
fn sort_key(space: i32, compared: &[u8]) -> Vec<u8> {
    [&[space as u8], compared].concat()
}

fn key_of(change: &FeedChange) -> Vec<u8> {
    sort_key(change.space, &space_of(change).compared(&change.key))
}

/// Returns the pair that a change stores, unless it is a deletion.
pub(super) fn pair_of(change: FeedChange) -> Option<(Space, StoredPair)> {
    let space = space_of(&change);
    let expires_at_ms = match change.mark().is_lock() {
        true => LOCK_EXPIRY_MS,
        false => change.expires_at_ms,
    };
    let pair = StoredPair {
        key: change.key,
        value: change.value?,
        expires_at_ms,
    };
    Some((space, pair))
}

fn add_page(
    sorter: &mut Sorter,
    sequence: &mut u64,
    page: &FeedPage,
    timestamp: u64,
) -> io::Result<()> {
    for range in &page.cleared {
        *sequence += 1;
        let end = sort_key(range.space + i32::from(range.end.is_empty()), &range.end);
        sorter.push((
            sort_key(range.space, &range.start),
            RANGE_RANK - *sequence,
            end,
        ))?;
    }
    for change in page
        .changes
        .iter()
        .filter(|change| change.commit_ts <= timestamp)
    {
        *sequence += 1;
        sorter.push((
            key_of(change),
            CHANGE_RANK - *sequence,
            change.encode_to_vec(),
        ))?;
    }
    Ok(())
}

impl Repository {
    /// Reads and sorts the log since a base. Passes the end of each complete round to `on_round`.
    /// The result is valid only for the selected keys.
    pub(super) async fn replay(
        &self,
        (base, target): (&Base, Target),
        selection: &Selection,
        scratch: &Path,
        progress: &dyn Progress,
        mut on_round: impl FnMut(RoundEnd),
    ) -> Result<Replayed> {
        let mut sorter = Sorter::new(scratch).map_err(Error::Scratch)?;
        let (mut sequence, mut raw_sequence, mut checksum) = (0, 0, base.entry_checksum);
        let (mut last_puts, mut raw_resolved_ts) = (BTreeMap::new(), 0);
        let mut exact_ts = 0;
        let numbers = stream::iter(base.number + 1..=target.last_number.min(base.last_number));
        let mut entries = numbers
            .map(|number| self.read_entry(number))
            .buffered(READS_IN_FLIGHT);
        while let Some(entry) = entries.next().await.transpose()? {
            let name = Name::Entry(entry.number);
            if std::mem::replace(&mut checksum, entry.checksum) != entry.manifest.previous_checksum
            {
                return Err(Error::Damaged(name, Problem::Unchained));
            }
            for frame in &entry.pages {
                let page = decode_page(name, frame)?;
                add_page(&mut sorter, &mut sequence, &page, target.timestamp)
                    .map_err(Error::Scratch)?;
                for put in page
                    .changes
                    .iter()
                    .filter(|one| one.value.is_some() && one.commit_ts <= target.timestamp)
                {
                    if let Some(id) = space_of(put).keyspace_id(&put.key) {
                        let last_ts = last_puts.entry(id).or_insert(0);
                        *last_ts = put.commit_ts.max(*last_ts);
                    }
                }
                progress.advance(frame.len() as u64);
            }
            let resolved_ts = entry.manifest.resolved_for(selection);
            if let Some(mut round) = entry.manifest.round {
                // The stored times are those of all keys, which another application's lock may hold back.
                for erasure in &mut round.erasures {
                    erasure.after_ts = erasure.after_ts.max(exact_ts);
                }
                exact_ts = exact_ts.max(resolved_ts);
                if round.ended_ts <= target.raw_ts || planted!(LateRawValues) {
                    raw_sequence = sequence;
                    raw_resolved_ts = entry.manifest.position.resolved_ts;
                }
                on_round(round);
                if resolved_ts >= target.raw_ts {
                    break;
                }
            }
        }
        last_puts.retain(|_, last_ts| *last_ts > raw_resolved_ts);
        Ok(Replayed {
            written_keyspaces: last_puts.into_keys().collect(),
            base: *base,
            records: sorter.finish().map_err(Error::Scratch)?,
            raw_sequence,
            cleared: BinaryHeap::new(),
        })
    }

    /// Passes the pairs of a base to `visit`. It does not read ahead, because a request would time
    /// out while a slow `visit` runs.
    pub(super) async fn read_base(
        &self,
        base: &Base,
        progress: &dyn Progress,
        mut visit: impl AsyncFnMut(FeedChange) -> Result<()>,
    ) -> Result<()> {
        for first in (0..base.parts).step_by(READS_IN_FLIGHT) {
            let reads = (first..base.parts)
                .take(READS_IN_FLIGHT)
                .map(|index| self.read_part(base, index));
            for (name, frames) in futures::future::try_join_all(reads).await? {
                for frame in frames {
                    for change in decode_page(name, &frame)?.changes {
                        visit(change).await?;
                    }
                    progress.advance(frame.len() as u64);
                }
            }
        }
        Ok(())
    }
}

impl Replayed {
    /// Passes the resulting pairs to `emit`, in archive order.
    pub(super) async fn merge(
        mut self,
        repository: &Repository,
        progress: &dyn Progress,
        mut emit: impl FnMut(Space, StoredPair) -> Result<()>,
    ) -> Result<()> {
        let base = self.base;
        // Emits the keys up to a pair of the base, or all that remain.
        let mut emit_through = async |stored: Option<FeedChange>| -> Result<()> {
            let last = stored.as_ref().map(key_of);
            let mut emit_key = |replayed: &mut Self, key: &[u8], stored| {
                let state = replayed.state_of(key, stored).map_err(Error::Scratch)?;
                state
                    .and_then(pair_of)
                    .map_or(Ok(()), |(space, pair)| emit(space, pair))
            };
            let precedes = |key: &&[u8]| last.as_deref().is_none_or(|last| *key < last);
            while let Some(key) = self.records.next_key().filter(precedes).map(<[u8]>::to_vec) {
                emit_key(&mut self, &key, None)?;
                // Let the command notice a signal.
                tokio::task::coop::consume_budget().await;
            }
            last.map_or(Ok(()), |key| emit_key(&mut self, &key, stored))
        };
        repository
            .read_base(&base, progress, async |stored| {
                emit_through(Some(stored)).await
            })
            .await?;
        emit_through(None).await
    }

    /// Consumes the records of the next key, and returns its state, given the one in the base.
    fn state_of(
        &mut self,
        key: &[u8],
        stored: Option<FeedChange>,
    ) -> io::Result<Option<FeedChange>> {
        let is_raw = key[0] >= Space::RawV1 as u8;
        let last_sequence = if is_raw { self.raw_sequence } else { u64::MAX };
        while self.cleared.peek().is_some_and(|(_, end)| end[..] <= *key) {
            self.cleared.pop();
        }
        let mut newest: Option<FeedChange> = None;
        while self.records.next_key() == Some(key)
            && let Some((_, rank, payload)) = self.records.pop()?
        {
            let cleared = self.cleared.peek();
            if let Some(sequence) = RANGE_RANK.checked_sub(rank) {
                let is_hidden =
                    cleared.is_some_and(|(newer, end)| *newer > sequence && *end >= payload);
                if sequence <= last_sequence && *key < payload[..] && !is_hidden {
                    self.cleared.push((sequence, payload));
                }
            } else if (cleared.map_or(0, |range| range.0)..=last_sequence)
                .contains(&(CHANGE_RANK - rank))
            {
                let change = FeedChange::decode(Bytes::from(payload))?;
                // The log may repeat an old version, without the newer one that the base reflects.
                let applies = is_raw || cleared.is_some() || change.commit_ts > self.base.timestamp;
                if applies
                    && newest
                        .as_ref()
                        .is_none_or(|newest| change.commit_ts > newest.commit_ts)
                {
                    newest = Some(change);
                }
            }
        }
        Ok(newest.or(stored.filter(|_| self.cleared.is_empty())))
    }
}
