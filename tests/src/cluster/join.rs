//! Nodes that join a running cluster. The methods panic if a node does not respond in time.

use super::Cluster;
use crate::{NodeSpec, ReservedPort, eventually_sync, is_soak, strata};
use std::time::Duration;

impl Cluster {
    /// Prepares a node that will join the cluster, with the same settings as node 1, but does not
    /// start it. Returns the store id that the node will get, provided that nodes join in the order
    /// in which they were prepared.
    pub fn prepare_join(&mut self) -> u64 {
        let (id, port) = (
            self.specs.len() as u64 + 1,
            ReservedPort::any().expect("a free port"),
        );
        let first = self.spec(1).clone();
        self.specs.push(NodeSpec {
            id,
            binary: None,
            address: port.address(),
            dir: first.dir.with_file_name(format!("node-{id}")),
            log: first.log.with_file_name(format!("node-{id}.out")),
            args: vec!["--join".into(), self.endpoints_flag()],
            ..first
        });
        self.nodes.push(None);
        self.ports.push(port);
        id
    }

    /// Adds a new node to the cluster, and waits until it is ready.
    pub async fn join(&mut self) -> u64 {
        let id = self.prepare_join();
        self.start_node(id);
        self.wait_caught_up(id).await;
        id
    }

    /// Grows a one-node cluster to six nodes with three replicas per region, and then drains nodes
    /// 1 to 3.
    pub async fn grow_and_drain(&mut self) {
        let run = |cluster: &Cluster, args: &[&str]| {
            strata(
                &[
                    &["--endpoints", &cluster.endpoints_flag(), "--timeout", "60"],
                    args,
                ]
                .concat(),
                b"",
            )
            .expect(0)
        };
        for _ in 2..=6 {
            if self.join().await == 3 {
                run(self, &["cluster", "set", "replicas", "3"]);
            }
        }
        for id in ["1", "2", "3"] {
            let drained = run(self, &["store", "drain", id]);
            assert!(drained.stdout.contains("is removed"), "{drained:?}");
        }
    }

    /// Waits two minutes, and then kills the three drained nodes. Also kills node 4, so that
    /// clients must look up new leaders.
    ///
    /// `docs/deploy.md` requires the wait, because the published clients discover new nodes only
    /// periodically. Two minutes is too long for ordinary test runs, so this method does nothing
    /// outside `make soak`.
    pub async fn retire_drained(&mut self) {
        if is_soak() {
            tokio::time::sleep(Duration::from_secs(120)).await;
            (1..=4).for_each(|id| self.kill(id));
        }
    }

    /// Waits until a node passes `/readyz`.
    pub async fn wait_caught_up(&mut self, id: u64) {
        eventually_sync("/readyz", || {
            assert_eq!(self.node(id).ended(), None, "node {id}");
            let response = self.page(id, "/readyz")?;
            anyhow::ensure!(response.status == 200, "{response:?}");
            Ok(())
        })
        .await;
    }
}
