//! Runs the production gateway of the HTTP API, and checks its watches and waits.
//!
//! Callers pass their requests directly to one of two gateways, and change between them as they would
//! between nodes. `watcher` checks the lines of watches, and `waiter` the responses to waiting requests.
//! The gateways reach the stores as clients do, with the same losses and delays.

mod waiter;
mod watcher;

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom;
use strata_client::Options;
use strata_client::txn::{ApiVersion, Version};
use strata_gateway::{Gateway, OwnNode, Settings};
use strata_txn::Call;
use tokio::sync::{mpsc, watch};

use super::{AWAITED, Actor, FeedModel, FeedSettings};
use crate::cluster::Cluster;
use crate::tasks::Process;
use crate::txn::backend::ATTEMPT_TIMEOUT;
use crate::txn::transport::Transport;

/// The prefix of each watcher. Equal ones share a feed, and the empty one spans all regions.
const WATCHED: [&str; 5] = ["", "a", "a", "a", AWAITED];
const WAITERS: usize = 6;
const MEMORY_BYTES: usize = 64 << 20;

/// What the callers of the gateways know together.
#[derive(Default)]
pub(super) struct Model {
    /// The resolved timestamp of each watcher.
    pub(super) positions: Vec<u64>,
    acknowledged: Vec<waiter::Commit>,
}

struct Gateways {
    all: [Arc<Gateway>; 2],
    /// The gateways would stop if this were dropped.
    _running: watch::Sender<bool>,
}

pub(super) fn start(cluster: &mut Cluster, settings: FeedSettings) {
    let (running, stopping) = watch::channel(false);
    let gateways = Arc::new(Gateways {
        all: [Call::Unary, Call::Streamed].map(|form| gateway(cluster, form, stopping.clone())),
        _running: running,
    });
    cluster.journal().feed.gateways.positions = vec![0; WATCHED.len()];
    for (number, prefix) in WATCHED.into_iter().enumerate() {
        let run = |actor| watcher::watch(actor, gateways.clone(), number, prefix);
        Actor::spawn(cluster, settings, run);
    }
    for _ in 0..WAITERS {
        Actor::spawn(cluster, settings, |actor| {
            waiter::wait(actor, gateways.clone())
        });
    }
    cluster.journal().running_clients += 1;
    Actor::spawn(cluster, settings, |mut actor| {
        actor.client = actor.client.with_api_version(ApiVersion::V1);
        waiter::write(actor)
    });
}

fn gateway(cluster: &mut Cluster, form: Call, stopping: watch::Receiver<bool>) -> Arc<Gateway> {
    let options = Options {
        attempt_timeout: ATTEMPT_TIMEOUT,
        seed: cluster.rng.random(),
        ..Options::default()
    };
    let mut rng = rand::SeedableRng::seed_from_u64(options.seed);
    let port = cluster.executor.port(Process::Gateways);
    let client = Transport { port, form }.into_scheduler(cluster, options, &mut rng);
    let settings = Settings {
        node: OwnNode {
            address: String::new(),
            pipes: mpsc::channel(1).0,
        },
        security: None,
        memory_bytes: MEMORY_BYTES,
        wait_bytes: MEMORY_BYTES,
        hosts: Vec::new(),
        is_enabled: Arc::new(|| true),
        is_cut_off: Arc::new(|| false),
        keyspaces: Arc::new(|_| Vec::new()),
        default_keyspace: Arc::new(|_| None),
        stopping,
    };
    Gateway::with_client(settings, Some(client))
}

impl Gateways {
    /// Sends a `GET` to a random gateway.
    async fn get(&self, actor: &mut Actor, target: &str) -> Response<Body> {
        let gateway = self.all.choose(&mut actor.rng).expect("a gateway").clone();
        let request = Request::get(format!("http://localhost/api/{target}")).body(Body::empty());
        gateway.serve(None, request.expect("a valid URL")).await
    }
}

impl FeedModel {
    /// Returns the end of a workload's scan to its last key. It is unbounded, unless the awaited keys
    /// follow.
    pub(in crate::txn) fn end_of_workload(&self) -> Bytes {
        match self.gateways.positions.is_empty() {
            true => Bytes::new(),
            false => AWAITED.into(),
        }
    }

    fn count(&mut self, kind: &'static str) {
        *self.record.served.entry(kind).or_default() += 1;
    }
}

fn parse_version(text: Option<&str>) -> Result<Version, String> {
    let version = text.and_then(|text| text.trim_matches('"').parse().ok());
    version.ok_or_else(|| format!("a gateway returns the version {text:?}"))
}

fn timestamp(version: Version) -> u64 {
    version.timestamp().version()
}
