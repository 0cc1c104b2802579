//! Compiles operations into the form that the search uses. Keys, values and states are interned as
//! numbers. Each operation becomes an `Item` with one `Step` per key, and each step has a
//! precondition on the key's value and an effect.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::history::{Action, Operation, Outcome, Touch};

/// ID of a value in [`Values`].
pub(super) type ValueId = u32;
/// ID of a state in [`States`].
pub(super) type StateId = u32;

/// The ID that represents an absent value.
pub(super) const ABSENT: ValueId = 0;

/// A precondition on a key's value before an operation. It is derived from the response that the
/// client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// Any value is allowed.
    Any,
    /// The key held this value.
    Equals(ValueId),
    /// The key did not hold this value.
    Differs(ValueId),
    /// No value is consistent with the response.
    Never,
}

/// The effect of an operation on a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// Leaves the value unchanged.
    Keep,
    /// Replaces the value.
    Set(ValueId),
    /// Appends these bytes.
    Append(ValueId),
    /// Sets the value to `new` if it equals `expected`. This models a compare-and-swap without a
    /// response.
    Swap {
        /// The expected value.
        expected: ValueId,
        /// The new value.
        new: ValueId,
    },
}

/// The part of an operation that concerns one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Step {
    /// Position of the key in its component.
    pub key: usize,
    /// The precondition on the key's value.
    pub need: Need,
    /// The effect on the key's value.
    pub effect: Effect,
}

/// An operation, compiled for the search.
#[derive(Clone, Debug)]
pub(super) struct Item {
    /// One step per key, in key order.
    pub steps: Vec<Step>,
    /// Position of the invocation in the order of events.
    pub invoked: u64,
    /// The position in the order of events before which the operation took effect. `None` means
    /// that the operation may take effect at any time after its invocation, or never.
    pub returned: Option<u64>,
}

impl Step {
    /// Returns whether the step sets a value unconditionally.
    pub fn is_blind(&self) -> bool {
        self.need == Need::Any && matches!(self.effect, Effect::Set(_))
    }
}

impl Item {
    /// Returns whether the item never changes a value.
    pub fn is_read_only(&self) -> bool {
        self.steps.iter().all(|step| step.effect == Effect::Keep)
    }

    /// Returns whether the two items have a key in common.
    pub fn shares_key_with(&self, other: &Item) -> bool {
        self.steps
            .iter()
            .any(|step| other.step_on(step.key).is_some())
    }

    /// Returns whether this item unconditionally overwrites every key of `other`.
    pub fn overwrites(&self, other: &Item) -> bool {
        other
            .steps
            .iter()
            .all(|step| self.step_on(step.key).is_some_and(Step::is_blind))
    }

    pub fn step_on(&self, key: usize) -> Option<&Step> {
        let place = self.steps.binary_search_by_key(&key, |step| step.key);
        place.ok().map(|place| &self.steps[place])
    }

    pub fn new(operation: &Operation, keys: &[Bytes], values: &mut Values) -> Self {
        let alone = operation.touches.len() == 1;
        let mut steps: Vec<Step> = operation
            .touches
            .iter()
            .map(|touch| Step::new(touch, keys, alone, values))
            .collect();
        steps.sort_unstable();
        Item {
            steps,
            invoked: operation.invoked,
            returned: operation.returned,
        }
    }
}

impl Step {
    fn new(touch: &Touch, keys: &[Bytes], alone: bool, values: &mut Values) -> Self {
        let key = keys
            .binary_search(&touch.key)
            .unwrap_or_else(|_| panic!("{:?} is not a key of the component", touch.key));
        let (need, effect) = match (&touch.action, &touch.outcome) {
            (Action::Get, Some(Outcome::Value(value))) => {
                (Need::Equals(values.id_of(value.clone())), Effect::Keep)
            }
            (Action::Get, _) => (Need::Any, Effect::Keep),
            (Action::Put(value), _) => {
                let value = values.id_of(Some(value.clone()));
                (Need::Any, Effect::Set(value))
            }
            (Action::Delete, _) => (Need::Any, Effect::Set(ABSENT)),
            (Action::Append(tail), _) => {
                let tail = values.id_of(Some(tail.clone()));
                (Need::Any, Effect::Append(tail))
            }
            (Action::CompareAndSwap { expected, new }, outcome) => {
                let expected = values.id_of(expected.clone());
                let new = values.id_of(new.clone());
                swap(expected, new, outcome.as_ref(), alone, values)
            }
        };
        Step { key, need, effect }
    }
}

fn swap(
    expected: ValueId,
    new: ValueId,
    outcome: Option<&Outcome>,
    alone: bool,
    values: &mut Values,
) -> (Need, Effect) {
    let Some(Outcome::Swapped {
        succeeded,
        previous,
    }) = outcome
    else {
        // The outcome is unknown. For a single-key swap, only success needs to be modelled. A
        // failed swap changes nothing, and the search covers that case by omitting the operation.
        return if alone {
            (Need::Equals(expected), Effect::Set(new))
        } else {
            (Need::Any, Effect::Swap { expected, new })
        };
    };
    let previous = previous.clone().map(|value| values.id_of(value));
    match (succeeded, previous) {
        (true, Some(previous)) if previous != expected => (Need::Never, Effect::Keep),
        (true, _) => (Need::Equals(expected), Effect::Set(new)),
        (false, Some(previous)) if previous == expected => (Need::Never, Effect::Keep),
        (false, Some(previous)) => (Need::Equals(previous), Effect::Keep),
        (false, None) => (Need::Differs(expected), Effect::Keep),
    }
}

/// Interns the values of a component, and caches the results of appends to them.
#[derive(Debug)]
pub(super) struct Values {
    values: Vec<Option<Bytes>>,
    ids: BTreeMap<Option<Bytes>, ValueId>,
    appended: BTreeMap<(ValueId, ValueId), ValueId>,
}

impl Values {
    pub fn new() -> Self {
        Values {
            values: vec![None],
            ids: BTreeMap::from([(None, ABSENT)]),
            appended: BTreeMap::new(),
        }
    }

    pub fn id_of(&mut self, value: Option<Bytes>) -> ValueId {
        if let Some(id) = self.ids.get(&value) {
            return *id;
        }
        let id = self.values.len() as ValueId;
        self.values.push(value.clone());
        self.ids.insert(value, id);
        id
    }

    pub fn get(&self, id: ValueId) -> Option<&Bytes> {
        self.values[id as usize].as_ref()
    }

    /// Returns the value after a step, or `None` if `before` is inconsistent with the client's
    /// response.
    pub fn after(&mut self, before: ValueId, step: &Step) -> Option<ValueId> {
        let fits = match step.need {
            Need::Any => true,
            Need::Equals(value) => value == before,
            Need::Differs(value) => value != before,
            Need::Never => false,
        };
        if !fits {
            return None;
        }
        Some(match step.effect {
            Effect::Keep => before,
            Effect::Set(value) => value,
            Effect::Append(tail) => self.append(before, tail),
            Effect::Swap { expected, new } if expected == before => new,
            Effect::Swap { .. } => before,
        })
    }

    fn append(&mut self, before: ValueId, tail: ValueId) -> ValueId {
        if let Some(id) = self.appended.get(&(before, tail)) {
            return *id;
        }
        let parts = [self.get(before), self.get(tail)];
        let whole = parts.map(|part| part.map_or(&[][..], |part| part)).concat();
        let id = self.id_of(Some(whole.into()));
        self.appended.insert((before, tail), id);
        id
    }
}

/// Interns states. A state holds one value for each key.
#[derive(Debug, Default)]
pub(super) struct States {
    states: Vec<Box<[ValueId]>>,
    ids: BTreeMap<Box<[ValueId]>, StateId>,
}

impl States {
    pub fn id_of(&mut self, state: &[ValueId]) -> StateId {
        if let Some(id) = self.ids.get(state) {
            return *id;
        }
        let id = self.states.len() as StateId;
        self.states.push(state.into());
        self.ids.insert(state.into(), id);
        id
    }

    pub fn get(&self, id: StateId) -> &[ValueId] {
        &self.states[id as usize]
    }
}
