//! Waits for a cluster's bootstrap, which continues in the background after the nodes have begun to
//! serve.

use super::Cluster;
use crate::{eventually, eventually_sync};
use anyhow::{Context, ensure};
use serde_json::Value;

impl Cluster {
    /// Waits until the bootstrap is complete. This means that the cluster level (like etcd's
    /// cluster version) has reached its maximum, and that every node has persisted the complete
    /// store list. Before that point, a bootstrap step may flush the data engines at any time. All
    /// nodes must be running.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn wait_bootstrapped(&self) {
        let client = self.client().await;
        let version = eventually("the complete store list", || async {
            let list = client.admin().scheduling().await?.stores;
            let list = list.context("there is no store list")?;
            let reported = list.records.iter().filter(|record| record.incarnation != 0);
            ensure!(reported.count() == self.specs.len(), "{list:?}");
            Ok(list.version)
        })
        .await;
        for id in self.ids() {
            eventually_sync(&format!("node {id} to persist the store list"), || {
                let status: Value = serde_json::from_str(&self.page(id, "/status")?.body)?;
                let has_list = status["store_list_version"].as_u64() >= Some(version);
                let has_level = status["level"] == status["supported_level"];
                ensure!(has_list && has_level, "{status}");
                Ok(())
            })
            .await;
        }
    }
}
