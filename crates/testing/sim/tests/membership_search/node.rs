//! One node: a data directory, a command line, and the production membership code while it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, poll_fn, ready};
use parking_lot::Mutex;
use strata_control::membership::{Cluster, Dialer, Process};
use strata_control::{Call, CallError, Caller, Clock, Reply};
use strata_proto::metapb::Store;
use strata_proto::stratapb::*;
use strata_raftstore::KNOWN_LEVEL;
use strata_storage::bootstrap::read_ident;
use strata_storage::{Engines, MemEngine};

pub const TICK: Duration = Duration::from_secs(1);

/// The simulated network: the current time, and the process that listens at each address. Calls
/// take no time.
#[derive(Default)]
pub struct Network {
    pub now: Duration,
    pub listeners: BTreeMap<String, Arc<Cluster>>,
    pub isolated: BTreeSet<String>,
    /// The boot numbers of the processes that have had a response to a report from their scheduler.
    pub served: BTreeSet<u64>,
    /// The processes that run on a reverted data directory, by boot number. The value is the
    /// history of the cluster copy that was made at the same moment as that directory.
    reverted: BTreeMap<u64, usize>,
    boots: u64,
}

/// The network as seen from one address.
#[derive(Clone)]
pub struct Port {
    pub network: Arc<Mutex<Network>>,
    pub address: String,
}

impl Port {
    pub fn reach(&self, address: &str) -> Option<Arc<Cluster>> {
        let network = self.network.lock();
        let is_cut = network.isolated.contains(address) != network.isolated.contains(&self.address);
        network.listeners.get(address).filter(|_| !is_cut).cloned()
    }

    fn query(&self, address: &str, request: &JoinRequest) -> Result<JoinResponse, CallError> {
        let found = self.reach(address).map(|other| other.on_restart(request));
        found.ok_or(CallError::Unreachable(String::new()))
    }
}

impl Clock for Port {
    fn now(&self) -> Duration {
        self.network.lock().now
    }

    /// Waits until the simulated time `at`. The future registers no waker, because the test polls
    /// it at every tick anyway.
    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        poll_fn(move |_| {
            if self.now() < at {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .boxed()
    }
}

impl Caller for Port {
    fn call(&self, id: u64, call: Call, _: Duration) -> BoxFuture<'_, Result<Reply, CallError>> {
        let Call::Join(request) = call else {
            panic!("a handshake sends {call:?}");
        };
        let address = self.reach(&self.address).unwrap().address(id);
        ready(
            self.query(&address.unwrap_or_default(), &request)
                .map(Reply::Join),
        )
        .boxed()
    }
}

impl Dialer for Port {
    fn join(
        &self,
        at: &str,
        request: JoinRequest,
    ) -> BoxFuture<'_, Result<JoinResponse, CallError>> {
        ready(self.query(at, &request)).boxed()
    }

    fn replace_store(
        &self,
        _: &str,
        request: ReplaceStoreRequest,
    ) -> BoxFuture<'_, Result<ReplaceStoreResponse, CallError>> {
        panic!("discovery sends {request:?}")
    }
}

pub struct Running {
    pub cluster: Arc<Cluster>,
    discovery: BoxFuture<'static, ()>,
    /// This node's failed handshakes. The key is the store ID that it expected and the address that
    /// it dialed. The value is the boot number of the process that it last found there.
    pub refusals: BTreeMap<(u64, String), u64>,
    pub next_report: Duration,
    /// The processes to which this one has had a stream.
    pub met: BTreeSet<u64>,
    /// The processes that this one has dialed, each with the store ID that it expected.
    pub dialed: BTreeMap<u64, u64>,
}

pub struct Node {
    /// The index of the history that the directory really belongs to.
    pub history: usize,
    pub id: u64,
    pub dir: Engines<MemEngine>,
    /// `older` is an earlier copy of `dir`, to which the node can be reverted. It was made together
    /// with a copy of the cluster, whose history is `copied_with`. `is_reverted` says whether the
    /// node has been reverted.
    pub older: Option<Engines<MemEngine>>,
    pub copied_with: Option<usize>,
    pub is_reverted: bool,
    pub port: Port,
    /// The flags `--initial-cluster`, `--join` and `--vouch`.
    pub initial: BTreeMap<u64, String>,
    pub join: Vec<String>,
    pub vouch: Vec<String>,
    pub running: Option<Running>,
}

impl Node {
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        Some(&self.running.as_ref()?.cluster)
    }

    pub fn store(&self) -> Store {
        let mut store = Store {
            id: self.id,
            address: self.port.address.clone(),
            ..Store::default()
        };
        strata_scheduler::set_level(&mut store, KNOWN_LEVEL);
        store
    }

    pub fn copy_dir(&self) -> Engines<MemEngine> {
        Engines::new(self.dir.kv.copy(), self.dir.raft.copy())
    }

    /// Starts the node. Returns false if its address is in use.
    pub fn start(&mut self) -> bool {
        let (port, mut network) = (self.port.clone(), self.port.network.lock());
        if network.listeners.contains_key(&port.address) {
            return false;
        }
        network.boots += 1;
        let process = Process {
            store: self.store(),
            election_timeout: TICK,
            boot: network.boots,
            vouched: self.vouch.clone(),
        };
        let (ident, dir) = (read_ident(&self.dir).unwrap().unwrap(), self.dir.clone());
        let cluster =
            Arc::new(Cluster::load(ident, process, self.initial.clone(), Box::new(dir)).unwrap());
        network
            .listeners
            .insert(port.address.clone(), cluster.clone());
        if let Some(history) = self.copied_with.filter(|_| self.is_reverted) {
            network.reverted.insert(cluster.boot(), history);
        }
        let mut seeds = Vec::from_iter(self.initial.values().chain(&self.join).cloned());
        seeds.retain(|seed| *seed != port.address);
        self.running = Some(Running {
            cluster: cluster.clone(),
            discovery: async move { cluster.discover(&port, &seeds, TICK).await }.boxed(),
            refusals: BTreeMap::new(),
            next_report: Duration::ZERO,
            met: BTreeSet::new(),
            dialed: BTreeMap::new(),
        });
        true
    }

    pub fn stop(&mut self) {
        if self.running.take().is_some() {
            self.port
                .network
                .lock()
                .listeners
                .remove(&self.port.address);
        }
    }

    /// Does what the transport does: closes the streams that have failed, and tries to open the missing ones.
    pub fn connect(&mut self) {
        let Some(running) = &mut self.running else {
            return;
        };
        (&mut running.discovery).now_or_never();
        let (own, mut missing) = (&running.cluster, running.cluster.others());
        for link in own.connected() {
            let is_open = self.port.reach(&link.address).is_some_and(|other| {
                other.boot() == link.boot
                    && own
                        .stream_refusal(link.store_id, KNOWN_LEVEL, link.boot)
                        .is_none()
                    && other
                        .stream_refusal(self.id, KNOWN_LEVEL, own.boot())
                        .is_none()
            });
            match is_open {
                true => missing.retain(|id| *id != link.store_id),
                false => own.close_link(link.store_id),
            }
        }
        for id in missing {
            let address = own.next_address(id).unwrap_or_default();
            let Some(other) = self.port.reach(&address) else {
                continue;
            };
            let far = Port {
                address: address.clone(),
                ..self.port.clone()
            };
            let is_known = own.address(id).as_ref() == Some(&address);
            // A failed handshake is recorded, so that the rules can check that this node stops
            // using the address. One case is exempt. This node was removed, so real members refuse
            // it too. And the other node was reverted to the very directory from which this node's
            // cluster was copied, so it cannot be distinguished from a member.
            let may_be_home = own.is_removed()
                && other.reverted().is_none()
                && self.port.network.lock().reverted.get(&other.boot()) == Some(&self.history);
            running.dialed.insert(other.boot(), id);
            let handshake = shake_hands((own, &self.port), (&other, &far), id);
            if handshake.now_or_never().unwrap() {
                running.met.insert(other.boot());
            } else if is_known && !may_be_home {
                running.refusals.insert((id, address), other.boot());
            }
        }
    }

    /// Raises the store's step counter if the store has done work, as `store::runs` does in a real
    /// node. Then sends the connected nodes a pulse, by which they witness its latest step.
    pub fn work(&self, is_busy: bool) {
        let Some(own) = self.cluster() else { return };
        let links = own.connected();
        let has_news = (is_busy || !own.has_advanced()) && !links.is_empty();
        own.save_runs(has_news || own.latest_run().is_none())
            .unwrap();
        let pulse = Pulse {
            boot: own.boot(),
            run: own.latest_run(),
            ..Pulse::default()
        };
        for other in links
            .iter()
            .filter_map(|link| self.port.reach(&link.address))
        {
            other.witness_pulse(self.id, &pulse);
        }
    }
}

async fn shake_hands(
    (own, near): (&Cluster, &Port),
    (other, far): (&Cluster, &Port),
    id: u64,
) -> bool {
    let hello = own.hello(id, 0);
    let reply = other.on_hello(&hello, &other.inquire_hello(far, &hello, TICK).await, 0);
    // A node of release 0.8.0 must find the same cause in the words.
    let read =
        (!reply.refusal.is_empty()).then(|| strata_control::old_words::cause(&reply.refusal));
    assert_eq!(reply.cause, read, "{}", reply.refusal);
    let heard = own.inquire_reply(near, (&far.address, &reply), TICK).await;
    own.open_link(id, &far.address, &reply, &heard).is_ok()
}
