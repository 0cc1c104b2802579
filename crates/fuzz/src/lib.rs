//! Seeded mutations of real encodings, for the tests of all crates.
//!
//! A decoder test consists of a corpus of encodings that the product created, a [`Mutator`] that
//! corrupts one of them, and the properties that must hold for any input. [`run`] repeats the test
//! with fixed seeds, so that it is the same on every machine, and prints the seed of a failed case.
//!
//! * [`Mutator::bytes`] flips bits, changes, removes and repeats bytes, and writes boundary values.
//!   [`Mutator::splice`] joins two inputs.
//! * [`Mutator::message`] parses the protobuf wire format ([`wire`]) and changes the value, number
//!   or position of a field at any depth. Most results still decode, so they reach the code after
//!   the decoder.
//! * [`memory::peak_of`] measures peak allocation, to check that a decoder does not trust a length
//!   in its input.
//!
//! Tests use this crate; the product does not.

pub mod memory;
mod mutator;
mod run;
pub mod wire;

pub use mutator::Mutator;
pub use run::{is_whole_run, run, seeds};
