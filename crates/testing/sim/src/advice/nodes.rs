//! Drives the production diagnosis on each node, as the server's `overview` does, and runs the production
//! survey of `strata why` against the nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_diagnosis::flags::Flags;
use strata_diagnosis::observer::SHARE_INTERVAL;
use strata_diagnosis::pages::status::StatusPage;
use strata_diagnosis::replicas::{REMOVED, ReplicaCounter};
use strata_diagnosis::summary::{check, summarize};
use strata_diagnosis::survey::{Asker, Diagnosis, Obstacle, Pages, survey};
use strata_diagnosis::{Evidence, Observer};
use strata_proto::stratapb::NodeSummary;

use crate::cluster::Cluster;
use crate::control::addresses::listener;
use crate::control::{Node, SimDialer};
use crate::tasks::Process;
use crate::tasks::rpc::call;

/// The token with which the simulator bootstraps its clusters.
pub(super) const TOKEN: &str = "sim";
/// The interval between evaluations, and the timeout for sending a summary.
const TICK: Duration = Duration::from_secs(1);
/// Time limit for `strata why`.
const SURVEY_MAX: Duration = Duration::from_secs(4);

/// Evaluates a node's evidence every second, and shares its summary.
pub(crate) async fn observe(node: Arc<Node>, flags: Flags) {
    let (control, counter) = (&node.control, ReplicaCounter::default());
    let mut shared_at = node.port.now();
    loop {
        let replicas = counter.current(&control.host().local_regions());
        let summary = NodeSummary {
            flags: flags.clone(),
            ..summarize(control, &replicas)
        };
        let now = node.port.now();
        node.observer.lock().on_summary(now, 0, summary.clone());
        if evaluate(&node).take_own_news() || now >= shared_at + SHARE_INTERVAL {
            shared_at = now;
            for id in control.cluster().others() {
                let address = control.cluster().address(id).unwrap_or_default();
                node.port
                    .spawn(Box::pin(share(node.clone(), address, summary.clone())));
            }
        }
        node.port.sleep(TICK).await;
    }
}

fn evaluate(node: &Node) -> parking_lot::MutexGuard<'_, Observer> {
    let mut observer = node.observer.lock();
    observer.evaluate(node.port.now(), 0, &Evidence::of(&node.control));
    observer
}

async fn share(node: Arc<Node>, address: String, summary: NodeSummary) {
    let handler = move |peer: Arc<Node>, _| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let (cluster, mut observer) = (peer.control.cluster(), peer.observer.lock());
            match check(cluster, &summary) {
                Ok(()) => observer.on_summary(peer.port.now(), 0, summary),
                Err(_) if cluster.client_cluster_id() == 0 => observer.on_refused_summary(summary),
                Err(_) => {}
            }
        })
    };
    if let Some(callee) = listener(&node.port, address).await {
        let _ = call(&node.port, callee, TICK, handler).await;
    }
}

impl Asker for SimDialer {
    async fn resolve(&self, _: &[String]) {}

    async fn fetch(&self, address: &str, time: Duration) -> Pages {
        let handler = |node: Arc<Node>, _| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let why = match node.control.cluster().is_removed() {
                    true => Err(Obstacle::Removed.because(REMOVED)),
                    false => Ok(evaluate(&node).page()),
                };
                (Ok(StatusPage::of(&node.control)), why)
            })
        };
        let response = match listener(&self.0, address.to_owned()).await {
            Some(callee) => call(&self.0, callee, time, handler).await.ok(),
            None => None,
        };
        let silence = || Obstacle::Other.because("no response");
        response.unwrap_or_else(|| (Err(silence()), Err(silence())))
    }
}

impl Cluster {
    /// Returns the command line of a store's node.
    pub(crate) fn flags(&self, id: u64) -> Flags {
        let initial = 1..=self.options.stores;
        let listed = initial
            .clone()
            .map(|id| format!("{id}={}", self.address(id)));
        let (name, value) = match initial.contains(&id) {
            true => ("initial-cluster", Vec::from_iter(listed).join(",")),
            false => ("join", self.address(1)),
        };
        let token = self.world.tokens.get(&id).map_or(TOKEN, String::as_str);
        let all = [
            ("id", id.to_string()),
            ("addr", self.address(id)),
            ("data-dir", format!("/data/{id}")),
            ("cluster-token", token.to_owned()),
            (name, value),
        ];
        Flags::from(all.map(|(name, value)| (name.to_owned(), value)))
    }

    /// Runs `strata why` with the addresses of these stores as its endpoints, unless none of them runs.
    /// Returns `None` if it gets no diagnosis.
    ///
    /// # Panics
    /// If the command takes too long, or [`ClusterOptions::diagnoses`](crate::ClusterOptions) is not set.
    pub fn why(&mut self, stores: &[u64]) -> Option<Diagnosis> {
        assert!(self.options.diagnoses, "the nodes share no summaries");
        if !stores.iter().any(|id| self.is_running(*id)) {
            return None;
        }
        let endpoints = Vec::from_iter(stores.iter().map(|id| self.address(*id)));
        let asker = SimDialer::new(self.executor.port(Process::Operator));
        let asked = async move { survey(&asker, &endpoints, "").await };
        let output = self.run_task_until(self.now() + SURVEY_MAX, asked);
        output.expect("strata why ends in time").ok()
    }
}
