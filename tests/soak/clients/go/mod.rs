//! The official Go client.

mod drill;
mod raw;
mod transactions;
