//! Removes snapshot files that are no longer needed.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::raft_serverpb::PeerState;
use strata_storage::snapshot::{Origin, SnapshotEngine, SnapshotInfo, SnapshotKey};
use strata_storage::{Error, ReadView, read_apply_state, read_region_state};

use super::{Shared, WorkerError, failure};
use crate::options::StoreOptions;

/// How often the region worker looks for snapshot files to remove while the disk is nearly full, or
/// while snapshots are kept in memory.
const TIGHT_INTERVAL: Duration = Duration::from_millis(200);
/// While space is scarce, an unused snapshot is still kept for at least this long. Its leader
/// starts to send it only when the follower next responds, which can take a while on a slow link.
const TIGHT_KEEP_TIME_MIN: Duration = Duration::from_secs(1);

pub(super) struct Collector {
    keep_time: Duration,
    gc_interval: Duration,
    /// How long an unused snapshot is kept, instead of `keep_time`, while the disk is nearly full
    /// or snapshots are kept in memory.
    tight_keep_time: Duration,
    next_gc: Option<Duration>,
    /// When to check next whether the disk is nearly full or snapshots are kept in memory. Unused
    /// snapshots are then removed sooner.
    next_check: Duration,
    /// When the collector first saw each snapshot.
    seen: BTreeMap<SnapshotKey, Duration>,
}

impl Collector {
    pub(super) fn new(options: &StoreOptions) -> Self {
        Collector {
            keep_time: options.snapshot_keep_time,
            gc_interval: options.snapshot_gc_interval,
            tight_keep_time: options.election_timeout().max(TIGHT_KEEP_TIME_MIN),
            next_gc: None,
            next_check: Duration::ZERO,
            seen: BTreeMap::new(),
        }
    }

    /// Removes snapshot files that are no longer needed.
    ///
    /// A generated snapshot is removed after twice `snapshot_keep_time`, or sooner if the region
    /// has a newer snapshot. While its space is scarce, it is kept only while it is being sent, and
    /// for the short time that its leader needs to start sending it.
    ///
    /// A received snapshot is kept while it is being installed. Otherwise, it is removed after
    /// `snapshot_keep_time`, or as soon as its region has applied up to the snapshot's index.
    pub(super) fn step<E: SnapshotEngine>(
        &mut self,
        now: Duration,
        shared: &Shared<E>,
    ) -> Result<(), WorkerError> {
        let due = *self.next_gc.get_or_insert(now + self.gc_interval);
        if now < due.min(self.next_check) {
            return Ok(());
        }
        self.next_check = now + TIGHT_INTERVAL;
        let listed = shared.snapshots.list();
        let is_tight = !listed.is_empty() && shared.places.is_tight();
        if now < due && !is_tight {
            return Ok(());
        }
        self.next_gc = Some(now + self.gc_interval);
        self.seen
            .retain(|key, _| listed.iter().any(|info| info.key == *key));
        for info in &listed {
            self.seen.entry(info.key).or_insert(now);
        }
        // Keep a snapshot briefly after a newer snapshot of its region exists, because a sender may
        // be about to open the older snapshot.
        let newest = |info: &SnapshotInfo| {
            let later = |other: &SnapshotInfo| {
                (other.key.origin, other.key.region_id) == (info.key.origin, info.key.region_id)
                    && other.key.index > info.key.index
            };
            !listed.iter().any(later)
        };
        let mut failed = None;
        // Read all records from one engine snapshot, because a region's records change together
        // when an install starts.
        let view = shared.kv.snapshot();
        let keep = |info: &SnapshotInfo| {
            let age = now.saturating_sub(self.seen.get(&info.key).copied().unwrap_or(now));
            if info.key.origin == Origin::Generated {
                let kept = if is_tight {
                    self.tight_keep_time
                } else if newest(info) {
                    self.keep_time
                } else {
                    self.gc_interval
                };
                return age < kept * 2;
            }
            match use_of(&view, &info.key) {
                Ok(Use::Installed) => true,
                Ok(Use::Possible) => age < self.keep_time,
                Ok(Use::Superseded) => false,
                Err(error) => {
                    failed = Some((info.key.region_id, error));
                    true
                }
            }
        };
        // If a file cannot be removed now, the next collection tries again. At the latest, the file
        // is removed at the next startup.
        let _ = shared.snapshots.retain(keep);
        match failed {
            Some((region_id, error)) if error.is_fatal() => {
                Err(failure(region_id, "collecting snapshots", error))
            }
            _ => Ok(()),
        }
    }
}

/// Whether a region can still use a snapshot that was received for it.
enum Use {
    /// The region is in state Applying with this snapshot, so the files must be kept (rule
    /// `install-repeated`).
    Installed,
    /// The region may still install the snapshot.
    Possible,
    /// The peer has already applied the log up to the snapshot's index, so Raft would no longer
    /// accept the snapshot.
    Superseded,
}

fn use_of(view: &impl ReadView, key: &SnapshotKey) -> Result<Use, Error> {
    let Some(state) = read_region_state(view, key.region_id)? else {
        return Ok(Use::Possible);
    };
    let apply = read_apply_state(view, key.region_id)?.unwrap_or_default();
    let same = (apply.applied_index, apply.applied_term) == (key.index, key.term);
    Ok(match state.state() {
        PeerState::Applying if same => Use::Installed,
        PeerState::Applying | PeerState::Normal | PeerState::Merging
            if apply.applied_index >= key.index =>
        {
            Use::Superseded
        }
        _ => Use::Possible,
    })
}
