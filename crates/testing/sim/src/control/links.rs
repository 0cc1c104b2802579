//! Carries the handshakes, pings and pulses between stores. Production code builds and checks them.
//!
//! Unlike a real stream, a link does not hold Raft messages back until its handshake has completed.
//! A link drops Raft messages only while one store would refuse the other's store ID or cluster
//! level. A store with the wrong data directory therefore still receives Raft messages. The only
//! thing that keeps such a store out of Raft is that it has not been admitted to the cluster.
//! The exception is a reverted store, which gets no messages until a handshake succeeds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_control::Link;
use strata_control::membership::{HandshakeError, boot_of};
use strata_proto::stratapb::{Pulse, StoreHello, StoreReply, Testimony};
use strata_storage::may_block;

use super::Node;
use super::addresses::listener;
use crate::cluster::Cluster;
use crate::tasks::Process;
use crate::tasks::rpc::{Callee, Lost, call};

/// The settings `transport.reconnect-min`, `reconnect-max`, `handshake-time` and `keepalive`.
const RECONNECT_MIN: Duration = Duration::from_millis(50);
const RECONNECT_MAX: Duration = Duration::from_secs(1);
pub(super) const HANDSHAKE_TIME: Duration = Duration::from_secs(2);
const KEEPALIVE: Duration = Duration::from_secs(2);

/// What one end of a stream has said of itself in the handshake.
#[derive(Clone, Copy)]
struct End {
    level: u64,
    boot: u64,
}

impl End {
    fn new(level: u64, testimony: &Option<Testimony>) -> Self {
        let boot = boot_of(testimony);
        End { level, boot }
    }

    /// Returns whether `judge` closes its stream with this end, which belongs to store `id`.
    fn is_refused_by(self, judge: &Node, id: u64) -> bool {
        let cluster = judge.control.cluster();
        cluster.stream_refusal(id, self.level, self.boot).is_some()
    }
}

/// Maintains a link to every member store, including stores that join later.
pub(super) async fn keep_links(node: Arc<Node>) {
    let (cluster, mut started) = (node.control.cluster(), BTreeSet::new());
    loop {
        let others = cluster.others();
        for &to in others.iter().filter(|id| started.insert(**id)) {
            node.port.spawn(Box::pin(keep_link(node.clone(), to)));
        }
        (cluster.wait_until(|cluster| cluster.others() != others)).await;
    }
}

async fn keep_link(node: Arc<Node>, to: u64) {
    let mut pause = RECONNECT_MIN;
    while node.control.cluster().is_member(to) {
        if let Some((peer, sender, receiver)) = connect(&node, to).await {
            node.control.on_link(to, Link::Open);
            let id = node.control.cluster().store_id;
            node.port.submit(move |cluster| {
                cluster.store_mut(id).awaits_handshake = false;
                cluster.world.rejected.remove(&(id, to));
            });
            pause = RECONNECT_MIN;
            while ping(&node, to, sender).await == Some(peer) && !receiver.is_refused_by(&node, to)
            {
                node.port.sleep(KEEPALIVE).await;
            }
            node.control.cluster().close_link(to);
            node.control
                .on_link(to, Link::Broken("no ping response".to_owned()));
        }
        node.port.sleep(pause).await;
        pause = (pause * 2).min(RECONNECT_MAX);
    }
}

/// Performs the handshake with store `to`. Returns that store's process, and the sending and
/// receiving ends of the stream.
async fn connect(node: &Node, to: u64) -> Option<(Process, End, End)> {
    let cluster = node.control.cluster();
    let address = cluster.next_address(to)?;
    let hello = cluster.hello(to, node.port.clocks().machine_wall_ms);
    let sender = End::new(hello.level, &hello.testimony);
    let handler = move |peer: Arc<Node>, _| -> BoxFuture<'static, _> {
        Box::pin(async move { (peer.port.process, respond(&peer, &hello).await) })
    };
    let response = match listener(&node.port, address.clone()).await {
        Some(callee) => call(&node.port, callee, HANDSHAKE_TIME, handler).await,
        None => Err(Lost::Unreachable),
    };
    let report = |link| {
        if cluster.address(to).as_ref() == Some(&address) {
            node.control.on_link(to, link);
        }
    };
    let failure = |lost| match lost {
        Lost::Unreachable => Link::Refused("connection refused".to_owned()),
        Lost::Unknown => Link::Broken("no handshake response".to_owned()),
    };
    let (peer, reply) = response.map_err(|lost| report(failure(lost))).ok()?;
    let inquiry =
        cluster.inquire_reply(node.control.host(), (&address, &reply), HANDSHAKE_TIME / 2);
    let heard = inquiry.await;
    if let Err(error) = may_block(|| cluster.open_link(to, &address, &reply, &heard)) {
        let from = cluster.store_id;
        node.port.submit(move |cluster| {
            cluster.counters.handshakes_refused += 1;
            cluster.world.rejected.insert((from, to));
        });
        report(match error {
            HandshakeError::Rejected(refusal) | HandshakeError::Unwanted(refusal) => {
                Link::Rejected(refusal)
            }
            HandshakeError::NotPersisted(reason) => Link::Broken(reason),
        });
        return None;
    }
    Some((peer, sender, End::new(reply.level, &reply.testimony)))
}

/// Returns a store's response to a handshake.
pub(super) async fn respond(node: &Node, hello: &StoreHello) -> StoreReply {
    let (own, host) = (node.control.cluster(), node.control.host());
    let heard = own.inquire_hello(host, hello, HANDSHAKE_TIME / 2).await;
    may_block(|| own.on_hello(hello, &heard, node.port.clocks().machine_wall_ms))
}

/// Sends a ping with this store's wall-clock time. Returns the process that received it, unless that
/// process closes the stream, as the real receiver does once it refuses the sender.
async fn ping(node: &Node, to: u64, sender: End) -> Option<Process> {
    let from = node.control.cluster().store_id;
    let wall_ms = node.port.clocks().machine_wall_ms;
    let handler = move |peer: Arc<Node>, _| -> BoxFuture<'static, _> {
        Box::pin(async move {
            peer.control.on_wall_clock(from, wall_ms);
            (!sender.is_refused_by(&peer, from)).then_some(peer.port.process)
        })
    };
    let response = call(&node.port, Callee::Unproven(to), KEEPALIVE, handler).await;
    response.ok().flatten()
}

impl Cluster {
    /// Delivers a pulse. If the recipient is paused, the pulse is dropped, because it would be
    /// stale by the end of the pause.
    pub(crate) fn carry_pulse(&mut self, from: u64, to: u64, pulse: Pulse) {
        let Some(delay) = self.draw_jitter(from, to) else {
            return;
        };
        // On a link, pulses keep their order.
        let delay = delay * u32::from(!self.network.wires.contains_key(&(from, to)));
        let level = self
            .control_of(from)
            .map(|control| control.cluster().level_in_use().get());
        self.after(delay, move |cluster| {
            let Some(node) = cluster.control.nodes.get(&to) else {
                return;
            };
            let store = cluster.store(to);
            if cluster.now() < store.paused_until || cluster.is_link_refused(from, to) {
                return;
            }
            // The sender had no stream to an outdated store, even if it has crashed since.
            if level > Some(store.binary_level) {
                return;
            }
            cluster.enter(node.port.process);
            node.control.on_pulse(from, pulse);
        });
    }

    /// Returns whether one of two running stores refuses to exchange Raft messages with the other,
    /// or `one` has an outdated address for `other`.
    pub(crate) fn is_link_refused(&self, one: u64, other: u64) -> bool {
        let refuses = |own: u64, peer: u64| {
            let (control, store) = self.control_of(own).zip(self.stores.get(&peer))?;
            let cluster = control.cluster();
            Some(
                store.awaits_handshake
                    || !cluster.is_member(peer)
                    || cluster.refusal(peer, store.binary_level).is_some(),
            )
        };
        self.is_misaddressed(one, other)
            || self.options.diagnoses && self.world.rejected.contains(&(one, other))
            || refuses(one, other) == Some(true)
            || refuses(other, one) == Some(true)
    }
}
