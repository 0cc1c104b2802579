//! Settings of one replica.
//!
//! The election timeout is configured both in ticks and as a duration. The value in ticks drives
//! elections and heartbeats. The duration on the driver's clock determines how long a lease lasts
//! and how long a replica withholds its vote. Leases cannot be counted in ticks, because late or
//! dropped ticks would make them last too long.

use std::time::Duration;

use crate::error::Error;
use crate::types::{Index, NO_PEER, PeerId};

/// Settings of one replica. `Default` provides a usable value for every field except `id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// ID of this replica. Must not be 0.
    pub id: PeerId,
    /// Minimum number of ticks without contact from a leader before a follower campaigns. Also the
    /// interval of a leader's quorum check. Default 8, which is 400 ms with 50 ms ticks.
    pub election_ticks: usize,
    /// Exclusive upper bound of the randomized election timeout, which is drawn from
    /// `election_ticks..election_ticks_max`. Default 16.
    pub election_ticks_max: usize,
    /// Ticks between two heartbeat rounds of a leader. Default 2.
    pub heartbeat_ticks: usize,
    /// The minimum election timeout, on the driver's clock. A replica withholds its vote for this
    /// long after hearing from a leader. Leases are shorter by `max_clock_drift_percent`. Default
    /// 400 ms.
    pub election_timeout: Duration,
    /// Maximum difference between the clock rates of two stores, in percent. Default 10.
    pub max_clock_drift_percent: u32,
    /// Whether a leader holds a lease, which lets it serve reads without a heartbeat round. Disable
    /// this if clocks can pause. Default true.
    pub leases: bool,
    /// Highest index already applied to the state machine when the replica starts. If it is 0, the
    /// index of the last compacted entry is used.
    pub applied: Index,
    /// Maximum bytes of entries per append message. At least one entry is always sent. Default 1
    /// MiB.
    pub max_bytes_per_message: u64,
    /// Maximum number of append messages in flight to one follower. Default 256.
    pub max_inflight_messages: usize,
    /// Maximum bytes of uncommitted proposals on a leader. Proposals that would exceed the limit
    /// are refused. However, a proposal of any size is accepted if it is the only uncommitted one.
    /// This setting also roughly limits the bytes of committed entries in flight to a lagging
    /// follower. Default: no limit.
    pub max_uncommitted_bytes: u64,
    /// Maximum bytes of committed entries per Ready. At least one entry is always returned.
    /// Default: no limit.
    pub max_committed_bytes_per_ready: u64,
    /// Whether a leader steps down if it has not heard from a quorum for `election_ticks`. This
    /// setting also makes followers withhold their votes while the leader is alive. Required for
    /// leases. Default true.
    pub check_quorum: bool,
    /// Whether a replica runs a pre-vote before it increments its term. Without it, a voter that syncs
    /// far more slowly than the candidate may always vote too late. Default true.
    pub pre_vote: bool,
    /// Whether to piggyback the commit index on the next append or heartbeat instead of sending a
    /// separate message. Followers then apply entries up to `heartbeat_ticks` later. A follower
    /// whose log is known to match still gets the commit index immediately in three cases: during a
    /// membership change, during a leader transfer, and while the follower has a pending read.
    /// Default false.
    pub lazy_commit: bool,
    /// Whether a replica must sync its commit index before it applies a committed change, or tells
    /// followers that the change is committed. Here, a "change" is a membership change or an entry
    /// from [`RawNode::propose_change`](crate::RawNode::propose_change). Enable this if the driver
    /// may lose an applied change in a crash and replay it from the log. Default false.
    pub sync_changes: bool,
    /// Whether to refrain from voting and campaigning for one `election_timeout` after starting.
    /// This protects a leader's lease: the replica may have acknowledged a heartbeat just before it
    /// restarted, and cannot remember doing so. Disable this only for a replica that has never
    /// acknowledged a heartbeat, such as one that still has its bootstrap hard state. Default true.
    pub quiet_after_start: bool,
    /// Seed for the randomized election timeouts. The ID is mixed in, because the replicas of a
    /// group need different timeouts.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            id: NO_PEER,
            election_ticks: 8,
            election_ticks_max: 16,
            heartbeat_ticks: 2,
            election_timeout: Duration::from_millis(400),
            max_clock_drift_percent: 10,
            leases: true,
            applied: 0,
            max_bytes_per_message: 1 << 20,
            max_inflight_messages: 256,
            max_uncommitted_bytes: u64::MAX,
            max_committed_bytes_per_ready: u64::MAX,
            check_quorum: true,
            pre_vote: true,
            lazy_commit: false,
            sync_changes: false,
            quiet_after_start: true,
            seed: 0,
        }
    }
}

impl Config {
    /// Validates the settings. Fails if the protocol cannot work with them.
    pub fn check(&self) -> Result<(), Error> {
        let rules = [
            (self.id != NO_PEER, "the ID must not be 0"),
            (self.heartbeat_ticks > 0, "heartbeat_ticks is 0"),
            (
                self.election_ticks > self.heartbeat_ticks,
                "election_ticks must be greater than heartbeat_ticks",
            ),
            (
                self.election_ticks_max > self.election_ticks,
                "election_ticks_max must be greater than election_ticks",
            ),
            (self.max_inflight_messages > 0, "max_inflight_messages is 0"),
            (
                self.max_clock_drift_percent < 100,
                "max_clock_drift_percent must be less than 100",
            ),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, broken)) => Err(Error::InvalidConfig(broken)),
            None => Ok(()),
        }
    }

    /// Returns the duration of a leader's lease. The lease starts at the send time of the latest
    /// heartbeat round that a quorum has acknowledged.
    pub fn lease(&self) -> Duration {
        let percent = 100u32.saturating_sub(self.max_clock_drift_percent);
        self.election_timeout * percent / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_config_is_valid_once_it_has_an_id() {
        assert_eq!(
            Config::default().check(),
            Err(Error::InvalidConfig("the ID must not be 0"))
        );
        let config = Config {
            id: 1,
            ..Config::default()
        };
        assert_eq!(config.check(), Ok(()));
        assert_eq!(config.lease(), Duration::from_millis(360));
    }

    #[test]
    fn inconsistent_settings_are_refused() {
        let good = Config {
            id: 1,
            ..Config::default()
        };
        let bad = [
            Config {
                heartbeat_ticks: 0,
                ..good.clone()
            },
            Config {
                election_ticks: 2,
                ..good.clone()
            },
            Config {
                election_ticks_max: 8,
                ..good.clone()
            },
            Config {
                max_inflight_messages: 0,
                ..good.clone()
            },
            Config {
                max_clock_drift_percent: 100,
                ..good.clone()
            },
        ];
        for config in bad {
            assert!(config.check().is_err(), "{config:?}");
        }
    }
}
