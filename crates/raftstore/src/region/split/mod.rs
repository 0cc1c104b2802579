//! Splits a region into several regions on the same stores.
//!
//! Size      A leader has its region measured as it grows, and asks for a split if it is too large (`check`,
//!           `size`).
//! Load      The crate `scheduler` asks for a split if a region is busier than all others together.
//! Request   The gate checks the form. The request waits like a membership change, one at a time per region.
//! Propose   The leader computes the new regions (`region`), refuses an impossible split, and proposes one
//!           command with all keys and ids. For the Raft core it is a change of the group: no other change
//!           may be unapplied, and followers learn of its commit at once. Writes wait until the split is
//!           applied, as they would be refused for its new epoch.
//! Apply     Every replica compares both parts of the epoch and writes the records of all parts in one batch
//!           (`apply`), which is not synced (rule `change-committed-for-good`).
//! Applied   The old region's peer takes over its smaller range and publishes it, so that it serves no key
//!           that another region may write (`old`). Then the store FSM puts all parts into the directory in
//!           one change, and has the new peers created (`new`).
//! Elect     The new peer on the old leader's store campaigns at once, the others after an election timeout.
//! Report    The old leader reports all parts together, so that the scheduler never sees a gap.
//!
//! Invariants
//! * While a region covers a range, by its record or by a snapshot that it is about to install, no other
//!   peer is created in that range (`region::create`, `snapshot::reservation`). So no new region has a peer
//!   here before the split is applied.
//! * A snapshot is installed only when all earlier entries are applied. Otherwise it might clear the range
//!   of a region that one of them has split off (`snapshot::install`).
//!
//! | a power cut after | leaves |
//! |---|---|
//! | the split's entry is synced | an uncommitted entry, which a later leader commits or overwrites |
//! | its commit index is synced, or the kv batch is written and not flushed | the region as before; it applies the split again by itself |
//! | a new peer has voted or taken entries, the kv batch not flushed | its votes and log, until the split is applied again |
//! | the kv batch is flushed, the new peer has said nothing | a peer without raft state, which begins like one of the bootstrap |

mod apply;
mod check;
mod new;
mod old;
pub(crate) mod proposal;
pub(crate) mod region;
mod size;

pub use new::NewPeer;
pub use proposal::{SplitCause, SplitProposal};
pub use region::{MAX_SPLIT_KEYS, split_ids};
pub(crate) use size::{Measured, measure};
