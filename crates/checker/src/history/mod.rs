//! Histories: the clients' operations and their outcomes, in the form that the checkers need.
//!
//! * Invoke: adds an operation before its request is sent, and assigns it a position in the order
//!   of all events.
//! * Complete: when the response arrives, records the outcome and assigns the response a position.
//! * Retract: removes an operation whose response guarantees that it will never take effect.
//!
//! An operation without a response has an unknown outcome: it may have taken effect at any time
//! after its invocation, or never.
//!
//! Without a session, each attempt of a client is a separate operation. An operation is one atomic
//! step on one or more keys. A scan, a batch or a range delete within one region is one operation.
//! That operation also covers the keys that were absent. A call that spans several regions is
//! recorded as one operation per region, and these operations may take effect in any order during
//! the call.
//!
//! Invariants:
//! * Positions are unique and follow real time. If A's response has a lower position than B's
//!   invocation, then operation A ended before operation B began.
//! * No check uses an operation's times (`at`). They are for display only, in any unit.
//!
//! This module does not depend on the simulated stores or network, so that tests with real
//! processes can use it.

mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

pub use text::{TEXT_VERSION, TextError};

/// The action of an operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put(Bytes),
    /// Removes the value.
    Delete,
    /// Appends to the value. An absent value counts as empty.
    Append(Bytes),
    /// Replaces the value if it equals the expected value.
    CompareAndSwap {
        /// The expected value, or `None` if the key must not exist.
        expected: Option<Bytes>,
        /// The new value, or `None` to delete the key.
        new: Option<Bytes>,
    },
}

/// The outcome for one key, as reported to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A write took effect.
    Done,
    /// A read returned this value.
    Value(Option<Bytes>),
    /// The result of a compare-and-swap.
    Swapped {
        /// Whether the new value was written.
        succeeded: bool,
        /// The previous value, if the response included it.
        previous: Option<Option<Bytes>>,
    },
}

/// One key of an operation, with its action and outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Touch {
    /// The key.
    pub key: Bytes,
    /// The action on the key.
    pub action: Action,
    /// The outcome, or `None` if there was no response.
    pub outcome: Option<Outcome>,
}

/// One operation: an atomic step on one or more keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// ID of the client. Used only for display.
    pub client: u64,
    /// The keys of the operation. There is at least one, and none is repeated.
    pub touches: Vec<Touch>,
    /// Position of the invocation in the order of events.
    pub invoked: u64,
    /// Position of the response, or `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// Times of the invocation and the response, for display.
    pub at: (u64, Option<u64>),
}

/// Identifies an operation of a [`History`]. The ID is used to complete or retract the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(u64);

/// All operations of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    next_position: u64,
    operations: BTreeMap<u64, Operation>,
}

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds an operation on one key, before its request is sent.
    pub fn invoke(&mut self, client: u64, key: Bytes, action: Action, at: u64) -> OperationId {
        self.invoke_all(client, vec![(key, action)], at)
    }

    /// Adds an operation on several keys, before its request is sent.
    ///
    /// # Panics
    /// If there are no keys, or a key is repeated.
    pub fn invoke_all(
        &mut self,
        client: u64,
        actions: Vec<(Bytes, Action)>,
        at: u64,
    ) -> OperationId {
        let distinct: BTreeSet<&Bytes> = actions.iter().map(|(key, _)| key).collect();
        assert!(
            !actions.is_empty() && distinct.len() == actions.len(),
            "an operation touches {} keys, {} of them distinct",
            actions.len(),
            distinct.len()
        );
        let invoked = self.take_position();
        let touch = |(key, action)| Touch {
            key,
            action,
            outcome: None,
        };
        let operation = Operation {
            client,
            touches: actions.into_iter().map(touch).collect(),
            invoked,
            returned: None,
            at: (at, None),
        };
        self.operations.insert(invoked, operation);
        OperationId(invoked)
    }

    /// Records the response to a single-key operation.
    ///
    /// # Panics
    /// If the operation is already complete, was retracted, or touches several keys.
    pub fn complete(&mut self, id: OperationId, outcome: Outcome, at: u64) {
        self.complete_all(id, vec![Some(outcome)], at);
    }

    /// Records the response to an operation: an outcome for each key, in the order of the
    /// invocation. Keys without an outcome, such as those beyond the limit of a scan, are removed
    /// from the operation.
    ///
    /// # Panics
    /// If the operation is already complete or was retracted, if the numbers of outcomes and keys
    /// differ, or if the outcome of a write is missing.
    pub fn complete_all(&mut self, id: OperationId, outcomes: Vec<Option<Outcome>>, at: u64) {
        let place = self.take_position();
        let mut operation = self
            .operations
            .remove(&id.0)
            .unwrap_or_else(|| panic!("operation {id:?} was retracted"));
        assert!(
            operation.returned.is_none(),
            "operation {id:?} completed twice: at {:?}, then {outcomes:?}",
            operation.returned
        );
        assert_eq!(
            operation.touches.len(),
            outcomes.len(),
            "operation {id:?}: one outcome per key"
        );
        for (touch, outcome) in operation.touches.iter_mut().zip(outcomes) {
            assert!(
                outcome.is_some() || !touch.action.writes(),
                "operation {id:?}: no outcome for the write of {:?}",
                touch.key
            );
            touch.outcome = outcome;
        }
        operation.touches.retain(|touch| touch.outcome.is_some());
        operation.returned = Some(place);
        operation.at.1 = Some(at);
        if !operation.touches.is_empty() {
            self.operations.insert(id.0, operation);
        }
    }

    /// Removes an operation that will never take effect.
    ///
    /// # Panics
    /// If the operation is already complete or was already retracted.
    pub fn retract(&mut self, id: OperationId) {
        let operation = self.operations.remove(&id.0);
        assert!(
            operation.is_some_and(|operation| operation.returned.is_none()),
            "operation {id:?} retracted after its response"
        );
    }

    /// Returns all operations in invocation order.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.values()
    }

    /// Returns the number of operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns whether the history has no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Returns the operations on each key, in invocation order. A multi-key operation appears under
    /// each of its keys, restricted to that key.
    #[must_use]
    pub fn by_key(&self) -> BTreeMap<Bytes, Vec<Operation>> {
        let mut keys: BTreeMap<Bytes, Vec<Operation>> = BTreeMap::new();
        for operation in self.operations.values() {
            for touch in &operation.touches {
                keys.entry(touch.key.clone())
                    .or_default()
                    .push(operation.with_touches(vec![touch.clone()]));
            }
        }
        keys
    }

    /// Returns all keys that the operations touch.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<Bytes> {
        let touches = self.operations.values().flat_map(|o| &o.touches);
        touches.map(|touch| touch.key.clone()).collect()
    }

    fn take_position(&mut self) -> u64 {
        self.next_position += 1;
        self.next_position
    }
}

impl Action {
    /// Returns whether the action can change the value.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self, Action::Get)
    }
}

impl Operation {
    /// Returns whether the operation can change a value.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.touches.iter().any(|touch| touch.action.writes())
    }

    /// Returns the operation's first key, with its action and outcome.
    #[must_use]
    pub fn first(&self) -> &Touch {
        &self.touches[0]
    }

    /// Returns a copy of the operation whose keys, actions and outcomes are replaced by `touches`.
    #[must_use]
    pub fn with_touches(&self, touches: Vec<Touch>) -> Operation {
        Operation {
            client: self.client,
            touches,
            invoked: self.invoked,
            returned: self.returned,
            at: self.at,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Get => f.write_str("get"),
            Action::Put(value) => write!(f, "put {}", Shown(Some(value))),
            Action::Delete => f.write_str("delete"),
            Action::Append(value) => write!(f, "append {}", Shown(Some(value))),
            Action::CompareAndSwap { expected, new } => write!(
                f,
                "cas {} to {}",
                Shown(expected.as_ref()),
                Shown(new.as_ref())
            ),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} ", self.client)?;
        let several = self.touches.len() > 1;
        for (place, touch) in self.touches.iter().enumerate() {
            if several {
                let before = if place == 0 { "(" } else { ", " };
                write!(f, "{before}\"{}\" ", touch.key.escape_ascii())?;
            }
            write!(f, "{}", touch.action)?;
            if let Some(outcome) = &touch.outcome {
                write!(f, " -> {outcome}")?;
            }
        }
        if several {
            f.write_str(")")?;
        }
        match self.returned {
            None => write!(f, " -> not known [{}..", self.at.0)?,
            Some(_) => write!(f, " [{}..{}", self.at.0, self.at.1.unwrap_or(0))?,
        }
        write!(f, "] #{}", self.invoked)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Done => f.write_str("done"),
            Outcome::Value(value) => write!(f, "{}", Shown(value.as_ref())),
            Outcome::Swapped {
                succeeded,
                previous,
            } => {
                f.write_str(if *succeeded { "swapped" } else { "not swapped" })?;
                match previous {
                    Some(value) => write!(f, ", was {}", Shown(value.as_ref())),
                    None => Ok(()),
                }
            }
        }
    }
}

/// Displays a value quoted and escaped. For a long value, only the end is shown, because values
/// built by appends differ at the end.
struct Shown<'a>(Option<&'a Bytes>);

impl fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN_BYTES_MAX: usize = 60;
        match self.0 {
            None => f.write_str("absent"),
            Some(value) if value.len() > SHOWN_BYTES_MAX => {
                let tail = value.slice(value.len() - SHOWN_BYTES_MAX..);
                write!(f, "({} bytes) ..\"{}\"", value.len(), tail.escape_ascii())
            }
            Some(value) => write!(f, "\"{}\"", value.escape_ascii()),
        }
    }
}
