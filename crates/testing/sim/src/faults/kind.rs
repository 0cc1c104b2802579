//! Plain data types that describe faults. The parent module implements their effects.
//!
//! The variant names appear in plan files.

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
    /// A store's process pauses for up to a second. Without leases, its clock may stop too.
    Pause,
    /// A wall clock is stepped by up to two seconds.
    WallStep,
    /// A monotonic clock drifts, within the bound that the lease tolerates.
    Drift,
    /// A leader transfers its leadership.
    Transfer,
    /// A disk becomes slow, or returns to its normal speed.
    SlowDisk,
    /// The next sync of a store's Raft engine fails.
    FailedSync,
    /// The network becomes unreliable, or reliable again.
    Weather,
    /// Like `Pause`, for up to half a minute.
    LongPause,
    /// The Raft shards of a store stall for seconds, while its other threads run.
    StuckShards,
    /// A wall clock jumps forward or backward by minutes to years.
    WallJump,
    /// One direction of a link gets a latency of hundreds of milliseconds.
    SlowLink,
    /// The network delays requests past their deadline.
    HeldRequests,
    /// A store is down for several seconds, while the other stores continue without it.
    LongOutage,
    /// The next write of one of a store's engines fails.
    FailedWrite,
    /// The next sync of a store's data engine fails.
    FailedDataSync,
    /// The next read of one of a store's engines fails.
    FailedRead,
    /// An operation on a store's snapshot files fails: a write to a full disk, a sync, a read or a
    /// rename.
    FailedFile,
    /// The apply shards, readers and workers of a store are delayed.
    LateWorkers,
    /// The next few snapshot streams break.
    BrokenStreams,
    /// The next few snapshot installs are interrupted by a power cut on the installing store.
    CrashInstalling,
    /// A store loses its data directory and restarts empty. It is not readmitted to the cluster.
    Wipe,
    /// A region gains or loses a member, or members change their roles.
    MovePeers,
    /// A region is split.
    Split,
    /// Several small faults affect the members of one region within seconds.
    RegionTrouble,
    /// A store's process crashes several times, and restarts immediately each time.
    CrashLoop,
    /// An empty store joins the cluster.
    Join,
    /// A store is drained, or its drain is cancelled.
    Drain,
    /// One or two stores stop gracefully, and restart later.
    GracefulStop,
    /// A store restarts with the newest binary, or is rolled back to the binary with which the run
    /// began.
    Upgrade,
    /// A store restarts on an empty data directory, and later on its original one.
    WrongDirectory,
    /// The free space of a disk falls below `store.reserve-space`.
    FullDisk,
    /// A store's engines fall behind, so that its writes are throttled.
    WritePressure,
    /// A part of a store's data becomes unreadable, until the cluster is healed.
    Corrupt,
    /// A region is merged into its right neighbour.
    Merge,
    /// The flushes of a store wait many seconds for a compaction.
    SlowFlushes,
    /// One store, or every store, restarts at a new address.
    NewAddress,
    /// A second process of a running store starts on a copy of its disk.
    CloneDisk,
    /// A store restarts on an older copy of its data directory, and later on its newest one.
    Revert,
    /// The number of replicas is set to 1, 3 or 5.
    SetReplicas,
}

impl FaultKind {
    /// The basic kinds of fault. A cluster of any size survives them.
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

    /// The kinds of fault that plans use in addition to those in `ALL`. Some kinds, such as `Wipe`
    /// and `Split`, are in neither list, because plans draw them separately.
    pub const EXTENDED: [FaultKind; 15] = [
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

/// One fault of a plan. Its target and duration are drawn from its own seed (`salt`), so they do
/// not change when other faults are removed from the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Strike {
    /// Simulation time of injection, in milliseconds.
    pub at_ms: u64,
    /// The kind of fault.
    pub kind: FaultKind,
    /// Seed of the fault's random choices.
    pub salt: u64,
}
