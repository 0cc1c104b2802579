//! The kinds of findings, with the symptom and the usual advice for each.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::RemedyKind;

/// Declares each kind with its name, its usual remedy, its grace period in seconds, its symptom and
/// its usual advice.
macro_rules! kinds {
    ($($(#[$doc:meta])+ $kind:ident $name:literal $remedy:ident grace $grace:literal
        $notice:literal $help:literal;)+) => {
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

            /// Returns how long a finding must last before it is reported. The delay hides transient
            /// problems. A finding needs none if it follows from a health verdict or a threshold, which
            /// have delays of their own, or if it reports something that does not resolve itself
            /// within seconds, such as a refusal, damaged data or an incomplete restore.
            pub(crate) fn grace_period(self) -> Duration {
                Duration::from_secs(match self {
                    $(Kind::$kind => $grace,)+
                })
            }
        }
    };
}

kinds! {
    /// A new cluster waits for some of its initial nodes.
    NotBootstrapped "not-bootstrapped" Wait grace 0
        "no key can be read or written"
        "start all nodes of --initial-cluster, with the same --cluster-token, --regions and --replicas; `strata why` names the node that is missing";
    /// Some regions have lost the majority of their voters.
    NoMajority "no-majority" Start grace 0
        "some keys cannot be read or written"
        "start the unresponsive nodes, or check their logs and network; only if they are permanently lost, see `strata backup salvage --help`";
    /// Some regions have a majority but no leader.
    // After an election, this node may learn of the new leader only from the next summary, which
    // can take five seconds.
    NoLeader "no-leader" Wait grace 6
        "requests for some keys are blocked"
        "an election takes about a second; if this persists, check the node logs for warnings";
    /// A region has waiting requests, but completes no write.
    RegionBlocked "region-blocked" Manual grace 0
        "writes to some keys are blocked"
        "fix the other findings first; if there are none, check the region with `strata region show ID`, and restart the node that is named";
    /// A disk is unresponsive.
    DiskHangs "disk-hangs" RepairDisk grace 0
        "reads or writes are blocked"
        "check the disk and the system log; other nodes lead the regions in the meantime";
    /// A disk has less free space than the reserve.
    DiskFull "disk-full" FreeSpace grace 0
        "writes are rejected unless most replicas of their region have disk space"
        "free up disk space, add a node or delete keys; store.reserve-space sets the reserve";
    /// A file of a data engine is corrupt or missing.
    DataDamaged "data-damaged" Wait grace 0
        "fault tolerance is reduced, and requests that no intact replica serves fail"
        "unless the node rebuilds its data, replace it; if no replica is intact, restore a backup or see `strata backup salvage --help`";
    /// The replicas of a region hold different data.
    ReplicasDiffer "replicas-differ" Manual grace 0
        "reads may return wrong data"
        "stop the node that differs, replace it, and run `strata region verify --all`; see 'Replicas that differ' in the manual";
    /// A TLS certificate fails verification. It may be the current certificate or a new one that is
    /// meant to replace it.
    // While the certificate and key files are being replaced, they briefly do not match.
    CertificateUnusable "certificate-unusable" Manual grace 3
        "new TLS connections may fail, now or after the node restarts"
        "replace the certificate files; the node logs the cause and reloads them without a restart";
    /// A node runs, but cannot reach a majority of the nodes.
    CutOff "cut-off" RepairNetwork grace 0
        "the node cannot serve requests"
        "check the node's network, and run `strata why` on another node; if the other nodes are down instead, start them, or, if they are permanently lost, read 'Recover from a lost majority' in the manual";
    /// A node runs, but its cluster refuses it.
    NodeRefused "node-refused" Manual grace 0
        "the node serves no requests, so fault tolerance is reduced"
        "leave the other nodes running, and follow `strata why`, or see 'A node starts but does not join' in the manual";
    /// A node does not respond.
    NodeSilent "node-silent" Start grace 0
        "fault tolerance is reduced"
        "start the node, or check its log and network; only if it is permanently lost, add a new node and run `strata store drain`";
    /// A thread that many regions share makes no progress.
    NodeStuck "node-stuck" Restart grace 0
        "fault tolerance is reduced"
        "check the node's disk and log, and restart the node if this persists; other nodes lead its regions if they can";
    /// Two running nodes cannot reach each other.
    LinkCut "link-cut" RepairNetwork grace 0
        "fault tolerance is reduced"
        "repair the network or firewall between these nodes; leaders move to well-connected nodes in the meantime";
    /// A restore is running, or was interrupted.
    RestoreIncomplete "restore-incomplete" Manual grace 0
        "clients may read partly restored data"
        "keep clients away; if the restore is no longer running, repeat `strata backup restore` with that archive or `strata undo` with that timestamp, and the same flags, or run `strata backup abandon`";
    /// A node responds but is not serving.
    NodeUnready "node-unready" Wait grace 20
        "clients of this node are redirected to other nodes"
        "wait for it to finish starting or stopping; if this persists, check its log";
    /// The engine stalls writes.
    WritesStall "writes-stall" RepairDisk grace 20
        "writes are slow"
        "the disk cannot keep up: reduce the write load or use a faster disk";
    /// Disk syncs are slow.
    DiskSlow "disk-slow" RepairDisk grace 0
        "writes or reads are slow"
        "check what else is using the disk, or use a faster one";
    /// A link between nodes is slow, lossy or saturated.
    LinkSlow "link-slow" RepairNetwork grace 0
        "requests that cross the link are slow"
        "check the latency, packet loss, MTU and bandwidth of the network; leaders avoid a node whose own links are bad";
    /// Leaders change frequently.
    LeadersChange "leaders-change" Manual grace 5
        "requests are delayed intermittently"
        "check for slow disks, packet loss and machine pauses; strata_store_ticks_missed_total counts pauses";
    /// A node is running out of memory.
    MemoryShort "memory-short" Manual grace 10
        "the node may be killed for lack of memory"
        "give the node more memory, or lower server.memory-limit";
    /// A node is running out of file descriptors.
    FilesShort "files-short" Manual grace 10
        "connections may be refused"
        "raise the limit (ulimit -Hn, or the service's LimitNOFILE) and restart the node";
    /// A node is running out of connections for clients.
    ConnectionsShort "connections-short" Manual grace 0
        "new clients may be refused"
        "restart the client that holds the connections, or raise server.max-connections and the open file limit";
    /// A certificate has several common names, and the cluster uses the first.
    CertificateAmbiguous "certificate-ambiguous" Manual grace 0
        "a certificate may have the permissions of another user"
        "add a user for the last name of each certificate, then run `strata auth common-name last`";
    /// A TLS certificate is due for renewal.
    CertificateExpiring "certificate-expiring" Manual grace 0
        "new TLS connections fail once the certificate has expired"
        "renew the certificate; the node reloads the files without a restart";
    /// A continuous backup has stopped or fallen behind.
    BackupBehind "backup-behind" Manual grace 0
        "recent writes would be lost with the cluster"
        "check that `strata backup follow` runs, and read its output; if the backup is no longer wanted, run `strata backup release`";
    /// A prefix or keyspace holds more than its quota.
    QuotaExceeded "quota-exceeded" Manual grace 0
        "puts to an application's keys are refused"
        "raise the limit with `strata quota set`, or delete some of its data; old versions of transactional keys count until gc.life-time has passed";
    /// A node runs, although its store was drained or forgotten.
    NodeRemoved "node-removed" Stop grace 0
        "the node serves no keys, and the cluster does not need it"
        "update the endpoints of its clients, then stop and disable the node; to use its machine again, join it with an empty data directory";
    /// A process runs on a copy of a data directory, or has joined a copy of the cluster.
    CopyRefused "copy-refused" Manual grace 0
        "a node that may belong to a copied or abandoned cluster is refused"
        "unless it is a member, stop it, or separate a copy with `strata debug new-identity`; see 'Copies of a cluster' in the manual";
    /// A wall clock differs from the others.
    ClockOff "clock-off" SetClock grace 10
        "values with a TTL may expire late"
        "correct the clock and keep it synchronized, for example with NTP; if it is right, correct those of the other nodes";
    /// Timestamps are ahead of the wall clock.
    TimestampsAhead "timestamps-ahead" Wait grace 10
        "locks and old versions take twice as long to expire"
        "correct any wrong clock; the offset then shrinks by itself, by 30 s per minute";
    /// A replica stays behind its leader.
    ReplicaLags "replica-lags" Wait grace 0
        "a region has one fewer up-to-date replica"
        "check its progress with `strata region show ID`; if it is stuck, check the node's disk and network";
    /// Replicas must move, but cannot until the operator acts.
    MovesStuck "moves-stuck" Manual grace 5
        "a repair or drain does not finish"
        "resume scheduling, free up disk space or add a node, as `strata why` says";
    /// Some regions have fewer replicas than configured.
    ReplicasMissing "replicas-missing" Wait grace 5
        "fault tolerance is reduced"
        "wait for the repair that `strata operator list` shows; if it lacks a store, add one with `strata node --join`";
    /// Some regions would not survive the loss of one zone, although a safe placement exists.
    BadlyPlaced "badly-placed" Wait grace 5
        "the loss of one zone would make some keys unavailable"
        "wait for the replicas to move; if this persists, check `strata operator list`";
    /// The cluster spans several zones, but no placement survives the loss of each.
    // After a restart or a join, the scheduler needs time to place replicas.
    ZoneCritical "zone-critical" Manual grace 30
        "the loss of one zone would make some keys unavailable"
        "run nodes in three zones, with at least three replicas; see 'Several zones' in the manual";
    /// Some leaders are outside the first leader zone.
    // After a restart or a join, the scheduler needs time to place leaders.
    LeadersMisplaced "leaders-misplaced" Wait grace 30
        "requests from the leader zone are slower"
        "leaders return once the zone's nodes are healthy, unless they were moved by hand or scheduling is paused; otherwise, change `strata cluster set leader-zone`";
    /// A transaction has held locks for unusually long.
    LockOld "lock-old" Manual grace 0
        "reads and writes of the locked keys may be blocked, and backups may omit later commits"
        "if the transaction's client is gone, run `strata txn abort` with the number that `strata why` names";
    /// Garbage collection of transactions does not advance.
    GcHeldUp "gc-held-up" Manual grace 0
        "old versions are not deleted, so disk usage grows and scans get slower"
        "end the transaction, release the service safe point or restore the region that `strata why` names";
    /// Applications may need different API v1 modes, so an administrator must choose one.
    ApiUndecided "api-undecided" Manual grace 0
        "one application's transactions are refused, or another's raw region keeps growing"
        "run `strata cluster set api-v1 raw` if no application will ever use API v1 transactions; otherwise set it to `transactional`, and prefer keyspaces for raw data";
    /// A region is too large, but cannot be split because it contains only raw keys.
    RegionOversized "region-oversized" Manual grace 0
        "a region keeps growing, so its snapshots and moves take longer"
        "store these raw keys with API v2 or in another cluster, or make their first eight bytes vary";
    /// One region receives most calls, and splitting it does not help.
    HotRange "hot-range" Manual grace 20
        "requests may be slower because one node handles most of the load"
        "spread the load: give sequential keys a varying prefix, and cache frequently read keys in the client";
    /// A node listens beyond loopback, and access control is disabled.
    ClusterOpen "cluster-open" Manual grace 0
        "anyone who can connect has full access"
        "enable TLS and access control; see 'Close an open cluster' in the manual";
    /// Nodes run different builds.
    BuildsDiffer "builds-differ" Manual grace 5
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
