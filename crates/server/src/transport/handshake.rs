//! The handshake between two stores: what each side sends and checks.
//!
//! A handshake must name this cluster and this store, and come from a member with its known
//! incarnation. The sender must also have the same election timeout and support the cluster level.
//! Otherwise the stream is refused, and both sides log the reason. The response is sent only after
//! the sender's incarnation has been synced locally.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use slog::{Logger, warn};
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{ClusterDecisions, StoreHello, StoreReply};
use strata_raftstore::KNOWN_LEVEL;
use strata_scheduler::find_record;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::incarnations::IncarnationError;
use super::{Admission, Incarnations, RaftTransport};
use crate::cluster::wall_clocks::wall_clock_ms;
use crate::cluster::{Cluster, ConnectError};
use crate::config::TransportConfig;

/// Maximum size of a handshake or its response, most of which is the store list.
pub(super) const HANDSHAKE_BYTES_MAX: usize = 1 << 20;

/// Why a stream could not be opened or was lost.
pub(super) enum Lost {
    /// Nothing listens at the store's address.
    Refused(String),
    /// The remote store rejected this store.
    Rejected(String),
    /// This store rejected the remote store.
    Unwanted(String),
    /// Any other failure.
    Broken(String),
}

impl Lost {
    pub(super) fn reason(&self) -> &str {
        match self {
            Lost::Refused(reason)
            | Lost::Rejected(reason)
            | Lost::Unwanted(reason)
            | Lost::Broken(reason) => reason,
        }
    }
}

/// Connects to a store.
pub(super) async fn connect(
    cluster: &Cluster,
    config: &TransportConfig,
    store_id: u64,
) -> Result<Channel, Lost> {
    let address = cluster.address(store_id).unwrap_or_default();
    timeout(config.handshake_time, cluster.connect(&address))
        .await
        .map_err(|_| Lost::Broken("connection timed out".to_owned()))?
        .map_err(|error| match error {
            ConnectError::InvalidAddress => {
                Lost::Broken(format!("{address} is not a valid address"))
            }
            ConnectError::Failed(error) => not_connected(&error),
        })
}

/// Builds this store's handshake for another store.
pub(super) fn hello(cluster: &Cluster, to_store_id: u64) -> StoreHello {
    StoreHello {
        cluster_id: cluster.cluster_id,
        store_id: cluster.store_id,
        incarnation: cluster.incarnation,
        to_store_id,
        address: cluster.address(cluster.store_id).unwrap_or_default(),
        keepalive_ms: 0,
        election_timeout_us: cluster.election_timeout.as_micros() as u64,
        wall_ms: wall_clock_ms(),
        level: KNOWN_LEVEL,
        decisions: Some((*cluster.decisions().known()).clone()),
    }
}

/// Verifies the identity of the responding store, and counts its response towards this store's
/// admission.
pub(super) async fn accept_reply(
    cluster: Arc<Cluster>,
    incarnations: Arc<Incarnations>,
    admission: Arc<Admission>,
    store_id: u64,
    reply: StoreReply,
) -> Result<(), Lost> {
    if reply.store_id != store_id {
        return Err(Lost::Rejected(format!(
            "store {} responded at the address of store {store_id}",
            reply.store_id
        )));
    }
    if let Some(refusal) = cluster.refusal(store_id, reply.level) {
        return Err(Lost::Unwanted(refusal));
    }
    // Use a blocking thread, because these steps sync to disk.
    tokio::task::spawn_blocking(move || {
        let remote = reply.decisions.unwrap_or_default();
        meet(
            &cluster,
            &incarnations,
            (store_id, reply.incarnation),
            &remote,
        )?;
        admission.on_recorded_by(store_id).map_err(Lost::Broken)
    })
    .await
    .unwrap_or_else(|_| {
        Err(Lost::Broken(
            "cannot verify the handshake response".to_owned(),
        ))
    })
}

/// Applies the decisions that came with a refused handshake, but only if they list this store's
/// incarnation. The store ID alone proves nothing, because clusters that were bootstrapped with the
/// same flags have the same cluster ID.
pub(super) async fn accept_removal(cluster: Arc<Cluster>, remote: ClusterDecisions) {
    let record = (remote.stores.as_ref()).and_then(|list| find_record(list, cluster.store_id));
    if record.is_some_and(|(_, record)| record.incarnation == cluster.incarnation) {
        // If this fails, the next refusal carries the decisions again.
        let _ = tokio::task::spawn_blocking(move || cluster.merge(&remote)).await;
    }
}

/// Checks another store's incarnation, and merges its decisions. Blocks while either is synced.
fn meet(
    cluster: &Cluster,
    incarnations: &Incarnations,
    (store_id, found): (u64, u64),
    remote: &ClusterDecisions,
) -> Result<(), Lost> {
    let check = || {
        let checked = match cluster.listed_incarnation(store_id) {
            Some(known) if known == found => Ok(()),
            Some(known) => Err(IncarnationError::Differs {
                store_id,
                known,
                found,
            }),
            None => incarnations.meet(store_id, found),
        };
        checked.map_err(|error| Lost::Rejected(error.to_string()))
    };
    // Check a known store's incarnation before trusting its decisions. A store that has just joined
    // is checked only after the merge, because its store list is what proves its membership.
    let known = cluster.decisions().known();
    let is_joining = known
        .stores
        .as_ref()
        .and_then(|list| find_record(list, store_id))
        .is_some_and(|(store, _)| store.node_state() == NodeState::Preparing);
    if cluster.is_member(store_id) && !is_joining {
        check()?;
    }
    cluster.merge(remote).map_err(Lost::Unwanted)?;
    match cluster.is_member(store_id) {
        true => check(),
        false => Err(Lost::Unwanted(format!(
            "store {store_id} is not a peer in this cluster"
        ))),
    }
}

pub(super) fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn not_connected(error: &tonic::transport::Error) -> Lost {
    let mut reason = error.to_string();
    let mut source = std::error::Error::source(error);
    let mut refused = false;
    while let Some(cause) = source {
        reason = cause.to_string();
        if let Some(io) = cause.downcast_ref::<std::io::Error>() {
            refused |= io.kind() == std::io::ErrorKind::ConnectionRefused;
        }
        source = cause.source();
    }
    let reason = one_line(&reason);
    if refused {
        Lost::Refused(reason)
    } else {
        Lost::Broken(reason)
    }
}

/// Checks the handshakes of other stores.
#[derive(Clone)]
pub(crate) struct HandshakeAcceptor {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) incarnations: Arc<Incarnations>,
    pub(crate) transport: Arc<RaftTransport>,
    pub(crate) logger: Logger,
    pub(crate) refusals: Arc<Refusals>,
}

impl HandshakeAcceptor {
    /// Accepts a handshake, syncing the sender's incarnation and recording its address. Returns the
    /// response.
    pub(super) async fn accept(&self, hello: &StoreHello) -> Result<StoreReply, Status> {
        match self.check(hello.clone()).await {
            Ok(()) => self.refusals.forget(hello.store_id),
            Err(status) => {
                if self.refusals.is_new(hello.store_id, status.message()) {
                    warn!(self.logger, "rejected a store";
                        "peer_store" => hello.store_id, "address" => &hello.address,
                        "reason" => status.message());
                }
                return Err(status);
            }
        }
        self.cluster.set_address(hello.store_id, &hello.address);
        // The sender is alive, so try to connect back to it now.
        self.transport.poke(hello.store_id);
        Ok(StoreReply {
            store_id: self.cluster.store_id,
            incarnation: self.cluster.incarnation,
            refusal: String::new(),
            wall_ms: wall_clock_ms(),
            level: KNOWN_LEVEL,
            decisions: Some((*self.cluster.decisions().known()).clone()),
        })
    }

    /// Returns the cluster's decisions if the sender is a removed store, so that the refusal can
    /// carry them. No store connects to a removed store, so one that was down during its removal
    /// has no other way to learn of it.
    pub(super) fn removal_of(&self, hello: &StoreHello) -> Option<ClusterDecisions> {
        let known = self.cluster.decisions().known();
        (hello.cluster_id == self.cluster.cluster_id && known.left_out.contains(&hello.store_id))
            .then(|| (*known).clone())
    }

    async fn check(&self, hello: StoreHello) -> Result<(), Status> {
        check_hello(&self.cluster, &hello).map_err(Status::failed_precondition)?;
        let (cluster, incarnations) = (self.cluster.clone(), self.incarnations.clone());
        let meet = move || {
            let remote = hello.decisions.unwrap_or_default();
            let met = meet(
                &cluster,
                &incarnations,
                (hello.store_id, hello.incarnation),
                &remote,
            );
            met.map_err(|lost| lost.reason().to_owned())
        };
        tokio::task::spawn_blocking(meet)
            .await
            .map_err(|_| Status::internal("cannot verify the handshake"))?
            .map_err(Status::failed_precondition)
    }
}

/// The last logged refusal for each store. Refused stores retry every second, so repeats are not
/// logged.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<u64, String>>);

impl Refusals {
    /// Maximum number of stores remembered, because a foreign store may claim any ID.
    const STORES_MAX: usize = 64;

    /// Records a refusal, and returns whether its reason differs from the store's previous one.
    fn is_new(&self, store_id: u64, reason: &str) -> bool {
        let mut logged = self.0.lock();
        if logged.get(&store_id).is_some_and(|known| known == reason) {
            return false;
        }
        if logged.len() >= Self::STORES_MAX {
            logged.clear();
        }
        logged.insert(store_id, reason.to_owned());
        true
    }

    fn forget(&self, store_id: u64) {
        self.0.lock().remove(&store_id);
    }
}

/// Refuses a handshake that is from another cluster or for another store, or whose sender has a
/// different election timeout, which would make leader leases unsafe.
fn check_hello(cluster: &Cluster, hello: &StoreHello) -> Result<(), String> {
    if hello.cluster_id != cluster.cluster_id {
        return Err(format!(
            "store {} belongs to cluster {:016x}, but this is store {} of cluster {:016x}; check \
             --cluster-token and --initial-cluster",
            hello.store_id, hello.cluster_id, cluster.store_id, cluster.cluster_id
        ));
    }
    if hello.to_store_id != cluster.store_id {
        return Err(format!(
            "store {} expected store {} at the address of store {}; check --initial-cluster",
            hello.store_id, hello.to_store_id, cluster.store_id
        ));
    }
    if let Some(refusal) = cluster.refusal(hello.store_id, hello.level) {
        return Err(refusal);
    }
    let list = hello
        .decisions
        .as_ref()
        .and_then(|remote| remote.stores.as_ref());
    let may_have_joined = list.is_some_and(|list| find_record(list, hello.store_id).is_some());
    if hello.store_id == cluster.store_id || !(cluster.is_member(hello.store_id) || may_have_joined)
    {
        return Err(format!(
            "store {} is not a peer in this cluster",
            hello.store_id
        ));
    }
    check_election_timeout(
        cluster,
        &format!("store {}", hello.store_id),
        hello.election_timeout_us,
    )
}

/// Checks that another store has the same election timeout, which leases rely on.
pub(crate) fn check_election_timeout(
    cluster: &Cluster,
    who: &str,
    timeout_us: u64,
) -> Result<(), String> {
    let own_us = cluster.election_timeout.as_micros() as u64;
    if timeout_us != own_us {
        return Err(format!(
            "{who} has an election timeout of {} ms, but store {} has {} ms; reads may be stale \
             unless raft.tick-interval times raft.election-ticks is the same on all nodes",
            timeout_us as f64 / 1000.0,
            cluster.store_id,
            own_us as f64 / 1000.0
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn hello() -> StoreHello {
        StoreHello {
            cluster_id: 9,
            store_id: 2,
            incarnation: 7,
            to_store_id: 1,
            address: "b:1".to_owned(),
            keepalive_ms: 0,
            election_timeout_us: 400_000,
            wall_ms: 0,
            level: KNOWN_LEVEL,
            decisions: None,
        }
    }

    #[test]
    fn bad_input_handshake_with_wrong_cluster_store_or_level() {
        let addresses = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        let cluster = Cluster::new(9, 1, 7, 0, addresses, &Config::default());
        check_hello(&cluster, &hello()).unwrap();
        let refused = |change: &dyn Fn(&mut StoreHello)| {
            let mut hello = hello();
            change(&mut hello);
            check_hello(&cluster, &hello).unwrap_err()
        };
        assert!(refused(&|h| h.cluster_id = 8).contains("--cluster-token"));
        assert!(refused(&|h| h.to_store_id = 3).contains("--initial-cluster"));
        assert!(refused(&|h| h.store_id = 1).contains("not a peer"));
        assert!(refused(&|h| h.store_id = 5).contains("not a peer"));
        let remote = ClusterDecisions {
            level: KNOWN_LEVEL,
            left_out: vec![3],
            in_use: 0,
            ..ClusterDecisions::default()
        };
        cluster.merge(&remote).unwrap();
        check_hello(&cluster, &hello()).unwrap();
        assert!(refused(&|h| h.level = 0).contains("level 0"));
        assert!(refused(&|h| h.store_id = 3).contains("store forget"));
    }

    /// Election timeouts must match, because a leader's lease relies on how long the other stores
    /// refuse to vote.
    #[test]
    fn bad_input_store_with_another_election_timeout() {
        let addresses = BTreeMap::from([(1, "a:1".to_owned()), (2, "b:1".to_owned())]);
        let cluster = Cluster::new(9, 1, 7, 0, addresses, &Config::default());
        for other_us in [0, 200_000, 399_999, 400_001, u64::MAX] {
            let hello = StoreHello {
                election_timeout_us: other_us,
                ..hello()
            };
            let line = check_hello(&cluster, &hello).unwrap_err();
            assert!(line.contains("raft.election-ticks"), "{line}");
            assert_eq!(line.lines().count(), 1, "{line}");
        }
        // This store's own handshake carries the timeout that the check expects.
        assert_eq!(super::hello(&cluster, 2).election_timeout_us, 400_000);
    }

    #[test]
    fn a_refusal_is_logged_once_for_each_reason() {
        let refusals = Refusals::default();
        assert!(refusals.is_new(2, "a"));
        assert!(!refusals.is_new(2, "a"));
        assert!(refusals.is_new(3, "a"));
        assert!(refusals.is_new(2, "b"));
        refusals.forget(2);
        assert!(refusals.is_new(2, "b"));
        for foreign_id in 100..1000 {
            assert!(refusals.is_new(foreign_id, "a"));
        }
        assert!(refusals.0.lock().len() <= Refusals::STORES_MAX);
    }
}
