//! What a node's control plane knows, in the form from which findings are derived.

use std::collections::{BTreeMap, BTreeSet};

use strata_control::{Control, Diagnosis};
use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::StoreRecord;

/// The observing node's place in its cluster. The default is that of an ordinary member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The observer's store.
    pub own_id: u64,
    /// The hash of the observer's bootstrap flags.
    pub cluster_id: u64,
    /// Whether the observer has never seen its cluster work. Either that cluster is new, or the
    /// observer's data directory is.
    pub is_unformed: bool,
    /// Whether the observer knows that it was removed.
    pub is_removed: bool,
    /// The number of replicas that each region should have, or 0 if that is not known.
    pub replicas: usize,
    /// Whether scheduling is paused.
    pub is_paused: bool,
    /// The stores that are being drained.
    pub draining: BTreeSet<u64>,
    /// The stores from which the scheduler has not heard for so long that it gives them no replicas.
    pub lost: BTreeSet<u64>,
}

/// All that a node knows without the summaries of the other nodes.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// The node's own role and state in its cluster.
    pub standing: Standing,
    /// The members' addresses, by store ID.
    pub addresses: BTreeMap<u64, String>,
    /// The node's verdicts on the members.
    pub diagnosis: Diagnosis,
}

impl Evidence {
    /// Reads the current state of a node's control plane.
    #[must_use]
    pub fn of(control: &Control) -> Self {
        let cluster = control.cluster();
        let decisions = cluster.decisions();
        let list = decisions.stores.as_ref();
        let stores = |is_wanted: fn(&Store, &StoreRecord) -> bool| {
            let records = list.iter().flat_map(|list| &list.records);
            let wanted = records
                .filter_map(|record| record.store.as_ref().filter(|it| is_wanted(it, record)));
            wanted.map(|store| store.id).collect()
        };
        let standing = Standing {
            own_id: cluster.store_id,
            cluster_id: cluster.cluster_id,
            is_unformed: cluster.client_cluster_id() == 0,
            is_removed: cluster.is_removed(),
            replicas: list.map_or(0, |list| list.replicas as usize),
            is_paused: list.is_some_and(|list| list.paused),
            draining: stores(|store, _| store.node_state() == NodeState::Removing),
            lost: stores(|_, record| record.lost),
        };
        // The members no longer respond to a removed store. If this node was removed, it would
        // therefore report all of them as unresponsive, so it keeps only its own address.
        let mut addresses = cluster.addresses();
        addresses.retain(|id, _| *id == standing.own_id || !standing.is_removed);
        Evidence {
            standing,
            addresses,
            diagnosis: control.diagnosis(),
        }
    }

    /// Returns whether `other` leads to the same findings, apart from the figures that they quote.
    #[must_use]
    pub fn is_like(&self, other: &Evidence) -> bool {
        (&self.standing, &self.addresses) == (&other.standing, &other.addresses)
            && self.diagnosis.conditions().eq(other.diagnosis.conditions())
    }
}
