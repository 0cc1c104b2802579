//! The kinds of findings, and the words that go with each.

use serde::{Deserialize, Serialize};

/// What is wrong, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Regions have less than a majority of their voters.
    NoMajority,
    /// Regions have a majority, and nobody leads.
    NoLeader,
    /// A disk does not answer.
    DiskHangs,
    /// A disk has less room than the reserve.
    DiskFull,
    /// A TLS certificate, or its renewal, fails verification.
    CertificateUnusable,
    /// A node does not answer.
    NodeSilent,
    /// A node answers, and does not serve.
    NodeUnready,
    /// Writers wait for the engine.
    WritesStall,
    /// Syncs take long.
    DiskSlow,
    /// Leaders change again and again.
    LeadersChange,
    /// A node is about to have no memory.
    MemoryShort,
    /// A node is about to have no files.
    FilesShort,
    /// A TLS certificate is due for renewal.
    CertificateExpiring,
    /// A wall clock differs from the others.
    ClockOff,
    /// A replica is behind.
    ReplicaLags,
    /// One region takes most of all calls, and no split helps.
    HotRange,
    /// Nodes run different programs.
    BuildsDiffer,
}

impl Kind {
    /// All of them, the worst first.
    pub const ALL: [Kind; 17] = [
        Kind::NoMajority,
        Kind::NoLeader,
        Kind::DiskHangs,
        Kind::DiskFull,
        Kind::CertificateUnusable,
        Kind::NodeSilent,
        Kind::NodeUnready,
        Kind::WritesStall,
        Kind::DiskSlow,
        Kind::LeadersChange,
        Kind::MemoryShort,
        Kind::FilesShort,
        Kind::CertificateExpiring,
        Kind::ClockOff,
        Kind::ReplicaLags,
        Kind::HotRange,
        Kind::BuildsDiffer,
    ];

    /// A word for programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::NoMajority => "no-majority",
            Kind::NoLeader => "no-leader",
            Kind::DiskHangs => "disk-hangs",
            Kind::DiskFull => "disk-full",
            Kind::CertificateUnusable => "certificate-unusable",
            Kind::NodeSilent => "node-silent",
            Kind::NodeUnready => "node-unready",
            Kind::WritesStall => "writes-stall",
            Kind::DiskSlow => "disk-slow",
            Kind::LeadersChange => "leaders-change",
            Kind::MemoryShort => "memory-short",
            Kind::FilesShort => "files-short",
            Kind::CertificateExpiring => "certificate-expiring",
            Kind::ClockOff => "clock-off",
            Kind::ReplicaLags => "replica-lags",
            Kind::HotRange => "hot-range",
            Kind::BuildsDiffer => "builds-differ",
        }
    }

    /// What users notice, or may, and what helps. The alerts of Prometheus say the same.
    #[must_use]
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Kind::NoMajority => (
                "a part of the keys can be neither read nor written",
                "start the nodes that do not answer, or look into their logs",
            ),
            Kind::NoLeader => (
                "calls for a part of the keys wait",
                "an election takes a second; if this stays, look for warnings in the nodes' logs",
            ),
            Kind::DiskHangs => (
                "writes wait",
                "look at the disk and the system's log; other nodes lead the regions meanwhile",
            ),
            Kind::DiskFull => (
                "writes are refused",
                "make room on the disk or delete keys; store.reserve-space sets the reserve",
            ),
            Kind::CertificateUnusable => (
                "new TLS connections may fail, now or after the node restarts",
                "replace the certificate files; the node logs the cause and reloads them without a restart",
            ),
            Kind::NodeSilent => (
                "nothing yet, but one failure less can be borne",
                "start the node, or look into its log; if it is lost, join a new one and run `strata store drain`",
            ),
            Kind::NodeUnready => (
                "clients that come to this node are sent to others",
                "wait while it starts or stops; if this stays, look into its log",
            ),
            Kind::WritesStall => (
                "writes take long",
                "the disk cannot keep pace: write less at once, or give the node a faster one",
            ),
            Kind::DiskSlow => (
                "writes take long",
                "see what else uses the disk, or give the node a faster one",
            ),
            Kind::LeadersChange => (
                "calls wait now and then",
                "look for slow disks, lost packets and machines that pause; \
                 strata_store_ticks_missed counts pauses",
            ),
            Kind::MemoryShort => (
                "the system may end the node",
                "give the node more memory, or lower storage.block-cache-size",
            ),
            Kind::FilesShort => (
                "connections may be refused",
                "raise the limit (ulimit -Hn, or LimitNOFILE of the service) and start the node again",
            ),
            Kind::CertificateExpiring => (
                "new TLS connections fail once the certificate has expired",
                "renew the certificate; the node reloads the files without a restart",
            ),
            Kind::ClockOff => (
                "values with a time to live may live too long",
                "set the clock right, and have a time service keep it so",
            ),
            Kind::ReplicaLags => (
                "nothing yet, but a region has one copy less",
                "`strata region show ID` says how far it is; if that stands still, look at the disk and \
                 the network of its node",
            ),
            Kind::HotRange => (
                "calls may take longer than they have to: one node does most of the cluster's work",
                "let other nodes share it: begin ascending keys with something that varies, and keep \
                 what is read all the time at the client",
            ),
            Kind::BuildsDiffer => (
                "nothing, as during an upgrade",
                "end the upgrade: start each node with the same program",
            ),
        }
    }

    /// Whether clients are refused or wait for it, now.
    #[must_use]
    pub fn stops_clients(self) -> bool {
        self <= Kind::DiskFull
    }
}
