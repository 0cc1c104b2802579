//! `GET /status`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strata_control::Control;
use strata_control::membership::Cause;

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
    /// The addresses of the cluster's stores, by ID.
    pub members: BTreeMap<u64, String>,
    /// The removed stores.
    pub removed: Vec<u64>,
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
    /// Who holds the node's connections, if few are left, or if it has recently refused a client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection_shortage: Option<String>,
}

impl StatusPage {
    /// Returns the part of the page that the control plane knows. The host adds the rest.
    #[must_use]
    pub fn of(control: &Control) -> Self {
        let cluster = control.cluster();
        let decisions = cluster.decisions();
        let connectivity = control.connectivity().map(|own| Connectivity {
            cut_links: own
                .cut_links
                .iter()
                .map(|link| [link.one, link.other])
                .collect(),
            silent: own.silent,
            cut_off: own.is_cut_off,
        });
        let (mut members, is_formed) = (cluster.addresses(), cluster.client_cluster_id() != 0);
        let address = members.get(&cluster.store_id).cloned().unwrap_or_default();
        // Commands such as `strata why` go on to query the addresses on this page, so hide those at
        // which a handshake has failed: they may lead to another cluster. A node with a new data
        // directory hides none, because it has no cluster yet that could be confused with another.
        // A node that only has another election timeout is not hidden either. If this node is the one
        // with the wrong setting, only that node can show it.
        let verdicts = control.diagnosis().stores;
        let may_be_foreign = |id: &u64| {
            let refusal = verdicts.get(id).and_then(|verdict| verdict.link.cause());
            is_formed && !matches!(refusal, Some(Cause::OtherTimeout(_)))
        };
        for (id, address) in members.iter_mut().filter(|(id, _)| may_be_foreign(id)) {
            cluster.hide_if_barred(*id, address);
        }
        StatusPage {
            store_id: cluster.store_id,
            cluster_id: is_formed.then(|| cluster.client_cluster_id()),
            address,
            members,
            removed: decisions.left_out.clone(),
            store_list_version: decisions.stores.as_ref().map(|list| list.version),
            level: cluster.level_in_use().get(),
            admitted: Some(cluster.is_admitted()),
            reverted: cluster.reverted().map(str::to_owned),
            repair: control.repair_state(),
            connectivity,
            ..StatusPage::default()
        }
    }

    /// Returns whether this node may be part of the cluster with this ID. A node with a new data directory
    /// may, because it has no cluster yet.
    #[must_use]
    pub fn may_belong_to(&self, cluster_id: Option<u64>) -> bool {
        self.cluster_id.is_none() || self.cluster_id == cluster_id
    }

    /// Returns a sort key that puts nodes with a majority first. If the endpoints lead to several
    /// clusters, commands use the first one that works, as clients do.
    #[must_use]
    pub fn majority_first(&self) -> bool {
        self.connectivity.as_ref().is_none_or(|links| links.cut_off)
    }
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
    /// How far this machine's clock is ahead of the other nodes' clocks, if known.
    pub ahead_ms: Option<i64>,
    /// How often this machine's wall clock has jumped.
    pub steps: u64,
}
