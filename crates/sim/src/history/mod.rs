//! Histories: the operations of clients and their outcomes, as the checkers need them.
//!
//! Invoke    Adds an operation before its request is sent, with a place in the order of all events.
//! Complete  Adds the outcome and its place when the answer has arrived.
//! Retract   Removes an operation whose answer rules out any effect, now or later.
//!
//! An operation without an answer has an unknown outcome: it may have taken effect at any time after its
//! invocation, or never.
//!
//! Without a session each attempt of a client is an operation of its own. An operation is one atomic step
//! on one or several keys: a scan, a batch or a removal of a range in one region is one operation, which
//! also touches the keys that it found absent. A call over several regions is one operation for each
//! region; they happen during the call, in any order.
//!
//! Invariants
//! * Places are unique and follow real time: an operation that returned at a lower place than another was
//!   invoked had ended before the other began.
//! * No check uses `at`. It is for display only, in a unit that the recorder chooses.
//!
//! This module does not depend on stores and networks, so that tests with real processes can use it.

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
    /// Replaces the value if it is the expected one.
    CompareAndSwap {
        /// `None`: there must be no value.
        expected: Option<Bytes>,
        /// `None`: the value is removed.
        new: Option<Bytes>,
    },
}

/// The outcome for one key, as the client was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A write took effect.
    Done,
    /// A read returned this value.
    Value(Option<Bytes>),
    /// The result of a compare-and-swap.
    Swapped {
        /// True if the new value was written.
        succeeded: bool,
        /// The previous value, if the client was told.
        previous: Option<Option<Bytes>>,
    },
}

/// One key of an operation, with action and outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Touch {
    /// The key.
    pub key: Bytes,
    /// The action on it.
    pub action: Action,
    /// The outcome; `None` without an answer.
    pub outcome: Option<Outcome>,
}

/// One operation: an atomic step on one key or several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client, for display.
    pub client: u64,
    /// Its keys: at least one, and each only once.
    pub touches: Vec<Touch>,
    /// Place of the invocation in the order of events.
    pub invoked: u64,
    /// Place of the answer; `None` if the outcome is unknown.
    pub returned: Option<u64>,
    /// Times of invocation and answer, for display.
    pub at: (u64, Option<u64>),
}

/// Identifies an operation of a [`History`] until its outcome is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(u64);

/// All operations of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    next_place: u64,
    operations: BTreeMap<u64, Operation>,
}

impl History {
    /// An empty history.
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
    /// Without keys, or if a key is named twice.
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
        let invoked = self.take_place();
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

    /// Adds the answer of an operation on one key.
    ///
    /// # Panics
    /// If the operation has an answer already, was retracted, or touches several keys.
    pub fn complete(&mut self, id: OperationId, outcome: Outcome, at: u64) {
        self.complete_all(id, vec![Some(outcome)], at);
    }

    /// Adds the answer of an operation: an outcome for each key, in the order of the invocation. Keys
    /// without an outcome are removed from the operation, such as those after the limit of a scan.
    ///
    /// # Panics
    /// If the operation has an answer already or was retracted, if the numbers of outcomes and keys differ,
    /// or if a key that it may have written has no outcome.
    pub fn complete_all(&mut self, id: OperationId, outcomes: Vec<Option<Outcome>>, at: u64) {
        let place = self.take_place();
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

    /// Removes an operation that has no effect, now or later.
    ///
    /// # Panics
    /// If the operation has an answer already or was retracted before.
    pub fn retract(&mut self, id: OperationId) {
        let operation = self.operations.remove(&id.0);
        assert!(
            operation.is_some_and(|operation| operation.returned.is_none()),
            "operation {id:?} retracted after its response"
        );
    }

    /// All operations in the order of their invocations.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.values()
    }

    /// Number of operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// True without operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// The operations on each key, in the order of their invocations. An operation on several keys appears
    /// under each of them, with that key only.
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

    /// All keys.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<Bytes> {
        let touches = self.operations.values().flat_map(|o| &o.touches);
        touches.map(|touch| touch.key.clone()).collect()
    }

    fn take_place(&mut self) -> u64 {
        self.next_place += 1;
        self.next_place
    }
}

impl Action {
    /// True for actions that can change the value.
    #[must_use]
    pub fn writes(&self) -> bool {
        !matches!(self, Action::Get)
    }
}

impl Operation {
    /// True if it can change a value.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.touches.iter().any(|touch| touch.action.writes())
    }

    /// The first touch, which is the only one of an operation on one key.
    #[must_use]
    pub fn first(&self) -> &Touch {
        &self.touches[0]
    }

    /// The same operation with other touches.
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

/// Displays a value quoted and escaped. Long values are cut to their end, as that is where appends differ.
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
