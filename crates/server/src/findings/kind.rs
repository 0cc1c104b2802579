//! The kinds of findings, with the symptom and advice for each.

use serde::{Deserialize, Serialize};

/// The kind of a problem. Variants are ordered from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Some regions have lost the majority of their voters.
    NoMajority,
    /// Some regions have a majority but no leader.
    NoLeader,
    /// A region has waiting requests, but completes no write.
    RegionBlocked,
    /// A disk is unresponsive.
    DiskHangs,
    /// A disk has less free space than the reserve.
    DiskFull,
    /// A file of a data engine is corrupt or missing.
    DataDamaged,
    /// The replicas of a region hold different data.
    ReplicasDiffer,
    /// A TLS certificate fails verification. It may be the current certificate or a new one that is
    /// meant to replace it.
    CertificateUnusable,
    /// A node runs, but cannot reach a majority of the nodes.
    CutOff,
    /// A node does not respond.
    NodeSilent,
    /// A thread that many regions share makes no progress.
    NodeStuck,
    /// Two running nodes cannot reach each other.
    LinkCut,
    /// A restore is running, or was interrupted.
    RestoreIncomplete,
    /// A node responds but is not serving.
    NodeUnready,
    /// The engine stalls writes.
    WritesStall,
    /// Disk syncs are slow.
    DiskSlow,
    /// A link between nodes is slow, lossy or saturated.
    LinkSlow,
    /// Leaders change frequently.
    LeadersChange,
    /// A node is running out of memory.
    MemoryShort,
    /// A node is running out of file descriptors.
    FilesShort,
    /// A node is running out of connections for clients.
    ConnectionsShort,
    /// A certificate has several common names, and the cluster uses the first.
    CertificateAmbiguous,
    /// A TLS certificate is due for renewal.
    CertificateExpiring,
    /// A continuous backup has stopped or fallen behind.
    BackupBehind,
    /// A prefix or keyspace holds more than its quota.
    QuotaExceeded,
    /// A process runs on a copy of a data directory, or has joined a copy of the cluster.
    CopyRefused,
    /// A wall clock differs from the others.
    ClockOff,
    /// Timestamps are ahead of the wall clock.
    TimestampsAhead,
    /// A replica stays behind its leader.
    ReplicaLags,
    /// Some regions have fewer replicas than configured.
    ReplicasMissing,
    /// Some regions would not survive the loss of one zone, although a safe placement exists.
    BadlyPlaced,
    /// The cluster spans several zones, but no placement survives the loss of each.
    ZoneCritical,
    /// Some leaders are outside the first leader zone.
    LeadersMisplaced,
    /// A transaction has held locks for unusually long.
    LockOld,
    /// Garbage collection of transactions does not advance.
    GcHeldUp,
    /// Applications may need different API v1 modes, so an administrator must choose one.
    ApiUndecided,
    /// A region is too large, but cannot be split because it contains only raw keys.
    RegionOversized,
    /// One region receives most calls, and splitting it does not help.
    HotRange,
    /// Nodes run different builds.
    BuildsDiffer,
}

impl Kind {
    /// All kinds, most severe first.
    pub const ALL: [Kind; 39] = [
        Kind::NoMajority,
        Kind::NoLeader,
        Kind::RegionBlocked,
        Kind::DiskHangs,
        Kind::DiskFull,
        Kind::DataDamaged,
        Kind::ReplicasDiffer,
        Kind::CertificateUnusable,
        Kind::CutOff,
        Kind::NodeSilent,
        Kind::NodeStuck,
        Kind::LinkCut,
        Kind::RestoreIncomplete,
        Kind::NodeUnready,
        Kind::WritesStall,
        Kind::DiskSlow,
        Kind::LinkSlow,
        Kind::LeadersChange,
        Kind::MemoryShort,
        Kind::FilesShort,
        Kind::ConnectionsShort,
        Kind::CertificateAmbiguous,
        Kind::CertificateExpiring,
        Kind::BackupBehind,
        Kind::QuotaExceeded,
        Kind::CopyRefused,
        Kind::ClockOff,
        Kind::TimestampsAhead,
        Kind::ReplicaLags,
        Kind::ReplicasMissing,
        Kind::BadlyPlaced,
        Kind::ZoneCritical,
        Kind::LeadersMisplaced,
        Kind::LockOld,
        Kind::GcHeldUp,
        Kind::ApiUndecided,
        Kind::RegionOversized,
        Kind::HotRange,
        Kind::BuildsDiffer,
    ];

    /// Returns the machine-readable name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::NoMajority => "no-majority",
            Kind::NoLeader => "no-leader",
            Kind::RegionBlocked => "region-blocked",
            Kind::DiskHangs => "disk-hangs",
            Kind::DiskFull => "disk-full",
            Kind::DataDamaged => "data-damaged",
            Kind::ReplicasDiffer => "replicas-differ",
            Kind::CertificateUnusable => "certificate-unusable",
            Kind::CutOff => "cut-off",
            Kind::NodeSilent => "node-silent",
            Kind::NodeStuck => "node-stuck",
            Kind::LinkCut => "link-cut",
            Kind::RestoreIncomplete => "restore-incomplete",
            Kind::NodeUnready => "node-unready",
            Kind::WritesStall => "writes-stall",
            Kind::DiskSlow => "disk-slow",
            Kind::LinkSlow => "link-slow",
            Kind::LeadersChange => "leaders-change",
            Kind::MemoryShort => "memory-short",
            Kind::FilesShort => "files-short",
            Kind::ConnectionsShort => "connections-short",
            Kind::CertificateAmbiguous => "certificate-ambiguous",
            Kind::CertificateExpiring => "certificate-expiring",
            Kind::BackupBehind => "backup-behind",
            Kind::QuotaExceeded => "quota-exceeded",
            Kind::CopyRefused => "copy-refused",
            Kind::ClockOff => "clock-off",
            Kind::TimestampsAhead => "timestamps-ahead",
            Kind::ReplicaLags => "replica-lags",
            Kind::ReplicasMissing => "replicas-missing",
            Kind::BadlyPlaced => "badly-placed",
            Kind::ZoneCritical => "zone-critical",
            Kind::LeadersMisplaced => "leaders-misplaced",
            Kind::LockOld => "lock-old",
            Kind::GcHeldUp => "gc-held-up",
            Kind::ApiUndecided => "api-undecided",
            Kind::RegionOversized => "region-oversized",
            Kind::HotRange => "hot-range",
            Kind::BuildsDiffer => "builds-differ",
        }
    }

    /// Returns the symptom and the advice. The Prometheus alerts use the same texts.
    #[must_use]
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Kind::NoMajority => (
                "some keys cannot be read or written",
                "start the unresponsive nodes, or check their logs and network; only if they are permanently lost, see `strata backup salvage --help`",
            ),
            Kind::NoLeader => (
                "requests for some keys are blocked",
                "an election takes about a second; if this persists, check the node logs for warnings",
            ),
            Kind::RegionBlocked => (
                "writes to some keys are blocked",
                "fix the other findings first; if there are none, check the region with `strata region show ID`, and restart the node that is named",
            ),
            Kind::DiskHangs => (
                "reads or writes are blocked",
                "check the disk and the system log; other nodes lead the regions in the meantime",
            ),
            Kind::DiskFull => (
                "writes are rejected unless most replicas of their region have disk space",
                "free up disk space, add a node or delete keys; store.reserve-space sets the reserve",
            ),
            Kind::DataDamaged => (
                "fault tolerance is reduced, and requests that no intact replica serves fail",
                "unless the node rebuilds its data, replace it; if no replica is intact, restore a backup or see `strata backup salvage --help`",
            ),
            Kind::ReplicasDiffer => (
                "reads may return wrong data",
                "stop the node that differs, replace it, and run `strata region verify --all`; see 'Replicas that differ' in the manual",
            ),
            Kind::CertificateUnusable => (
                "new TLS connections may fail, now or after the node restarts",
                "replace the certificate files; the node logs the cause and reloads them without a restart",
            ),
            Kind::CutOff => (
                "the node cannot serve requests",
                "check the node's network, and run `strata why` on another node; if the other nodes are down instead, start them, or, if they are permanently lost, read 'Recover from a lost majority' in the manual",
            ),
            Kind::NodeSilent => (
                "fault tolerance is reduced",
                "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`",
            ),
            Kind::NodeStuck => (
                "fault tolerance is reduced",
                "check the node's disk and log, and restart the node if this persists; other nodes lead its regions if they can",
            ),
            Kind::LinkCut => (
                "fault tolerance is reduced",
                "repair the network or firewall between these nodes; leaders move to well-connected nodes in the meantime",
            ),
            Kind::RestoreIncomplete => (
                "clients may read partly restored data",
                "keep clients away; if the restore is no longer running, repeat `strata backup restore` with that archive or `strata undo` with that timestamp, and the same flags, or run `strata backup abandon`",
            ),
            Kind::NodeUnready => (
                "clients of this node are redirected to other nodes",
                "wait for it to finish starting or stopping; if this persists, check its log",
            ),
            Kind::WritesStall => (
                "writes are slow",
                "the disk cannot keep up: reduce the write load or use a faster disk",
            ),
            Kind::DiskSlow => (
                "writes are slow",
                "check what else is using the disk, or use a faster one",
            ),
            Kind::LinkSlow => (
                "requests that cross the link are slow",
                "check the latency, packet loss, MTU and bandwidth of the network; leaders avoid a node whose own links are bad",
            ),
            Kind::LeadersChange => (
                "requests are delayed intermittently",
                "check for slow disks, packet loss and machine pauses; strata_store_ticks_missed \
                 counts pauses",
            ),
            Kind::MemoryShort => (
                "the node may be killed for lack of memory",
                "give the node more memory, or lower server.memory-limit",
            ),
            Kind::FilesShort => (
                "connections may be refused",
                "raise the limit (ulimit -Hn, or the service's LimitNOFILE) and restart the node",
            ),
            Kind::ConnectionsShort => (
                "new clients may be refused",
                "restart the client that holds the connections, or raise server.max-connections and the open file limit",
            ),
            Kind::CertificateAmbiguous => (
                "a certificate may have the permissions of another user",
                "add a user for the last name of each certificate, then run `strata auth common-name last`",
            ),
            Kind::CertificateExpiring => (
                "new TLS connections fail once the certificate has expired",
                "renew the certificate; the node reloads the files without a restart",
            ),
            Kind::BackupBehind => (
                "recent writes would be lost with the cluster",
                "check that `strata backup follow` runs, and read its output; if the backup is no longer wanted, run `strata backup release`",
            ),
            Kind::QuotaExceeded => (
                "puts to an application's keys are refused",
                "raise the limit with `strata quota set`, or delete some of its data; old versions of transactional keys count until gc.life-time has passed",
            ),
            Kind::CopyRefused => (
                "a node that may belong to a copied or abandoned cluster is refused",
                "unless it is a member, stop it, or separate a copy with `strata debug new-identity`; see 'Copies of a cluster' in the manual",
            ),
            Kind::ClockOff => (
                "values with a TTL may expire late",
                "correct the clock and keep it synchronized, for example with NTP",
            ),
            Kind::TimestampsAhead => (
                "locks and old versions take twice as long to expire",
                "correct any wrong clock; the offset then shrinks by itself, by 30 s per minute",
            ),
            Kind::ReplicaLags => (
                "a region has one fewer up-to-date replica",
                "check its progress with `strata region show ID`; if it is stuck, check the \
                 node's disk and network",
            ),
            Kind::ReplicasMissing => (
                "fault tolerance is reduced",
                "wait for the repair that `strata operator list` shows; if it lacks a store, add one with `strata node --join`",
            ),
            Kind::BadlyPlaced => (
                "the loss of one zone would make some keys unavailable",
                "wait for the replicas to move; if this persists, check `strata operator list`",
            ),
            Kind::ZoneCritical => (
                "the loss of one zone would make some keys unavailable",
                "run nodes in three zones, with at least three replicas; see 'Several zones' in the manual",
            ),
            Kind::LeadersMisplaced => (
                "requests from the leader zone are slower",
                "leaders return once the zone's nodes are healthy, unless they were moved by hand or scheduling is paused; otherwise, change `strata cluster set leader-zone`",
            ),
            Kind::LockOld => (
                "reads and writes of the locked keys may be blocked, and backups may omit later commits",
                "if the transaction's client is gone, run `strata txn abort` with the number that `strata why` names",
            ),
            Kind::GcHeldUp => (
                "old versions are not deleted, so disk usage grows and scans get slower",
                "end the transaction, release the service safe point or restore the region that `strata why` names",
            ),
            Kind::ApiUndecided => (
                "one application's transactions are refused, or another's raw region keeps growing",
                "run `strata cluster set api-v1 raw` if no application will ever use API v1 transactions; otherwise set it to `transactional`, and prefer keyspaces for raw data",
            ),
            Kind::RegionOversized => (
                "a region keeps growing, so its snapshots and moves take longer",
                "store these raw keys with API v2 or in another cluster, or make their first eight bytes vary",
            ),
            Kind::HotRange => (
                "requests may be slower because one node handles most of the load",
                "spread the load: give sequential keys a varying prefix, and cache frequently \
                 read keys in the client",
            ),
            Kind::BuildsDiffer => (
                "none; this is expected during an upgrade",
                "finish the upgrade: run the same binary on every node",
            ),
        }
    }

    /// Returns whether `strata status` calls a cluster with this finding healthy.
    #[must_use]
    pub fn is_tolerable(self) -> bool {
        self == Kind::CertificateUnusable
            || self > Kind::RestoreIncomplete && self != Kind::ReplicaLags
    }

    /// Returns whether the problem currently rejects or blocks client requests.
    #[must_use]
    pub fn stops_clients(self) -> bool {
        self <= Kind::DiskFull
    }
}
