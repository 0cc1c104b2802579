//! Helpers shared by the `golden` and `protocol` test targets.
//!
//! * `disk`: one node's log and state in memory. A crash loses unsynced writes.
//! * `node`: one `RawNode` with its disk, its clock, and a record of what it sent and applied.
//!
//! The helpers do not check protocol rules. The tests do.

// Each of the two test targets uses only some of these helpers.
#![allow(dead_code)]

pub mod disk;
pub mod node;
