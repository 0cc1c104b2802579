//! Each command by itself: what it returns, and which records it leaves.

mod locking;
mod reading;
mod records;
mod resolving;
mod writing;
