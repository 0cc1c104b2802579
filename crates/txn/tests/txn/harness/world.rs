//! The fake environment of the services: regions, one engine for all replicas, region 1 and the
//! clock.
//!
//! The fake provides the guarantees of `strata_raftstore::Changes`. Changes are proposed only in
//! the term of their snapshot, and only before their deadline. They are applied only if the
//! region's epoch version is unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, ready, select};
use parking_lot::Mutex;
use prost::Message;
use strata_access::Grants;
use strata_keys::{Space, memcomparable, range_contains};
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::stratapb::coordinate_request::Body;
use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{
    AccessPolicy, CoordinateResponse, Erasure, GcState, UpdateGc, Version1Use,
};
use strata_raftstore::{
    Changes, CommandOutcome, Error, KNOWN_LEVEL, ReadClass, ReadJob, RegionResponse,
    RegionSnapshot, ReplyFn, RequestBody, RequestHeader, family_cf,
};
use strata_storage::{Durability, Engine, EngineKind, MemEngine, WriteBatch, keys};
use strata_txn::{
    Call, ClusterView, Coordinator, GcOptions, Host, LedRegions, Refusal, Request, Response,
    SystemHost, Timestamp, TxnService,
};

use super::view::{CountingView, Work};

/// A point at which a test can pause work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// Before a snapshot is taken.
    Snapshot,
    /// Before a reader thread runs a job.
    Job,
    /// After changes are proposed, before they are applied.
    Apply,
    /// After region 1 has allocated a timestamp, before the store receives the response.
    Sync,
    /// After region 1 has handled the report of a lock wait, before the store receives the
    /// response.
    Detection,
    /// After region 1 has recorded an erasure, before the store receives the response.
    Erasure,
}

/// The term of a new region's first leader.
const FIRST_TERM: u64 = strata_storage::bootstrap::BOOTSTRAP_TERM + 1;

/// The leader replica of a region.
pub struct Replica {
    pub region: Region,
    pub store_id: u64,
    pub term: u64,
}

impl Replica {
    pub fn leader(&self) -> Peer {
        Peer {
            store_id: self.store_id,
            ..Peer::default()
        }
    }
}

#[derive(Default)]
pub struct State {
    pub now: Duration,
    /// The decided cluster level and the one in use, unless both are the newest.
    pub levels: Option<(u64, u64)>,
    /// The regions in key order.
    pub regions: Vec<Replica>,
    pub v1_use: Version1Use,
    pub raw_v1_bytes: u64,
    pub policy: Arc<AccessPolicy>,
    /// How often a store has asked to make API v1 transactional.
    pub v1_requests: usize,
    /// If set, reads on the calling thread fail with `NotCached`.
    pub is_cold: bool,
    pub region_1_is_down: bool,
    /// If set, no majority confirms a leader, so that only tentative snapshots succeed.
    pub is_cut_off: bool,
    pub gc: GcState,
    pub erasures: Vec<Erasure>,
    /// The last timestamp that region 1 has allocated.
    pub last_ts: u64,
    /// All proposals so far, with their regions.
    pub proposals: Vec<(u64, Changes)>,
    pub snapshots: usize,
    pub jobs: usize,
    pub syncs: usize,
    /// The numbers of `BeginWait` and `EndWait` reports.
    pub waits: (usize, usize),
    pub(super) closed: Vec<Gate>,
    pub(super) parked: Vec<(Gate, ReadJob)>,
    pub(super) services: Vec<Arc<TxnService>>,
    timers: BTreeMap<(Duration, u64), oneshot::Sender<()>>,
    last_timer: u64,
    /// For each store, the list that `led_regions` last returned.
    listed: BTreeMap<u64, LedRegions>,
}

impl State {
    pub(super) fn position(&self, boundary: &[u8]) -> usize {
        let holds = |Replica { region, .. }: &Replica| {
            range_contains(&region.start_key, &region.end_key, boundary)
        };
        self.regions
            .iter()
            .position(holds)
            .expect("regions cover all keys")
    }

    /// Splits at `key`. The new region gets the right half.
    pub(super) fn split(&mut self, key: &[u8]) {
        let boundary = Bytes::from(memcomparable::encode(key));
        let (place, id) = (self.position(&boundary), self.next_region_id());
        let left = &mut self.regions[place];
        left.region.region_epoch.as_mut().unwrap().version += 1;
        let region = Region {
            id,
            start_key: boundary.clone(),
            ..left.region.clone()
        };
        left.region.end_key = boundary;
        let right = Replica {
            region,
            term: FIRST_TERM,
            ..*left
        };
        self.regions.insert(place + 1, right);
    }

    fn next_region_id(&self) -> u64 {
        let ids = self.regions.iter().map(|replica| replica.region.id);
        ids.max().unwrap() + 1
    }

    /// Merges the region that contains `key` into its right neighbour. The neighbour keeps its
    /// leader.
    pub(super) fn merge(&mut self, key: &[u8]) {
        let place = self.position(&memcomparable::encode(key));
        let source = self.regions.remove(place).region;
        let target = &mut self.regions[place].region;
        let epoch = target.region_epoch.as_mut().unwrap();
        epoch.version = epoch.version.max(source.region_epoch.unwrap().version) + 1;
        target.start_key = source.start_key;
    }

    pub(super) fn elect(&mut self, key: &[u8], store_id: u64) {
        let place = self.position(&memcomparable::encode(key));
        self.regions[place].store_id = store_id;
        self.regions[place].term += 1;
    }

    /// Returns the region that a request addresses. Fails unless this store leads the region and
    /// the request's epoch matches.
    fn addressed(&self, store_id: u64, header: &RequestHeader) -> Result<&Replica, Error> {
        let region_id = header.region_id;
        let replica = self
            .regions
            .iter()
            .find(|replica| replica.region.id == region_id);
        let replica = replica.ok_or(Error::RegionNotFound { region_id })?;
        if replica.store_id != store_id {
            return Err(Error::NotLeader {
                region_id,
                leader: None,
            });
        }
        if header.epoch.is_some() && header.epoch != replica.region.region_epoch {
            return Err(Error::EpochNotMatch {
                region_id,
                current: Vec::new(),
            });
        }
        Ok(replica)
    }
}

pub struct World {
    pub state: Mutex<State>,
    pub engine: MemEngine,
    pub work: Arc<Mutex<Work>>,
    pub coordinator: Coordinator,
    pub gc_options: GcOptions,
    entry_bytes_max: usize,
}

impl World {
    pub fn new(gc_options: GcOptions, entry_bytes_max: usize) -> Self {
        let region = Region {
            id: 2,
            region_epoch: Some(RegionEpoch {
                conf_ver: 1,
                version: 1,
            }),
            ..Region::default()
        };
        let state = State {
            regions: vec![Replica {
                region,
                store_id: 1,
                term: FIRST_TERM,
            }],
            v1_use: Version1Use::Transactional,
            ..State::default()
        };
        World {
            state: Mutex::new(state),
            engine: MemEngine::new(EngineKind::Kv),
            work: Arc::default(),
            coordinator: Coordinator::new(gc_options, Duration::ZERO),
            gc_options,
            entry_bytes_max,
        }
    }

    pub fn service(&self, store_id: u64) -> Arc<TxnService> {
        self.state.lock().services[store_id as usize - 1].clone()
    }

    /// Advances the clock to the next timer and fires it. If no timer is due by `until`, advances
    /// the clock to `until` and returns false.
    pub fn fire_timer(&self, until: Duration) -> bool {
        let mut state = self.state.lock();
        let next = state
            .timers
            .first_entry()
            .filter(|timer| timer.key().0 <= until)
            .map(|timer| timer.remove_entry());
        state.now = next.as_ref().map_or(until, |((at, _), _)| *at);
        next.map(|(_, timer)| timer.send(())).is_some()
    }

    fn pass(&self, gate: Gate, work: ReadJob) {
        let mut state = self.state.lock();
        if state.closed.contains(&gate) {
            return state.parked.push((gate, work));
        }
        drop(state);
        work();
    }

    fn snapshot(&self, store_id: u64, header: &RequestHeader) -> Result<RegionResponse, Error> {
        let mut state = self.state.lock();
        state.snapshots += 1;
        if state.now >= header.deadline {
            return Err(Error::DeadlineExceeded);
        }
        let replica = state.addressed(store_id, header)?;
        let view = CountingView {
            snapshot: self.engine.snapshot(),
            work: self.work.clone(),
            is_cached: !state.is_cold,
        };
        Ok(RegionResponse::Snapshot(RegionSnapshot {
            view: Arc::new(view),
            region: Arc::new(replica.region.clone()),
            term: replica.term,
        }))
    }

    fn propose(
        &self,
        store_id: u64,
        header: &RequestHeader,
        changes: &Changes,
    ) -> Result<(), Error> {
        let (mut state, region_id) = (self.state.lock(), header.region_id);
        assert!(
            header.epoch.is_some(),
            "changes name the range version of their snapshot"
        );
        if state.now >= header.deadline {
            return Err(Error::DeadlineExceeded);
        }
        if state.addressed(store_id, header)?.term != changes.term {
            return Err(Error::StaleCommand { region_id });
        }
        let entry_bytes: usize = changes.changes().iter().map(Message::encoded_len).sum();
        if entry_bytes > self.entry_bytes_max {
            return Err(Error::RaftEntryTooLarge {
                region_id,
                entry_bytes: entry_bytes as u64,
                limit_bytes: self.entry_bytes_max as u64,
            });
        }
        state.proposals.push((region_id, changes.clone()));
        Ok(())
    }

    /// Applies proposed changes, unless an election has discarded the proposal in the meantime.
    fn apply(
        &self,
        store_id: u64,
        header: &RequestHeader,
        changes: &Changes,
    ) -> Result<RegionResponse, Error> {
        let (state, region_id) = (self.state.lock(), header.region_id);
        if state
            .regions
            .iter()
            .any(|replica| replica.region.id == region_id && replica.term != changes.term)
        {
            return Err(Error::Undetermined {
                region_id,
                leader: None,
            });
        }
        let region = &state.addressed(store_id, header)?.region;
        let (start, end) = keys::data_range(&region.start_key, &region.end_key);
        let mut batch = WriteBatch::default();
        for change in changes.changes() {
            assert!(
                start <= change.key && change.key < end && change.end_key <= end,
                "{change:?} is outside {region:?}"
            );
            let (cf, key) = (family_cf(change.family()), change.key.clone());
            match &change.value {
                Some(value) => batch.put(cf, key, value.clone()),
                None if change.end_key.is_empty() => batch.delete(cf, key),
                None => batch.delete_range(cf, key, change.end_key.clone()),
            }
        }
        self.engine.write(&batch, Durability::Unsynced).unwrap();
        Ok(RegionResponse::Written(vec![CommandOutcome::Done]))
    }
}

impl SystemHost for World {
    fn now(&self) -> Duration {
        self.state.lock().now
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Timestamp, String>> {
        let mut state = self.state.lock();
        state.last_ts = Timestamp::compose(state.now.as_millis() as u64, 0)
            .0
            .max(state.last_ts + 1);
        Box::pin(ready(Ok(Timestamp(state.last_ts))))
    }

    fn read_gc_state(&self) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(ready(Ok(self.state.lock().gc.clone())))
    }

    fn record_erasure(&self, erasure: Erasure) -> BoxFuture<'_, Result<(), String>> {
        self.state.lock().erasures.push(erasure);
        Box::pin(ready(Ok(())))
    }

    /// Applies a GC update. The real scheduler caps a safe point that is too high. This fake keeps
    /// the value, so that tests see what the coordinator requested.
    fn update_gc(&self, update: UpdateGc) -> BoxFuture<'_, Result<GcState, String>> {
        match update.change {
            Some(Change::BeginRound(point)) => self.state.lock().gc.txn_safe_point = point,
            Some(Change::CompleteRound(point)) => self.state.lock().gc.gc_safe_point = point,
            other => panic!("the coordinator sent {other:?}"),
        }
        self.read_gc_state()
    }
}

/// One store.
pub struct Node {
    pub id: u64,
    pub world: Arc<World>,
}

impl ClusterView for Node {
    fn replicas(&self) -> Arc<strata_raftstore::LocalRegions> {
        Arc::default()
    }

    fn policy(&self) -> Arc<AccessPolicy> {
        self.world.state.lock().policy.clone()
    }

    fn levels(&self) -> (u64, u64) {
        let newest = (KNOWN_LEVEL, KNOWN_LEVEL);
        self.world.state.lock().levels.unwrap_or(newest)
    }

    fn has_intact_logs(&self) -> bool {
        true
    }

    fn led_regions(&self) -> LedRegions {
        let mut state = self.world.state.lock();
        let led = state
            .regions
            .iter()
            .filter(|replica| replica.store_id == self.id);
        let led =
            LedRegions::from_iter(led.map(|replica| (replica.region.clone().into(), replica.term)));
        let listed = state.listed.entry(self.id).or_default();
        if *listed != led {
            *listed = led;
        }
        listed.clone()
    }

    fn v1_use(&self) -> Version1Use {
        self.world.state.lock().v1_use
    }

    fn raw_v1_bytes(&self) -> u64 {
        self.world.state.lock().raw_v1_bytes
    }

    fn request_transactional_v1(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        self.world.state.lock().v1_requests += 1;
        Box::pin(async move {
            while self.v1_use() == Version1Use::Undecided && self.now() < deadline {
                self.sleep_until(deadline.min(self.now() + Duration::from_millis(10)))
                    .await;
            }
        })
    }

    fn locate(&self, boundary: Bytes, _: Duration) -> BoxFuture<'_, Option<(Region, Peer)>> {
        let state = self.world.state.lock();
        let replica = &state.regions[state.position(&boundary)];
        Box::pin(ready(
            (replica.store_id != 0).then(|| (replica.region.clone(), replica.leader())),
        ))
    }
}

impl Host for Node {
    fn store_id(&self) -> u64 {
        self.id
    }

    fn now(&self) -> Duration {
        self.world.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        let (mut state, (timer, fired)) = (self.world.state.lock(), oneshot::channel());
        if at > state.now {
            state.last_timer += 1;
            let place = (at, state.last_timer);
            state.timers.insert(place, timer);
        }
        Box::pin(async { fired.await.unwrap_or_default() })
    }

    fn execute(&self, request: strata_raftstore::Request, reply: ReplyFn) {
        let (id, world, header) = (self.id, self.world.clone(), request.header);
        match request.body {
            RequestBody::Snapshot {
                is_tentative: false,
            } if world.state.lock().is_cut_off => {
                let (region_id, leader) = (header.region_id, None);
                reply(Err(Error::NotLeader { region_id, leader }));
            }
            RequestBody::Snapshot { .. } => self.world.pass(
                Gate::Snapshot,
                Box::new(move || reply(world.snapshot(id, &header))),
            ),
            RequestBody::Changes(changes) => match world.propose(id, &header, &changes) {
                Ok(()) => self.world.pass(
                    Gate::Apply,
                    Box::new(move || reply(world.apply(id, &header, &changes))),
                ),
                Err(error) => reply(Err(error)),
            },
            other => panic!("transactions sent {other:?}"),
        }
    }

    fn run_read(&self, _: ReadClass, job: ReadJob) -> Result<(), Error> {
        self.world.state.lock().jobs += 1;
        self.world.pass(Gate::Job, job);
        Ok(())
    }

    fn sample_keys(&self, _: &Region, _: Space, _: &[Bytes], _: bool) {}

    fn cluster(&self) -> &dyn ClusterView {
        self
    }

    fn coordinate(
        &self,
        request: Body,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<CoordinateResponse, String>> {
        let world = &*self.world;
        let gate = match request {
            Body::Sync(_) => Some(Gate::Sync),
            Body::BeginWait(_) => Some(Gate::Detection),
            Body::Erase(_) => Some(Gate::Erasure),
            Body::EndWait(_) | Body::GcReport(_) => None,
        };
        let mut state = world.state.lock();
        if state.region_1_is_down {
            return Box::pin(ready(Err("it has no leader".to_owned())));
        }
        match request {
            Body::Sync(_) => state.syncs += 1,
            Body::BeginWait(_) => state.waits.0 += 1,
            Body::EndWait(_) => state.waits.1 += 1,
            Body::GcReport(_) | Body::Erase(_) => {}
        }
        Box::pin(async move {
            let response = world.coordinator.coordinate(world, request).await;
            if let Some(gate) = gate {
                let (deliver, delivered) = oneshot::channel::<()>();
                world.pass(gate, Box::new(move || drop(deliver)));
                if let Either::Right(_) = select(delivered, self.sleep_until(deadline)).await {
                    return Err("timed out".to_owned());
                }
            }
            response
        })
    }

    fn send(
        &self,
        store_id: u64,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move {
            respond(
                self.world.service(store_id),
                (None, Call::Unary),
                request,
                deadline,
            )
            .await
            .ok()
        })
    }
}

/// Executes a request as the server does. An abort is returned inside the response, and any other
/// refusal is returned as a region error.
pub async fn respond(
    service: Arc<TxnService>,
    (grants, call): (Option<Grants>, Call),
    request: Request,
    deadline: Duration,
) -> Result<Response, Refusal> {
    service
        .execute_as(grants, call, request, deadline)
        .await
        .or_else(|refused| match refused.refusal.clone() {
            Refusal::Abort(text) => Ok(refused.into_response(|_| Err(text))),
            other => Err(other),
        })
}
