//! Splits a history into components that can be checked independently.
//!
//! Keys must be checked together if an operation touches them together. A component is a set of
//! keys that such operations link, directly or through other keys. It includes all operations on
//! its keys. Reads without a response prove nothing, and are omitted.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::history::{History, Operation, Touch};

/// A set of keys that multi-key operations link, and all operations on those keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Component {
    /// The keys, sorted.
    pub keys: Vec<Bytes>,
    /// The operations in invocation order.
    pub operations: Vec<Operation>,
}

/// Returns the components of a history, ordered by their first keys.
pub(super) fn components(history: &History) -> Vec<Component> {
    components_of(history.operations().filter_map(informative).collect())
}

/// Groups operations into components. The operations must be in invocation order, and must already
/// have been filtered by [`informative`].
pub(super) fn components_of(operations: Vec<Operation>) -> Vec<Component> {
    let mut numbers: BTreeMap<Bytes, usize> = BTreeMap::new();
    for touch in operations.iter().flat_map(|o| &o.touches) {
        numbers.entry(touch.key.clone()).or_insert(0);
    }
    for (number, place) in numbers.values_mut().enumerate() {
        *place = number;
    }
    let mut joined: Vec<usize> = (0..numbers.len()).collect();
    for operation in &operations {
        let mut first = root(&mut joined, numbers[&operation.first().key]);
        for touch in &operation.touches[1..] {
            let other = root(&mut joined, numbers[&touch.key]);
            // Keep the lower key number as the root, so that components are ordered by their first
            // key.
            let (low, high) = (first.min(other), first.max(other));
            joined[high] = low;
            first = low;
        }
    }
    let mut found: BTreeMap<usize, Component> = BTreeMap::new();
    for (key, number) in &numbers {
        let root = root(&mut joined, *number);
        found.entry(root).or_default().keys.push(key.clone());
    }
    for operation in operations {
        let root = root(&mut joined, numbers[&operation.first().key]);
        let component = found.entry(root).or_default();
        component.operations.push(operation);
    }
    found.into_values().collect()
}

fn root(joined: &mut [usize], mut number: usize) -> usize {
    while joined[number] != number {
        joined[number] = joined[joined[number]];
        number = joined[number];
    }
    number
}

/// If an operation has no response, removes its reads and keeps only its writes. Returns `None` if
/// nothing remains.
pub(super) fn informative(operation: &Operation) -> Option<Operation> {
    if operation.returned.is_some() {
        return Some(operation.clone());
    }
    let writes: Vec<Touch> = operation
        .touches
        .iter()
        .filter(|touch| touch.action.writes())
        .cloned()
        .collect();
    (!writes.is_empty()).then(|| operation.with_touches(writes))
}

impl Component {
    /// Restricts the component to the keys that `keep` accepts, as if no operation had touched the
    /// other keys.
    pub fn narrowed(&self, keep: impl Fn(&Bytes) -> bool) -> Component {
        let narrow = |operation: &Operation| {
            let touches = operation.touches.iter();
            let touches: Vec<Touch> = touches.filter(|t| keep(&t.key)).cloned().collect();
            (!touches.is_empty()).then(|| operation.with_touches(touches))
        };
        Component {
            keys: self.keys.iter().filter(|key| keep(key)).cloned().collect(),
            operations: self.operations.iter().filter_map(narrow).collect(),
        }
    }

    /// Returns the number of operations whose outcome is unknown.
    pub fn unknown(&self) -> usize {
        let unknown = self.operations.iter().filter(|o| o.returned.is_none());
        unknown.count()
    }
}
