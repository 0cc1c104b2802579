//! Tests that span several modules of the crate.

mod fuzz;

use std::collections::BTreeMap;
use std::sync::Arc;

use strata_control::Cluster;
use strata_control::membership::{Process, write_decisions};
use strata_proto::metapb::Store;
use strata_proto::stratapb::{ClusterDecisions, StoreIdent};
use strata_raftstore::KNOWN_LEVEL;
use strata_scheduler::set_level;
use strata_storage::MemEngine;

use crate::config::Config;
use crate::connections::{Connections, Connector};

impl Connections {
    /// Creates `Connections` for tests. The store is admitted, belongs to cluster 9, and keeps its
    /// records in memory.
    pub(crate) fn in_memory(
        store_id: u64,
        addresses: BTreeMap<u64, String>,
        config: &Config,
    ) -> Arc<Self> {
        let ident = StoreIdent {
            cluster_id: 9,
            store_id,
            incarnation: 70 + store_id,
            admitted: true,
            ..Default::default()
        };
        let mut store = Store {
            address: addresses[&store_id].clone(),
            ..Default::default()
        };
        set_level(&mut store, KNOWN_LEVEL);
        let process = Process {
            vouched: Vec::new(),
            store,
            election_timeout: config.raft.election_timeout(),
            boot: 1,
        };
        let records = Box::new(MemEngine::new_pair());
        let decisions = ClusterDecisions {
            level: KNOWN_LEVEL,
            ..ClusterDecisions::default()
        };
        write_decisions(&*records, &decisions).unwrap();
        let own_address = addresses[&store_id].clone();
        let cluster = Cluster::load(ident, process, addresses, records).unwrap();
        let connector = Connector {
            config: config.transport.clone(),
            security: None,
        };
        Connections::new(Arc::new(cluster), connector, &own_address)
    }
}
