//! Generates histories to benchmark the checker.
//!
//! Every history is linearizable by construction: each operation is executed on an in-memory map at
//! a random time between its invocation and its response. Some operations never get a response.
//! Half of these take effect later, and the rest never do.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::history::{Action, History, OperationId, Outcome};

/// Options of a generated history.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BenchOptions {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of operations.
    pub operations: usize,
    /// Number of keys.
    pub keys: usize,
    /// Number of clients, which bounds the number of concurrent operations.
    pub clients: u64,
    /// Fraction of operations that get no response.
    pub unknown: f64,
    /// Fraction of operations that touch several keys of a group: batches, scans and range deletes.
    pub several: f64,
    /// Number of keys in a group.
    pub group: usize,
}

impl Default for BenchOptions {
    /// Returns options for 100,000 operations by 16 clients on 100 keys in groups of five. One
    /// percent of the operations get no response, and five percent touch several keys.
    fn default() -> Self {
        BenchOptions {
            seed: 1,
            operations: 100_000,
            keys: 100,
            clients: 16,
            unknown: 0.01,
            several: 0.05,
            group: 5,
        }
    }
}

/// An operation that has not returned.
struct InFlight {
    id: OperationId,
    actions: Vec<(Bytes, Action)>,
    /// The outcomes, or `None` until the operation takes effect.
    outcomes: Option<Vec<Option<Outcome>>>,
    /// Whether the operation will get a response.
    responded: bool,
}

/// Generates a linearizable history.
#[must_use]
pub fn history(options: &BenchOptions) -> History {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let mut history = History::new();
    let mut registers: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let mut clients: Vec<Option<InFlight>> = (0..options.clients).map(|_| None).collect();
    // Operations that got no response and will take effect later.
    let mut late: Vec<Vec<(Bytes, Action)>> = Vec::new();
    let mut number = 0;
    while number < options.operations || clients.iter().any(Option::is_some) {
        let client = rng.random_range(0..clients.len());
        let now = number as u64;
        match clients[client].take() {
            None if number < options.operations => {
                number += 1;
                let actions = draw(options, number, &registers, &mut rng);
                let id = history.invoke_all(client as u64 + 1, actions.clone(), now);
                clients[client] = Some(InFlight {
                    id,
                    actions,
                    outcomes: None,
                    responded: !rng.random_bool(options.unknown),
                });
            }
            None => {}
            Some(in_flight) if !in_flight.responded => {
                late.extend(rng.random::<bool>().then_some(in_flight.actions));
            }
            Some(mut in_flight) => match in_flight.outcomes {
                None => {
                    let outcomes = execute(&in_flight.actions, &mut registers);
                    in_flight.outcomes = Some(outcomes);
                    clients[client] = Some(in_flight);
                }
                Some(outcomes) => history.complete_all(in_flight.id, outcomes, now),
            },
        }
        if !late.is_empty() && rng.random_bool(0.05) {
            let actions = late.swap_remove(rng.random_range(0..late.len()));
            execute(&actions, &mut registers);
        }
    }
    history
}

fn draw(
    options: &BenchOptions,
    number: usize,
    registers: &BTreeMap<Bytes, Bytes>,
    rng: &mut ChaCha8Rng,
) -> Vec<(Bytes, Action)> {
    let name = |place: usize| Bytes::from(format!("key{place:04}"));
    let place = rng.random_range(0..options.keys);
    if options.group > 1 && rng.random_bool(options.several) {
        let first = place - place % options.group;
        let count = rng.random_range(2..=options.group);
        let keys = (first..(first + count).min(options.keys)).map(name);
        let kind = rng.random_range(0..8);
        return keys
            .enumerate()
            .map(|(place, key)| {
                let action = match kind {
                    0..4 => Action::Get,
                    4..7 => Action::Put(format!("{number}.{place};").into()),
                    _ => Action::Delete,
                };
                (key, action)
            })
            .collect();
    }
    let key = name(place);
    let value = Bytes::from(format!("{number};"));
    let action = match rng.random_range(0..20) {
        0..8 => Action::Get,
        8..14 => Action::Put(value),
        14..16 => Action::Append(value),
        16 => Action::Delete,
        _ => Action::CompareAndSwap {
            // Expect either the current value or no value.
            expected: registers.get(&key).filter(|_| rng.random()).cloned(),
            new: Some(value),
        },
    };
    vec![(key, action)]
}

fn execute(
    actions: &[(Bytes, Action)],
    registers: &mut BTreeMap<Bytes, Bytes>,
) -> Vec<Option<Outcome>> {
    let one = |(key, action): &(Bytes, Action)| {
        let held = registers.get(key).cloned();
        let (after, outcome) = match action {
            Action::Get => (held.clone(), Outcome::Value(held)),
            Action::Put(value) => (Some(value.clone()), Outcome::Done),
            Action::Delete => (None, Outcome::Done),
            Action::Append(tail) => {
                let held = held.unwrap_or_default();
                (Some([&held[..], tail].concat().into()), Outcome::Done)
            }
            Action::CompareAndSwap { expected, new } => {
                let succeeded = held == *expected;
                let after = if succeeded { new.clone() } else { held.clone() };
                let previous = Some(held);
                (
                    after,
                    Outcome::Swapped {
                        succeeded,
                        previous,
                    },
                )
            }
        };
        match after {
            Some(value) => registers.insert(key.clone(), value),
            None => registers.remove(key),
        };
        Some(outcome)
    };
    actions.iter().map(one).collect()
}
