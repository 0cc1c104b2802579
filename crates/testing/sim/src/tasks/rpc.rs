//! Calls from a client or a store to a store.
//!
//! A request or its response may be delayed or lost. The caller notices a loss when it times out,
//! or sooner if the connection is reset or its keepalive fails. If the caller stops waiting, the store
//! either cancels the request's handler, as gRPC does, or runs it to completion.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, select};
use rand::RngExt;
use rand::seq::IndexedRandom;
use strata_raftstore::SYSTEM_REGION_ID;

use super::executor::Port;
use crate::cluster::Cluster;

/// Latency between clients and stores.
const CLIENT_LATENCY: (Duration, Duration) =
    (Duration::from_micros(50), Duration::from_micros(600));
/// Latency of a straggler: a client request or response that is unusually slow.
const STRAGGLE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(600));
/// Fraction of lost messages that also reset the connection. `RESET_DELAY` is the time until the
/// caller notices the reset.
const RESETS: f64 = 0.8;
const RESET_DELAY: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(20));
/// TCP loses a message only with its whole connection. A caller closes a silent connection after
/// this time at the latest: five seconds until its next ping, and five without a reply.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The size of a request or response on a link.
const CALL_BYTES: usize = 300;
/// Fraction of calls whose handler is dropped when the caller stops waiting.
const CANCELLABLE: f64 = 0.5;

/// The target of a call.
#[derive(Clone, Copy)]
pub(crate) enum Callee {
    /// A store, at the address that the caller knows for it, if it may send commands there.
    Store(u64),
    /// The same address, even without a handshake.
    Unproven(u64),
    /// A store, at its current address.
    Listener(u64),
    /// A store that believes it leads region 1.
    SystemLeader,
}

/// Why a call has no response.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lost {
    /// The store was down, so the request has no effect.
    Unreachable,
    /// The request may have been executed, or may be executed later.
    Unknown,
}

/// A component of a running store that serves calls, such as its control plane.
pub(crate) trait Endpoint: Send + Sync + 'static {
    /// Returns this component of the given store, and the port that its tasks use.
    fn find(cluster: &Cluster, store: u64) -> Option<(Arc<Self>, Port)>;
}

/// Serves a call on a store. The deadline argument is on that store's clock.
pub(crate) trait Handler<N, T>:
    FnOnce(Arc<N>, Duration) -> BoxFuture<'static, T> + Send + 'static
{
}

impl<N, T, F: FnOnce(Arc<N>, Duration) -> BoxFuture<'static, T> + Send + 'static> Handler<N, T>
    for F
{
}

/// The reply channel of a call. If this sender is dropped, the caller gets [`Lost::Unknown`].
type Reply<T> = oneshot::Sender<Result<T, Lost>>;

/// Sends one request and waits for the response. The request is sent on the first poll.
pub(crate) async fn call<N: Endpoint, T: Send + 'static>(
    port: &Port,
    callee: Callee,
    timeout: Duration,
    handler: impl Handler<N, T>,
) -> Result<T, Lost> {
    let ((reply, response), caller) = (oneshot::channel(), port.process.store());
    port.submit(move |cluster| cluster.send_rpc(caller, callee, timeout, handler, reply));
    match select(response, pin!(port.sleep(timeout))).await {
        Either::Left((Ok(result), _)) => result,
        _ => Err(Lost::Unknown),
    }
}

impl Cluster {
    fn send_rpc<N: Endpoint, T: Send + 'static>(
        &mut self,
        caller: Option<u64>,
        callee: Callee,
        timeout: Duration,
        handler: impl Handler<N, T>,
        reply: Reply<T>,
    ) {
        let own = caller.and_then(|from| self.control_of(from));
        let is_barred =
            matches!((callee, own), (Callee::Store(id), Some(own)) if !own.cluster().may_call(id));
        let store = match callee {
            Callee::Store(id) | Callee::Unproven(id)
                if is_barred || caller.is_some_and(|from| self.is_misaddressed(from, id)) =>
            {
                let delay = self.draw_time(CLIENT_LATENCY);
                return self.after(delay, move |_| drop(reply.send(Err(Lost::Unreachable))));
            }
            Callee::Store(id) | Callee::Unproven(id) | Callee::Listener(id) => id,
            Callee::SystemLeader => self.draw_system_leader(),
        };
        let Some(mut delay) = self.draw_latency(caller, Some(store)) else {
            return self.lose(caller, reply, timeout);
        };
        if let (None, Some((share, hold))) = (caller, self.options.held_requests)
            && self.rng.random_bool(share)
        {
            delay += self.draw_time(hold);
        }
        self.after(delay, move |cluster| {
            cluster.on_rpc(caller, store, timeout, handler, reply);
        });
    }

    fn on_rpc<N: Endpoint, T: Send + 'static>(
        &mut self,
        caller: Option<u64>,
        store: u64,
        timeout: Duration,
        handler: impl Handler<N, T>,
        mut reply: Reply<T>,
    ) {
        let now = self.now();
        self.trace
            .note(now, "rpc", [caller.unwrap_or(0), store, 0, 0]);
        let Some((node, port)) = N::find(self, store) else {
            return drop(reply.send(Err(Lost::Unreachable)));
        };
        let is_cancellable = self.rng.random_bool(CANCELLABLE);
        let process = port.process;
        let serve = async move {
            // Give the handler a shorter timeout than the caller has, so that the handler's timeout
            // error arrives while the caller is still waiting.
            let running = handler(node, port.now() + timeout * 9 / 10);
            let response = match is_cancellable {
                false => Some(running.await),
                true => match select(running, reply.cancellation()).await {
                    Either::Left((response, _)) => Some(response),
                    Either::Right(_) => None,
                },
            };
            port.submit(move |cluster| {
                let Some(response) = response else {
                    return cluster.on_call_cancelled();
                };
                match cluster.draw_latency(Some(store), caller) {
                    Some(delay) => cluster.after(delay, move |_| drop(reply.send(Ok(response)))),
                    None => cluster.lose(caller, reply, timeout),
                }
            });
        };
        self.spawn(process, Box::pin(serve));
    }

    fn lose<T: Send + 'static>(&mut self, caller: Option<u64>, reply: Reply<T>, timeout: Duration) {
        self.counters.lost_to_clients += u64::from(caller.is_none());
        let delay = match self.rng.random_bool(RESETS) {
            true => self.draw_time(RESET_DELAY),
            false => timeout.min(SILENCE_MAX),
        };
        self.after(delay, move |_| drop(reply));
    }

    /// Draws the latency of a message, or returns `None` if the message is lost. If `from` or `to`
    /// is `None`, that end is a client.
    pub(crate) fn draw_latency(&mut self, from: Option<u64>, to: Option<u64>) -> Option<Duration> {
        let Some((from, to)) = from.zip(to) else {
            let (lost_permille, stragglers_permille) = self.txn_network_faults();
            let share = |permille: u32| f64::from(permille) / 1000.0 * f64::from(!self.healed);
            let lost = self.options.client_loss.max(share(lost_permille));
            let straggles = share(stragglers_permille);
            let straggles = self.rng.random_bool(straggles);
            let delay = self.draw_time(if straggles { STRAGGLE } else { CLIENT_LATENCY });
            return (!self.rng.random_bool(lost)).then_some(delay);
        };
        if from == to {
            return Some(Duration::ZERO);
        }
        let transit =
            self.network
                .transmit(self.queue.now(), (from, to), CALL_BYTES, &mut self.rng);
        Some(transit + self.draw_jitter(from, to)?)
    }

    /// Like [`Self::draw_latency`], but without the time on a [`Link`](crate::Link).
    pub(crate) fn draw_jitter(&mut self, from: u64, to: u64) -> Option<Duration> {
        let is_lost =
            self.network.is_cut(from, to) || self.rng.random_bool(self.network.conditions().lost);
        (!is_lost).then(|| self.network.frame_delay(from, to, &mut self.rng))
    }

    /// Picks a random store that believes it leads region 1. A deposed leader that still considers
    /// itself the leader is as likely to be picked as the real leader.
    fn draw_system_leader(&mut self) -> u64 {
        let mut ids = self.store_ids();
        ids.retain(|id| {
            let entry = self.store(*id).entry(SYSTEM_REGION_ID);
            // Skip a store that is paused permanently, because clients would stop sending requests
            // to it. Such a store exists only in liveness runs.
            let is_abandoned = self.healed && self.now() < self.store(*id).paused_until;
            // A stuck store itself redirects clients.
            let redirects = self.healed
                && self.now() < self.store(*id).stalled_until
                && self
                    .control_of(*id)
                    .is_some_and(|own| own.leading().is_none());
            entry.is_some_and(|entry| entry.leads()) && !is_abandoned && !redirects
        });
        ids.choose(&mut self.rng).copied().unwrap_or(1)
    }
}
