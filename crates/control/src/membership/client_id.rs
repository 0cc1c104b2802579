//! The cluster ID that this node reports to clients. A node of a new cluster has no ID until it has
//! persisted the first store list, and until then it serves no call that carries a cluster ID. See
//! [`strata_scheduler::client_cluster_id`].

use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Cluster;

/// The reason that a node of a new cluster gives while it is not serving yet.
pub(super) const BOOTSTRAPPING: &str =
    "waiting for the new cluster to choose its ID, which needs all of its initial nodes";

impl Cluster {
    /// Returns the ID that clients see, or 0 until it is decided. It never changes afterwards.
    pub(crate) fn client_cluster_id(&self) -> u64 {
        self.client_id.get().copied().unwrap_or(0)
    }

    /// Waits until this node knows the client-facing cluster ID. A client may learn the ID from
    /// another node, and use it here, slightly earlier.
    ///
    /// # Errors
    /// `Unavailable` at the deadline.
    pub(crate) async fn wait_for_client_cluster_id(
        &self,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let id = timeout_at(deadline, self.client_id.wait()).await;
        id.copied().map_err(|_| Status::unavailable(BOOTSTRAPPING))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use strata_proto::metapb::Store;
    use strata_proto::stratapb::{ClusterDecisions, StoreList, StoreRecord};

    use super::*;
    use crate::cluster::decisions::Decisions;
    use crate::config::Config;

    const HASHED: u64 = 9;

    fn new_cluster(list: Option<(u64, u64)>) -> ClusterDecisions {
        let record = StoreRecord {
            store: Some(Store {
                id: 1,
                ..Store::default()
            }),
            ..StoreRecord::default()
        };
        ClusterDecisions {
            is_new_cluster: true,
            stores: list.map(|(version, client_cluster_id)| StoreList {
                version,
                client_cluster_id,
                records: vec![record],
                ..StoreList::default()
            }),
            ..ClusterDecisions::default()
        }
    }

    fn new_node(persisted: Result<(), String>) -> Cluster {
        let decisions = Decisions::new(new_cluster(None), Box::new(move |_| persisted.clone()));
        Cluster::new(HASHED, 1, 7, 0, BTreeMap::new(), &Config::default()).with_decisions(decisions)
    }

    #[tokio::test]
    async fn id_is_not_reported_before_it_is_persisted() {
        let node = new_node(Err("disk full".to_owned()));
        node.merge(&new_cluster(None)).unwrap();
        node.merge(&new_cluster(Some((1, 4711)))).unwrap_err();
        assert_eq!(node.client_cluster_id(), 0);
        let waited = node.wait_for_client_cluster_id(Instant::now()).await;
        assert_eq!(waited.unwrap_err().code(), tonic::Code::Unavailable);
    }

    #[test]
    fn store_list_with_another_cluster_id_is_refused() {
        let node = new_node(Ok(()));
        node.merge(&new_cluster(Some((1, 4711)))).unwrap();
        for other in [0, 5] {
            node.merge(&new_cluster(Some((2, other)))).unwrap_err();
        }
        assert_eq!(node.client_cluster_id(), 4711);
        assert_eq!(*node.decisions().known(), new_cluster(Some((1, 4711))));
    }

    #[test]
    fn legacy_cluster_id_is_used_after_contact_with_an_older_version() {
        let node = new_node(Ok(()));
        for remote in [ClusterDecisions::default(), new_cluster(None)] {
            node.merge(&remote).unwrap();
            assert_eq!(node.client_cluster_id(), HASHED);
            assert!(!node.decisions().known().is_new_cluster);
        }
    }
}
