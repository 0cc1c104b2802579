//! The rules of section 5 of the Raft paper, one test each.
//!
//! * `election`: terms, elections and votes (5.1, 5.2 and 5.4.1).
//! * `replication`: log replication and commitment (5.3 and 5.4.2).

mod election;
mod replication;
