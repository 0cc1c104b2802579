//! Measures the cost of ticking idle regions. A store may have thousands of them.
//!
//! All stores of a cluster are ticked. The message count verifies that only region 1 is awake.

use anyhow::ensure;
use strata_raftstore::StoreOptions;

use crate::cluster::Cluster;
use crate::paths::HotPath;

/// Number of user regions. A run's operation count must be a multiple of the total number of
/// regions, which is `REGIONS + 1` including the system region.
const REGIONS: u32 = 31;
/// Number of followers in region 1. Each follower receives a heartbeat and responds to it.
const FOLLOWERS: u64 = 2;

/// Ticks stores whose user regions are all asleep.
pub struct IdleTick {
    cluster: Cluster,
    sent_before: u64,
}

impl IdleTick {
    /// Starts a cluster and waits for its regions to sleep.
    ///
    /// # Errors
    /// The cluster does not start.
    pub fn new() -> anyhow::Result<Self> {
        let mut cluster = Cluster::new(REGIONS)?;
        cluster.allow_sleep();
        for _ in 0..StoreOptions::default().election_ticks_max * 2 {
            cluster.tick()?;
        }
        Ok(Self {
            sent_before: cluster.messages_sent(),
            cluster,
        })
    }

    fn ticks(&self, operations: u64) -> anyhow::Result<u64> {
        let regions = self.cluster.regions() as u64;
        ensure!(
            operations.is_multiple_of(regions),
            "{operations} operations are not a multiple of the {regions} regions"
        );
        Ok(operations / regions)
    }
}

impl HotPath for IdleTick {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        for _ in 0..self.ticks(operations)? {
            self.cluster.tick()?;
        }
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        let ticks = self.ticks(operations)?;
        let round = StoreOptions::default().heartbeat_ticks as u64;
        let in_round = FOLLOWERS * 2;
        // Accept a range of message counts, because region 1 may be anywhere in its heartbeat
        // interval when the run begins.
        let least = ticks / round * in_round;
        let most = ticks.div_ceil(round) * in_round;
        let sent = self.cluster.messages_sent() - self.sent_before;
        ensure!(
            (least..=most).contains(&sent),
            "{sent} messages in {ticks} ticks, expected {least} to {most}"
        );
        Ok(())
    }
}
