//! Merges a region, the *source*, into its right neighbour, the *target*. Both regions must have
//! their voters on the same stores and have no learners, so no data moves. The target keeps serving
//! throughout.
//!
//! A merge *attempt* is identified by the source's epoch and the target's version. Each step of an
//! attempt is a log entry, which the Raft core treats like a conf change. The leader validates the
//! step against its store's replica of the other region (`propose`). When a replica applies the
//! step, it checks the step again, against its own region's state (`apply`).
//!
//! | step | applied by | effect on that region |
//! |---|---|---|
//! | `Expect` | target | refuses splits and membership changes |
//! | `Freeze` | source | stops serving, stops its clock, and accepts only `Seal` or `Thaw` |
//! | `Seal` | source | can no longer thaw; proposed once every replica has confirmed (`confirm`) |
//! | `Thaw` | source | unless sealed, raises `conf_ver`, which ends the attempt permanently |
//! | `Absorb` | target | takes over the sealed source's range, and writes the source's tombstone |
//! | `Release` | target | stops expecting a source that has ended the attempt |
//!
//! The scheduler requests every step except `Seal`. Its requests may arrive late or twice. The
//! source's leader proposes `Seal` once all replicas have confirmed, or `Thaw` if the confirmations
//! do not arrive in time. A newly elected leader proposes `Thaw` without waiting for confirmations.
//! The target's leader proposes `Absorb` when the source on its store is sealed. A store that
//! misses `Absorb` receives a snapshot of the target instead, or finds out that the source is gone
//! (`leftover`).
//!
//! Invariants:
//! * If the source is sealed, each of its replicas is durably frozen or destroyed. On each of their
//!   stores, the target durably expects the source or has absorbed it (rule
//!   `frozen-before-confirm`).
//! * While a store's target can still apply `Absorb`, the store keeps the source. The source's
//!   tombstone is in the batch that widens the target (rule `source-goes-with-target`). So `Absorb`
//!   never waits for another region, not even in a replay.
//! * A region's end key never changes, and the version of the region that contains a given key
//!   never decreases.

mod apply;
pub(crate) mod confirm;
pub(crate) mod leftover;
mod peer;
pub(super) mod propose;

use std::collections::BTreeSet;

use strata_proto::metapb::{PeerRole, Region};
use strata_proto::stratapb::MergeAttempt;

/// Returns whether two regions can be merged, and have the IDs and epochs that `attempt` names.
fn is_pair(source: &Region, target: &Region, attempt: &MergeAttempt) -> bool {
    let stores = |region: &Region| -> Option<BTreeSet<u64>> {
        let peers = region.peers.iter();
        let voters = peers.map(|peer| (peer.role() == PeerRole::Voter).then_some(peer.store_id));
        voters.collect()
    };
    (source.id, source.region_epoch) == (attempt.source_id, attempt.source_epoch)
        && (target.id, target.range_version()) == (attempt.target_id, attempt.target_version)
        && !source.end_key.is_empty()
        && source.end_key == target.start_key
        && stores(source).is_some_and(|own| Some(own) == stores(target))
}
