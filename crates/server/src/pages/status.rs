//! `GET /status`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A node's identity and state.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusPage {
    /// The node's store.
    pub store_id: u64,
    /// The ID that clients see, once it is decided.
    pub cluster_id: Option<u64>,
    /// The node's advertised address.
    pub address: String,
    /// The addresses of the cluster's stores, by ID. The first release has none.
    pub members: BTreeMap<u64, String>,
    /// The removed stores. Absent before version 0.3.0.
    pub removed: Option<Vec<u64>>,
    /// The version of the node's store list, if it has one.
    pub store_list_version: Option<u64>,
    /// The version of the binary.
    pub version: String,
    /// The cluster level in use.
    pub level: u64,
    /// The highest cluster level that the binary supports.
    pub supported_level: u64,
    /// Whether the store may take part in Raft.
    pub admitted: Option<bool>,
    /// The evidence that the data directory is an older copy, if any.
    pub reverted: Option<String>,
    /// The state of the store's repair.
    pub repair: String,
    /// Which stores the node reaches, if it knows.
    pub connectivity: Option<Connectivity>,
    /// Number of user regions with a replica on the store.
    pub regions: usize,
    /// Number of user regions that the store leads.
    pub leaders: u64,
    /// Time since the process started.
    pub uptime_seconds: u64,
    /// The engine that stores the Raft logs.
    pub raft_engine: String,
    /// The store's disk space.
    pub disk: Disk,
    /// The state of the machine's clock.
    pub wall_clock: WallClock,
}

/// A node's view of the network.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Connectivity {
    /// The stores that do not respond.
    pub silent: Vec<u64>,
    /// The pairs of stores that cannot reach each other.
    pub cut_links: Vec<[u64; 2]>,
    /// Whether the node reaches no majority.
    pub cut_off: bool,
}

/// A store's disk space.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// Total space.
    pub capacity_bytes: u64,
    /// Free space.
    pub available_bytes: u64,
    /// Space that the store's files take.
    pub used_bytes: u64,
    /// The setting `store.reserve-space`.
    pub reserve_bytes: u64,
}

/// The state of a machine's clock.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WallClock {
    /// How far it is ahead of the other nodes' clocks, if known.
    pub ahead_ms: Option<i64>,
    /// How often it has jumped.
    pub steps: u64,
}
