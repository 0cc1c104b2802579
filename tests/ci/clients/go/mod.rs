//! The official Go client.

mod http_bank;
mod raw;
mod transactions;
