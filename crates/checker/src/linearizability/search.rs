//! Searches for a valid order of a component's operations.
//!
//! The search *places* operations one at a time into a candidate order. An operation can be placed
//! next if two conditions hold. First, it was invoked before any unplaced operation returned.
//! Second, its response is consistent with the current state (a value for each key).
//!
//! A *configuration* consists of the placed operations with known outcomes, the resulting state,
//! and the placed operations with unknown outcomes. The search is depth-first with backtracking,
//! and never tries a configuration twice.
//!
//! These rules prune the search:
//! * A read-only operation (a read or a failed swap) that matches the state is placed immediately
//!   and never moved, because placing it early does not restrict other operations.
//! * Operations with unknown outcomes are tried last. Such an operation is placed only if it
//!   changes the state and the next operation touches the same key; otherwise it could be placed
//!   later or omitted. Identical operations with unknown outcomes are placed in invocation order.
//! * An operation is not placed if it overwrites a value that an unplaced read still needs, unless
//!   another operation can restore that value ([`Future`]).
//! * If all writes of a key are appends, its value only grows. The key's value must therefore be a
//!   prefix of the longest value that any read returned, until that read is placed.
//! * If a configuration has failed, the search also skips the configurations that differ from it
//!   only by placing additional operations with unknown outcomes. They leave fewer choices, so they
//!   would fail too.
//!
//! Invariant: the list of known operations holds their invocations and returns in event order.
//! Placed operations are unlinked, and relinked in reverse order on backtracking.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SearchResult;
use super::compiled::{ABSENT, Effect, Item, Need, StateId, States, Step, ValueId, Values};
use super::component::Component;
use super::future::Future;
use super::list::{HEAD, List};

pub(super) struct Search {
    items: Vec<Item>,
    /// Items with known outcomes, in invocation order.
    known: Vec<usize>,
    /// Items with unknown outcomes, in invocation order.
    unknown: Vec<Unknown>,
    /// For each key, whether the items with unknown outcomes may form a chain, in which one item
    /// needs the value that another writes.
    chained: Vec<bool>,
    list: List,
    values: Values,
    states: States,
    future: Future,
    /// For each append-only key, the read that returned the longest value.
    longest: Vec<Option<(usize, ValueId)>>,
    placed: Bits,
    placed_count: usize,
    /// Bounds of the placed items in `known`. All items below `low` are placed, and all items from
    /// `high` on are unplaced.
    low: usize,
    high: usize,
    /// The placed items with unknown outcomes, as ascending indexes into `unknown`.
    used: Vec<usize>,
    state: StateId,
    /// The items with unknown outcomes that were placed after the last item with a known outcome.
    run: Vec<usize>,
    frames: Vec<Frame>,
    seen: BTreeMap<Configuration, Vec<Vec<usize>>>,
    steps: u64,
    steps_max: u64,
    run_max: usize,
}

struct Unknown {
    item: usize,
    /// The closest earlier item that is identical to this item.
    equal_before: Option<usize>,
}

/// The cache key of a search configuration. The key does not include the set of placed items with
/// unknown outcomes. The cache stores those sets as the value for the key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    low: usize,
    state: StateId,
    /// Bit set of the placed items. It omits the 64-bit words before the word that contains bit
    /// `low`.
    placed: Box<[u64]>,
    run: Box<[usize]>,
}

/// A placed operation, and the state of the search before it.
struct Frame {
    placed: Placed,
    state: StateId,
    low: usize,
    high: usize,
    run: Vec<usize>,
    /// Whether the choice was forced, so that backtracking need not try an alternative.
    forced: bool,
}

#[derive(Clone, Copy)]
enum Placed {
    Known { place: usize },
    Unknown { place: usize },
}

/// Points to the next operation that the search will try to place.
#[derive(Clone, Copy)]
enum Cursor {
    Known { node: usize },
    Unknown { place: usize },
}

enum Advanced {
    /// An operation was placed.
    Placed,
    /// The candidate cannot be placed. The cursor points to the next candidate.
    Next(Cursor),
    /// No candidate is left.
    Exhausted,
}

impl Search {
    /// Creates a search over a component whose keys are initially absent. It tries at most
    /// `steps_max` configurations.
    pub(super) fn new(component: &Component, steps_max: u64) -> Self {
        let keys = &component.keys;
        let mut values = Values::new();
        let mut items: Vec<Item> = component
            .operations
            .iter()
            .map(|operation| Item::new(operation, keys, &mut values))
            .collect();
        let future = Future::new(&mut items, keys.len(), &mut values);
        let mut states = States::default();
        let state = states.id_of(&vec![ABSENT; keys.len()]);
        let known: Vec<usize> = (0..items.len())
            .filter(|item| items[*item].returned.is_some())
            .collect();
        let unknown = unknown_of(&items);
        Search {
            list: List::new(&items, &known),
            longest: longest_reads(&items, &known, keys.len(), &values),
            chained: chained_keys(&items, &unknown, keys.len()),
            placed: Bits::new(known.len()),
            placed_count: 0,
            low: 0,
            high: 0,
            used: Vec::new(),
            items,
            known,
            unknown,
            values,
            states,
            future,
            state,
            run: Vec::new(),
            frames: Vec::new(),
            seen: BTreeMap::new(),
            steps: 0,
            steps_max,
            run_max: usize::MAX,
        }
    }

    /// Tries only the orders with at most `run_max` consecutive operations of unknown outcome.
    /// Returns whether one of them is valid, and the number of configurations tried.
    pub(super) fn find_simple_order(self, run_max: usize) -> (bool, u64) {
        let (verdict, steps) = Search { run_max, ..self }.run();
        (verdict == SearchResult::Linearizable, steps)
    }

    /// Runs the search, and returns the verdict and the number of configurations tried.
    pub(super) fn run(mut self) -> (SearchResult, u64) {
        let mut cursor = self.first_cursor();
        loop {
            if self.placed_count == self.known.len() {
                return (SearchResult::Linearizable, self.steps);
            }
            if self.steps >= self.steps_max {
                return (SearchResult::Undecided, self.steps);
            }
            let advanced = match cursor {
                Cursor::Known { node } => self.try_known(node),
                Cursor::Unknown { place } => self.try_unknown(place),
            };
            cursor = match advanced {
                Advanced::Placed => self.first_cursor(),
                Advanced::Next(next) => next,
                Advanced::Exhausted => match self.undo() {
                    Some(next) => next,
                    None => return (SearchResult::Violated, self.steps),
                },
            };
        }
    }

    fn first_cursor(&self) -> Cursor {
        Cursor::Known {
            node: self.list.next[HEAD],
        }
    }

    fn try_known(&mut self, node: usize) -> Advanced {
        let Some(place) = self.list.invoked_at(node) else {
            // The cursor has reached a return event or the end of the list, so no further item with
            // a known outcome can be placed next. Try the items with unknown outcomes.
            return Advanced::Next(Cursor::Unknown { place: 0 });
        };
        let next = Advanced::Next(Cursor::Known {
            node: self.list.next[node],
        });
        let number = self.known[place];
        if !self.depends_on_run(number) {
            return next;
        }
        let Some(state) = self.state_after(number) else {
            return next;
        };
        let before = (self.low, self.high);
        self.placed.set(place, true);
        while self.low < self.known.len() && self.placed.get(self.low) {
            self.low += 1;
        }
        self.high = self.high.max(place + 1);
        let run = std::mem::take(&mut self.run);
        let forced = self.items[number].is_read_only();
        if !self.enter(state, forced) {
            self.placed.set(place, false);
            (self.low, self.high) = before;
            self.run = run;
            self.future.release(number);
            return next;
        }
        self.list.unlink(place);
        self.placed_count += 1;
        self.frames.push(Frame {
            placed: Placed::Known { place },
            state: self.state,
            low: before.0,
            high: before.1,
            run,
            forced,
        });
        self.state = state;
        Advanced::Placed
    }

    fn try_unknown(&mut self, place: usize) -> Advanced {
        let Some(unknown) = self
            .unknown
            .get(place)
            .filter(|_| self.run.len() < self.run_max)
        else {
            return Advanced::Exhausted;
        };
        let number = unknown.item;
        if self.items[number].invoked > self.list.first_return() {
            return Advanced::Exhausted;
        }
        let next = Advanced::Next(Cursor::Unknown { place: place + 1 });
        let is_used = |place: usize| self.used.binary_search(&place).is_ok();
        if is_used(place)
            || unknown
                .equal_before
                .is_some_and(|equal_before| !is_used(equal_before))
        {
            return next;
        }
        if let Some(last) = self.run.last() {
            let item = &self.items[number];
            let other = &self.items[self.unknown[*last].item];
            // Skip redundant orders. If this item overwrites the previously placed item, omitting
            // the previous item would give the same result. If the two items share no key, their
            // order does not matter, so only one order is tried.
            if item.overwrites(other) || (place < *last && !item.shares_key_with(other)) {
                return next;
            }
        }
        if !self.can_help(number) {
            return next;
        }
        let Some(state) = self.state_after(number) else {
            return next;
        };
        if state == self.state {
            self.future.release(number);
            return next;
        }
        let at = self.used.binary_search(&place).unwrap_or_else(|at| at);
        self.used.insert(at, place);
        self.run.push(place);
        if !self.enter(state, false) {
            self.run.pop();
            self.used.remove(at);
            self.future.release(number);
            return next;
        }
        self.frames.push(Frame {
            placed: Placed::Unknown { place },
            state: self.state,
            low: self.low,
            high: self.high,
            run: Vec::new(),
            forced: false,
        });
        self.state = state;
        Advanced::Placed
    }

    /// Returns whether item `number`, whose outcome is known, depends on the items in `run`. The
    /// items in `run` have unknown outcomes, and were placed just before item `number`. Two
    /// conditions must hold:
    ///
    /// * Each item in `run` shares a key with a later item in `run`, or with item `number`.
    /// * Item `number` does not overwrite the last item in `run`.
    ///
    /// If either condition fails, some item in `run` could be placed later or omitted.
    fn depends_on_run(&self, number: usize) -> bool {
        let Some(last) = self.run.last() else {
            return true;
        };
        let item = &self.items[number];
        if item.overwrites(&self.items[self.unknown[*last].item]) {
            return false;
        }
        (0..self.run.len()).all(|place| {
            let earlier = &self.items[self.unknown[self.run[place]].item];
            let later = self.run[place + 1..].iter();
            item.shares_key_with(earlier)
                || later
                    .map(|later| &self.items[self.unknown[*later].item])
                    .any(|later| later.shares_key_with(earlier))
        })
    }

    /// Returns whether it can be useful to place item `number`, whose outcome is unknown. Placing
    /// the item is useful only if an item that can be placed next may need the written value.
    fn can_help(&self, number: usize) -> bool {
        let item = &self.items[number];
        if item.steps.len() > 1 || item.steps.iter().any(|step| self.chained[step.key]) {
            return true;
        }
        let wrote = &item.steps[0];
        let Effect::Set(value) = wrote.effect else {
            return true;
        };
        let mut node = self.list.next[HEAD];
        while let Some(place) = self.list.invoked_at(node) {
            let candidate = &self.items[self.known[place]];
            let helps = candidate
                .step_on(wrote.key)
                .is_some_and(|step| match step.need {
                    Need::Any => !matches!(step.effect, Effect::Set(_)),
                    Need::Equals(needed) => needed == value,
                    Need::Differs(_) => true,
                    Need::Never => false,
                });
            if helps {
                return true;
            }
            node = self.list.next[node];
        }
        false
    }

    /// Marks an item as placed and returns the resulting state, or returns `None` if the item
    /// cannot be placed here.
    fn state_after(&mut self, number: usize) -> Option<StateId> {
        let mut state = self.states.get(self.state).to_vec();
        let mut changed: Vec<(usize, ValueId)> = Vec::new();
        for place in 0..self.items[number].steps.len() {
            let step: Step = self.items[number].steps[place];
            let before = state[step.key];
            let after = self.values.after(before, &step)?;
            if after != before {
                if self.diverges_from_longest_read(step.key, after) {
                    return None;
                }
                changed.push((step.key, before));
                state[step.key] = after;
            }
        }
        self.future.take(number);
        for (key, before) in &changed {
            if !self.future.survives(*key, *before, state[*key]) {
                self.future.release(number);
                return None;
            }
        }
        if changed.is_empty() {
            return Some(self.state);
        }
        Some(self.states.id_of(&state))
    }

    /// Returns whether `value` makes a pending read impossible: the key is append-only, and `value`
    /// is not a prefix of the longest value that was read.
    fn diverges_from_longest_read(&self, key: usize, value: ValueId) -> bool {
        let Some((read, longest)) = self.longest[key] else {
            return false;
        };
        let longest = self.values.get(longest).map_or(&[][..], |value| value);
        let value = self.values.get(value);
        !self.placed.get(read) && value.is_some_and(|value| !longest.starts_with(value))
    }

    /// Records the configuration as tried. Returns false if it is already known to fail.
    fn enter(&mut self, state: StateId, forced: bool) -> bool {
        self.steps += 1;
        if forced {
            // The search had no alternative to this configuration. Do not cache the configuration,
            // because it follows directly from the previous one.
            return true;
        }
        let from = self.low / 64;
        let to = self.high.div_ceil(64).max(from);
        let configuration = Configuration {
            low: self.low,
            state,
            placed: self.placed.words(from, to).into(),
            run: self.run.as_slice().into(),
        };
        let tried = self.seen.entry(configuration).or_default();
        if tried.iter().any(|used| is_subset(used, &self.used)) {
            return false;
        }
        tried.retain(|used| !is_subset(&self.used, used));
        tried.push(self.used.clone());
        true
    }

    /// Undoes the last placed operation and returns the next candidate, or `None` if all candidates
    /// have been tried.
    fn undo(&mut self) -> Option<Cursor> {
        loop {
            let frame = self.frames.pop()?;
            self.state = frame.state;
            self.low = frame.low;
            self.high = frame.high;
            let next = match frame.placed {
                Placed::Known { place } => {
                    self.list.relink(place);
                    self.placed.set(place, false);
                    self.placed_count -= 1;
                    self.run = frame.run;
                    self.future.release(self.known[place]);
                    Cursor::Known {
                        node: self.list.next[self.list.invocation[place]],
                    }
                }
                Placed::Unknown { place } => {
                    self.run.pop();
                    self.used.retain(|used| *used != place);
                    self.future.release(self.unknown[place].item);
                    Cursor::Unknown { place: place + 1 }
                }
            };
            if !frame.forced {
                return Some(next);
            }
        }
    }
}

fn unknown_of(items: &[Item]) -> Vec<Unknown> {
    let mut unknown: Vec<Unknown> = Vec::new();
    let mut latest: BTreeMap<&[Step], usize> = BTreeMap::new();
    for (number, item) in items.iter().enumerate() {
        if item.returned.is_none() {
            let equal_before = latest.insert(&item.steps, unknown.len());
            unknown.push(Unknown {
                item: number,
                equal_before,
            });
        }
    }
    unknown
}

/// Returns a flag for each key. The flag is set if an item with an unknown outcome depends on the
/// key's value, or touches the key together with other keys.
fn chained_keys(items: &[Item], unknown: &[Unknown], keys: usize) -> Vec<bool> {
    let mut chained = vec![false; keys];
    for Unknown { item, .. } in unknown {
        let steps = &items[*item].steps;
        for step in steps {
            chained[step.key] |= steps.len() > 1 || !step.is_blind();
        }
    }
    chained
}

/// For each append-only key, finds the read that returned the longest value. Returns that read's
/// position in `known`, and the value.
fn longest_reads(
    items: &[Item],
    known: &[usize],
    keys: usize,
    values: &Values,
) -> Vec<Option<(usize, ValueId)>> {
    let mut appends_only = vec![true; keys];
    for step in items.iter().flat_map(|item| &item.steps) {
        appends_only[step.key] &= matches!(step.effect, Effect::Keep | Effect::Append(_));
    }
    let mut longest: Vec<Option<(usize, ValueId)>> = vec![None; keys];
    let length = |value: ValueId| values.get(value).map(Bytes::len);
    for (place, item) in known.iter().enumerate() {
        for step in &items[*item].steps {
            let Need::Equals(value) = step.need else {
                continue;
            };
            let longer = longest[step.key].is_none_or(|(_, best)| length(value) > length(best));
            if appends_only[step.key] && length(value).is_some() && longer {
                longest[step.key] = Some((place, value));
            }
        }
    }
    longest
}

fn is_subset(some: &[usize], all: &[usize]) -> bool {
    some.len() <= all.len() && some.iter().all(|one| all.binary_search(one).is_ok())
}

/// A set of small numbers.
struct Bits(Vec<u64>);

impl Bits {
    fn new(len: usize) -> Self {
        Bits(vec![0; len.div_ceil(64)])
    }

    fn get(&self, index: usize) -> bool {
        self.0[index / 64] & (1 << (index % 64)) != 0
    }

    fn set(&mut self, index: usize, on: bool) {
        let bit = 1 << (index % 64);
        if on {
            self.0[index / 64] |= bit;
        } else {
            self.0[index / 64] &= !bit;
        }
    }

    /// Returns the 64-bit words of the bit set from word index `from` up to, but excluding, `to`.
    fn words(&self, from: usize, to: usize) -> &[u64] {
        let to = to.min(self.0.len());
        &self.0[from.min(to)..to]
    }
}
