//! The load of a nemesis test: several kinds of clients that work on shared keys.
//!
//! * Register clients run puts, gets, deletes and compare-and-swaps on single shared keys
//!   (registers). Half of these clients write through a clerk, and so use sessions. Each write has
//!   a unique value.
//! * Each region has a small group of shared keys. Clients run scans, batches and range deletions
//!   on the group, as well as reads and writes of its single keys.
//! * Some shared keys hold lists. All clerks append to these lists, and all clients read them.
//! * Unique keys are put once, and must be present at the end if the put was acknowledged.
//! * Expiring keys are put once. The history models each expiry as a deletion with an unknown
//!   outcome.
//! * Each store has a direct reader: a client that bypasses the scheduler and sends leader reads or
//!   follower reads, chosen at random, to that store. Its timeout is long enough to outlast a pause
//!   or an isolation of the store. The history therefore includes the responses that the store
//!   sends when it recovers.
//! * One client takes timestamps, and checks that each is larger than the previous one.
//!
//! After each [`GENERATION`], the clients switch to a new set of shared keys, so that each key's
//! history stays short.

use super::tally::Tally;
use crate::load::{connect, prefix};
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use strata_checker::history::{Action, Outcome};
use strata_client::{RawClient, RegionInfo, Timestamps};
use strata_proto::kvrpcpb;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_workload::Operation::{
    Append, BatchGet, BatchPut, Delete, DeleteRange, Get, Put, Scan, Swap,
};
use strata_workload::{Mix, Recorder, Worker};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

/// How long a set of shared keys is in use.
const GENERATION: Duration = Duration::from_secs(3);
/// Number of shared registers and lists in each generation.
const REGISTERS: usize = 12;
const LISTS: usize = 4;
/// The names of the keys in a group. Each region has one group per generation.
const GROUP_KEYS: [&str; 3] = ["a", "b", "c"];
/// The frequency of each operation, in percent. `REGISTER_MIX` applies to registers, and
/// `GROUP_MIX` to groups of keys.
const REGISTER_MIX: &Mix = &[(Get, 50), (Put, 30), (Delete, 8), (Swap, 12)];
const GROUP_MIX: &Mix = &[
    (Get, 15),
    (Put, 20),
    (Scan, 25),
    (BatchGet, 15),
    (BatchPut, 18),
    (DeleteRange, 7),
];
/// Pause of a client between two operations.
const PAUSE: Duration = Duration::from_millis(5);
/// Timeout for one operation, including a clerk's retries.
pub(super) const OPERATION_TIME: Duration = Duration::from_secs(3);
/// Timeout for a direct read. It is longer than any pause of a store.
const DIRECT_TIME: Duration = Duration::from_secs(20);
const DIRECT_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of reads that one direct reader has in flight. About this many reads accumulate
/// while the reader's store is paused for five seconds.
const DIRECT_MAX: usize = 256;
/// Maximum TTL of an expiring key, in seconds.
const TTL_MAX: u64 = 4;
/// The first client number that direct readers use in the history.
const DIRECT_CLIENT: u64 = 100;

/// The number of clients, and which optional operations they run.
#[derive(Debug, Clone)]
pub struct ClientsOptions {
    /// Number of register clients, half of which are clerks.
    pub clients: u64,
    /// Also write keys that expire.
    pub expiring: bool,
    /// Also run a client that takes timestamps.
    pub timestamps: bool,
    /// Number of padding bytes added to each value.
    pub value_padding: usize,
}

impl Default for ClientsOptions {
    fn default() -> Self {
        Self {
            clients: 10,
            expiring: false,
            timestamps: false,
            value_padding: 0,
        }
    }
}

/// State that all clients share.
#[derive(Clone)]
struct Common {
    recorder: Arc<Recorder>,
    tally: Arc<Tally>,
    regions: Arc<[RegionInfo]>,
    /// An id that distinguishes this load from other loads on the cluster.
    run: u64,
    stop: Arc<AtomicBool>,
    options: ClientsOptions,
}

/// A running load.
pub(super) struct Clients {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Clients {
    /// Starts clients that connect to `endpoints`, and a direct reader for each of `stores`.
    pub(super) async fn start(
        endpoints: &[String],
        stores: &[(u64, String)],
        recorder: &Arc<Recorder>,
        tally: &Arc<Tally>,
        options: &ClientsOptions,
        seed: u64,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = connect(endpoints, OPERATION_TIME, seed).await;
        let regions = crate::eventually("regions", || client.scheduler().all_regions()).await;
        let run = crate::eventually("a number", || client.scheduler().alloc_ids(1)).await;
        let common = Common {
            recorder: recorder.clone(),
            tally: tally.clone(),
            regions: regions.into(),
            run,
            stop: stop.clone(),
            options: options.clone(),
        };
        let mut tasks = JoinSet::new();
        for number in 0..options.clients {
            let seed = seed.wrapping_mul(1000).wrapping_add(number);
            let client = connect(endpoints, OPERATION_TIME, seed).await;
            let is_clerk = number.is_multiple_of(2);
            let mut worker = Worker::new(number, client, recorder.clone(), seed);
            worker.session_share = f64::from(is_clerk);
            worker.value_padding = options.value_padding;
            let list_mix: &Mix = if is_clerk {
                &[(Append, 1)]
            } else {
                &[(Get, 1)]
            };
            tasks.spawn(work(worker, list_mix, common.clone()));
        }
        for (store, address) in stores {
            tasks.spawn(read_directly(*store, address.clone(), common.clone(), seed));
        }
        if options.timestamps {
            tasks.spawn(take_timestamps(client, common));
        }
        Self { stop, tasks }
    }

    /// Stops the clients, and waits until each has finished its last operation.
    pub(super) async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(task) = self.tasks.join_next().await {
            task.expect("a client ends");
        }
    }
}

impl Common {
    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns a key for `name`, and the region that holds the key. `turn` selects the region: its
    /// index is `turn` modulo the number of regions.
    fn key(&self, turn: usize, name: &str) -> (Bytes, &RegionInfo) {
        let info = &self.regions[turn % self.regions.len()];
        let name = format!("nemesis-{}-{name}", self.run);
        ([&prefix(info)[..], name.as_bytes()].concat().into(), info)
    }

    fn generation(&self) -> u64 {
        self.recorder.elapsed().as_secs() / GENERATION.as_secs()
    }

    fn register(&self, place: usize) -> (Bytes, &RegionInfo) {
        let name = format!("register-{}-{place}", self.generation());
        self.key(place, &name)
    }

    /// Returns the keys of a group in ascending order.
    fn group(&self, place: usize) -> Vec<Bytes> {
        let generation = self.generation();
        let keys = GROUP_KEYS.iter();
        keys.map(|key| self.key(place, &format!("group-{generation}-{key}")).0)
            .collect()
    }

    fn list(&self, place: usize) -> (Bytes, &RegionInfo) {
        let name = format!("list-{}-{place}", self.generation());
        self.key(place, &name)
    }
}

async fn work(mut worker: Worker, list_mix: &Mix, common: Common) {
    let (tally, mut turn) = (&common.tally, 0);
    while !common.stopped() {
        turn += 1;
        match worker.random.random_range(0..100) {
            0..42 => {
                let (key, _) = common.register(worker.random.random_range(0..REGISTERS));
                tally.count(worker.step(REGISTER_MIX, &[vec![key]]).await);
            }
            42..60 => {
                let groups = Vec::from_iter((0..common.regions.len()).map(|at| common.group(at)));
                tally.count(worker.step(GROUP_MIX, &groups).await);
            }
            60..70 => {
                let (key, _) = common.list(worker.random.random_range(0..LISTS));
                tally.count(worker.step(list_mix, &[vec![key]]).await);
            }
            70..80 if common.options.expiring => use_expiring_key(&mut worker, &common, turn).await,
            _ => put_own_key(&mut worker, &common, turn).await,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Puts a key that expires, and reads it once a second in the background until its TTL has passed.
async fn use_expiring_key(worker: &mut Worker, common: &Common, turn: usize) {
    let (number, value) = (worker.number, worker.value());
    let (key, _) = common.key(turn, &format!("expiring-{number}-{turn}"));
    // Record the expiry in the history as a conditional delete that never completes. The checker
    // then accepts that this value disappears at any later time, or not at all.
    let expiry = Action::CompareAndSwap {
        expected: Some(value.clone()),
        new: None,
    };
    common.recorder.invoke(number, &key, expiry);
    let ttl = worker.random.random_range(1..=TTL_MAX);
    let put = worker.put(&key, value, ttl).await;
    common.tally.count(put.map(|()| Put));
    let (client, common) = (worker.client.clone(), common.clone());
    tokio::spawn(async move {
        for _ in 0..=TTL_MAX {
            let read = common.recorder.get(number, &client, &key).await;
            common.tally.count(read.map(|_| Get));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
}

async fn put_own_key(worker: &mut Worker, common: &Common, turn: usize) {
    let name = format!("own-{}-{turn}", worker.number);
    let (key, _) = common.key(worker.random.random_range(0..1 << 16), &name);
    let value = worker.value();
    match worker.put_unrecorded(&key, value.clone(), 0).await {
        Ok(()) => common.tally.acknowledge(key, value),
        Err(error) => common.tally.failed(&error),
    }
}

/// Reads from one store, regardless of which store is the leader. Refused reads and lost responses
/// are not recorded.
async fn read_directly(store: u64, address: String, common: Common, seed: u64) {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let channel = endpoint.connect_timeout(OPERATION_TIME).connect_lazy();
    let mut random = ChaCha8Rng::seed_from_u64(seed.wrapping_add(store));
    let in_flight = Arc::new(Semaphore::new(DIRECT_MAX));
    let mut reads = JoinSet::new();
    while !common.stopped() {
        tokio::time::sleep(DIRECT_PAUSE).await;
        while reads.try_join_next().is_some() {}
        let Ok(permit) = in_flight.clone().try_acquire_owned() else {
            continue;
        };
        let place = random.random_range(0..REGISTERS + LISTS);
        let (key, info) = match place.checked_sub(REGISTERS) {
            None => common.register(place),
            Some(place) => common.list(place),
        };
        let Some(request) = get_request(info, store, key, random.random()) else {
            continue;
        };
        let (recorder, channel) = (common.recorder.clone(), channel.clone());
        reads.spawn(async move {
            let number = DIRECT_CLIENT + store;
            // Refusals and timeouts are expected during faults.
            let _ = read_replica(channel, &recorder, number, request, DIRECT_TIME).await;
            drop(permit);
        });
    }
    // Do not wait for reads that are still in flight.
    reads.detach_all();
}

/// Builds a get request for the region's replica on `store`, if there is one.
pub(super) fn get_request(
    info: &RegionInfo,
    store: u64,
    key: Bytes,
    replica_read: bool,
) -> Option<kvrpcpb::RawGetRequest> {
    let peers = &info.region.peers;
    let peer = peers.iter().find(|peer| peer.store_id == store)?;
    Some(kvrpcpb::RawGetRequest {
        context: Some(kvrpcpb::Context {
            region_id: info.region.id,
            region_epoch: info.region.region_epoch,
            peer: Some(*peer),
            replica_read,
            ..Default::default()
        }),
        key,
        ..Default::default()
    })
}

/// Sends one get without routing or retries, and records it if it is served.
pub(super) async fn read_replica(
    channel: Channel,
    recorder: &Recorder,
    number: u64,
    request: kvrpcpb::RawGetRequest,
    timeout: Duration,
) -> Result<Option<Bytes>, String> {
    let id = recorder.invoke(number, &request.key, Action::Get);
    let mut request = tonic::Request::new(request);
    request.set_timeout(timeout);
    let mut client = TikvClient::new(channel);
    let response = tokio::time::timeout(timeout, client.raw_get(request)).await;
    match response.map(|response| response.map(tonic::Response::into_inner)) {
        Ok(Ok(response)) if response.region_error.is_none() && response.error.is_empty() => {
            let value = (!response.not_found).then_some(response.value);
            recorder.complete(id, Outcome::Value(value.clone()));
            Ok(value)
        }
        other => {
            recorder.retract(id);
            Err(format!("{other:?}"))
        }
    }
}

/// Takes timestamps sequentially, and checks that they increase.
async fn take_timestamps(client: RawClient, common: Common) {
    let mut timestamps = Timestamps::new(client.scheduler());
    let mut last = None;
    while !common.stopped() {
        if let Ok(taken) = timestamps.take(1).await {
            if last.is_some_and(|last| taken <= last) {
                let violation = format!("timestamp {taken:?} after {last:?}");
                common.tally.violation(violation);
            }
            last = Some(taken);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
