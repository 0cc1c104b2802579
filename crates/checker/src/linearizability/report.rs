//! Reduces a violation to a short part of the history that is still not linearizable.
//!
//! 1. Prefix: a binary search finds the shortest prefix that is not linearizable. This works
//!    because every prefix of a linearizable history is linearizable, provided that operations
//!    which have not yet returned count as having an unknown outcome. The last operation to return
//!    in the shortest prefix is the one that cannot be explained.
//! 2. Keys: a linearizable history stays linearizable when keys are removed, so keys are removed as
//!    long as the violation remains.
//! 3. Operations: read-only operations are removed in the same way. A write is also removed if no
//!    client can have seen it. That is the case if no response shows its value, or if another write
//!    overwrites the value before it can be read.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::component::{Component, informative};
use super::search::Search;
use super::{STEPS_MAX, SearchResult};
use crate::history::{Action, Operation, Outcome};

/// Maximum number of operations that are displayed. Earlier operations are only counted.
const SHOWN_MAX: usize = 24;
/// Maximum number of searches that are run to shorten a violating history.
const TRIES_MAX: u32 = 400;
/// Maximum number of steps in each search that is run to shorten a violating history.
const TRY_STEPS_MAX: u64 = 100_000;

/// A short excerpt of a history that is enough to violate linearizability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The affected key, or several keys that operations touched together.
    pub keys: Vec<Bytes>,
    /// The operations in invocation order.
    pub operations: Vec<Operation>,
    /// The operation whose response cannot be explained by any order of the operations. It is the
    /// last operation to return.
    pub unexplained: Option<Operation>,
    /// Number of earlier operations on the same keys that are not needed for the violation.
    pub omitted: usize,
}

/// Reduces a component that is not linearizable.
#[derive(Default)]
struct Narrowing {
    tries: u32,
}

impl Violation {
    pub(super) fn shortest(component: &Component) -> Self {
        let mut places: Vec<u64> = component
            .operations
            .iter()
            .filter_map(|operation| operation.returned)
            .collect();
        places.sort_unstable();
        // Find the shortest prefix that is not linearizable, by binary search over the return
        // positions.
        let violated = |place: u64| {
            let prefix = prefix(component, place);
            Search::new(&prefix, STEPS_MAX).run().0 == SearchResult::Violated
        };
        let first = places.partition_point(|place| !violated(*place));
        let last = places.get(first).or(places.last()).copied();
        let last = last.unwrap_or(u64::MAX);
        let prefix = prefix(component, last);
        let mut narrowing = Narrowing::default();
        let fewer_keys = narrowing.drop_keys(prefix.clone());
        let on_keys = fewer_keys.operations.len();
        let narrow = narrowing.drop_operations(fewer_keys);
        let unexplained = narrow
            .operations
            .iter()
            .find(|operation| operation.returned == Some(last))
            .cloned();
        Violation {
            omitted: on_keys - narrow.operations.len(),
            keys: narrow.keys,
            operations: narrow.operations,
            unexplained,
        }
    }
}

impl Narrowing {
    fn is_violated(&mut self, component: &Component) -> bool {
        self.tries += 1;
        self.tries <= TRIES_MAX
            && Search::new(component, TRY_STEPS_MAX).run().0 == SearchResult::Violated
    }

    fn drop_keys(&mut self, mut component: Component) -> Component {
        for key in component.keys.clone() {
            if component.keys.len() == 1 {
                break;
            }
            let fewer = component.narrowed(|other| *other != key);
            if self.is_violated(&fewer) {
                component = fewer;
            }
        }
        component
    }

    /// Removes irrelevant operations in chunks of decreasing size, down to single operations.
    fn drop_operations(&mut self, mut component: Component) -> Component {
        let mut length = component.operations.len();
        while length > 0 {
            let mut from = 0;
            while from < component.operations.len() {
                let seen = Seen::of(&component);
                let mut place = 0;
                let mut fewer = component.clone();
                fewer.operations.retain(|operation| {
                    let here = (from..from + length).contains(&place);
                    place += 1;
                    !here || seen.may_matter(operation)
                });
                if fewer.operations.len() < component.operations.len() && self.is_violated(&fewer) {
                    component = fewer;
                } else {
                    from += length;
                }
            }
            length /= 2;
        }
        component
    }
}

/// An index of the operations on each key. It is used to decide whether any client can have seen a
/// written value.
#[derive(Default)]
struct Seen {
    keys: BTreeMap<Bytes, SeenKey>,
}

#[derive(Default)]
struct SeenKey {
    /// The operations whose result depends on the key's value. Each entry holds the position of the
    /// operation's invocation, and the value that the operation observed. An outer `None` means
    /// that the observed value is unknown.
    observers: Vec<(u64, Option<Option<Bytes>>)>,
    /// Completed puts and deletes, in invocation order. Each entry holds two positions. The first
    /// is the position of the write's invocation. The second is the earliest position at which this
    /// write, or any later write in the list, returned.
    blind: Vec<(u64, u64)>,
    /// Whether any operation appends to the key.
    appended: bool,
}

impl Seen {
    fn of(component: &Component) -> Self {
        let mut seen = Seen::default();
        for operation in &component.operations {
            for touch in &operation.touches {
                let key = seen.keys.entry(touch.key.clone()).or_default();
                let shown = match (&touch.action, &touch.outcome) {
                    (_, Some(Outcome::Value(value))) => Some(value.clone()),
                    (_, Some(Outcome::Swapped { previous, .. })) => previous.clone(),
                    // A swap without a response may have succeeded.
                    (Action::CompareAndSwap { expected, .. }, _) => Some(expected.clone()),
                    (Action::Append(_), _) => {
                        key.appended = true;
                        continue;
                    }
                    (Action::Put(_) | Action::Delete, _) => {
                        let blind = operation.returned.map(|at| (operation.invoked, at));
                        key.blind.extend(blind);
                        continue;
                    }
                    (Action::Get, _) => continue,
                };
                key.observers.push((operation.invoked, shown));
            }
        }
        for key in seen.keys.values_mut() {
            key.blind.sort_unstable();
            let mut first = u64::MAX;
            for (_, returned) in key.blind.iter_mut().rev() {
                first = first.min(*returned);
                *returned = first;
            }
        }
        seen
    }

    /// Returns whether the operation writes a value that some response could reveal.
    fn may_matter(&self, operation: &Operation) -> bool {
        operation.touches.iter().any(|touch| {
            let written = match (&touch.action, &touch.outcome) {
                (Action::Get, _)
                | (
                    _,
                    Some(Outcome::Swapped {
                        succeeded: false, ..
                    }),
                ) => return false,
                (Action::Put(value) | Action::Append(value), _) => Some(value.clone()),
                (Action::Delete, _) => None,
                (Action::CompareAndSwap { new, .. }, _) => new.clone(),
            };
            let key = self.keys.get(&touch.key);
            key.is_some_and(|key| key.can_be_seen(operation, &written))
        })
    }
}

impl SeenKey {
    fn can_be_seen(&self, operation: &Operation, written: &Option<Bytes>) -> bool {
        let returned_at = operation.returned.unwrap_or(u64::MAX);
        let after = self
            .blind
            .partition_point(|(invoked, _)| *invoked < returned_at);
        let hidden = self.blind.get(after).map_or(u64::MAX, |(_, first)| *first);
        // If a read returned the non-empty value of this write, keep the write even if it was
        // overwritten before that read. The report is easier to understand if it shows the write.
        let stays = written.as_ref().is_some_and(|written| !written.is_empty());
        self.observers.iter().any(|(invoked, value)| {
            *invoked != operation.invoked
                // An observer that starts after `hidden` cannot see this write, because another
                // write has overwritten it by then.
                && (stays || *invoked < hidden)
                && value.as_ref().is_none_or(|value| self.fits(value, written))
        })
    }

    /// Returns whether the observed `value` can result from `written`, directly or through later
    /// appends.
    fn fits(&self, value: &Option<Bytes>, written: &Option<Bytes>) -> bool {
        if !self.appended {
            return value == written;
        }
        let Some(written) = written.as_ref().filter(|written| !written.is_empty()) else {
            // Any value can result from appending to an absent or empty value.
            return true;
        };
        value
            .as_ref()
            .is_some_and(|value| value.windows(written.len()).any(|part| part == written))
    }
}

/// Restricts a component to the invocations and responses up to position `place`.
fn prefix(component: &Component, place: u64) -> Component {
    let operations = component
        .operations
        .iter()
        .filter(|operation| operation.invoked <= place)
        .filter_map(|operation| {
            let mut operation = operation.clone();
            if operation.returned.is_some_and(|at| at > place) {
                operation.returned = None;
                operation.at.1 = None;
                for touch in &mut operation.touches {
                    touch.outcome = None;
                }
            }
            informative(&operation)
        })
        .collect();
    Component {
        keys: component.keys.clone(),
        operations,
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: Vec<String> = self
            .keys
            .iter()
            .map(|key| format!("\"{}\"", key.escape_ascii()))
            .collect();
        let (what, are) = match keys.len() {
            1 => ("key", "is"),
            _ => ("keys", "are"),
        };
        writeln!(
            f,
            "{what} {} {are} not linearizable; shortest violating part:",
            keys.join(", ")
        )?;
        if self.omitted > 0 {
            writeln!(f, "  ({} irrelevant operations)", self.omitted)?;
        }
        let hidden = self.operations.len().saturating_sub(SHOWN_MAX);
        if hidden > 0 {
            writeln!(f, "  ({hidden} earlier operations)")?;
        }
        for operation in &self.operations[hidden..] {
            writeln!(f, "  {operation}")?;
        }
        match &self.unexplained {
            Some(operation) => write!(f, "  not explained: {operation}"),
            None => Ok(()),
        }
    }
}
