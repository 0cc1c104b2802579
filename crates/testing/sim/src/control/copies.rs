//! Runs a copy of a whole cluster beside its original.
//!
//! Two simulations with the same seed and calls have identical disks, so one can serve as the copy
//! of the other. Only handshakes pass between them, because no other message precedes an accepted one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_storage::may_block;

use super::Node;
use super::addresses::Addresses;
use super::links::{HANDSHAKE_TIME, respond};
use crate::cluster::Cluster;
use crate::tasks::Process;
use crate::tasks::rpc::{Callee, call};

/// A copy skips this many process generations, from which boot numbers are derived.
const GENERATIONS_SKIPPED: u64 = 1 << 20;

impl Cluster {
    /// Starts a stopped cluster as a copy: with other processes, at other addresses.
    pub fn start_as_copy(&mut self) {
        for id in self.store_ids() {
            self.store_mut(id).generation += GENERATIONS_SKIPPED;
            Addresses::move_store(self, id, Duration::ZERO);
        }
        self.store_ids()
            .into_iter()
            .for_each(|id| self.start_store(id));
    }

    /// Lets store `from` connect to store `to` of another simulation. Returns the refusal, which is
    /// empty if the handshake is accepted, or `None` if there is no response.
    pub fn connect_across(&mut self, from: u64, other: &mut Cluster, to: u64) -> Option<String> {
        let own = self.control_of(from)?.cluster();
        let hello = own.hello(to, self.store(from).clock.now(self.now()).wall_ms);
        let handler = move |peer: Arc<Node>, _| -> BoxFuture<'static, _> {
            Box::pin(async move { respond(&peer, &hello).await })
        };
        let port = other.executor.port(Process::Operator);
        let sent = async move { call(&port, Callee::Listener(to), HANDSHAKE_TIME, handler).await };
        let reply = other
            .run_task_until(other.now() + HANDSHAKE_TIME, sent)?
            .ok()?;
        let _ = may_block(|| own.check_reply(to, &reply, &[]));
        Some(reply.refusal)
    }
}
