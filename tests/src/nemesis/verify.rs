//! The checks at the end of a run.

use super::Nemesis;
use crate::{DEADLINE, eventually_sync, strata};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Instant;
use strata_checker::linearizability;
use strata_client::RawClient;

/// The client number of the final reads in the history.
const LAST_READS: u64 = 999;
/// The ID of the system region. The replica comparison skips this region, because the cluster
/// writes to it constantly.
const SYSTEM_REGION: u64 = 1;

/// Returns whether all nodes have the same non-null value.
fn same(of_nodes: &BTreeMap<u64, Value>) -> bool {
    let mut values = of_nodes.values();
    let first = values.next();
    first.is_some_and(|first| !first.is_null()) && values.all(|value| Some(value) == first)
}

impl Nemesis {
    /// Ends all faults and the load, and runs all final checks.
    ///
    /// # Panics
    /// If a check finds a violation.
    pub async fn finish(&mut self) {
        self.heal().await;
        self.progress(100).await;
        let findings = self.verify().await;
        assert!(
            findings.is_empty(),
            "seed {}: {}",
            self.seed,
            findings.join("\n")
        );
        self.compare_dirs().await;
    }

    /// Ends the load and returns all violations. All nodes must run and reach each other.
    ///
    /// # Panics
    /// If the cluster does not respond in time.
    pub async fn verify(&mut self) -> Vec<String> {
        // Without acknowledged writes and multi-key calls, the checks below would prove nothing.
        eventually_sync("acknowledged writes and calls on several keys", || {
            let counts = [self.tally.acknowledgements(), self.tally.multi_key_calls()];
            (!counts.contains(&0)).then_some(()).ok_or(counts)
        })
        .await;
        if let Some(clients) = self.clients.take() {
            clients.stop().await;
        }
        self.cluster.wait_ready().await;
        let client = self.cluster.client().await;
        let mut findings = self.tally.unexpected();
        let acknowledged = self.tally.acknowledged();
        let missing =
            crate::eventually("acknowledged writes", || acknowledged.missing(&client)).await;
        if !missing.is_empty() {
            findings.push(format!(
                "{} of {} acknowledged writes are missing, among them {:?}",
                missing.len(),
                acknowledged.len(),
                &missing[..missing.len().min(3)]
            ));
        }
        self.read_all(&client).await;
        let history = self.recorder.history();
        let unknown = history.operations().filter(|operation| {
            let mut touches = operation.touches.iter();
            operation.returned.is_none() && touches.any(|touch| touch.action.writes())
        });
        println!(
            "{} operations, {} of unknown outcome, {} calls on several keys, {} writes of own \
             keys; errors: {:?}",
            history.len(),
            unknown.count(),
            self.tally.multi_key_calls(),
            acknowledged.len(),
            self.tally.errors()
        );
        if let Err(fault) = linearizability::check(&history) {
            findings.push(fault.to_string());
        }
        let stores = self.cluster.running();
        match self.cluster.replicas_equal_within(&stores, DEADLINE).await {
            Ok(pairs) if pairs < acknowledged.len() as u64 => {
                findings.push(format!("the replicas hold {pairs} pairs only"));
            }
            Ok(_) => {}
            Err(difference) => findings.push(difference),
        }
        findings
    }

    /// Reads every key once more, so that the history includes the final values.
    async fn read_all(&self, client: &RawClient) {
        for key in &self.recorder.history().keys() {
            crate::eventually("a final read", || {
                self.recorder.get(LAST_READS, client, key)
            })
            .await;
        }
    }

    /// Stops all nodes and compares their data directories with `strata debug checksum`.
    ///
    /// The comparison requires that all replicas of a region have the same applied index. However,
    /// a leader may compact its log during the shutdown, and so apply one more entry than its
    /// followers. In that case, this method starts the nodes and stops them again.
    async fn compare_dirs(&mut self) {
        let until = Instant::now() + DEADLINE;
        loop {
            self.same_applied_indices().await;
            for id in self.cluster.ids() {
                self.cluster.node(id).terminate();
            }
            for id in self.cluster.ids() {
                let status = self.cluster.ended(id).await;
                assert!(status.success(), "node {id} ended with {status}");
            }
            let applied = self.by_region("apply-state", "applied_index");
            if applied.values().all(same) {
                break;
            }
            assert!(Instant::now() < until, "not at one index: {applied:?}");
            self.cluster.start_all();
            self.cluster.wait_ready().await;
        }
        let sums = self.by_region("checksum", "crc64");
        assert!(!sums.is_empty(), "no region to compare");
        for (region, sums) in sums {
            let whole = sums.len() as u64 == self.options.nodes;
            assert!(
                same(&sums) && whole,
                "seed {}: region {region}: {sums:?}",
                self.seed
            );
        }
    }

    /// Runs `strata debug COMMAND` on each node's data directory. Returns the values of one output
    /// column, keyed by user region and then by node.
    fn by_region(&self, command: &str, column: &str) -> BTreeMap<u64, BTreeMap<u64, Value>> {
        let mut all: BTreeMap<u64, BTreeMap<u64, Value>> = BTreeMap::new();
        for id in self.cluster.ids() {
            // A small disk is accessible only through the process that holds its mount namespace.
            let dir = match self.disks.get(&id) {
                Some(disk) => disk.path(),
                None => self.cluster.spec(id).dir.clone(),
            };
            let dir = dir.to_str().expect("a UTF-8 path");
            let args = ["debug", command, "--format", "json", "--data-dir", dir];
            for line in strata(&args, b"").expect(0).stdout.lines() {
                let row: Value = serde_json::from_str(line).expect("a row");
                let region = row["region_id"].as_u64().expect("a region");
                let of_region = all.entry(region).or_default();
                of_region.insert(id, row[column].clone());
            }
        }
        all.remove(&SYSTEM_REGION);
        all
    }

    /// Waits until all replicas of each region have the same applied index.
    async fn same_applied_indices(&self) {
        let client = self.cluster.client().await;
        let regions = crate::eventually("regions", || client.scheduler().all_regions()).await;
        for info in regions {
            let region = info.region.id;
            eventually_sync("replicas to apply the same", || {
                let applied: Vec<Option<u64>> = self
                    .cluster
                    .ids()
                    .into_iter()
                    .map(|id| {
                        let state = self.cluster.region_state(id, region).ok()?;
                        state["applied_index"].as_u64()
                    })
                    .collect();
                let same = applied.windows(2).all(|two| two[0] == two[1]);
                (same && applied[0].is_some()).then_some(()).ok_or(applied)
            })
            .await;
        }
    }
}
