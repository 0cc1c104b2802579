//! A few stores stepped on one thread, with virtual time and a network that is reliable unless a
//! test partitions it.

#![allow(dead_code)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{
    CompareAndSwapCommand, DataCommand, DeleteRangeCommand, Mutation, RawSpace, SnapshotForm,
    WriteCommand, data_command::Body,
};
use strata_raftstore::{
    CommandOutcome, Error, Notice, Now, ReadCommand, RegionJob, RegionResponse, Reply, Request,
    RequestBody, RequestHeader, StoreCore, StoreEffect, StoreEvent, StoreOptions,
    SystemStateMachine, SystemView, SystemViewError, SystemWrites, Workers, write_log,
};
use strata_storage::bootstrap::{ClusterSpec, write_bootstrap};
use strata_storage::snapshot::{MemFiles, Offered, SnapshotManager, from_raft};
use strata_storage::{Engine, Engines, MemEngine};

pub const TICK: Duration = Duration::from_millis(50);
/// The wall clock at virtual time 0.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

/// A state machine for the system region that appends each request to the value of the key "log",
/// and returns the value's new length.
pub struct Journal;

impl SystemStateMachine for Journal {
    fn apply(
        &self,
        view: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        let mut log = view.get(b"log")?.unwrap_or_default().to_vec();
        log.extend_from_slice(request);
        let length = log.len().to_string();
        writes.put("log", log);
        Ok(length.into())
    }
}

pub type Outcome = std::result::Result<RegionResponse, Error>;

pub struct Node {
    pub core: StoreCore<MemEngine>,
    pub engines: Engines<MemEngine>,
    /// While false, Raft log writes are queued in `held` instead of being executed.
    pub disk_works: bool,
    /// While false, apply work is queued in `held`.
    pub apply_works: bool,
    /// While false, writes to the data engine are queued in `held`.
    pub data_works: bool,
    /// While false, log fetches are queued in `held`.
    pub fetches_work: bool,
    pub held: VecDeque<StoreEffect>,
    pub workers: Workers<MemEngine>,
    /// While false, worker jobs are queued in `held`.
    pub jobs_work: bool,
    pub files: MemFiles,
}

pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    pub regions: Vec<Region>,
    pub now: Duration,
    pub wall_offset_ms: BTreeMap<u64, u64>,
    /// Stores whose incoming and outgoing messages are dropped.
    pub cut: BTreeSet<u64>,
    /// Stores that receive no messages with log entries. Other messages are still delivered.
    pub no_entries_to: BTreeSet<u64>,
    /// Stores that simulate an earlier release: they neither send nor read a message's `extra_ctx`.
    pub earlier_versions: BTreeSet<u64>,
    pub options: StoreOptions,
    /// Whether the cluster delivers snapshots and reports the result to their senders.
    pub deliver_snapshots: bool,
    /// Undelivered snapshots, each with its source and destination store.
    pub undelivered_snapshots: Vec<(u64, u64, RaftMessage)>,
    pub reports: Vec<strata_proto::pdpb::RegionHeartbeatRequest>,
    /// Splits that stores have requested.
    pub splits: Vec<strata_raftstore::SplitProposal>,
}

impl Cluster {
    pub fn new(stores: u64, options: StoreOptions) -> Self {
        let ids: Vec<u64> = (1..=stores).collect();
        let replicas = match stores {
            5.. => 5,
            3 | 4 => 3,
            _ => 1,
        };
        let spec = ClusterSpec::new(&ids, "test", 6, replicas).unwrap();
        let regions = spec.layout();
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            regions: regions.clone(),
            now: Duration::from_secs(1),
            wall_offset_ms: BTreeMap::new(),
            cut: BTreeSet::new(),
            no_entries_to: BTreeSet::new(),
            earlier_versions: BTreeSet::new(),
            options,
            deliver_snapshots: true,
            undelivered_snapshots: Vec::new(),
            reports: Vec::new(),
            splits: Vec::new(),
        };
        for id in ids {
            let engines = MemEngine::new_pair();
            write_bootstrap(&engines, &spec.ident(id, id * 17), &regions).unwrap();
            cluster.start(id, engines);
        }
        cluster
    }

    pub fn start(&mut self, id: u64, engines: Engines<MemEngine>) {
        self.start_with(id, engines, MemFiles::new());
    }

    /// Starts a store from its engines and snapshot files.
    pub fn start_with(&mut self, id: u64, engines: Engines<MemEngine>, files: MemFiles) {
        let system: Arc<dyn SystemStateMachine> = Arc::new(Journal);
        let mut options = self.options.clone();
        options.seed = id;
        let snapshots = SnapshotManager::open(files.clone(), u64::MAX).unwrap();
        let core = StoreCore::load(
            id,
            &options,
            engines.clone(),
            snapshots.clone(),
            &system,
            self.clock(id),
        )
        .unwrap();
        let workers = core.workers(&options);
        let node = Node {
            core,
            engines,
            disk_works: true,
            apply_works: true,
            data_works: true,
            fetches_work: true,
            held: VecDeque::new(),
            workers,
            jobs_work: true,
            files,
        };
        self.nodes.insert(id, node);
    }

    pub fn clock(&self, id: u64) -> Now {
        let offset = self.wall_offset_ms.get(&id).copied().unwrap_or(0);
        Now {
            monotonic: self.now,
            wall_ms: EPOCH_MS + offset + self.now.as_millis() as u64,
        }
    }

    /// Delivers one event to a store and executes all resulting effects.
    pub fn event(&mut self, id: u64, event: StoreEvent) {
        self.events(id, vec![event]);
    }

    /// Delivers several events to a store as one batch.
    pub fn events(&mut self, id: u64, events: Vec<StoreEvent>) {
        let mut queue = VecDeque::new();
        let now = self.clock(id);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        for effect in node.core.handle_all(now, events) {
            self.execute_effect(id, effect, &mut queue);
        }
        self.drain(queue);
    }

    /// Executes one effect and all effects that result from it.
    pub fn run_effect(&mut self, id: u64, effect: StoreEffect) {
        let mut queue = VecDeque::new();
        self.execute_effect(id, effect, &mut queue);
        self.drain(queue);
    }

    /// Handles events in order until the queue is empty.
    fn drain(&mut self, mut queue: VecDeque<(u64, StoreEvent)>) {
        while let Some((id, event)) = queue.pop_front() {
            let now = self.clock(id);
            let Some(node) = self.nodes.get_mut(&id) else {
                continue;
            };
            for effect in node.core.handle(now, event) {
                self.execute_effect(id, effect, &mut queue);
            }
        }
    }

    fn execute_effect(
        &mut self,
        id: u64,
        effect: StoreEffect,
        queue: &mut VecDeque<(u64, StoreEvent)>,
    ) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        match effect {
            StoreEffect::Send {
                to_store_id,
                messages,
            } => {
                if !self.cut.contains(&id) && !self.cut.contains(&to_store_id) {
                    let drops_entries = self.no_entries_to.contains(&to_store_id);
                    let earlier = &self.earlier_versions;
                    let plain = earlier.contains(&id) || earlier.contains(&to_store_id);
                    let read = |mut one: RaftMessage| {
                        one.extra_ctx = if plain { Bytes::new() } else { one.extra_ctx };
                        one
                    };
                    queue.extend(
                        messages
                            .into_iter()
                            .filter(|one| !drops_entries || !has_entries(one))
                            .map(read)
                            .map(|one| (to_store_id, StoreEvent::Message(one))),
                    );
                }
            }
            StoreEffect::WriteLog { shard, batch } => {
                if !node.disk_works {
                    node.held.push_back(StoreEffect::WriteLog { shard, batch });
                    return;
                }
                let written = write_log(&node.engines.raft, batch).unwrap();
                let number = written.number;
                for (to_store_id, messages) in written.messages {
                    let send = StoreEffect::Send {
                        to_store_id,
                        messages,
                    };
                    self.execute_effect(id, send, queue);
                }
                queue.push_back((id, StoreEvent::LogPersisted { shard, number }));
            }
            StoreEffect::Apply(_) if !node.apply_works => node.held.push_back(effect),
            StoreEffect::Apply(work) => queue.push_back((id, StoreEvent::Apply(work))),
            StoreEffect::WriteData(_) if !node.data_works => node.held.push_back(effect),
            StoreEffect::WriteData(write) => {
                node.engines
                    .kv
                    .write(write.batch(), write.durability())
                    .unwrap();
                queue.push_back((id, StoreEvent::DataWritten(write)));
            }
            StoreEffect::Read(task) => queue.push_back((id, StoreEvent::Serve(task))),
            StoreEffect::FetchLog(_) if !node.fetches_work => node.held.push_back(effect),
            StoreEffect::FetchLog(fetch) => {
                let log = Box::new(fetch.run(&node.engines.raft, || ()));
                queue.push_back((id, StoreEvent::LogFetched(log)));
            }
            StoreEffect::Reply { reply, result } => reply.deliver(result),
            StoreEffect::Report(reports) => self.reports.extend(reports),
            StoreEffect::ProposeSplit(split) => self.splits.push(split),
            StoreEffect::Job(job @ RegionJob::Flush { .. }) => {
                node.workers.log_gc.push(&job);
                let done = node.workers.log_gc.step_flushes().unwrap();
                queue.extend(done.into_iter().map(|done| (id, StoreEvent::JobDone(done))));
            }
            StoreEffect::Job(_) if !node.jobs_work => node.held.push_back(effect),
            StoreEffect::Job(job @ RegionJob::GcLog { .. }) => {
                node.workers.log_gc.push(&job);
                let done = node.workers.log_gc.step().unwrap();
                queue.extend(done.into_iter().map(|done| (id, StoreEvent::JobDone(done))));
            }
            StoreEffect::Job(job) => {
                node.workers.region.push(job);
                while node.workers.region.has_work(now) {
                    let done = node.workers.region.step(now, 1 << 20).unwrap();
                    queue.extend(done.map(|done| (id, StoreEvent::JobDone(done))));
                }
            }
            StoreEffect::SendSnapshot {
                to_store_id,
                message,
            } if !self.deliver_snapshots => {
                self.undelivered_snapshots.push((id, to_store_id, *message))
            }
            StoreEffect::SendSnapshot {
                to_store_id,
                message,
            } => {
                let region_id = message.region_id;
                let to_peer_id = message.to_peer.unwrap().id;
                let cut = self.cut.contains(&id) || self.cut.contains(&to_store_id);
                let ok = !cut && self.copy_snapshot(id, to_store_id, &message);
                if ok {
                    queue.push_back((to_store_id, StoreEvent::Message(*message)));
                }
                queue.push_back((
                    id,
                    StoreEvent::Notice(Notice::SnapshotSent {
                        region_id,
                        to_peer_id,
                        ok,
                    }),
                ));
            }
            StoreEffect::Fatal(line) => panic!("store {id}: {line}"),
        }
    }

    /// Copies a snapshot's files to another store. Returns false if the files no longer exist.
    pub fn copy_snapshot(&self, from: u64, to: u64, message: &RaftMessage) -> bool {
        let snapshot = message.message.as_ref().unwrap().snapshot.as_ref();
        let meta = from_raft(snapshot.unwrap(), SnapshotForm::Memory).unwrap();
        let source = self.nodes[&from].core.snapshots();
        let generated = source
            .list()
            .into_iter()
            .find(|info| info.key.id == meta.id);
        let Some(files) = generated.and_then(|generated| source.get(&generated.key)) else {
            return false;
        };
        let target = self.nodes[&to].core.snapshots();
        let Offered::Receive(mut receiver) = target.receive(&meta).unwrap() else {
            return true;
        };
        for (file, described) in meta.files.iter().enumerate() {
            let mut offset = 0;
            while offset < described.length {
                let chunk = files.read_chunk(file as u32, offset).unwrap();
                offset += chunk.data.len() as u64;
                receiver.accept(&chunk).unwrap();
            }
        }
        receiver.finish().unwrap();
        true
    }

    /// Stops a store with a power cut, which loses all unsynced writes.
    pub fn power_cut(&mut self, id: u64) -> Engines<MemEngine> {
        let node = self.nodes.remove(&id).unwrap();
        Engines::new(
            node.engines.kv.crash_keeping(0),
            node.engines.raft.crash_keeping(0),
        )
    }

    /// Resumes writes to the data engine.
    pub fn release_data(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().data_works = true;
        self.release(id);
    }

    /// Resumes worker jobs.
    pub fn release_jobs(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().jobs_work = true;
        self.release(id);
    }

    /// Resumes log writes.
    pub fn release_disk(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().disk_works = true;
        self.release(id);
    }

    /// Resumes apply work.
    pub fn release_apply(&mut self, id: u64) {
        self.nodes.get_mut(&id).unwrap().apply_works = true;
        self.release(id);
    }

    pub fn release(&mut self, id: u64) {
        let mut queue = VecDeque::new();
        while let Some(effect) = self.nodes.get_mut(&id).unwrap().held.pop_front() {
            self.execute_effect(id, effect, &mut queue);
        }
        self.drain(queue);
    }

    /// Advances every store by one tick.
    pub fn tick(&mut self) {
        self.now += TICK;
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.event(id, StoreEvent::Tick);
        }
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.tick();
        }
    }

    /// Ticks until the condition holds.
    pub fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..400 {
            if condition(self) {
                return;
            }
            self.tick();
        }
        panic!("not within 20 s: {what}");
    }

    /// Returns a connected store that considers itself the region's leader.
    pub fn leader(&self, region_id: u64) -> Option<u64> {
        self.nodes.iter().find_map(|(id, node)| {
            let entry = node.core.local_regions().entry(region_id)?;
            (!self.cut.contains(id) && entry.leads()).then_some(*id)
        })
    }

    pub fn elect_all(&mut self) {
        let ids: Vec<u64> = self.regions.iter().map(|region| region.id).collect();
        self.until("every region has a leader", |cluster| {
            ids.iter().all(|id| cluster.leader(*id).is_some())
        });
    }

    /// Returns the user region that contains an API v1 key.
    pub fn region_of(&self, key: &[u8]) -> u64 {
        let holds = |region: &&Region| {
            region.id != 1
                && &region.start_key[..] <= key
                && (region.end_key.is_empty() || key < &region.end_key[..])
        };
        self.regions.iter().find(holds).unwrap().id
    }

    /// Sends a request to a store and returns a receiver for the result.
    pub fn send(&mut self, id: u64, region_id: u64, body: RequestBody) -> Receiver<Outcome> {
        let header = self.header(region_id);
        self.send_with(id, header, body)
    }

    pub fn header(&self, region_id: u64) -> RequestHeader {
        RequestHeader {
            region_id,
            deadline: self.now + Duration::from_secs(2),
            ..RequestHeader::default()
        }
    }

    pub fn send_with(
        &mut self,
        id: u64,
        header: RequestHeader,
        body: RequestBody,
    ) -> Receiver<Outcome> {
        let (sender, receiver) = channel();
        let reply = Reply::new(move |result| drop(sender.send(result)));
        self.event(
            id,
            StoreEvent::Request {
                request: Request { header, body },
                reply,
            },
        );
        receiver
    }

    /// Sends a request to the leader and waits for the response.
    pub fn call(&mut self, region_id: u64, body: RequestBody) -> Outcome {
        self.until("the region has a leader", |cluster| {
            cluster.leader(region_id).is_some()
        });
        let leader = self.leader(region_id).unwrap();
        let receiver = self.send(leader, region_id, body);
        self.wait(&receiver)
    }

    pub fn wait(&mut self, receiver: &Receiver<Outcome>) -> Outcome {
        for _ in 0..100 {
            if let Ok(result) = receiver.try_recv() {
                return result;
            }
            self.tick();
        }
        panic!("no response within 5 s");
    }

    pub fn put(&mut self, key: &str, value: &str) -> Outcome {
        self.call(
            self.region_of(key.as_bytes()),
            write(&[(key, Some(value), 0)]),
        )
    }

    pub fn get(&mut self, key: &str) -> Option<String> {
        match self.call(self.region_of(key.as_bytes()), get(key)) {
            Ok(RegionResponse::Value(value)) => value.map(|value| text(&value)),
            other => panic!("get {key}: {other:?}"),
        }
    }

    /// Reads a value directly from a store's data engine, ignoring leadership and expiry.
    pub fn stored(&self, id: u64, key: &str) -> Option<String> {
        use strata_storage::{Cf, ReadView, keys, raw_value};
        let key = keys::raw_key(RawSpace::RawV1, key.as_bytes());
        let stored = self.nodes[&id].engines.kv.get(Cf::Raw, &key).unwrap()?;
        Some(text(raw_value::decode(&stored).unwrap().value))
    }
}

fn has_entries(message: &RaftMessage) -> bool {
    let inner = message.message.as_ref();
    inner.is_some_and(|inner| !inner.entries.is_empty())
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Builds a write request with one command. Each mutation is a tuple of key, value and TTL in
/// seconds. A value of `None` deletes the key.
pub fn write(mutations: &[(&str, Option<&str>, u64)]) -> RequestBody {
    RequestBody::Write(vec![write_command(mutations)])
}

pub fn write_command(mutations: &[(&str, Option<&str>, u64)]) -> DataCommand {
    let mutations = mutations
        .iter()
        .map(|(key, value, ttl_seconds)| Mutation {
            key: bytes(key),
            value: value.map(bytes),
            ttl_seconds: *ttl_seconds,
        })
        .collect();
    command(Body::Write(WriteCommand {
        space: RawSpace::RawV1.into(),
        mutations,
    }))
}

pub fn command(body: Body) -> DataCommand {
    DataCommand {
        session: None,
        body: Some(body),
    }
}

pub fn cas(key: &str, expected: Option<&str>, value: Option<&str>) -> DataCommand {
    command(Body::CompareAndSwap(CompareAndSwapCommand {
        space: RawSpace::RawV1.into(),
        key: bytes(key),
        expected: expected.map(bytes),
        value: value.map(bytes),
        ttl_seconds: 0,
    }))
}

pub fn delete_range(start: &str, end: &str) -> DataCommand {
    command(Body::DeleteRange(DeleteRangeCommand {
        space: RawSpace::RawV1.into(),
        start_key: bytes(start),
        end_key: bytes(end),
    }))
}

pub fn get(key: &str) -> RequestBody {
    RequestBody::Read(ReadCommand::Get {
        space: RawSpace::RawV1,
        key: bytes(key),
    })
}

pub fn written(result: Outcome) -> Vec<CommandOutcome> {
    match result {
        Ok(RegionResponse::Written(outcomes)) => outcomes,
        other => panic!("not written: {other:?}"),
    }
}

/// Creates a cluster of `stores` stores and waits until every region has a leader.
pub fn elected(stores: u64) -> Cluster {
    let mut cluster = Cluster::new(stores, StoreOptions::default());
    cluster.elect_all();
    cluster
}

/// Returns the error of a request that must be refused.
pub fn refused(result: Outcome) -> Error {
    match result {
        Err(error) => error,
        Ok(response) => panic!("served: {response:?}"),
    }
}
