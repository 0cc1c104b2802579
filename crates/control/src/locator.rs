//! Finds the leader of region 1 and forwards calls to it.
//!
//! A node with a peer of region 1 learns the leader from that peer. Any other node tries the other
//! stores in turn, and remembers which one responded as the leader. A forwarded call is marked with
//! a header. A node that is not the leader refuses such a call and names the leader that it knows,
//! so calls never loop.
//!
//! A known leader may since have failed or been deposed. [`Locator::confirmed_leader`] returns a
//! store that has just proved its leadership.
//!
//! Every call must complete before its caller times out, so each hop has its own deadline margin.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use slog::{Logger, info, warn};
use strata_proto::metapb::Region;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{AllocIdRequest, GetStoreRequest, RequestHeader};
use strata_raftstore::StoreHandle;
use strata_scheduler::{SYSTEM_REGION_ID, Settings, SystemState};
use strata_txn::GcOptions;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::leader::SchedulerLeader;
use crate::cluster::Cluster;
use crate::config::{Config, SchedulerConfig};
use crate::rpc::deadline::scheduler_time;
use crate::rpc::store_call::read_system;

/// Marks a call that one node forwards to another.
const FORWARDED: &str = "strata-forwarded";
/// The metadata key with which a refusal names the store that leads region 1.
const LEADER: &str = "strata-leader";
/// Pause between two attempts to reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Timeout for a store to prove its leadership. A healthy leader responds immediately, and a hung
/// one must not use up the time needed to try other stores.
const CONFIRM_TIME: Duration = Duration::from_millis(500);
/// How long GetMembers waits for a leader if the caller has set no deadline.
const MEMBERS_TIME: Duration = Duration::from_secs(3);
/// Maximum time that GetMembers waits for a leader, regardless of the caller's deadline.
const MEMBERS_TIME_MAX: Duration = Duration::from_secs(10);
/// How often to check which leader the local peer of region 1 knows.
const LEADER_POLL: Duration = Duration::from_millis(50);
/// Timeout for the first read of the replicated state in a term.
const LOAD_TIME: Duration = Duration::from_secs(2);

/// Tracks the leader of region 1, which may be this store or another.
pub(crate) struct Locator {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) store: StoreHandle,
    pub(crate) config: SchedulerConfig,
    gc: GcOptions,
    bootstrap: Vec<Region>,
    random_cluster_id: u64,
    logger: Logger,
    leading: watch::Sender<Option<Arc<SchedulerLeader>>>,
    /// Notified when this store's peer of region 1 may have won or lost leadership.
    wake: Arc<Notify>,
    /// The store that last responded as the leader of region 1. Used only if this store has no peer
    /// of region 1, or that peer may be stale.
    last_responder: Mutex<Option<u64>>,
    doubts_own_peer: AtomicBool,
    turn: AtomicUsize,
    stopping: watch::Receiver<bool>,
}

impl Locator {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        store: StoreHandle,
        config: &Config,
        (bootstrap, random_cluster_id): (Vec<Region>, u64),
        wake: Arc<Notify>,
        logger: Logger,
        stopping: watch::Receiver<bool>,
    ) -> Arc<Self> {
        Arc::new(Locator {
            cluster,
            store,
            config: config.scheduler.clone(),
            gc: GcOptions {
                life_time: config.gc.life_time,
            },
            bootstrap,
            random_cluster_id,
            logger,
            leading: watch::channel(None).0,
            wake,
            last_responder: Mutex::new(None),
            doubts_own_peer: AtomicBool::new(false),
            turn: AtomicUsize::new(0),
            stopping,
        })
    }

    /// Returns the scheduling settings.
    pub(crate) fn settings(&self) -> Settings {
        Settings {
            max_store_down_time: self.config.max_store_down_time,
            balance_delay: self.config.balance_delay,
            bootstrap_replicas: self
                .bootstrap
                .last()
                .map_or(1, |region| region.peers.len() as u32),
            random_cluster_id: self.random_cluster_id,
        }
    }

    /// Returns a receiver that becomes true when the node closes its streams.
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.clone()
    }

    /// Returns the scheduler's leader, if this store leads region 1 and has loaded its state.
    pub(crate) fn leading(&self) -> Option<Arc<SchedulerLeader>> {
        self.leading.borrow().clone()
    }

    /// Subscribes to changes of [`Locator::leading`].
    pub(crate) fn leading_changes(&self) -> watch::Receiver<Option<Arc<SchedulerLeader>>> {
        self.leading.subscribe()
    }

    /// Returns the store that leads region 1, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        match self.trusts_own_peer() {
            true => self.leader_by_own_peer(),
            false => *self.last_responder.lock(),
        }
    }

    fn leader_by_own_peer(&self) -> Option<u64> {
        self.store
            .leader_of(SYSTEM_REGION_ID)
            .map(|peer| peer.store_id)
    }

    fn trusts_own_peer(&self) -> bool {
        !self.doubts_own_peer.load(Ordering::Relaxed)
            && self.store.region_state(SYSTEM_REGION_ID).is_some()
    }

    /// Stops relying on the local peer of region 1 to name the leader. Called when no leader has
    /// been reached for a while, because region 1 may have moved without that peer's knowledge.
    pub(super) fn doubt_own_peer(&self) {
        self.doubts_own_peer.store(true, Ordering::Relaxed);
    }

    /// Returns the store to try next: the known leader, or else each other store in turn.
    fn candidate(&self) -> Option<u64> {
        self.leader().or_else(|| {
            let others = (!self.trusts_own_peer()).then(|| self.cluster.others())?;
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            others.get(turn.checked_rem(others.len())?).copied()
        })
    }

    /// Returns the deadline for a call with these headers.
    pub(crate) fn deadline(&self, metadata: &MetadataMap) -> Instant {
        let own = self.config.forward_time;
        Instant::now() + scheduler_time(metadata).map_or(own, |requested| own.min(requested))
    }

    /// Returns the deadline for a GetMembers call with these headers. It is long enough for an
    /// election, because published clients try each node only once and fail if none names a leader.
    /// They allow several seconds; the Rust client sets no deadline.
    pub(crate) fn members_deadline(&self, metadata: &MetadataMap) -> Instant {
        let time = scheduler_time(metadata).unwrap_or(MEMBERS_TIME);
        Instant::now() + time.min(MEMBERS_TIME_MAX)
    }

    /// Returns a store that has proved during this call that it leads region 1, waiting for an
    /// election if necessary. Returns `None` after `deadline`, or when this node stops.
    pub(crate) async fn confirmed_leader(&self, deadline: Instant) -> Option<u64> {
        let mut stopping = self.stopping();
        let find = async {
            loop {
                if let Ok(Some(leader)) = self.try_confirm_leader(deadline).await {
                    return Some(leader);
                }
                if Instant::now() >= deadline {
                    return None;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            found = find => found,
            _ = stopping.wait_for(|stopping| *stopping) => None,
        }
    }

    /// Confirms the current leader. Returns `None` if this store was the leader but cannot prove
    /// it, for example during a partition.
    async fn try_confirm_leader(&self, deadline: Instant) -> Result<Option<u64>, Status> {
        let own = self.cluster.store_id;
        self.with_leader(
            deadline,
            false,
            |scheduler| async move {
                let left = deadline.saturating_duration_since(Instant::now());
                let read = read_system(&scheduler.store, left.min(CONFIRM_TIME)).await;
                Ok(read.is_ok().then_some(own))
            },
            |leader, channel, time| async move {
                confirm(leader, channel, time).await?;
                Ok(Some(leader))
            },
        )
        .await
    }

    /// Allocates `count` consecutive unused IDs from region 1, and returns the first.
    ///
    /// # Errors
    /// No leader allocated them in time.
    pub(crate) async fn allocate_ids(&self, count: u32, deadline: Instant) -> Result<u64, Status> {
        self.with_leader(
            deadline,
            false,
            |scheduler| async move { scheduler.allocate_ids(count, deadline).await },
            |_, channel, time| async move {
                let message = AllocIdRequest {
                    header: Some(RequestHeader {
                        cluster_id: self.cluster.client_cluster_id(),
                        ..RequestHeader::default()
                    }),
                    count,
                };
                let response = PdClient::new(channel)
                    .alloc_id(forwarding(message, time))
                    .await;
                let response = response?.into_inner();
                // The response contains the last allocated ID.
                let first =
                    (response.id.checked_add(1)).and_then(|end| end.checked_sub(count.into()));
                first.ok_or_else(|| {
                    Status::internal(format!("{} cannot be the last of {count} IDs", response.id))
                })
            },
        )
        .await
    }

    /// Runs `local` if this store leads region 1, and otherwise `remote` with the leader's ID and
    /// channel. Retries until there is a response or the deadline passes. `remote` may be executed
    /// twice, because it is retried if another store becomes leader meanwhile.
    pub(crate) async fn with_leader<A, L, LF, R, RF>(
        &self,
        deadline: Instant,
        forwarded: bool,
        local: L,
        remote: R,
    ) -> Result<A, Status>
    where
        L: Fn(Arc<SchedulerLeader>) -> LF + Send,
        LF: Future<Output = Result<A, Status>> + Send,
        R: Fn(u64, Channel, Duration) -> RF + Send,
        RF: Future<Output = Result<A, Status>> + Send,
    {
        let mut changes = self.leading_changes();
        loop {
            if let Some(scheduler) = self.leading() {
                return local(scheduler).await;
            }
            let own = self.cluster.store_id;
            if forwarded && !self.trusts_own_peer() {
                return Err(not_leading(self.leader()));
            }
            match self.candidate().filter(|id| *id != own) {
                Some(leader) if forwarded => return Err(not_leading(Some(leader))),
                Some(leader) => {
                    if let Some(response) = self.call_store(leader, deadline, &remote).await {
                        return response;
                    }
                }
                None => {}
            }
            if Instant::now() >= deadline {
                return Err(not_leading(None));
            }
            let pause = tokio::time::sleep_until((Instant::now() + RETRY_PAUSE).min(deadline));
            tokio::select! {
                () = pause => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// Sends the call to one store. Returns `None` if the store is not the leader or is
    /// unreachable, in which case the caller should retry.
    async fn call_store<A, R, RF>(
        &self,
        leader: u64,
        deadline: Instant,
        remote: &R,
    ) -> Option<Result<A, Status>>
    where
        R: Fn(u64, Channel, Duration) -> RF + Send,
        RF: Future<Output = Result<A, Status>> + Send,
    {
        let Some(channel) = self
            .cluster
            .channel(leader)
            .filter(|_| self.cluster.is_at_its_address(leader))
        else {
            *self.last_responder.lock() = None;
            return None;
        };
        let time = deadline.saturating_duration_since(Instant::now());
        let result = tokio::select! {
            result = timeout(time, remote(leader, channel, time)) => result,
            () = self.wait_for_other_leader(leader) => return None,
        };
        match result {
            Ok(Ok(response)) => {
                *self.last_responder.lock() = Some(leader);
                Some(Ok(response))
            }
            Ok(Err(status)) if is_final_response(status.code()) => Some(Err(status)),
            Ok(Err(status)) => {
                // Ignore a hint that names an unknown store or this store, because it would be
                // retried forever.
                let named = leader_named_by(status.metadata());
                let named = named.filter(|id| self.cluster.others().contains(id));
                *self.last_responder.lock() = named;
                None
            }
            Err(_) => {
                *self.last_responder.lock() = None;
                None
            }
        }
    }

    /// Waits until this node learns of a leader other than `leader`. Used to abandon a call to a
    /// former leader that hangs.
    async fn wait_for_other_leader(&self, leader: u64) {
        loop {
            tokio::time::sleep(LEADER_POLL).await;
            if self.leader().is_some_and(|known| known != leader) {
                return;
            }
        }
    }

    /// Tracks the leadership of the local peer of region 1 until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut stopping = self.stopping();
        let mut last_leader = None;
        while !*stopping.borrow() {
            let by_own_peer = self.leader_by_own_peer();
            // Trust the local peer again if it names a new leader, which a stale peer never does,
            // or the store that last responded as the leader.
            let has_changed = std::mem::replace(&mut last_leader, by_own_peer) != by_own_peer;
            if by_own_peer.is_some() && (has_changed || by_own_peer == *self.last_responder.lock())
                || self.leading().is_some()
            {
                self.doubts_own_peer.store(false, Ordering::Relaxed);
            }
            self.follow().await;
            if let Some(scheduler) = self.leading() {
                scheduler.tick(&self.settings());
            }
            tokio::select! {
                () = tokio::time::sleep(LEADER_POLL) => {}
                () = self.wake.notified() => {}
                _ = stopping.changed() => {}
            }
        }
        self.leading.send_replace(None);
    }

    /// Loads the scheduler's state when this store becomes leader, and drops it when the term ends.
    async fn follow(&self) {
        let term = self
            .store
            .region_state(SYSTEM_REGION_ID)
            .filter(|state| {
                state
                    .leader
                    .as_ref()
                    .is_some_and(|leader| leader.store_id == self.cluster.store_id)
            })
            .map(|state| state.term);
        let held = self.leading().map(|scheduler| scheduler.term);
        if term == held {
            return;
        }
        if held.is_some() {
            info!(self.logger, "no longer the scheduler's leader"; "term" => held);
            self.leading.send_replace(None);
        }
        let Some(term) = term else {
            return;
        };
        let Ok(view) = read_system(&self.store, LOAD_TIME).await else {
            return;
        };
        match SystemState::load(&*view, &self.bootstrap) {
            Ok(system) => {
                info!(self.logger, "the scheduler's leader"; "term" => term);
                let scheduler = SchedulerLeader::new(
                    term,
                    self.store.clone(),
                    self.cluster.clone(),
                    (self.config.clone(), self.gc),
                    self.logger.clone(),
                    system,
                );
                self.leading.send_replace(Some(Arc::new(scheduler)));
            }
            Err(error) => {
                warn!(self.logger, "cannot read the scheduler's state"; "reason" => %error);
            }
        }
    }
}

/// Returns whether `code` is the leader's own response. Other codes mean that the store was
/// unreachable or is not the leader.
fn is_final_response(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::Unimplemented
            | Code::ResourceExhausted
            | Code::Aborted
    )
}

/// Returns the error for a node that does not lead region 1. Clients match on "is not leader" and
/// then try another node.
pub(crate) fn not_leading(leader: Option<u64>) -> Status {
    let mut status = Status::unavailable(match leader {
        Some(leader) => format!("this node is not leader of the scheduler, store {leader} is"),
        None => "this node is not leader of the scheduler, and the leader is unknown; try again"
            .to_owned(),
    });
    if let Some(leader) = leader {
        status
            .metadata_mut()
            .insert(LEADER, MetadataValue::from(leader));
    }
    status
}

fn leader_named_by(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(LEADER)?.to_str().ok()?.parse().ok()
}

/// Returns whether another node forwarded the call.
pub(crate) fn is_forwarded(metadata: &MetadataMap) -> bool {
    metadata.contains_key(FORWARDED)
}

/// Checks that the store `leader` leads region 1, by sending it a call marked as forwarded, which
/// only the leader accepts.
pub(crate) async fn confirm(leader: u64, channel: Channel, time: Duration) -> Result<(), Status> {
    let time = time.min(CONFIRM_TIME);
    let message = GetStoreRequest {
        store_id: leader,
        ..Default::default()
    };
    let mut client = PdClient::new(channel);
    match timeout(time, client.get_store(forwarding(message, time))).await {
        Ok(response) => response.map(|_| ()),
        Err(_) => Err(Status::unavailable("the store is not responding")),
    }
}

/// Builds a request that is marked as forwarded and has a timeout.
pub(crate) fn forwarding<T>(message: T, time: Duration) -> Request<T> {
    let mut request = marked(message);
    request.set_timeout(time);
    request
}

/// Builds a request that is marked as forwarded but has no timeout, for long-lived streams.
pub(crate) fn marked<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(FORWARDED, MetadataValue::from_static("1"));
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_leader_error_names_the_known_leader() {
        assert_eq!(leader_named_by(not_leading(Some(3)).metadata()), Some(3));
        assert_eq!(leader_named_by(not_leading(None).metadata()), None);
        assert_eq!(not_leading(None).code(), Code::Unavailable);
        for refusal in [not_leading(None), not_leading(Some(3))] {
            let message = refusal.message();
            assert!(message.contains("is not leader"), "{message}");
        }
    }

    #[test]
    fn forwarded_calls_carry_a_marker_and_a_timeout() {
        let request = forwarding((), Duration::from_millis(600));
        assert!(is_forwarded(request.metadata()));
        assert_eq!(
            crate::rpc::deadline::grpc_timeout(request.metadata()),
            Some(Duration::from_millis(600))
        );
        assert!(!is_forwarded(&MetadataMap::new()));
    }
}
