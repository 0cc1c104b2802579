//! Flushes that wait many seconds for a compaction, and the check that apply lanes keep running.
//!
//! Meanwhile, the region worker, the log GC worker and any apply lane that syncs make no progress.
//! Startup and the control plane do, because their flushes do not wait for compactions.

use std::time::Duration;

use strata_storage::Durability;

use crate::checks::violation::Violation;
use crate::cluster::store::SimStore;
use crate::cluster::{Cluster, ProcessEvent};

/// How long flushes wait.
pub(super) const FLUSH_WAIT: (Duration, Duration) =
    (Duration::from_secs(2), Duration::from_secs(15));
/// How often a waiting thread checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long one batch may hold up the other work of its apply lane.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3);

impl SimStore {
    /// Stops or resumes the apply threads.
    pub fn set_apply_stuck(&self, is_stuck: bool) {
        self.sensors.lock().is_apply_stuck = is_stuck;
    }
}

/// Holds up the threads of a store that wait for a flush.
pub struct SlowFlushes;

impl SlowFlushes {
    /// Makes the flushes of a store's data engine wait, for the given time from now.
    pub fn start(cluster: &mut Cluster, id: u64, length: Duration) {
        cluster.store_mut(id).flushes_wait_until = cluster.now() + length;
    }

    /// Defers an event if its thread is stuck or waiting for a flush. Otherwise, returns the event.
    pub(crate) fn hold(
        cluster: &mut Cluster,
        id: u64,
        event: ProcessEvent,
    ) -> Option<ProcessEvent> {
        let (now, store) = (cluster.now(), cluster.store(id));
        let is_stuck =
            matches!(event, ProcessEvent::ApplyStart { .. }) && store.sensors.lock().is_apply_stuck;
        let flushes = match event {
            ProcessEvent::RegionWork { number } => number == store.region_work_number,
            ProcessEvent::LogGcWork { .. } => true,
            ProcessEvent::ApplyWrite { lane } => {
                let lane = &store.applies[lane];
                let Some(write) = &lane.write else {
                    return Some(event);
                };
                let waited = now.saturating_sub(lane.write_since.max(store.paused_until));
                if waited > APPLY_WAIT_MAX && !lane.waiting.is_empty() {
                    cluster.checker.report(Violation::ApplyStalled {
                        store_id: id,
                        waited,
                    });
                    return Some(event);
                }
                write.durability() == Durability::Synced
            }
            _ => false,
        };
        if !is_stuck && (!flushes || store.flushes_wait_until <= now) {
            return Some(event);
        }
        cluster.schedule(id, POLL_INTERVAL, event);
        None
    }
}
