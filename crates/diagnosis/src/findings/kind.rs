//! The kinds of findings, with the symptom and the usual advice for each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::RemedyKind;

/// Declares each kind with its name, its usual remedy, its symptom and its usual advice.
macro_rules! kinds {
    ($($(#[$doc:meta])+ $kind:ident $name:literal $remedy:ident $notice:literal $help:literal;)+) => {
        /// The kind of a problem. Variants are ordered from most to least severe.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Kind {
            $($(#[$doc])+ #[serde(rename = $name)] $kind,)+
        }

        impl Kind {
            /// All kinds, most severe first.
            pub const ALL: &[Kind] = &[$(Kind::$kind),+];

            /// Returns the machine-readable name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Kind::$kind => $name,)+
                }
            }

            /// Returns the symptom, and the advice that fits if nothing more is known. The Prometheus
            /// alerts use the same texts.
            #[must_use]
            pub fn words(self) -> (&'static str, &'static str) {
                match self {
                    $(Kind::$kind => ($notice, $help),)+
                }
            }

            /// Returns the default remedy for a finding of this kind, which applies unless the
            /// state of the cluster calls for a more specific one.
            pub(crate) fn usual_remedy(self) -> RemedyKind {
                match self {
                    $(Kind::$kind => RemedyKind::$remedy,)+
                }
            }
        }
    };
}

kinds! {
    /// A new cluster waits for some of its initial nodes.
    NotBootstrapped "not-bootstrapped" Wait
        "no key can be read or written"
        "start all nodes of --initial-cluster, with the same --cluster-token, --regions and --replicas; `strata why` names the node that is missing";
    /// Some regions have lost the majority of their voters.
    NoMajority "no-majority" Start
        "some keys cannot be read or written"
        "start the unresponsive nodes, or check their logs and network; only if they are permanently lost, see `strata backup salvage --help`";
    /// Some regions have a majority but no leader.
    NoLeader "no-leader" Wait
        "requests for some keys are blocked"
        "an election takes about a second; if this persists, check the node logs for warnings";
    /// A region has waiting requests, but completes no write.
    RegionBlocked "region-blocked" Manual
        "writes to some keys are blocked"
        "fix the other findings first; if there are none, check the region with `strata region show ID`, and restart the node that is named";
    /// A disk is unresponsive.
    DiskHangs "disk-hangs" RepairDisk
        "reads or writes are blocked"
        "check the disk and the system log; other nodes lead the regions in the meantime";
    /// A disk has less free space than the reserve.
    DiskFull "disk-full" FreeSpace
        "writes are rejected unless most replicas of their region have disk space"
        "free up disk space, add a node or delete keys; store.reserve-space sets the reserve";
    /// A file of a data engine is corrupt or missing.
    DataDamaged "data-damaged" Wait
        "fault tolerance is reduced, and requests that no intact replica serves fail"
        "unless the node rebuilds its data, replace it; if no replica is intact, restore a backup or see `strata backup salvage --help`";
    /// The replicas of a region hold different data.
    ReplicasDiffer "replicas-differ" Manual
        "reads may return wrong data"
        "stop the node that differs, replace it, and run `strata region verify --all`; see 'Replicas that differ' in the manual";
    /// A TLS certificate fails verification. It may be the current certificate or a new one that is
    /// meant to replace it.
    CertificateUnusable "certificate-unusable" Manual
        "new TLS connections may fail, now or after the node restarts"
        "replace the certificate files; the node logs the cause and reloads them without a restart";
    /// A node runs, but cannot reach a majority of the nodes.
    CutOff "cut-off" RepairNetwork
        "the node cannot serve requests"
        "check the node's network, and run `strata why` on another node; if the other nodes are down instead, start them, or, if they are permanently lost, read 'Recover from a lost majority' in the manual";
    /// A node runs, but its cluster refuses it.
    NodeRefused "node-refused" Manual
        "the node serves no requests, so fault tolerance is reduced"
        "leave the other nodes running, and follow `strata why`, or see 'A node starts but does not join' in the manual";
    /// A node does not respond.
    NodeSilent "node-silent" Start
        "fault tolerance is reduced"
        "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`";
    /// A thread that many regions share makes no progress.
    NodeStuck "node-stuck" Restart
        "fault tolerance is reduced"
        "check the node's disk and log, and restart the node if this persists; other nodes lead its regions if they can";
    /// Two running nodes cannot reach each other.
    LinkCut "link-cut" RepairNetwork
        "fault tolerance is reduced"
        "repair the network or firewall between these nodes; leaders move to well-connected nodes in the meantime";
    /// A restore is running, or was interrupted.
    RestoreIncomplete "restore-incomplete" Manual
        "clients may read partly restored data"
        "keep clients away; if the restore is no longer running, repeat `strata backup restore` with that archive or `strata undo` with that timestamp, and the same flags, or run `strata backup abandon`";
    /// A node responds but is not serving.
    NodeUnready "node-unready" Wait
        "clients of this node are redirected to other nodes"
        "wait for it to finish starting or stopping; if this persists, check its log";
    /// The engine stalls writes.
    WritesStall "writes-stall" RepairDisk
        "writes are slow"
        "the disk cannot keep up: reduce the write load or use a faster disk";
    /// Disk syncs are slow.
    DiskSlow "disk-slow" RepairDisk
        "writes or reads are slow"
        "check what else is using the disk, or use a faster one";
    /// A link between nodes is slow, lossy or saturated.
    LinkSlow "link-slow" RepairNetwork
        "requests that cross the link are slow"
        "check the latency, packet loss, MTU and bandwidth of the network; leaders avoid a node whose own links are bad";
    /// Leaders change frequently.
    LeadersChange "leaders-change" Manual
        "requests are delayed intermittently"
        "check for slow disks, packet loss and machine pauses; strata_store_ticks_missed_total counts pauses";
    /// A node is running out of memory.
    MemoryShort "memory-short" Manual
        "the node may be killed for lack of memory"
        "give the node more memory, or lower server.memory-limit";
    /// A node is running out of file descriptors.
    FilesShort "files-short" Manual
        "connections may be refused"
        "raise the limit (ulimit -Hn, or the service's LimitNOFILE) and restart the node";
    /// A node is running out of connections for clients.
    ConnectionsShort "connections-short" Manual
        "new clients may be refused"
        "restart the client that holds the connections, or raise server.max-connections and the open file limit";
    /// A certificate has several common names, and the cluster uses the first.
    CertificateAmbiguous "certificate-ambiguous" Manual
        "a certificate may have the permissions of another user"
        "add a user for the last name of each certificate, then run `strata auth common-name last`";
    /// A TLS certificate is due for renewal.
    CertificateExpiring "certificate-expiring" Manual
        "new TLS connections fail once the certificate has expired"
        "renew the certificate; the node reloads the files without a restart";
    /// A continuous backup has stopped or fallen behind.
    BackupBehind "backup-behind" Manual
        "recent writes would be lost with the cluster"
        "check that `strata backup follow` runs, and read its output; if the backup is no longer wanted, run `strata backup release`";
    /// A prefix or keyspace holds more than its quota.
    QuotaExceeded "quota-exceeded" Manual
        "puts to an application's keys are refused"
        "raise the limit with `strata quota set`, or delete some of its data; old versions of transactional keys count until gc.life-time has passed";
    /// A node runs, although its store was drained or forgotten.
    NodeRemoved "node-removed" Stop
        "the node serves no keys, and the cluster does not need it"
        "update the endpoints of its clients, then stop and disable the node; to use its machine again, join it with an empty data directory";
    /// A process runs on a copy of a data directory, or has joined a copy of the cluster.
    CopyRefused "copy-refused" Manual
        "a node that may belong to a copied or abandoned cluster is refused"
        "unless it is a member, stop it, or separate a copy with `strata debug new-identity`; see 'Copies of a cluster' in the manual";
    /// A wall clock differs from the others.
    ClockOff "clock-off" SetClock
        "values with a TTL may expire late"
        "correct the clock and keep it synchronized, for example with NTP; if it is right, correct those of the other nodes";
    /// Timestamps are ahead of the wall clock.
    TimestampsAhead "timestamps-ahead" Wait
        "locks and old versions take twice as long to expire"
        "correct any wrong clock; the offset then shrinks by itself, by 30 s per minute";
    /// A replica stays behind its leader.
    ReplicaLags "replica-lags" Wait
        "a region has one fewer up-to-date replica"
        "check its progress with `strata region show ID`; if it is stuck, check the node's disk and network";
    /// Replicas must move, but cannot until the operator acts.
    MovesStuck "moves-stuck" Manual
        "a repair or drain does not finish"
        "resume scheduling, free up disk space or add a node, as `strata why` says";
    /// Some regions have fewer replicas than configured.
    ReplicasMissing "replicas-missing" Wait
        "fault tolerance is reduced"
        "wait for the repair that `strata operator list` shows; if it lacks a store, add one with `strata node --join`";
    /// Some regions would not survive the loss of one zone, although a safe placement exists.
    BadlyPlaced "badly-placed" Wait
        "the loss of one zone would make some keys unavailable"
        "wait for the replicas to move; if this persists, check `strata operator list`";
    /// The cluster spans several zones, but no placement survives the loss of each.
    ZoneCritical "zone-critical" Manual
        "the loss of one zone would make some keys unavailable"
        "run nodes in three zones, with at least three replicas; see 'Several zones' in the manual";
    /// Some leaders are outside the first leader zone.
    LeadersMisplaced "leaders-misplaced" Wait
        "requests from the leader zone are slower"
        "leaders return once the zone's nodes are healthy, unless they were moved by hand or scheduling is paused; otherwise, change `strata cluster set leader-zone`";
    /// A transaction has held locks for unusually long.
    LockOld "lock-old" Manual
        "reads and writes of the locked keys may be blocked, and backups may omit later commits"
        "if the transaction's client is gone, run `strata txn abort` with the number that `strata why` names";
    /// Garbage collection of transactions does not advance.
    GcHeldUp "gc-held-up" Manual
        "old versions are not deleted, so disk usage grows and scans get slower"
        "end the transaction, release the service safe point or restore the region that `strata why` names";
    /// Applications may need different API v1 modes, so an administrator must choose one.
    ApiUndecided "api-undecided" Manual
        "one application's transactions are refused, or another's raw region keeps growing"
        "run `strata cluster set api-v1 raw` if no application will ever use API v1 transactions; otherwise set it to `transactional`, and prefer keyspaces for raw data";
    /// A region is too large, but cannot be split because it contains only raw keys.
    RegionOversized "region-oversized" Manual
        "a region keeps growing, so its snapshots and moves take longer"
        "store these raw keys with API v2 or in another cluster, or make their first eight bytes vary";
    /// One region receives most calls, and splitting it does not help.
    HotRange "hot-range" Manual
        "requests may be slower because one node handles most of the load"
        "spread the load: give sequential keys a varying prefix, and cache frequently read keys in the client";
    /// A node listens beyond loopback, and access control is disabled.
    ClusterOpen "cluster-open" Manual
        "anyone who can connect has full access"
        "enable TLS and access control; see 'Close an open cluster' in the manual";
    /// Nodes run different builds.
    BuildsDiffer "builds-differ" Manual
        "none; this is expected during an upgrade"
        "finish the upgrade: run the same binary on every node";
}

impl Kind {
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

    /// Returns whether the symptom says that fault tolerance is reduced.
    #[must_use]
    pub fn reduces_tolerance(self) -> bool {
        use Kind::*;
        [
            DataDamaged,
            NodeRefused,
            NodeSilent,
            NodeStuck,
            LinkCut,
            ReplicasMissing,
        ]
        .contains(&self)
    }

    /// Returns the kinds of problems that explain this one, if they are present. For example, a replica
    /// lags because its disk is slow, and only a faster disk helps.
    pub(crate) fn causes(self) -> &'static [Kind] {
        use Kind::*;
        match self {
            // A slow link is not listed as a cause here. The link to a distant node may always be
            // slow, and its remedy would then replace the advice for a real outage.
            NoLeader | RegionBlocked => &[
                DiskHangs,
                DiskFull,
                DataDamaged,
                NodeStuck,
                LinkCut,
                DiskSlow,
            ],
            ReplicaLags | LeadersChange => &[
                DiskHangs,
                DiskFull,
                DataDamaged,
                NodeStuck,
                LinkCut,
                DiskSlow,
                LinkSlow,
            ],
            ReplicasMissing | BadlyPlaced | LeadersMisplaced => {
                &[NoMajority, NodeRefused, NodeSilent, MovesStuck]
            }
            TimestampsAhead => &[ClockOff],
            _ => &[],
        }
    }

    /// Returns how long a finding must last before it is reported. The delay hides transient problems.
    pub(crate) fn grace_period(self) -> Duration {
        Duration::from_secs(match self {
            // These findings are derived from health verdicts, which are only reached once a
            // problem has lasted for a while. They need no further delay.
            Kind::NoMajority
            | Kind::CutOff
            | Kind::NodeSilent
            | Kind::LinkCut
            | Kind::NodeStuck => 0,
            Kind::NotBootstrapped | Kind::NodeRefused | Kind::NodeRemoved => 0,
            Kind::RegionBlocked
            | Kind::ReplicaLags
            | Kind::DiskHangs
            | Kind::DiskSlow
            | Kind::DiskFull => 0,
            // Reported immediately, because these problems do not resolve themselves within seconds.
            Kind::DataDamaged | Kind::ReplicasDiffer | Kind::GcHeldUp | Kind::RegionOversized => 0,
            // An incomplete restore is reported without delay, as `strata status` does too.
            Kind::RestoreIncomplete => 0,
            // The following kinds of findings are reported without delay. They either have their
            // own threshold, such as a backup's maximum lag, or report something that has
            // definitely happened, such as a refusal.
            Kind::BackupBehind
            | Kind::QuotaExceeded
            | Kind::CopyRefused
            | Kind::ClusterOpen
            | Kind::LockOld
            | Kind::ApiUndecided => 0,
            // While the certificate and key files are being replaced, they briefly do not match.
            Kind::CertificateUnusable => 3,
            // After an election, this node may learn of the new leader only from the next summary,
            // which can take five seconds.
            Kind::NoLeader => 6,
            Kind::LeadersChange | Kind::BuildsDiffer => 5,
            Kind::MemoryShort | Kind::FilesShort | Kind::ClockOff | Kind::TimestampsAhead => 10,
            Kind::NodeUnready | Kind::WritesStall | Kind::HotRange => 20,
            Kind::MovesStuck | Kind::ReplicasMissing | Kind::BadlyPlaced => 5,
            // A link counts as slow only once its measurements have passed their own thresholds, so
            // the finding needs no further delay.
            Kind::LinkSlow => 0,
            // After a restart or a join, the scheduler needs time to place replicas and leaders.
            Kind::ZoneCritical | Kind::LeadersMisplaced => 30,
            Kind::ConnectionsShort | Kind::CertificateAmbiguous | Kind::CertificateExpiring => 0,
        })
    }

    /// Returns how long a finding must last to become an event and a metric. A quick restart or a brief
    /// stall must not wake anybody up.
    pub(crate) fn alert_delay(self) -> Duration {
        Duration::from_secs(match self {
            Kind::NoMajority | Kind::CutOff | Kind::NodeSilent => 15,
            Kind::NotBootstrapped | Kind::NodeRefused => 15,
            Kind::RegionBlocked | Kind::DiskHangs => 6,
            _ => 0,
        })
    }
}
