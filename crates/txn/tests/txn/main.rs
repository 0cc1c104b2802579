//! Tests of `TxnService` through its public interface, on stores that the test steps by hand.
//!
//! * `harness`: the fake stores, and the language in which tests write requests and responses.
//! * `commands`: each command in isolation, including the behaviours of TinyKV's labs 4A to 4C.
//! * `golden`: the scripts in `testdata`, on isolation anomalies and corner cases of the protocol.
//! * `service`: ordering, lock waits, ranges, admission, garbage collection and the cost of reads.
//! * `bad_input`: requests and records that must fail their call and change nothing.
//! * `properties`: random histories checked against a map of versions, and random requests.

mod bad_input;
mod commands;
mod golden;
mod harness;
mod properties;
mod service;
