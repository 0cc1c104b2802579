//! Tells a leader when to look at which part of a region's index of expiring puts.
//!
//! The index is sorted by key, so that it splits and moves with its region. Scanning all of it for
//! each due key would be slow, and a timer for each key would take too much memory. The leader
//! therefore divides the index into ranges, and keeps one timer for each.
//!
//! Invariant: no put expires before the timer of its range, unless that range has been taken for a
//! survey. A timer that is too early only costs a scan.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::command::expire::{DUE_MAX, Piece};
use crate::mvcc::{Api, Span};

/// The time of a range in which nothing expires.
const NEVER: u64 = u64::MAX;
/// An engine key above all others.
const END: &[u8] = &[0xff];

/// The timers of a store, by region and API. Indexes without expiring puts have none.
#[derive(Clone, Default)]
pub(crate) struct Timers(Arc<Mutex<BTreeMap<(u64, Api), Ranges>>>);

struct Ranges {
    /// The timers by the first engine key of their range, which ends where the next one begins.
    times: BTreeMap<Vec<u8>, u64>,
    earliest: u64,
    /// Where the next survey begins. Otherwise, locked keys could fill each one, and hide later keys.
    cursor: Vec<u8>,
}

impl Default for Ranges {
    fn default() -> Self {
        Ranges {
            times: BTreeMap::from([(Vec::new(), NEVER)]),
            earliest: NEVER,
            cursor: Vec::new(),
        }
    }
}

impl Ranges {
    fn time_at(&mut self, engine_key: &[u8]) -> &mut u64 {
        let until = (Unbounded, Included(engine_key));
        let last = self.times.range_mut::<[u8], _>(until).next_back();
        last.expect("the first range begins at the empty key").1
    }

    fn lower(&mut self, engine_key: &[u8], time: u64) {
        let timer = self.time_at(engine_key);
        *timer = time.min(*timer);
        self.earliest = self.earliest.min(time);
    }
}

impl Timers {
    /// Notes puts that expire. Call this after they are applied, so that a survey sees them.
    pub(crate) fn note(&self, index: (u64, Api), puts: impl IntoIterator<Item = Piece>) {
        let mut all = self.0.lock();
        for (engine_key, time) in puts {
            all.entry(index).or_default().lower(&engine_key, time);
        }
    }

    /// Makes all of a region due, because its contents are unknown.
    pub(super) fn reset(&self, region_id: u64) {
        for api in Api::ALL {
            let mut ranges = Ranges::default();
            ranges.lower(b"", 0);
            self.0.lock().insert((region_id, api), ranges);
        }
    }

    /// Forgets the regions that this store no longer leads. Returns the indexes that are due, and
    /// the earliest time for which a timer waits.
    pub(super) fn due(
        &self,
        clock_ms: u64,
        is_led: impl Fn(u64) -> bool,
    ) -> (Vec<(u64, Api)>, Option<u64>) {
        let mut all = self.0.lock();
        all.retain(|(region_id, _), _| is_led(*region_id));
        let due = all.iter().filter(|(_, ranges)| ranges.earliest <= clock_ms);
        let due = Vec::from_iter(due.map(|(index, _)| *index));
        let times = all.values().map(|ranges| ranges.earliest);
        (due, times.filter(|time| (1..NEVER).contains(time)).min())
    }

    /// Takes due ranges for a survey, whose snapshot must be taken afterwards. The caller must return
    /// them with [`Timers::settle`].
    pub(super) fn take(&self, index: (u64, Api), clock_ms: u64) -> Vec<Span> {
        let mut all = self.0.lock();
        let Some(Ranges { times, cursor, .. }) = all.get_mut(&index) else {
            return Vec::new();
        };
        let in_turn = times
            .range(cursor.clone()..)
            .chain(times.range(..cursor.clone()));
        let due = in_turn.filter(|(_, time)| **time <= clock_ms).take(DUE_MAX);
        let starts = Vec::from_iter(due.map(|(start, _)| start.clone()));
        times.extend(starts.iter().map(|start| (start.clone(), NEVER)));
        let span = |start: Vec<u8>| {
            let next = times
                .range::<Vec<u8>, _>((Excluded(&start), Unbounded))
                .next();
            let end = next.map_or(END, |(end, _)| end).to_vec();
            Span { start, end }
        };
        starts.into_iter().map(span).collect()
    }

    /// Replaces the ranges of a survey with its pieces. Returns whether more is due at `clock_ms`.
    pub(super) fn settle(&self, index: (u64, Api), pieces: &[Piece], clock_ms: u64) -> bool {
        let mut all = self.0.lock();
        let ranges = all.entry(index).or_default();
        let unread = pieces.iter().find(|(_, time)| *time == 0);
        ranges.cursor = (unread.or(pieces.last())).map_or(Vec::new(), |(start, _)| start.clone());
        // Each piece inherits its range's timer, which has the puts that the survey may have missed.
        for (start, _) in pieces {
            let noted = *ranges.time_at(start);
            ranges.times.insert(start.clone(), noted);
        }
        for (start, time) in pieces {
            ranges.lower(start, *time);
        }
        (ranges.times).retain(|start, time| *time != NEVER || start.is_empty());
        let earliest = ranges.times.values().copied().min().unwrap_or(NEVER);
        ranges.earliest = earliest;
        if earliest == NEVER {
            all.remove(&index);
        }
        earliest <= clock_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INDEX: (u64, Api) = (2, Api::V1);

    fn pieces<const N: usize>(pieces: [(&str, u64); N]) -> [Piece; N] {
        pieces.map(|(start, time)| (start.into(), time))
    }

    fn take(timers: &Timers, clock_ms: u64) -> Vec<String> {
        let spans = timers.take(INDEX, clock_ms).into_iter();
        let text =
            |span: Span| format!("{}..{}", span.start.escape_ascii(), span.end.escape_ascii());
        spans.map(text).collect()
    }

    #[test]
    fn only_the_ranges_with_due_puts_are_surveyed() {
        let timers = Timers::default();
        timers.reset(2);
        assert_eq!(take(&timers, 0), [r"..\xff"]);
        assert!(!timers.settle(INDEX, &pieces([("", 30), ("h", 10), ("p", 30)]), 0));
        assert!(take(&timers, 9).is_empty());
        timers.note(INDEX, pieces([("q", 20), ("a", 40)]));
        assert_eq!(take(&timers, 20), [r"p..\xff", "h..p"]);
        // An empty range joins the one before it.
        timers.settle(INDEX, &pieces([("h", NEVER), ("p", 50)]), 20);
        assert_eq!(take(&timers, 30), ["..p"]);
    }

    #[test]
    fn put_that_a_survey_has_missed_keeps_its_timer() {
        let timers = Timers::default();
        timers.note(INDEX, pieces([("a", 10)]));
        take(&timers, 10);
        timers.note(INDEX, pieces([("z", 15)]));
        timers.settle(INDEX, &pieces([("", NEVER), ("p", 50)]), 10);
        assert!(take(&timers, 15).contains(&r"p..\xff".to_owned()));
    }

    #[test]
    fn index_without_expiring_puts_is_forgotten() {
        let timers = Timers::default();
        timers.note(INDEX, pieces([("a", 10)]));
        assert_eq!(timers.due(0, |_| true), (vec![], Some(10)));
        take(&timers, 10);
        timers.settle(INDEX, &pieces([("", NEVER)]), 10);
        assert!(timers.0.lock().is_empty());
    }
}
