//! Checks histories for linearizability. A history is linearizable if a plain map, executing all
//! operations in some order, would have given every client the same responses.
//!
//! Linearizability is a local property, so each key can be checked separately, as a register. The
//! exception is a multi-key operation: it is one atomic step, so all operations on its keys must be
//! checked together.
//!
//! 1. `component` splits the keys into connected components.
//! 2. `search` runs the algorithm of Wing and Gong with Lowe's cache of configurations ("Testing
//!    for linearizability", 2017). `compiled` prepares the operations for it, and `future` tracks
//!    which values later reads still need.
//! 3. `report` reduces a violating history to a short part that is still not linearizable.
//!
//! An operation with an unknown outcome may be placed anywhere after its invocation, or omitted.
//! Reaching the step limit is reported as a distinct error, never as a success.
//!
//! Invariant: the verdict depends only on the history.

pub mod bench;
mod compiled;
mod component;
mod future;
mod list;
mod report;
mod search;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::history::History;
use component::{Component, components};
pub use report::Violation;
use search::Search;

/// Maximum number of search steps for one component (a set of keys that are checked together). A
/// step takes one or two microseconds.
const STEPS_MAX: u64 = 2_000_000;
/// An undecided search is repeated with at most this many consecutive unknown outcomes in an order.
const SIMPLE_RUN_MAX: usize = 3;

/// Why a history is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// No order of the operations explains the responses.
    #[error("{0}")]
    NotLinearizable(Box<Violation>),
    /// The search has reached its step limit. Fewer operations with unknown outcomes make a history
    /// easier to decide.
    #[error(
        "key \"{}\"{}: {operations} operations, {unknown} of them with unknown outcome, \
         not decided after {steps} steps",
        .keys[0].escape_ascii(),
        if .keys.len() > 1 { format!(" and {} more", .keys.len() - 1) } else { String::new() }
    )]
    Undecided {
        /// The keys of the component.
        keys: Vec<Bytes>,
        /// Number of operations on these keys.
        operations: usize,
        /// Number of these operations whose outcome is unknown.
        unknown: usize,
        /// Number of steps tried.
        steps: u64,
    },
}

/// Summary of a successful check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Number of keys.
    pub keys: usize,
    /// Number of components. A component is a single key, or a set of keys that are connected by
    /// multi-key operations.
    pub components: usize,
    /// Number of operations.
    pub operations: usize,
    /// Steps that the search took.
    pub steps: u64,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchResult {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists.
    Violated,
    /// The search has reached its step limit.
    Undecided,
}

/// Checks a history whose keys are all initially absent.
///
/// # Errors
/// Returns an error for the first component that is not linearizable. If there is no such
/// component, returns an error for the first component whose search reached the step limit.
pub fn check(history: &History) -> Result<Checked, Fault> {
    let mut checked = Checked {
        operations: history.len(),
        ..Checked::default()
    };
    let mut undecided = None;
    for component in components(history) {
        checked.keys += component.keys.len();
        checked.components += 1;
        let (verdict, steps) = check_component(&component, STEPS_MAX);
        checked.steps += steps;
        match verdict {
            Ok(SearchResult::Linearizable) => {}
            Ok(SearchResult::Violated) => return Err(violated(&component)),
            Ok(SearchResult::Undecided) => {
                undecided.get_or_insert_with(|| Fault::Undecided {
                    operations: component.operations.len(),
                    unknown: component.unknown(),
                    keys: component.keys,
                    steps,
                });
            }
            Err(key) => {
                let alone = component.narrowed(|other| *other == key);
                return Err(violated(&alone));
            }
        }
    }
    undecided.map_or(Ok(checked), Err)
}

fn violated(component: &Component) -> Fault {
    Fault::NotLinearizable(Box::new(Violation::shortest(component)))
}

/// Returns the verdict on a component and the number of steps taken. If one key of a multi-key
/// component is not linearizable on its own, returns `Err` with that key instead of a verdict.
///
/// Each key is first checked alone, because that is faster. A violation on one key is also a
/// violation of the whole component.
fn check_component(component: &Component, steps_max: u64) -> (Result<SearchResult, Bytes>, u64) {
    let mut steps = 0;
    if component.keys.len() > 1 {
        for key in &component.keys {
            let alone = component.narrowed(|other| other == key);
            let (verdict, taken) = Search::new(&alone, steps_max).run();
            steps += taken;
            if verdict == SearchResult::Violated {
                return (Err(key.clone()), steps);
            }
        }
    }
    let (verdict, taken) = Search::new(component, steps_max).run();
    steps += taken;
    // One dead end can use up all steps on the permutations of appends with unknown outcomes.
    for run_max in (1..=SIMPLE_RUN_MAX).take_while(|_| verdict == SearchResult::Undecided) {
        let (is_found, taken) = Search::new(component, steps_max).find_simple_order(run_max);
        steps += taken;
        if is_found {
            return (Ok(SearchResult::Linearizable), steps);
        }
    }
    (Ok(verdict), steps)
}
