//! Simulates how a node replaces its damaged store. The new store gets a different address, because
//! simulated addresses are derived from store IDs.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_control::{CallError, DamagedStore, DiskUsage};
use strata_proto::stratapb::StoreIdent;
use strata_storage::bootstrap::read_ident;
use strata_storage::{Direction, Engine, EngineKind, ReadView};

use super::operator::SimDialer;
use super::{Node, no_logger};
use crate::cluster::Cluster;
use crate::tasks::rpc::{Callee, call};
use crate::tasks::{Port, Process};
use crate::world::disk::Crash;

/// How long a store takes to verify its files.
const VERIFY_TIME: Duration = Duration::from_secs(2);

impl Cluster {
    /// Starts a task that waits until a running store is damaged and can safely be replaced. The
    /// old store is then wiped, and a new one joins. The task ends with the store's process.
    ///
    /// # Panics
    /// If the store runs no control plane.
    pub fn rebuild_when_damaged(&mut self, id: u64) {
        let node = self.control.nodes[&id].clone();
        let process = node.port.process;
        let task = async move {
            node.control.await_damage().await;
            let dialer = SimDialer::new(node.port.clone());
            node.control.await_removal(&dialer, true).await;
            node.port.submit(move |cluster| cluster.replace(id));
        };
        self.spawn(process, Box::pin(task));
    }

    /// Simulates one startup of a node whose stopped store is too damaged to be opened. The node
    /// asks the other nodes to replace the store.
    ///
    /// # Panics
    /// If the store has no identity.
    pub fn rebuild_unopened(&mut self, id: u64) {
        self.rebuild_unopened_as(id, |_| ());
    }

    /// Like [`Cluster::rebuild_unopened`], but `forge` changes the identity that the node sends.
    ///
    /// # Panics
    /// If the store has no identity.
    pub fn rebuild_unopened_as(&mut self, id: u64, forge: fn(&mut StoreIdent)) {
        let ident = read_ident(&self.store(id).engines).ok().flatten();
        let mut ident = ident.expect("an identity");
        forge(&mut ident);
        let others = self.store_ids().into_iter().filter(|other| *other != id);
        let others = Vec::from_iter(others.map(|other| self.address(other)));
        let usage = DiskUsage {
            free_bytes: self.store(id).sensors.lock().free_bytes,
            ..DiskUsage::default()
        };
        let reserve_bytes = self.options.reserve_bytes;
        let dialer = SimDialer::new(self.executor.port(Process::Operator));
        self.start_request(Process::Operator, async move {
            let store = DamagedStore {
                ident: &ident,
                others: &others,
                usage,
                reserve_bytes,
                can_set_aside: true,
                damage: "a file is missing",
                checked_address: None,
            };
            if store.await_removal(&dialer, &no_logger()).await.is_ok() {
                dialer.0.submit(move |cluster| cluster.replace(id));
            }
        });
    }

    fn replace(&mut self, id: u64) {
        if self.store(id).is_up() {
            self.crash_store(id, Crash::Kill);
        }
        self.wipe_store(id);
        self.join_store();
    }

    /// Reads a store's whole data engine, and returns a description of any damage.
    fn verify_files(&self, id: u64) -> Option<String> {
        let kv = &self.store(id).engines.kv;
        for &cf in EngineKind::Kv.column_families() {
            // The engine records the damage that a scan finds.
            let _ = kv.scan(cf, b"", None, Direction::Forward, &mut |_, _| {
                ControlFlow::Continue(())
            });
        }
        kv.damage().get()
    }
}

/// Asks a store to verify its files.
pub(super) async fn verify(port: &Port, id: u64) -> Result<Option<String>, CallError> {
    let handler = move |node: Arc<Node>, _| -> BoxFuture<'static, _> {
        Box::pin(async move {
            node.port.sleep(VERIFY_TIME).await;
            node.port.ask(move |cluster| cluster.verify_files(id)).await
        })
    };
    let found = call(port, Callee::Store(id), VERIFY_TIME * 2, handler).await;
    found.map_err(|lost| CallError::Unreachable(format!("{lost:?}")))
}
