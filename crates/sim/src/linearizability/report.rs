//! Reduces a violation to a short part of the history that is not linearizable itself.
//!
//! Prefix     Every prefix of a linearizable history is linearizable, if operations that have not returned
//!            in it count as unknown. So a binary search finds the shortest prefix that is not. Its last
//!            return is that of the operation that cannot be explained.
//! Keys       A linearizable history stays linearizable without some of its keys. So keys are left out as
//!            long as the rest is not linearizable.
//! Operations The same holds without read-only operations, and without writes that no client can have seen:
//!            no answer shows their value, or other writes hide it.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::component::{Component, informative};
use super::search::Search;
use super::{STEPS_MAX, Verdict};
use crate::history::{Action, Operation, Outcome};

/// Number of last operations that are displayed; those before them are only counted.
const SHOWN_MAX: usize = 24;
/// Highest number of searches for a shorter part.
const TRIES_MAX: u32 = 400;
/// Limit of configurations for each of them.
const TRY_STEPS_MAX: u64 = 100_000;

/// A part of a history that is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The keys: one, or several that operations touched together.
    pub keys: Vec<Bytes>,
    /// The operations, in the order of their invocations.
    pub operations: Vec<Operation>,
    /// The operation that the others cannot explain: the last one that returned.
    pub unexplained: Option<Operation>,
    /// Number of earlier operations on the same keys that are not needed for the violation.
    pub left_out: usize,
}

/// Reduces a violated component.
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
        // The whole component is violated. Find the first return at which its prefix is.
        let violated = |place: u64| {
            let beginning = beginning(component, place);
            Search::new(&beginning, STEPS_MAX).run().0 == Verdict::Violated
        };
        let first = places.partition_point(|place| !violated(*place));
        let last = places.get(first).or(places.last()).copied();
        let last = last.unwrap_or(u64::MAX);
        let beginning = beginning(component, last);
        let mut narrowing = Narrowing::default();
        let fewer_keys = narrowing.drop_keys(beginning.clone());
        let on_keys = fewer_keys.operations.len();
        let narrow = narrowing.drop_operations(fewer_keys);
        let unexplained = narrow
            .operations
            .iter()
            .find(|operation| operation.returned == Some(last))
            .cloned();
        Violation {
            left_out: on_keys - narrow.operations.len(),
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
            && Search::new(component, TRY_STEPS_MAX).run().0 == Verdict::Violated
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

    /// Leaves out halves, quarters and so on of the operations that do not matter, then single ones.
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

/// The answers that can show the value of a write, by key.
#[derive(Default)]
struct Seen {
    keys: BTreeMap<Bytes, SeenKey>,
}

#[derive(Default)]
struct SeenKey {
    /// Operations that depend on the value: place of the invocation, and that value; `None` if it could
    /// be any.
    observers: Vec<(u64, Option<Option<Bytes>>)>,
    /// Known writes without a condition, in the order of their invocations: place of the invocation, and the
    /// first return of this or any later one.
    blind: Vec<(u64, u64)>,
    /// True if there is an append.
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
                    // It may have succeeded.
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

    /// False for a read-only operation, and for one whose writes no answer can show.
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
        let over = operation.returned.unwrap_or(u64::MAX);
        let behind = self.blind.partition_point(|(invoked, _)| *invoked < over);
        let hidden = self.blind.get(behind).map_or(u64::MAX, |(_, first)| *first);
        // Keep the write of a value that an answer shows, as an explanation for the reader.
        let stays = written.as_ref().is_some_and(|written| !written.is_empty());
        self.observers.iter().any(|(invoked, value)| {
            *invoked != operation.invoked
                // Otherwise another write lies between them in every order.
                && (stays || *invoked < hidden)
                && value.as_ref().is_none_or(|value| self.fits(value, written))
        })
    }

    /// True if a value can result from the written one.
    fn fits(&self, value: &Option<Bytes>, written: &Option<Bytes>) -> bool {
        if !self.appended {
            return value == written;
        }
        let Some(written) = written.as_ref().filter(|written| !written.is_empty()) else {
            // The value may have grown from an absent or empty one.
            return true;
        };
        value
            .as_ref()
            .is_some_and(|value| value.windows(written.len()).any(|part| part == written))
    }
}

/// The component with the invocations and answers up to `place` only.
fn beginning(component: &Component, place: u64) -> Component {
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
        if self.left_out > 0 {
            writeln!(f, "  ({} irrelevant operations)", self.left_out)?;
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
