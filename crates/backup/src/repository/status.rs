//! Finds the end of the log and the restorable times, from a listing and the newest entry.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use strata_proto::stratapb::ArchiveHeader;

use super::format::{Base, Entry, FRAME_BYTES, Hint};
use super::store::Listing;
use super::{Name, Problem, Repository, Uncertain};
use crate::{Error, Result};

/// Maximum number of missing objects that are named for one base, among its parts and its entries each.
const MISSING_NAMED_MAX: usize = 1000;

/// What a repository holds.
#[derive(Clone, Debug)]
pub struct Status {
    /// The repository's `id`, the `cluster_id`, and the scope.
    pub identity: ArchiveHeader,
    /// The restorable timestamps, in ascending order.
    pub intervals: Vec<RangeInclusive<u64>>,
    /// The latest erasures. Those of one round are joined.
    pub erasures: Vec<Uncertain>,
    /// The stored retention and hold, unless an older version wrote the last entry.
    pub retain: Option<Duration>,
    /// See `retain`.
    pub hold: Option<Duration>,
    /// Number of bases.
    pub bases: u64,
    /// Number of objects.
    pub objects: u64,
    /// Total size of the objects.
    pub bytes: u64,
    /// What held the follower back when it last published.
    pub blocker: Option<String>,
    /// The objects that are known to be damaged.
    pub damaged: BTreeMap<Name, Problem>,
    /// Whether the damage, if any, spares the latest time.
    pub is_latest_intact: bool,
}

/// A repository at one moment.
pub(super) struct View {
    /// The newest intact entry.
    pub head: Entry,
    /// The number of the newest entry, intact or not.
    pub last_number: u64,
    pub hint: Option<Hint>,
    pub listing: Listing,
    pub damaged: BTreeMap<Name, Problem>,
}

impl Base {
    /// Returns whether the listed parts have the recorded total size.
    pub(super) fn has_its_parts(&self, listing: &Listing) -> bool {
        let parts = listing.range(Name::Part(self.number, 0)..Name::Part(self.number, self.parts));
        parts.map(|(_, bytes)| bytes).sum::<u64>() == self.bytes
    }

    /// The same for the entries. Without a recorded size, only emptied ones are detected.
    pub(super) fn has_its_log(&self, listing: &Listing) -> bool {
        let entries = listing
            .range(Name::Entry(self.number + 1)..)
            .take_while(|(name, _)| **name <= Name::Entry(self.last_number));
        let mut sizes = entries.map(|(_, bytes)| *bytes);
        if self.log_from_bytes == 0 {
            return sizes.all(|bytes| bytes >= FRAME_BYTES);
        }
        sizes.sum::<u64>() == self.log_to_bytes.saturating_sub(self.log_from_bytes)
    }
}

impl Entry {
    /// Returns the numbers of the entries up to this one that apply to a base.
    pub(super) fn log_of(&self, base: &Base) -> RangeInclusive<u64> {
        base.number + 1..=if base.is_closed {
            base.last_number
        } else {
            self.number
        }
    }

    /// Returns the first objects that a base needs and the listing lacks.
    pub(super) fn missing(&self, base: &Base, listing: &Listing) -> Vec<Name> {
        let is_missing = |name: &Name| !listing.contains_key(name);
        let parts = (0..base.parts).map(|index| Name::Part(base.number, index));
        let mut missing = Vec::from_iter(parts.filter(is_missing).take(MISSING_NAMED_MAX));
        missing.extend(
            self.log_of(base)
                .map(Name::Entry)
                .filter(is_missing)
                .take(MISSING_NAMED_MAX),
        );
        missing
    }

    /// Returns whether an object has expired, or belongs to a base that was abandoned.
    pub(super) fn omits(&self, name: Name) -> bool {
        match name {
            Name::Entry(number) => number < self.manifest.first_number,
            Name::Part(number, _) => {
                number <= self.number
                    && self
                        .manifest
                        .bases
                        .iter()
                        .chain(&self.manifest.partial)
                        .all(|base| base.number != number)
            }
            Name::Cursors => false,
        }
    }
}

/// Returns the numbers of the listed entries, newest first.
pub(super) fn entry_numbers(listing: &Listing) -> impl Iterator<Item = u64> {
    listing.keys().rev().filter_map(|name| match name {
        Name::Entry(number) => Some(*number),
        _ => None,
    })
}

/// Moves the report of a damaged object from a result to `damaged`.
pub(super) fn note_damage<T>(
    result: Result<T>,
    damaged: &mut BTreeMap<Name, Problem>,
) -> Result<Option<T>> {
    if let Err(Error::Damaged(name, problem)) = result {
        damaged.insert(name, problem);
        return Ok(None);
    }
    result.map(Some)
}

/// Joins the overlapping intervals of bases, oldest first.
pub(super) fn intervals(bases: &[Base]) -> Vec<RangeInclusive<u64>> {
    let usable = bases.iter().filter(|base| base.is_usable());
    let mut intervals = Vec::from_iter(usable.map(|base| base.from_ts..=base.to_ts));
    // After a fork, timestamps may repeat.
    intervals.sort_by_key(|times| *times.start());
    intervals.dedup_by(|next, kept| {
        let overlaps = next.start() <= kept.end();
        if overlaps {
            *kept = *kept.start()..=*kept.end().max(next.end());
        }
        overlaps
    });
    intervals
}

impl Repository {
    /// Returns the status. It reveals missing and truncated objects, but only [`Self::verify`] finds all
    /// altered ones.
    ///
    /// # Errors
    /// The repository does not exist, or cannot be read.
    pub async fn status(&self) -> Result<Status> {
        self.status_of(self.view().await?).await
    }

    pub(super) async fn view(&self) -> Result<View> {
        match self.view_once().await? {
            view if view.damaged.is_empty() => Ok(view),
            // A listing is not atomic, so a running follower can make objects seem missing.
            _ => self.view_once().await,
        }
    }

    async fn view_once(&self) -> Result<View> {
        let hint = note_damage(self.read(Name::Cursors, 0).await, &mut BTreeMap::new())?;
        let listing = self.store.list().await?;
        let (mut head, mut damaged) = (None, BTreeMap::new());
        for number in entry_numbers(&listing) {
            head = note_damage(self.read_entry(number).await, &mut damaged)?;
            if head.is_some() {
                break;
            }
        }
        let Some(head) = head else {
            return Err(if listing.is_empty() {
                Error::NoRepository(self.location.clone())
            } else {
                Error::Repository(format!(
                    "repository {} has no intact object in log/: use another one",
                    self.location
                ))
            });
        };
        let hint = hint.and_then(|(object, _)| object.hint);
        let hint = hint.filter(|hint| hint.repository_id == head.manifest.identity.id);
        let hinted = hint.as_ref().map_or(0, |hint| hint.number);
        let last_number = entry_numbers(&listing).next().unwrap_or(0).max(hinted);
        let tail = (head.number + 1..=last_number)
            .map(Name::Entry)
            .take(MISSING_NAMED_MAX);
        let needed = head
            .manifest
            .bases
            .iter()
            .flat_map(|base| head.missing(base, &listing));
        for name in tail.chain(needed) {
            damaged.entry(name).or_insert(Problem::Missing);
        }
        for base in &head.manifest.bases {
            if head.missing(base, &listing).is_empty() {
                self.find_truncated(base, &listing, &mut damaged).await?;
            }
        }
        Ok(View {
            head,
            last_number,
            hint,
            listing,
            damaged,
        })
    }

    /// Finds the first part and the first entry of a base whose sizes are wrong.
    async fn find_truncated(
        &self,
        base: &Base,
        listing: &Listing,
        damaged: &mut BTreeMap<Name, Problem>,
    ) -> Result<()> {
        if !base.has_its_parts(listing) {
            // Parts have about the same size, so a truncated one is among the smallest.
            let mut indexes = Vec::from_iter(0..base.parts);
            indexes.sort_by_key(|index| listing.get(&Name::Part(base.number, *index)));
            for index in indexes {
                if note_damage(self.read_part(base, index).await, damaged)?.is_none() {
                    break;
                }
            }
        }
        if !base.has_its_log(listing) {
            let (mut intact, mut wrong) = (base.number, base.last_number);
            while intact + 1 < wrong {
                let last_number = intact.midpoint(wrong);
                let entry = note_damage(self.read_entry(last_number).await, damaged)?;
                if entry.is_some_and(|entry| {
                    Base {
                        last_number,
                        log_to_bytes: entry.manifest.log_bytes,
                        ..*base
                    }
                    .has_its_log(listing)
                }) {
                    intact = last_number;
                } else {
                    wrong = last_number;
                }
            }
            note_damage(self.read_entry(wrong).await, damaged)?;
        }
        Ok(())
    }

    pub(super) async fn status_of(&self, view: View) -> Result<Status> {
        let (mut manifest, mut damaged) = (view.head.manifest, view.damaged);
        let latest = |bases: &[Base]| intervals(bases).last().map(|times| *times.end());
        let claimed = latest(&manifest.bases);
        for base in &mut manifest.bases {
            // An interval ends before the first damaged entry.
            while base.number < base.last_number
                && let Some((&Name::Entry(number), _)) = damaged
                    .range(Name::Entry(base.number + 1)..=Name::Entry(base.last_number))
                    .next()
            {
                base.last_number = number - 1;
                let last = note_damage(self.read_entry(base.last_number).await, &mut damaged)?;
                base.to_ts = last.map_or(0, |entry| entry.manifest.position.resolved_ts);
            }
            let mut parts =
                damaged.range(Name::Part(base.number, 0)..Name::Part(base.number + 1, 0));
            if parts.any(|(_, problem)| *problem != Problem::Inconsistent) {
                base.to_ts = 0;
            }
        }
        let period = |ms| (ms > 0).then(|| Duration::from_millis(ms));
        Ok(Status {
            retain: period(manifest.retain_ms),
            hold: period(manifest.hold_ms),
            is_latest_intact: view.last_number == view.head.number
                && latest(&manifest.bases) == claimed,
            identity: manifest.identity,
            intervals: intervals(&manifest.bases),
            erasures: manifest.recent_erasures,
            bases: manifest.bases.len() as u64,
            objects: view.listing.len() as u64,
            bytes: view.listing.values().sum(),
            blocker: Some(manifest.blocker).filter(|text| !text.is_empty()),
            damaged,
        })
    }
}
