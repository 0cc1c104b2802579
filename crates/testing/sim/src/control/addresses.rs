//! Moves stores to new addresses, and starts clones of running stores.
//!
//! A store's messages and calls arrive only if its address book has the recipient's current address.
//! A starting store gets the current addresses on its command line, and clients always know them.
//!
//! A clone runs only the membership code, on a copy of its original's disk. No store that is
//! connected to the original may accept it. A store without that connection cannot distinguish it
//! from a node that has moved, so the simulator drops that handshake.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_control::{Call, Origin, membership};
use strata_proto::metapb::Store;
use strata_proto::stratapb::{JoinRequest, RegionReports, StoreCondition, StoreHello, StoreReply};
use strata_storage::{
    Direction, Durability, Engine, EngineKind, MemEngine, ReadView, WriteBatch, may_block,
};

use super::links::{HANDSHAKE_TIME, respond};
use super::operator::SimDialer;
use super::{Node, send_call};
use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use crate::tasks::rpc::{Callee, call};
use crate::tasks::{Port, Process};
use crate::world::disk::Crash;
use crate::world::network::between;

/// Downtime of a store that moves.
const MOVE_TIME: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(1_500));
/// Fraction of the moves in which all stores get new addresses.
const MOVES_OF_ALL: f64 = 0.4;

/// Where the stores listen, whom their command lines list, and the faults that change this.
#[derive(Default)]
pub struct Addresses {
    /// The current addresses of the stores that have moved.
    moved: BTreeMap<u64, String>,
    /// The stores in a store's `--join`. By default, it lists all stores.
    joined_through: BTreeMap<u64, Vec<u64>>,
}

/// Returns the store whose current address this is.
pub(crate) async fn listener(port: &Port, address: String) -> Option<Callee> {
    let (host, _) = address.split_once(':')?;
    let first = host.strip_prefix("store-")?.parse().ok()?;
    let found = port.ask(move |cluster| {
        // A simulated address is normally derived from its store's ID. But another store may have
        // moved to that address, or joined at it later. The stores with an explicitly set address
        // are therefore checked first.
        let moved = cluster.control.addresses.moved.keys().rev().copied();
        moved
            .chain([first])
            .find(|id| cluster.address(*id) == address)
    });
    found.await.map(Callee::Listener)
}

impl Cluster {
    /// Returns the address at which a store listens.
    #[must_use]
    pub fn address(&self, id: u64) -> String {
        let moved = self.control.addresses.moved.get(&id);
        moved.cloned().unwrap_or_else(|| super::first_address(id))
    }

    /// Sets the address of a store that is stopped, or has yet to join.
    pub(crate) fn set_address(&mut self, id: u64, address: String) {
        self.control.addresses.moved.insert(id, address);
    }

    /// Returns whether store `from` would send to an address at which `to` does not listen.
    pub(crate) fn is_misaddressed(&self, from: u64, to: u64) -> bool {
        self.control.addresses.moved.get(&to).is_some_and(|actual| {
            let known = self
                .control_of(from)
                .and_then(|own| own.cluster().address(to));
            known.is_some_and(|known| known != *actual)
        })
    }

    /// Sets the stores that a joined store's `--join` lists from its next start.
    pub fn set_join_flag(&mut self, id: u64, stores: &[u64]) {
        let flags = &mut self.control.addresses.joined_through;
        flags.insert(id, stores.to_vec());
    }

    /// Returns the task with which a starting store searches for the others.
    pub(super) fn discovery(&self, id: u64, node: Arc<Node>) -> BoxFuture<'static, ()> {
        let mut listed = match self.control.addresses.joined_through.get(&id) {
            Some(stores) => stores.clone(),
            None if id <= self.options.stores => Vec::from_iter(1..=self.options.stores),
            None => self.store_ids(),
        };
        listed.retain(|other| *other != id);
        let seeds = Vec::from_iter(listed.into_iter().map(|other| self.address(other)));
        Box::pin(async move {
            let (cluster, dialer) = (node.control.cluster(), SimDialer::new(node.port.clone()));
            cluster.discover(&dialer, &seeds, HANDSHAKE_TIME).await;
        })
    }
}

impl Addresses {
    /// Gives a store a new address. If it is running, it is killed, and restarts after `outage`.
    pub fn move_store(cluster: &mut Cluster, id: u64, outage: Duration) {
        cluster.crash_and_restart(id, Crash::Kill, outage);
        cluster.counters.addresses_changed += 1;
        let address = format!("store-{id}:{}", cluster.counters.addresses_changed + 1);
        cluster.control.addresses.moved.insert(id, address);
    }

    pub(crate) fn draw_moves(cluster: &mut Cluster, one: u64, rng: &mut ChaCha8Rng) {
        let is_everywhere = rng.random_bool(MOVES_OF_ALL);
        for id in cluster.store_ids() {
            if is_everywhere || id == one {
                Self::move_store(cluster, id, between(rng, MOVE_TIME));
            }
        }
    }

    /// Starts a clone of a running store at another address, which contacts each member once.
    /// Returns the clone's view of the cluster.
    pub fn start_clone(cluster: &mut Cluster, id: u64) -> Option<Arc<membership::Cluster>> {
        let original = cluster.control_of(id)?.cluster();
        let (ident, addresses) = (original.ident().clone(), original.addresses());
        let (engines, copy) = (&cluster.store(id).engines, MemEngine::new_pair());
        copy_engine(EngineKind::Kv, &engines.kv, &copy.kv)?;
        copy_engine(EngineKind::Raft, &engines.raft, &copy.raft)?;
        let mut process = cluster.node_process(id, cluster.store(id).binary_level);
        process.store.address = format!("clone-{id}:1");
        process.boot = cluster.rng.random::<u64>() | 1 << 63;
        let (store, boot) = (process.store.clone(), process.boot);
        let clone = membership::Cluster::load(ident, process, addresses, Box::new(copy));
        let (clone, port) = (
            Arc::new(clone.ok()?),
            cluster.executor.port(Process::Operator),
        );
        cluster.start_request(
            Process::Operator,
            run_clone(port, clone.clone(), store, boot),
        );
        Some(clone)
    }

    /// Delivers a stranger's handshake to the store that it names.
    pub fn send_handshake(cluster: &mut Cluster, hello: StoreHello) {
        let (port, to) = (
            cluster.executor.port(Process::Operator),
            Callee::Store(hello.to_store_id),
        );
        let handler = move |peer: Arc<Node>, _| -> BoxFuture<'static, _> {
            Box::pin(async move { respond(&peer, &hello).await })
        };
        cluster.start_request(Process::Operator, async move {
            let _ = call(&port, to, HANDSHAKE_TIME, handler).await;
        });
    }

    /// Reports that `peer` has accepted a clone, if the process `boot` is an intact original.
    fn check_accepted_clone(
        cluster: &mut Cluster,
        peer: u64,
        clone: &membership::Cluster,
        boot: u64,
    ) {
        let id = clone.store_id;
        if let Some(original) = cluster.control_of(id).map(|control| control.cluster())
            && membership::boot_of(&original.hello(peer, 0).testimony) == boot
            && original.incarnation == clone.incarnation
            && original.reverted().is_none()
        {
            let detail =
                format!("store {peer} accepts a clone while it is connected to store {id}");
            cluster.checker.report(Violation::ControlPlane(detail));
        }
    }
}

fn copy_engine(kind: EngineKind, from: &MemEngine, to: &MemEngine) -> Option<()> {
    let mut batch = WriteBatch::new();
    for &cf in kind.column_families() {
        let mut put = |key: &[u8], value: &[u8]| {
            batch.put(
                cf,
                Bytes::copy_from_slice(key),
                Bytes::copy_from_slice(value),
            );
            ControlFlow::Continue(())
        };
        let synced = from.durable();
        synced
            .scan(cf, b"", None, Direction::Forward, &mut put)
            .ok()?;
    }
    to.write(&batch, Durability::Synced).ok()
}

/// Sends each member everything that could announce the clone's address.
async fn run_clone(port: Port, clone: Arc<membership::Cluster>, store: Store, boot: u64) {
    let restart = Call::Join(JoinRequest {
        store: Some(store.clone()),
        incarnation: clone.incarnation,
        is_restart: true,
        ..JoinRequest::default()
    });
    let report = Call::Report(RegionReports {
        cluster_id: clone.cluster_id,
        store_id: clone.store_id,
        store: Some(store),
        condition: Some(StoreCondition {
            incarnation: clone.incarnation,
            ..StoreCondition::default()
        }),
        boot,
        ..RegionReports::default()
    });
    let mut members = clone.addresses();
    members.remove(&clone.store_id);
    for (to, address) in members {
        let Some(refusal) = send_hello(&port, clone.clone(), to).await else {
            continue;
        };
        port.submit(|cluster| cluster.counters.clones_refused += 1);
        let opened = may_block(|| clone.open_link(to, &address, &refusal, &[]));
        assert!(opened.is_err(), "the clone ignores {refusal:?}");
        for request in [&restart, &report] {
            let request = (request.clone(), Origin::Forwarded);
            let _ = send_call(&port, Callee::Store(to), request, HANDSHAKE_TIME).await;
        }
    }
}

/// Returns a store's refusal of the clone.
async fn send_hello(port: &Port, clone: Arc<membership::Cluster>, to: u64) -> Option<StoreReply> {
    let handler = move |peer: Arc<Node>, _| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let (own, hello) = (peer.control.cluster(), clone.hello(to, 0));
            let heard = own
                .inquire_hello(peer.control.host(), &hello, HANDSHAKE_TIME / 2)
                .await;
            let refusal = (!own.accepts(&hello, &heard))
                .then(|| may_block(|| own.on_hello(&hello, &heard, 0)));
            let mut connected = own.connected().into_iter();
            let original = connected.find(|other| other.store_id == clone.store_id);
            if let (None, Some(original)) = (&refusal, original) {
                let port = &peer.port;
                port.submit(move |cluster| {
                    Addresses::check_accepted_clone(cluster, to, &clone, original.boot)
                });
            }
            refusal
        })
    };
    let response = call(port, Callee::Store(to), HANDSHAKE_TIME, handler).await;
    response.ok()?
}
