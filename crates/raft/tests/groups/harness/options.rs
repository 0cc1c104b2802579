//! Settings of one simulated group.

use std::time::Duration;

use strata_raft::{Index, PeerId};

use super::faults::Fault;

/// Time between two ticks on a server's own clock.
pub const TICK: Duration = Duration::from_millis(50);
/// Minimum election timeout: 8 ticks.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);
/// Number of entries between snapshots in the snapshot scenarios, as in 6.824.
pub const SNAPSHOT_INTERVAL: Index = 10;

/// Settings of one simulated group. `new` returns the settings of the MIT 6.824 tests.
#[derive(Clone, Debug)]
pub struct Options {
    /// Seed for all randomness in the run.
    pub seed: u64,
    /// The initial members, all voters.
    pub voters: Vec<PeerId>,
    /// The number of entries after which the service takes a snapshot and compacts the log.
    pub snapshot_interval: Option<Index>,
    /// Number of entries that compaction retains below a snapshot's index, so that a slightly
    /// lagging follower can catch up from the log.
    pub kept_entries: Index,
    /// Only every n-th snapshot request succeeds. The others fail as if the snapshot were still
    /// being generated.
    pub snapshot_every: u64,
    /// Range of the time that a sync takes, in microseconds.
    pub sync_us: (u64, u64),
    /// Range of the time that the service takes to apply entries, in microseconds.
    pub apply_us: (u64, u64),
    /// Maximum clock drift in either direction, in parts per million.
    pub drift_ppm: u64,
    /// Whether the sender is notified of a lost request, as it would be if a real connection broke.
    pub reports_failures: bool,
    /// Whether the service's latest applied state may survive a crash. If not, the service always
    /// restarts from its last checkpoint.
    pub service_may_survive: bool,
    /// Maximum bytes of entries per append. Small values exercise the in-flight window.
    pub bytes_per_message: u64,
    /// Maximum number of appends in flight to one follower.
    pub inflight_messages: usize,
    /// The planted fault, if any.
    pub fault: Option<Fault>,
}

impl Options {
    /// Returns the settings of a healthy group with `servers` servers, whose IDs start at 1. A
    /// message and a sync each take 1 ms.
    pub fn new(servers: u64, seed: u64) -> Self {
        Self {
            seed,
            voters: (1..=servers).collect(),
            snapshot_interval: None,
            kept_entries: 0,
            snapshot_every: 1,
            sync_us: (1_000, 1_000),
            apply_us: (0, 0),
            drift_ppm: 0,
            reports_failures: true,
            service_may_survive: false,
            bytes_per_message: 1 << 20,
            inflight_messages: 256,
            fault: None,
        }
    }
}
