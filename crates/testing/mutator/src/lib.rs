//! Seeded mutations of real encodings, for the tests of all crates.
//!
//! A decoder test has three parts: a corpus of real encodings, a [`Mutator`] that corrupts one of
//! them, and the properties that must hold for any input. [`run`] repeats the test with fixed
//! seeds, so the cases are the same on every machine. It prints the seed of a failed case.
//!
//! * [`Mutator::bytes`] flips bits, changes, removes and repeats bytes, and writes boundary values.
//!   [`Mutator::splice`] joins two inputs.
//! * [`Mutator::message`] parses the protobuf wire format ([`wire`]) and changes the value, number
//!   or position of a field at any depth. Most results still decode, so they also test the code
//!   that uses the decoded message.
//! * [`memory::peak_of`] measures peak allocation, to check that a decoder does not trust a length
//!   in its input.
//!
//! Tests use this crate; the product does not.

pub mod example;
pub mod memory;
mod mutator;
mod run;
pub mod wire;

pub use mutator::Mutator;
pub use run::{by_tier, is_whole_run, run, seeds};
