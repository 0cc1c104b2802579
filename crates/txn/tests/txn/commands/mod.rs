//! Each command in isolation: what it returns, and which records it leaves.

mod boundaries;
mod locking;
mod reading;
mod records;
mod resolving;
mod writing;
