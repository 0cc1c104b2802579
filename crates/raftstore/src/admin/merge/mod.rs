//! Merges a region, the *source*, into its right neighbour, the *target*. Both regions must have
//! their voters on the same stores and have no learners, so no data moves. The target keeps serving
//! throughout.
//!
//! The source's epoch and the target's version identify an attempt. Each step is an entry that the
//! Raft core treats like a conf change. The leader validates the step against its store's replica
//! of the other region (`propose`). Every replica checks the step again against the state that its
//! own log has produced (`apply`).
//!
//! | step | log | effect |
//! |---|---|---|
//! | `Expect` | target | refuses splits and membership changes |
//! | `Freeze` | source | stops serving, stops its clock, and refuses all but the next two steps |
//! | `Seal` | source | the point of no return, once every replica has confirmed (`confirm`) |
//! | `Thaw` | source | unless sealed, raises `conf_ver`, which ends the attempt permanently |
//! | `Absorb` | target | takes over the range of the sealed source, and writes its tombstone |
//! | `Release` | target | stops expecting a source that has ended the attempt |
//!
//! The scheduler requests all steps but `Seal`, possibly late or twice. The source's leader
//! proposes `Seal` once all replicas have confirmed. It proposes `Thaw` if the confirmations do not
//! arrive in time. A newly elected leader does not wait for them. The target's leader proposes
//! `Absorb` when the source on its store is sealed. A store that misses `Absorb` receives a
//! snapshot of the target instead, or finds out that the source is gone (`leftover`).
//!
//! Invariants:
//! * If the source is sealed, each of its replicas is durably frozen or destroyed, and the target
//!   on the same store durably expects it or has absorbed it (rule `frozen-before-confirm`).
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

use crate::local_regions::range_version;

/// Returns whether two regions match the IDs and epochs in an attempt, and can be merged.
fn is_pair(source: &Region, target: &Region, attempt: &MergeAttempt) -> bool {
    let stores = |region: &Region| -> Option<BTreeSet<u64>> {
        let peers = region.peers.iter();
        let voters = peers.map(|peer| (peer.role() == PeerRole::Voter).then_some(peer.store_id));
        voters.collect()
    };
    (source.id, source.region_epoch) == (attempt.source_id, attempt.source_epoch)
        && (target.id, range_version(target)) == (attempt.target_id, attempt.target_version)
        && !source.end_key.is_empty()
        && source.end_key == target.start_key
        && stores(source).is_some_and(|own| Some(own) == stores(target))
}
