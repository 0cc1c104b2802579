//! Checks what clients have observed, without any knowledge of the stores.
//!
//! A [`history`] records raw operations with their outcomes, and [`linearizability`] searches for an
//! order that explains them. [`txn_history`] checks transactions for snapshot isolation.
//!
//! The simulator, the process tests and `strata check` all use these checkers.

pub mod history;
pub mod linearizability;
pub mod txn_history;
