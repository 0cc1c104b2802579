//! The actions that a random schedule can take, and the predefined schedules that the tests run.

use std::time::Duration;

use crate::harness::faults::Fault;

/// The faults that a schedule injects. Each action has a weight that sets how often it is chosen.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Duration of the fault phase.
    pub span: Duration,
    /// Toggles message loss, reordering, duplicates and long delays.
    pub network_faults: u32,
    /// Isolates a server, cuts a link in one direction, splits the group, or heals the network.
    pub partitions: u32,
    /// Crashes or restarts a server.
    pub crashes: u32,
    /// Pauses a server for up to a second.
    pub pauses: u32,
    /// Changes the membership.
    pub membership: u32,
    /// Transfers leadership or calls `campaign`.
    pub transfers: u32,
    /// Requests a read index.
    pub reads: u32,
    /// Whether the service takes snapshots.
    pub snapshots: bool,
    /// Maximum clock drift, in parts per million.
    pub drift_ppm: u64,
    /// The planted fault, if any.
    pub fault: Option<Fault>,
}

impl Schedule {
    /// Only proposals, without faults.
    const QUIET: Schedule = Schedule {
        span: Duration::from_secs(10),
        network_faults: 0,
        partitions: 0,
        crashes: 0,
        pauses: 0,
        membership: 0,
        transfers: 0,
        reads: 0,
        snapshots: false,
        drift_ppm: 0,
        fault: None,
    };
    /// An unreliable network with partitions.
    pub const NETWORK: Schedule = Schedule {
        network_faults: 2,
        partitions: 5,
        ..Self::QUIET
    };
    /// Servers crash and lose their unsynced writes.
    pub const CRASHES: Schedule = Schedule {
        network_faults: 1,
        partitions: 3,
        crashes: 8,
        ..Self::QUIET
    };
    /// Logs are compacted, so lagging followers need snapshots.
    pub const SNAPSHOTS: Schedule = Schedule {
        network_faults: 1,
        partitions: 4,
        crashes: 3,
        snapshots: true,
        ..Self::QUIET
    };
    /// Members are added and removed, with single and joint changes.
    pub const MEMBERSHIP: Schedule = Schedule {
        network_faults: 1,
        partitions: 2,
        crashes: 3,
        membership: 10,
        transfers: 2,
        snapshots: true,
        ..Self::QUIET
    };
    /// Lease reads and quorum reads, while leaders change and clocks drift by up to 5 %.
    pub const READS: Schedule = Schedule {
        network_faults: 1,
        partitions: 12,
        crashes: 2,
        pauses: 4,
        transfers: 5,
        reads: 20,
        drift_ppm: 50_000,
        ..Self::QUIET
    };
    /// All kinds of faults combined.
    pub const EVERYTHING: Schedule = Schedule {
        network_faults: 1,
        partitions: 4,
        crashes: 4,
        pauses: 2,
        membership: 5,
        transfers: 3,
        reads: 8,
        snapshots: true,
        drift_ppm: 50_000,
        ..Self::QUIET
    };
}
