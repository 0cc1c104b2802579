//! Stores on real threads and RocksDB, connected by an in-process transport.

// These tests run real threads, so they must use the real clock and sleep.
#![allow(clippy::disallowed_methods)]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{DataCommand, Mutation, RawSpace, WriteCommand, data_command::Body};
use strata_raftstore::{
    Dependencies, Error, InvalidRequest, MajorityClock, PeerChange, PeerChangeError,
    PeerChangeKind, ReadCommand, RegionResponse, ReportSink, Request, RequestBody, RequestHeader,
    Store, StoreOptions, SystemStateMachine, SystemView, SystemViewError, SystemWrites,
    wall_offset,
};
use strata_storage::bootstrap::{ClusterSpec, write_bootstrap};
use strata_storage::snapshot::{DiskFiles, MemFiles, SnapshotManager};
use strata_storage::{DiskEngine, EngineKind, EngineOptions, Engines, Fault, MemEngine};

use crate::wires::{Direct, Wires};

/// A generous timeout that only detects hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + HANG_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "not within a minute: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

struct NoSink;

impl ReportSink for NoSink {
    fn report(&self, _: Vec<RegionHeartbeatRequest>) {}

    fn request_split(&self, _: strata_raftstore::SplitProposal) {}
}

struct Echo;

impl SystemStateMachine for Echo {
    fn apply(
        &self,
        _: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        writes.put("last", request.to_vec());
        Ok(Bytes::copy_from_slice(request))
    }
}

struct Cluster {
    stores: Vec<Store>,
    regions: Vec<Region>,
    wires: Arc<Wires>,
    _dir: tempfile::TempDir,
    /// This field is dropped last, because the stores' shards run on this runtime.
    _runtime: tokio::runtime::Runtime,
}

impl Cluster {
    fn start(count: u64) -> Self {
        Cluster::start_with(count, &StoreOptions::default())
    }

    fn start_with(count: u64, options: &StoreOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_time()
            .build()
            .unwrap();
        let ids: Vec<u64> = (1..=count).collect();
        let replicas = if count >= 3 { 3 } else { 1 };
        let spec = ClusterSpec::new(&ids, "threads", 6, replicas).unwrap();
        let regions = spec.layout();
        let wires: Arc<Wires> = Arc::default();
        let mut managers = Vec::new();
        let stores: Vec<Store> = ids
            .iter()
            .map(|id| {
                let path = dir.path().join(id.to_string());
                let open = |kind: EngineKind, name: &str| {
                    let path = path.join(name);
                    std::fs::create_dir_all(&path).unwrap();
                    DiskEngine::open(kind, &path, &EngineOptions::default()).unwrap()
                };
                let engines =
                    Engines::new(open(EngineKind::Kv, "kv"), open(EngineKind::Raft, "raft"));
                write_bootstrap(&engines, &spec.ident(*id, *id), &regions).unwrap();
                let files = DiskFiles::open(&path.join("snapshots")).unwrap();
                let snapshots = SnapshotManager::open(files, u64::MAX).unwrap();
                managers.push(snapshots.clone());
                let dependencies = Dependencies {
                    transport: Arc::new(Direct {
                        own: *id,
                        wires: wires.clone(),
                    }),
                    reports: Arc::new(NoSink),
                    system: Arc::new(Echo),
                    logger: slog::Logger::root(slog::Discard, slog::o!()),
                    runtime: runtime.handle().clone(),
                };
                let options = StoreOptions {
                    seed: *id,
                    ..options.clone()
                };
                Store::start(*id, options, engines, snapshots, dependencies).unwrap()
            })
            .collect();
        let handles = stores.iter().map(Store::handle).collect();
        assert!(wires.managers.set(managers).is_ok() && wires.handles.set(handles).is_ok());
        Cluster {
            stores,
            wires,
            regions,
            _dir: dir,
            _runtime: runtime,
        }
    }

    fn region_of(&self, key: &[u8]) -> u64 {
        let holds = |region: &&Region| {
            region.id != 1
                && &region.start_key[..] <= key
                && (region.end_key.is_empty() || key < &region.end_key[..])
        };
        self.regions.iter().find(holds).unwrap().id
    }

    /// Waits until the first store knows a region's leader, and returns the leader's store id.
    fn leader_store(&self, region_id: u64) -> u64 {
        let mut leader = None;
        until("a leader is known", || {
            leader = self.stores[0].handle().leader_of(region_id);
            leader.is_some()
        });
        leader.unwrap().store_id
    }

    /// Tries each store in turn until the leader responds.
    fn call(&self, region_id: u64, body: &RequestBody) -> RegionResponse {
        self.try_call(region_id, body).unwrap()
    }

    /// Like [`Self::call`], but returns the reason if a membership change is refused.
    fn try_call(
        &self,
        region_id: u64,
        body: &RequestBody,
    ) -> Result<RegionResponse, PeerChangeError> {
        let end = Instant::now() + HANG_TIMEOUT;
        let mut last = None;
        while Instant::now() < end {
            for store in &self.stores {
                let handle = store.handle();
                let (sender, receiver) = channel();
                let header = RequestHeader {
                    region_id,
                    deadline: handle.now() + HANG_TIMEOUT / 2,
                    ..RequestHeader::default()
                };
                let request = Request {
                    header,
                    body: body.clone(),
                };
                let token =
                    handle.execute(request, Box::new(move |result| drop(sender.send(result))));
                let result = receiver.recv_timeout(HANG_TIMEOUT).unwrap();
                token.detach();
                match result {
                    Ok(response) => return Ok(response),
                    Err(Error::Invalid(InvalidRequest::PeerChange { cause, .. })) => {
                        return Err(cause);
                    }
                    Err(Error::NotLeader { .. } | Error::RegionNotFound { .. }) => {}
                    Err(error) => last = Some(error),
                }
            }
        }
        panic!("no response: {last:?}");
    }

    fn shutdown(self) {
        for store in self.stores {
            store.shutdown();
        }
    }
}

fn put(key: &str, value: &str) -> RequestBody {
    let mutation = Mutation {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
        ttl_seconds: 0,
    };
    let write = WriteCommand {
        space: RawSpace::RawV1.into(),
        mutations: vec![mutation],
    };
    RequestBody::Write(vec![DataCommand {
        session: None,
        body: Some(Body::Write(write)),
    }])
}

fn get(key: &str) -> RequestBody {
    let key = Bytes::copy_from_slice(key.as_bytes());
    RequestBody::Read(ReadCommand::Get {
        space: RawSpace::RawV1,
        key,
    })
}

fn put_and_get(stores: u64) {
    let cluster = Cluster::start(stores);
    for region in cluster.regions.iter().filter(|region| region.id != 1) {
        let key = String::from_utf8_lossy(&region.start_key).into_owned() + "k";
        if cluster.region_of(key.as_bytes()) != region.id {
            continue;
        }
        assert!(matches!(
            cluster.call(region.id, &put(&key, "v")),
            RegionResponse::Written(_)
        ));
        match cluster.call(region.id, &get(&key)) {
            RegionResponse::Value(Some(value)) => assert_eq!(&value[..], b"v"),
            other => panic!("{other:?}"),
        }
    }
    let echo = cluster.call(1, &RequestBody::SystemWrite(Bytes::from_static(b"hello")));
    assert!(matches!(echo, RegionResponse::SystemWritten(text) if &text[..] == b"hello"));
    cluster.shutdown();
}

#[test]
fn one_store_serves_puts_and_gets_on_real_threads() {
    put_and_get(1);
}

#[test]
fn three_stores_serve_puts_and_gets_on_real_threads() {
    put_and_get(3);
}

/// The shard applies small batches and the apply thread applies large ones. Either way, a writer's
/// writes to one region are applied in order.
#[test]
fn small_and_large_batches_of_a_region_are_applied_in_order() {
    const WRITES: usize = 100;
    let options = StoreOptions {
        inline_apply_bytes: 1 << 10,
        ..StoreOptions::default()
    };
    let cluster = Cluster::start_with(3, &options);
    let region_id = cluster.region_of(b"k");
    let large = "x".repeat(2 << 10);
    let value = |writer: usize, number: usize| {
        let text = format!("{writer} {number} ");
        if (writer + number).is_multiple_of(3) {
            text + &large
        } else {
            text
        }
    };
    cluster.call(region_id, &put("k", "first"));
    // Returns the number of batches applied by the shard and by the apply thread.
    let batches = |store: &Store| {
        let metrics = store.handle().metrics();
        let on_threads = metrics.apply_batches_on_threads.get();
        // An apply thread increments its own counter before the total, so the subtraction could
        // briefly underflow.
        let inline = metrics.apply_batches.get().saturating_sub(on_threads);
        (inline, on_threads)
    };
    let before: Vec<_> = cluster.stores.iter().map(batches).collect();
    let write_round = |writers: usize| {
        std::thread::scope(|scope| {
            for writer in 0..writers {
                let (cluster, value) = (&cluster, &value);
                scope.spawn(move || {
                    for number in 0..WRITES {
                        let (key, text) = (format!("k{writer}"), value(writer, number));
                        let written = cluster.call(region_id, &put(&key, &text));
                        assert!(matches!(written, RegionResponse::Written(_)), "{written:?}");
                        match cluster.call(region_id, &get(&key)) {
                            RegionResponse::Value(Some(found)) => assert!(found == text),
                            other => panic!("{other:?}"),
                        }
                    }
                });
            }
        })
    };
    let mut writers = 4;
    // Repeat the writes as needed: a follower that was stalled catches up in a few large batches,
    // so it may not have applied enough small batches yet.
    until("every store applies batches both ways", || {
        write_round(writers);
        // Use only two writers from now on. Slow syncs group the writers' puts into the same
        // batches, so with more writers, every batch might contain a large value.
        writers = 2;
        cluster.stores.iter().zip(&before).all(|(store, before)| {
            let after = batches(store);
            // Require more than 20 new batches of each kind. Every new leader appends an empty
            // entry, and those empty entries alone must not satisfy the check.
            after.0 > before.0 + 20 && after.1 > before.1 + 20
        })
    });
    cluster.shutdown();
}

/// If this machine's wall clock is an hour ahead of the clocks of a majority of stores, the region
/// clock does not follow this machine's clock.
#[test]
fn region_clock_ignores_a_wall_clock_ahead_of_the_majority() {
    const HOUR_MS: u64 = 3_600_000;
    let cluster = Cluster::start(1);
    let region_id = cluster.region_of(b"k");
    let handle = cluster.stores[0].handle();
    // Writes until the region clock reaches `least_ms`. This needs a loop, because the new clock is
    // published shortly after the response.
    let clock_from = |least_ms: u64| {
        loop {
            cluster.call(region_id, &put("k", "v"));
            let clock_ms = handle.region_state(region_id).unwrap().region_clock_ms;
            if clock_ms >= least_ms {
                return clock_ms;
            }
        }
    };
    let began_ms = handle.wall_ms();
    let own = wall_offset(began_ms, handle.now());
    handle.set_majority_clock(MajorityClock {
        latest: own - HOUR_MS as i64,
        ..MajorityClock::UNKNOWN
    });
    let clock_ms = clock_from(began_ms - HOUR_MS);
    assert!(
        clock_ms < began_ms - HOUR_MS / 2,
        "{clock_ms} of {began_ms}"
    );
    handle.set_majority_clock(MajorityClock::UNKNOWN);
    clock_from(began_ms);
    cluster.shutdown();
}

/// If the engine would stall the shard's write, the apply thread performs the write instead.
#[test]
fn engine_write_that_would_stall_runs_on_the_apply_thread() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_time()
        .build()
        .unwrap();
    let spec = ClusterSpec::new(&[1], "busy", 6, 1).unwrap();
    let engines = MemEngine::new_pair();
    write_bootstrap(&engines, &spec.ident(1, 1), &spec.layout()).unwrap();
    let dependencies = Dependencies {
        transport: Arc::new(Direct {
            own: 1,
            wires: Arc::default(),
        }),
        reports: Arc::new(NoSink),
        system: Arc::new(Echo),
        logger: slog::Logger::root(slog::Discard, slog::o!()),
        runtime: runtime.handle().clone(),
    };
    let snapshots = SnapshotManager::open(MemFiles::new(), u64::MAX).unwrap();
    // Another region's batch may meet the stall. With a single Raft shard, the put then queues
    // behind that batch, so the batch is counted before the put is acknowledged.
    let options = StoreOptions {
        raft_shards: 1,
        ..StoreOptions::default()
    };
    let store = Store::start(1, options, engines.clone(), snapshots, dependencies).unwrap();
    let cluster = Cluster {
        stores: vec![store],
        regions: spec.layout(),
        wires: Arc::default(),
        _dir: tempfile::tempdir().unwrap(),
        _runtime: runtime,
    };
    let region_id = cluster.region_of(b"k");
    cluster.call(region_id, &put("k", "first"));
    let metrics = cluster.stores[0].handle().metrics();
    let before = metrics.apply_batches_on_threads.get();
    for number in 0..50 {
        if number % 2 == 0 {
            engines.kv.fail_next(Fault::Busy);
        }
        let text = number.to_string();
        cluster.call(region_id, &put("k", &text));
        match cluster.call(region_id, &get("k")) {
            RegionResponse::Value(Some(found)) => assert_eq!(found, text),
            other => panic!("{other:?}"),
        }
    }
    let on_threads = || metrics.apply_batches_on_threads.get() - before;
    assert!(on_threads() >= 25, "{} of 50", on_threads());
    // Retry until a batch is applied inline. While the apply thread is busy, the shard passes the
    // next batch to that thread too. A slow apply thread may therefore have applied every batch so
    // far.
    until("the shard applies a batch itself again", || {
        let earlier = on_threads();
        cluster.call(region_id, &put("k", "last"));
        on_threads() == earlier
    });
    cluster.shutdown();
    let unsynced = [&engines.kv, &engines.raft].map(MemEngine::unsynced_len);
    assert_eq!(
        unsynced,
        [0, 0],
        "a store that has stopped left all on disk"
    );
}

/// A peer is removed and destroyed, including its log and data in RocksDB, while its store
/// continues to serve other regions.
#[test]
fn removed_peer_is_destroyed_on_real_threads() {
    let cluster = Cluster::start(3);
    let region_id = cluster.region_of(b"k");
    let RegionResponse::Written(_) = cluster.call(region_id, &put("k", "v")) else {
        panic!("not written");
    };
    let handle = cluster.stores[0].handle();
    let state = handle.region_state(region_id).unwrap();
    let mut peer = state.region.peers[0];
    until("a follower is removed", || {
        let leader = cluster.leader_store(region_id);
        let mut peers = state.region.peers.iter();
        peer = *peers.find(|peer| peer.store_id != leader).unwrap();
        let kind = PeerChangeKind::Remove;
        let changes = vec![PeerChange { kind, peer }];
        match cluster.try_call(region_id, &RequestBody::ChangePeers { changes }) {
            Ok(RegionResponse::Region(region)) => assert_eq!(region.peers.len(), 2),
            // An earlier attempt succeeded, but a leader change left its outcome unknown.
            Err(PeerChangeError::NoSuchPeer { .. }) => {}
            // The peer to be removed has become the leader in the meantime.
            Err(PeerChangeError::Leads { .. }) => return false,
            other => panic!("{other:?}"),
        }
        true
    });
    let store = cluster.stores[peer.store_id as usize - 1].handle();
    until("the peer is destroyed", || {
        store.region_state(region_id).is_none() && store.metrics().peers_destroyed.get() > 0
    });
    assert_eq!(
        store.local_regions().iter().count(),
        cluster.regions.len() - 1
    );
    assert_eq!(store.metrics().peers_destroyed.get(), 1);
    match cluster.call(region_id, &get("k")) {
        RegionResponse::Value(Some(value)) => assert_eq!(&value[..], b"v"),
        other => panic!("{other:?}"),
    }
    cluster.shutdown();
}

/// A store is partitioned until the entries that it needs are deleted. It then catches up from an
/// SST snapshot and serves reads from that data.
#[test]
fn partitioned_store_catches_up_from_a_snapshot() {
    let options = StoreOptions {
        log_gc_count_limit: 20,
        log_gc_threshold: 10,
        log_gc_tick_interval: Duration::from_millis(100),
        ..StoreOptions::default()
    };
    let cluster = Cluster::start_with(3, &options);
    let region_id = cluster.region_of(b"a");
    cluster.call(region_id, &put("a", "0"));
    let state = |store: u64| {
        let handle = cluster.stores[store as usize - 1].handle();
        handle.region_state(region_id).unwrap()
    };
    let leader = cluster.leader_store(region_id);
    let away = (1..=3).find(|store| *store != leader).unwrap();
    cluster.wires.cut.store(away, Ordering::SeqCst);
    for number in 0..60 {
        cluster.call(region_id, &put(&format!("a{number}"), "value"));
    }
    let last_here = state(away).last_index;
    // Wait until both connected stores have compacted their logs, because either may be the leader
    // when the partitioned store reconnects.
    until("the log is compacted", || {
        (1..=3).all(|store| store == away || state(store).truncated_index > last_here)
    });
    let metrics = cluster.stores[away as usize - 1].handle().metrics();
    assert_eq!(metrics.snapshots_installed.get(), 0);
    cluster.wires.cut.store(0, Ordering::SeqCst);
    until("a snapshot is installed", || {
        metrics.snapshots_installed.get() > 0
    });
    until("the follower has applied all writes", || {
        state(away).applied_index >= last_here + 60
    });
    // Both the leader and the reconnected store serve the data.
    cluster.call(region_id, &put("b", "after"));
    match cluster.call(region_id, &get("a59")) {
        RegionResponse::Value(Some(value)) => assert_eq!(&value[..], b"value"),
        other => panic!("{other:?}"),
    }
    let handle = cluster.stores[away as usize - 1].handle();
    until("the replica serves a read", || {
        let (sender, receiver) = channel();
        let header = RequestHeader {
            region_id,
            replica_read: true,
            deadline: handle.now() + HANG_TIMEOUT / 2,
            ..RequestHeader::default()
        };
        let request = Request {
            header,
            body: get("a30"),
        };
        let reply = Box::new(move |result| drop(sender.send(result)));
        handle.execute(request, reply).detach();
        let response = receiver.recv_timeout(HANG_TIMEOUT).unwrap();
        match &response {
            Ok(RegionResponse::Value(Some(value))) => assert_eq!(&value[..], b"value"),
            // An election is in progress.
            Err(Error::NotLeader { .. } | Error::DeadlineExceeded) => {}
            other => panic!("{other:?}"),
        }
        response.is_ok()
    });
    cluster.shutdown();
}

/// Runs many concurrent writers. Prints the throughput, but asserts only that every write gets a
/// response.
#[test]
fn concurrent_writers_all_get_a_response() {
    let cluster = Cluster::start(3);
    let region_id = cluster.region_of(b"a");
    cluster.call(region_id, &put("a", "0"));
    let leader_store = cluster.leader_store(region_id) as usize - 1;
    let leader = cluster.stores[leader_store].handle();
    let (sender, receiver) = channel();
    let (writers, writes) = (256, 20_000);
    let begin = Instant::now();
    let (mut sent, mut completed, mut failed) = (0, 0, 0);
    while completed < writes {
        while sent < writes && sent - completed < writers {
            let header = RequestHeader {
                region_id,
                deadline: leader.now() + HANG_TIMEOUT / 2,
                ..RequestHeader::default()
            };
            let sender = sender.clone();
            let request = Request {
                header,
                body: put(&format!("a{}", sent % 1000), "0123456789"),
            };
            leader
                .execute(
                    request,
                    Box::new(move |result| {
                        let _ = sender.send(result.is_ok());
                    }),
                )
                .detach();
            sent += 1;
        }
        let done = receiver.recv_timeout(HANG_TIMEOUT).unwrap();
        completed += 1;
        failed += usize::from(!done);
    }
    let seconds = begin.elapsed().as_secs_f64();
    println!(
        "{writes} writes, {failed} refused, {:.0} a second",
        writes as f64 / seconds
    );
    assert_eq!(completed, writes);
    cluster.shutdown();
}
