//! Each command by itself: what it returns, and which records it leaves.

mod boundaries;
mod locking;
mod reading;
mod records;
mod resolving;
mod writing;
