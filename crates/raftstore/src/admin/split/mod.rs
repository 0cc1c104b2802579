//! Splits a region into several regions on the same stores.
//!
//! A leader measures its region as it grows, and requests a split if it is too large (`check`,
//! `size`). The `scheduler` crate requests a split if a region is busier than all others combined.
//!
//! 1. The gate validates the request, which then waits in the admin queue (`admin::queue`).
//! 2. The leader computes the new regions (`region`), refuses an invalid split, and proposes one
//!    command with all keys and IDs. The Raft core treats it like a conf change: no other change
//!    may be unapplied, and followers are told immediately when it commits. Writes wait until the
//!    split is applied, because the new epoch would make them fail.
//! 3. Every replica checks the epoch's `conf_ver` and `version`, and writes the records of all
//!    resulting regions in one batch (`apply`), which is not synced (rule
//!    `commit-before-change`).
//! 4. The old region's peer adopts and publishes its smaller range (`old`). It therefore stops
//!    serving the split-off keys before a new region can write them. The store FSM then adds all
//!    parts to `LocalRegions` in one change, and tells the shards to create the new peers (`new`).
//! 5. The new peer on the old leader's store campaigns immediately. The new peers on other stores
//!    wait for an election timeout first.
//! 6. The old leader reports all parts together, so that the scheduler never sees a gap.
//!
//! Invariants:
//! * A store creates no peer in a range that belongs to another region, or that is reserved for
//!   another region's snapshot (`region::create`, `snapshot::reservation`). So a new region has no
//!   peer on this store before the split is applied.
//! * A snapshot is installed only after all earlier entries are applied. Otherwise one of those
//!   entries might be a split, and the installation might clear the range of a region that the
//!   split has created (`snapshot::install`).
//!
//! | power loss after | state after the restart |
//! |---|---|
//! | the split's entry is synced | an uncommitted entry, which a later leader commits or overwrites |
//! | its commit index is synced, or the data batch is written but not flushed | the old region, which applies the split again on its own |
//! | a new peer has voted or appended entries, but the data batch is not flushed | that peer's votes and log, which are kept until the split is applied again |
//! | the data batch is flushed, but the new peer has sent nothing | a peer with no Raft state, which starts like a bootstrapped peer |

mod apply;
mod check;
mod new;
mod old;
pub(crate) mod region;
mod size;
mod uncompressed;

pub use region::{MAX_SPLIT_KEYS, split_ids};
pub(crate) use size::{bytes_between, measure};
pub(crate) use uncompressed::measure_uncompressed;
