//! Changes: reads one page of a region's changes, from the journal if possible, and else by a scan.
//!
//! Pages may come from different snapshots and replicas. A later snapshot only adds changes, which the
//! first page's cursor makes the next round repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_keys::memcomparable;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::{LockInfo, Op};
use strata_proto::stratapb::{
    ChangesRequest, ChangesResume, FeedChange, FeedDelay, FeedPage, FeedRange, FeedSpace,
};
use strata_raftstore::{FEED_FAMILIES, Journal, JournalItem, RegionVersion};
use strata_storage::{Direction, keys, raw_value};

use crate::error::{Error, Result};
use crate::mvcc::{Api, Reader, Span, Write, WriteKind, is_hidden, split_timestamp, user_key};
use crate::timestamp::Timestamp;

/// A page ends with the change that reaches this size.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of records that a page visits.
const PAGE_RECORDS_MAX: usize = 16_384;
/// What a change adds to a page's size, besides its key and value.
const CHANGE_BYTES: usize = 32;
/// The size that a scan assumes for a long value, which it reads only afterwards.
const LONG_VALUE_BYTES: usize = 1024;
/// Maximum number of blocking transactions that are listed.
const LISTED_MAX: usize = 16;
/// Maximum number of listed locks of one transaction.
const LISTED_LOCKS_MAX: usize = 256;
/// A lock that holds a feed back for this long is reported with its range.
const DELAY_MS_MIN: u64 = 5000;

/// Returns the API of a transactional key space, or `None` for a raw one.
pub(crate) fn api_of(range: &FeedRange) -> Option<Api> {
    match range.space() {
        FeedSpace::TxnV1 => Some(Api::V1),
        FeedSpace::TxnV2 => Some(Api::V2),
        FeedSpace::RawV1 | FeedSpace::RawV2 => None,
    }
}

/// Converts a range to the format of region boundaries.
pub(crate) fn boundaries(range: &FeedRange) -> [Bytes; 2] {
    [&range.start, &range.end].map(|key| {
        if key.is_empty() || range.space() == FeedSpace::RawV1 {
            key.clone()
        } else {
            memcomparable::encode(key).into()
        }
    })
}

/// Returns the limit of a page, given the one in its request.
pub(crate) fn records_max(requested: u32) -> usize {
    match requested {
        0 => PAGE_RECORDS_MAX,
        _ => PAGE_RECORDS_MAX.min(requested as usize),
    }
}

/// The locks of puts and deletions in a request's ranges.
#[derive(Default)]
pub(crate) struct Locks {
    pub exist: bool,
    /// The oldest locks that may commit up to `to_ts`. They are grouped by the highest timestamp at
    /// which they cannot commit, and by transaction.
    pub blocking: BTreeMap<(u64, u64, Api), Vec<LockInfo>>,
    /// The ranges from each old transaction's first lock to its last. Many transactions share one.
    pub delay: FeedDelay,
}

/// The timestamps past which feeds have pushed transactions, by API, start timestamp and primary key.
/// A push changes only the primary lock, so the other locks do not show it.
pub(crate) type Pushes = BTreeMap<(Api, u64, Bytes), u64>;

/// Finds the locks.
pub(crate) fn locks(
    reader: &Reader<'_>,
    request: &ChangesRequest,
    pushes: &Pushes,
) -> Result<Locks> {
    let mut found = Locks::default();
    found.delay.resolved_ts = request.to_ts;
    for range in &request.ranges {
        let Some(api) = api_of(range) else { continue };
        let span = reader.span(&range.start, &range.end);
        let mut old_keys = BTreeMap::new();
        reader
            .with_api(api)
            .locks(&span, Direction::Forward, |key, lock| {
                let lock = lock?;
                if !matches!(lock.kind, Op::Put | Op::Del) || planted!(FeedIgnoresLock) {
                    return Ok(Continue(()));
                }
                found.exist = true;
                let start_ts = lock.start_ts.0;
                let bound = start_ts.max(lock.min_commit_ts.0.saturating_sub(1));
                let pushed = pushes.get(&(api, start_ts, lock.primary.clone()));
                let bound = bound.max(pushed.copied().unwrap_or(0));
                if Timestamp(bound).physical_ms() + DELAY_MS_MIN
                    <= Timestamp(request.to_ts).physical_ms()
                {
                    let has_own_range =
                        old_keys.len() < LISTED_MAX || old_keys.contains_key(&Some(start_ts));
                    old_keys
                        .entry(has_own_range.then_some(start_ts))
                        .or_insert((key.clone(), Bytes::new()))
                        .1 = key.clone();
                } else {
                    found.delay.resolved_ts = found.delay.resolved_ts.min(bound);
                }
                if bound < request.to_ts {
                    let listed = found.blocking.entry((bound, start_ts, api)).or_default();
                    if listed.len() < LISTED_LOCKS_MAX {
                        listed.push(lock.into_summary(key));
                    }
                    if found.blocking.len() > LISTED_MAX {
                        found.blocking.pop_last();
                    }
                }
                Ok(Continue(()))
            })?;
        found
            .delay
            .ranges
            .extend(old_keys.into_values().map(|(start, last)| FeedRange {
                space: range.space,
                start,
                end: strata_keys::successor(&last).into(),
            }));
    }
    Ok(found)
}

/// One page, and what it cost.
#[derive(Default)]
pub(crate) struct Found {
    pub page: FeedPage,
    pub resume: Option<ChangesResume>,
    pub is_scan: bool,
    pub records: usize,
}

/// Reads a page from a snapshot at `applied_index`. The request's key spaces must be valid.
pub(crate) fn page(
    reader: &Reader<'_>,
    journal: &Journal,
    request: &ChangesRequest,
    applied_index: u64,
) -> Result<Found> {
    let mut builder = Builder::new(reader, request);
    let resume = request.resume.clone().unwrap_or_else(|| {
        let cursor = request.ancestor.as_ref();
        let ancestor =
            cursor.and_then(|cursor| Some((cursor.region.as_ref()?.into(), cursor.index)));
        let (ancestor, index) = ancestor.unwrap_or((RegionVersion::default(), request.after_index));
        resume_after(ancestor, index, applied_index)
    });
    if request.is_recopy && request.resume.is_none() {
        for (space, span) in builder.spans.clone() {
            builder.clear(space, &span.start, &span.end);
        }
    }
    let is_read = if resume.ancestor_id == 0 {
        resume.after_index <= applied_index
            && builder.read_journal(journal, reader.region.id, &resume, resume.until_index)?
    } else {
        builder.read_ancestor(journal, &resume)?
    };
    if !is_read {
        builder.scan(&resume)?;
    }
    Ok(builder.found)
}

/// Returns a position between two entries. The default `ancestor` stands for the region itself.
fn resume_after(ancestor: RegionVersion, after_index: u64, until_index: u64) -> ChangesResume {
    ChangesResume {
        ancestor_id: ancestor.id,
        ancestor_version: ancestor.version,
        after_index,
        until_index,
        ..ChangesResume::default()
    }
}

fn ancestor_of(resume: &ChangesResume) -> RegionVersion {
    RegionVersion {
        id: resume.ancestor_id,
        version: resume.ancestor_version,
    }
}

struct Builder<'a> {
    reader: &'a Reader<'a>,
    request: &'a ChangesRequest,
    /// The wanted keys of the region, by key space. No span is empty.
    spans: BTreeMap<usize, Span>,
    found: Found,
    bytes: usize,
}

impl<'a> Builder<'a> {
    fn new(reader: &'a Reader<'a>, request: &'a ChangesRequest) -> Self {
        let (first, last) = keys::data_range(&reader.region.start_key, &reader.region.end_key);
        let spans = request.ranges.iter().filter_map(|range| {
            let [start, end] = boundaries(range);
            let (start, end) = keys::data_range(&start, &end);
            let (start, end) = (start.max(first.clone()), end.min(last.clone()));
            let is_skipped = request.skips_raw && api_of(range).is_none();
            (start < end && !is_skipped).then_some((range.space as usize, Span { start, end }))
        });
        Builder {
            reader,
            request,
            spans: spans.collect(),
            found: Found::default(),
            bytes: 0,
        }
    }

    fn is_full(&self, pending_bytes: usize) -> bool {
        self.bytes + pending_bytes >= PAGE_BYTES_MAX
            || self.found.records >= records_max(self.request.records_max)
    }

    /// Like [`Self::read_journal`], for the log that held the region's keys before a split. Once that
    /// is read up to the split, the next page begins in the log of the part.
    fn read_ancestor(&mut self, journal: &Journal, from: &ChangesResume) -> Result<bool> {
        let region = RegionVersion::from(self.reader.region);
        let Some(split) = journal.split_towards(self.reader.view, ancestor_of(from), region) else {
            return Ok(false);
        };
        let is_read = self.read_journal(journal, from.ancestor_id, from, split.index)?;
        if is_read && self.found.resume.is_none() {
            let next = if split.part == region {
                RegionVersion::default()
            } else {
                split.part
            };
            self.found.resume = Some(resume_after(next, split.part_index, from.until_index));
        }
        Ok(is_read)
    }

    /// Returns false, and adds nothing, if the journal lacks the next entry.
    fn read_journal(
        &mut self,
        journal: &Journal,
        region_id: u64,
        from: &ChangesResume,
        last_index: u64,
    ) -> Result<bool> {
        if !(1..=last_index).contains(&from.after_index) {
            return Ok(false);
        }
        if from.after_index == last_index {
            return Ok(true);
        }
        let records = journal.read(
            self.reader.view,
            region_id,
            from.after_index + 1..=last_index,
        )?;
        // A record that begins before the cursor may repeat a range deletion. If another replica served
        // the next page, the writes between that deletion and the cursor would stay lost.
        if let Some(first) = records.first()
            && first.first_index <= from.after_index
            && first.items().any(|item| item.end.is_some())
        {
            return Ok(false);
        }
        let mut next = resume_after(ancestor_of(from), from.after_index, from.until_index);
        let mut seen = BTreeSet::new();
        'records: for record in &records {
            let entries = (record.first_index, record.last_index);
            let is_begun = entries == (from.first_index, from.last_index);
            let skipped = if is_begun { from.items as usize } else { 0 };
            for (position, item) in record.items().enumerate().skip(skipped) {
                if self.is_full(0) {
                    ((next.first_index, next.last_index), next.items) = (entries, position as u64);
                    break 'records;
                }
                self.found.records += 1;
                // Only a rollback repeats a version, and consumers remove duplicates.
                if item.space < Api::ALL.len() || seen.insert((item.space, item.key, item.end)) {
                    self.add_item(&item)?;
                }
            }
            next.after_index = record.last_index;
        }
        self.found.resume = (next.after_index < last_index).then_some(next);
        Ok(!records.is_empty())
    }

    fn add_item(&mut self, &JournalItem { space, key, end }: &JournalItem<'_>) -> Result<()> {
        let Some(span) = self.spans.get(&space) else {
            return Ok(());
        };
        if let Some(end) = end {
            let span = span.clone();
            self.clear(space, key.max(&span.start), end.min(&span.end));
        } else if (&span.start[..]..&span.end[..]).contains(&key) && self.is_wanted(space, key) {
            let stored = self.reader.view.get(FEED_FAMILIES[space], key)?;
            self.add(space, key, stored)?;
        }
        Ok(())
    }

    /// Scans the versions, and dumps the raw keys. Each page replaces the raw keys of its own range,
    /// so an abandoned scan loses nothing.
    fn scan(&mut self, from: &ChangesResume) -> Result<()> {
        (self.found.is_scan, self.found.resume) = (true, None);
        let first = from.space() as usize;
        for (space, mut span) in self.spans.split_off(&first) {
            if space == first {
                span.start = from.key.to_vec().clamp(span.start, span.end.clone());
            }
            let next = self.scan_span(space, &span)?;
            if space >= Api::ALL.len() {
                self.clear(space, &span.start, next.as_ref().unwrap_or(&span.end));
            }
            if let Some(key) = next {
                self.found.resume = Some(ChangesResume {
                    space: space as i32,
                    key: key.into(),
                    ..ChangesResume::default()
                });
                break;
            }
        }
        Ok(())
    }

    /// Returns the first engine key that did not fit in the page.
    fn scan_span(&mut self, space: usize, span: &Span) -> Result<Option<Vec<u8>>> {
        let (mut wanted, mut bytes, mut next) = (Vec::new(), 0, None);
        let view = self.reader.view;
        view.scan_once(
            FEED_FAMILIES[space],
            &span.start,
            Some(&span.end),
            &mut |key, stored| {
                if self.is_full(bytes) {
                    next = Some(key.to_vec());
                    return Break(());
                }
                self.found.records += 1;
                if self.is_wanted(space, key) {
                    let is_long = space < Api::ALL.len()
                        && !self.request.skips_values
                        && Write::decode(stored).is_some_and(|write| write.has_long_value());
                    bytes += key.len() + stored.len() + usize::from(is_long) * LONG_VALUE_BYTES;
                    wanted.push((key.to_vec(), Bytes::copy_from_slice(stored)));
                }
                Continue(())
            },
        )?;
        for (key, stored) in wanted {
            if self.bytes >= PAGE_BYTES_MAX {
                return Ok(Some(key));
            }
            self.add(space, &key, Some(stored))?;
        }
        Ok(next)
    }

    fn is_wanted(&self, space: usize, engine_key: &[u8]) -> bool {
        if space >= Api::ALL.len() || self.request.all_versions {
            return true;
        }
        // The cursor passes the versions after `to_ts` too, so no later round would find them.
        split_timestamp(engine_key).ok().is_none_or(|(_, ts)| {
            ts.0 > self.request.from_ts
                && !(planted!(FeedFiltersByToTs) && ts.0 > self.request.to_ts)
        })
    }

    fn add(&mut self, space: usize, engine_key: &[u8], stored: Option<Bytes>) -> Result<()> {
        let mut change = FeedChange {
            space: space as i32,
            ..FeedChange::default()
        };
        if let Some(api) = Api::ALL.get(space) {
            let Some(stored) = stored else { return Ok(()) };
            let (prefix, commit_ts) = split_timestamp(engine_key)?;
            (change.key, change.commit_ts) = (user_key(prefix)?, commit_ts.0);
            let write = Write::decode(&stored)
                .ok_or_else(|| Error::corrupt("write record", &change.key))?;
            let hides = |range: &FeedRange| is_hidden(&change.key, write.mark, &range.start);
            if !write.is_change() || self.request.ranges.iter().all(hides) {
                return Ok(());
            }
            (change.expires_at_ms, change.mark) = (write.visible_expiry_ms(), write.mark.into());
            change.value = match self.request.skips_values {
                true => {
                    change.start_ts = write.start_ts.0;
                    (write.kind == WriteKind::Put).then(Bytes::new)
                }
                false => self.reader.with_api(*api).value_of(&change.key, write)?,
            };
        } else {
            change.key = match change.space() {
                FeedSpace::RawV1 => Bytes::copy_from_slice(&engine_key[1..]),
                _ => user_key(engine_key)?,
            };
            if let Some(stored) = stored {
                let raw = raw_value::decode_bytes(&stored)
                    .map_err(|_| Error::corrupt("raw value", &change.key))?;
                (change.value, change.expires_at_ms) =
                    (Some(raw.value), raw.expires_at_ms.unwrap_or(0));
            }
        }
        self.bytes += CHANGE_BYTES + change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
        self.found.page.changes.push(change);
        Ok(())
    }

    /// Clears the range between two engine keys within a span.
    fn clear(&mut self, space: usize, start: &[u8], end: &[u8]) {
        if start < end {
            self.bytes += CHANGE_BYTES + start.len() + end.len();
            self.found.page.cleared.push(FeedRange {
                space: space as i32,
                start: Bytes::copy_from_slice(&start[1..]),
                end: Bytes::copy_from_slice(&end[1..]),
            });
        }
    }
}
