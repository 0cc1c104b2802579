//! Says what is wrong with a cluster, and what to do about it. `strata why`, `strata status`, `/readyz`, the
//! cluster page and the alerts only present the results of this crate.
//!
//! 1. Every few seconds, each node sends a [`summary`] of itself to the others.
//! 2. Each node's [`Observer`] combines the summaries with the node's own [`Evidence`]. It derives
//!    [`findings`], each with a cause and a remedy, and shows them on its [`pages`].
//! 3. A node can be cut off, refused or out of date. The command line therefore makes a [`survey`] of all
//!    nodes that it reaches, and prints the page of the one that knows the most.
//!
//! The code is stepped, and does no I/O. The simulator can therefore run it, compare each statement with the
//! simulated world, and follow the remedies (`strata-dev sim --advice`). No decision of a node depends on it.
//!
//! Each module depends only on those below it.
//!
//! | module | responsibility |
//! |---|---|
//! | `survey` | which node the command line believes, and what it adds from its own position |
//! | `observer` | what one node knows over time: summaries, grace periods and events |
//! | `summary`, `replicas` | what a node says about itself |
//! | `findings`, `pages` | problems, causes and remedies, and their JSON forms |
//! | `evidence`, `flags`, `key_names` | the control plane's state, command lines, and keys for display |

mod evidence;
pub mod findings;
pub mod flags;
pub mod key_names;
pub mod observer;
pub mod pages;
pub mod replicas;
pub mod summary;
pub mod survey;

pub use evidence::{Evidence, Standing};
pub use observer::Observer;
