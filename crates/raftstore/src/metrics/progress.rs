//! What each Raft shard is waiting for. The control plane judges a store's health by it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::stratapb::LaggingReplica;

/// The longest waits of a shard, or of all shards.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// The time of the last tick, by the driver's clock.
    pub ticked_at: Option<Duration>,
    /// How long an apply shard has had work without completing any.
    pub apply_wait: Duration,
    /// How long a get or a read of the log has waited for the disk. The driver sets this.
    pub read_wait: Duration,
    /// How long a region has had waiting requests without applying an entry, and its ID.
    pub region_wait: (Duration, u64),
    /// By store, the voter that has been furthest behind in time.
    pub lags: BTreeMap<u64, (Duration, LaggingReplica)>,
}

impl Progress {
    pub(crate) fn add_lag(&mut self, time: Duration, lag: LaggingReplica) {
        let worst = self.lags.entry(lag.store_id).or_insert((time, lag));
        if time > worst.0 {
            *worst = (time, lag);
        }
    }
}

/// The progress that each shard has last published.
#[derive(Debug, Default)]
pub struct ShardProgress(Mutex<BTreeMap<usize, Progress>>);

impl ShardProgress {
    pub(crate) fn on_tick(&self, shard: usize, now: Duration, measured: Option<Progress>) {
        let mut shards = self.0.lock();
        let known = shards.entry(shard).or_default();
        if let Some(measured) = measured {
            *known = measured;
        }
        known.ticked_at = Some(now);
    }

    /// Returns the worst values of all shards.
    pub fn worst(&self) -> Progress {
        let shards = self.0.lock();
        let mut worst = Progress {
            ticked_at: shards.values().filter_map(|shard| shard.ticked_at).min(),
            ..Progress::default()
        };
        for shard in shards.values() {
            worst.apply_wait = worst.apply_wait.max(shard.apply_wait);
            worst.region_wait = worst.region_wait.max(shard.region_wait);
            for &(time, lag) in shard.lags.values() {
                worst.add_lag(time, lag);
            }
        }
        worst
    }
}
