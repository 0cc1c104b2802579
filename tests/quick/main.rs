//! The process tests of `make test`. Each test starts its own cluster.

mod bad_input;
mod manual;
mod planted;
