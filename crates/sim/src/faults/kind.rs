//! The kinds of fault, and one fault of a plan, as plain data. Their effects are in `faults`.
//!
//! The names of the kinds are the words in plan files.

use serde::{Deserialize, Serialize};

/// A kind of fault. Durations are random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// The network is partitioned into two groups of stores, or healed.
    Partition,
    /// One direction of a link is cut.
    OneWay,
    /// Both directions of a link are cut.
    CutLink,
    /// All links of a leader are cut.
    IsolateLeader,
    /// A store loses power and restarts later.
    PowerCut,
    /// A store's process is killed and restarts later.
    Kill,
    /// All stores lose power at once.
    PowerCutEverywhere,
    /// A store's process pauses for up to a second.
    Pause,
    /// A wall clock is stepped by up to two seconds.
    WallStep,
    /// A monotonic clock drifts, within the bound that the lease tolerates.
    Drift,
    /// A leader transfers its leadership.
    Transfer,
    /// A disk becomes slow, or good again.
    SlowDisk,
    /// The next sync of a store's raft engine fails.
    FailedSync,
    /// The network becomes unreliable, or reliable again.
    Weather,
    /// A process pauses for seconds, up to half a minute, and finds its clock ahead.
    LongPause,
    /// The Raft shards of a store stall for seconds, while its other threads run.
    StuckShards,
    /// A wall clock is set wrong by minutes to years, ahead or behind.
    WallJump,
    /// One direction of a link gets a latency of hundreds of milliseconds.
    SlowLink,
    /// The network delays requests past their deadline.
    HeldRequests,
    /// A store is down for seconds, while the others continue without it.
    LongOutage,
    /// The next write of one of a store's engines fails.
    FailedWrite,
    /// The next sync of a store's kv engine fails.
    FailedDataSync,
    /// The next read of one of a store's engines fails.
    FailedRead,
    /// An operation on a store's snapshot files fails: no room, a sync, a read, a rename.
    FailedFile,
    /// Apply shards, readers and workers of a store run late.
    LateWorkers,
    /// The next snapshot streams break.
    BrokenStreams,
    /// The stores that install the next snapshots lose power during the install.
    CrashInstalling,
    /// A store loses its folder and restarts empty. It is not admitted to the cluster again.
    Wipe,
    /// A region gets or loses a member, or members change their roles.
    MovePeers,
    /// A region is split.
    Split,
    /// Several small faults hit the members of one region within seconds.
    RegionTrouble,
    /// A store's process crashes several times, and restarts at once each time.
    CrashLoop,
    /// An empty store joins.
    Join,
    /// A store is drained, or its drain is cancelled.
    Drain,
}

impl FaultKind {
    /// Kinds that clusters of every size survive.
    pub const ALL: [FaultKind; 14] = [
        FaultKind::Partition,
        FaultKind::OneWay,
        FaultKind::CutLink,
        FaultKind::IsolateLeader,
        FaultKind::PowerCut,
        FaultKind::Kill,
        FaultKind::PowerCutEverywhere,
        FaultKind::Pause,
        FaultKind::WallStep,
        FaultKind::Drift,
        FaultKind::Transfer,
        FaultKind::SlowDisk,
        FaultKind::FailedSync,
        FaultKind::Weather,
    ];

    /// Further kinds for plans. The remaining ones are drawn by rules of their own.
    pub const FURTHER: [FaultKind; 15] = [
        FaultKind::LongPause,
        FaultKind::StuckShards,
        FaultKind::WallJump,
        FaultKind::SlowLink,
        FaultKind::HeldRequests,
        FaultKind::LongOutage,
        FaultKind::FailedWrite,
        FaultKind::FailedDataSync,
        FaultKind::FailedRead,
        FaultKind::FailedFile,
        FaultKind::LateWorkers,
        FaultKind::BrokenStreams,
        FaultKind::CrashInstalling,
        FaultKind::RegionTrouble,
        FaultKind::CrashLoop,
    ];
}

/// One fault of a plan. Its target and duration depend on its salt, not on the other faults, which can so
/// be left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Strike {
    /// True time in milliseconds.
    pub at_ms: u64,
    /// Its kind.
    pub kind: FaultKind,
    /// Seed of its random choices.
    pub salt: u64,
}
