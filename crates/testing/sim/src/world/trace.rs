//! The trace of a run: a hash over all events, and the most recent events for display.
//!
//! Two runs with the same seed must have the same hash. Otherwise something other than the seed has
//! influenced them, and a failing seed cannot be reproduced.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

/// Number of events that are kept for display.
const KEPT_MAX: usize = 400;

/// An event: a label, and four numbers whose meaning depends on the label.
#[derive(Clone, Copy, Debug)]
struct Event {
    at: Duration,
    what: &'static str,
    numbers: [u64; 4],
}

/// The events of a run.
#[derive(Clone, Debug)]
pub struct Trace {
    hash: u64,
    count: u64,
    last: VecDeque<Event>,
    /// Maximum number of events in `last`. The oldest events are dropped first.
    kept_max: usize,
}

impl Trace {
    /// Creates an empty trace that keeps only the most recent events.
    #[must_use]
    pub fn new() -> Self {
        Trace::keeping(KEPT_MAX)
    }

    /// Creates an empty trace that keeps all events.
    #[must_use]
    pub fn whole() -> Self {
        Trace::keeping(usize::MAX)
    }

    fn keeping(kept_max: usize) -> Self {
        Trace {
            kept_max,
            hash: 0xcbf2_9ce4_8422_2325,
            count: 0,
            last: VecDeque::new(),
        }
    }

    /// Records an event.
    ///
    /// # Panics
    /// If a later event has already been recorded.
    pub fn note(&mut self, at: Duration, what: &'static str, numbers: [u64; 4]) {
        let last = self.last.back().map_or(Duration::ZERO, |event| event.at);
        assert!(at >= last, "{what} at {at:?} is recorded after {last:?}");
        self.mix(at.as_nanos() as u64);
        for byte in what.bytes() {
            self.mix(u64::from(byte));
        }
        for number in numbers {
            self.mix(number);
        }
        self.count += 1;
        if self.last.len() == self.kept_max {
            self.last.pop_front();
        }
        self.last.push_back(Event { at, what, numbers });
    }

    /// Returns the hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the number of events so far.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Adds a word to the hash. The hash is FNV-1a over 64-bit words, plus a rotation that lets the
    /// high bits affect the low bits.
    fn mix(&mut self, word: u64) {
        self.hash = (self.hash ^ word)
            .wrapping_mul(0x0000_0100_0000_01b3)
            .rotate_left(23);
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in &self.last {
            let [a, b, c, d] = event.numbers;
            writeln!(
                f,
                "{:>12.6} {:<14} {a} {b} {c} {d}",
                event.at.as_secs_f64(),
                event.what
            )?;
        }
        write!(f, "{} events, hash {:016x}", self.count, self.hash)
    }
}
