//! The load of a nemesis test: several kinds of clients that work on shared keys.
//!
//! * Register clients put, get, delete and swap. Half of them write through a clerk, in sessions.
//!   Each write has a unique value.
//! * Each region has a group of keys that receives scans, batches and range deletions alongside
//!   single reads and writes (`multi_key`).
//! * All clerks append to lists that all clients read.
//! * Unique keys are put once, and must be present at the end if the put was acknowledged.
//! * Expiring keys are put once. In the history, each put is followed by a deletion of that value
//!   with an unknown outcome, which models the expiry.
//! * Each store has a direct reader, which bypasses the scheduler and randomly sends leader reads
//!   or follower reads. Its timeout is long, so the history includes the responses that a paused or
//!   isolated store sends when it recovers.
//! * One client takes timestamps, and checks that each is larger than the previous one.
//!
//! The shared keys change every [`GENERATION`], so that each key's history stays short.

use super::recorder::Recorder;
use crate::load::{connect, prefix};
use bytes::Bytes;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use strata_client::clerk::Clerk;
use strata_client::{Error, RawClient, RegionInfo, Timestamps};
use strata_proto::kvrpcpb;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_sim::history::{Action, Outcome};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

/// How long a set of shared keys is in use.
const GENERATION: Duration = Duration::from_secs(3);
/// Number of shared registers and lists in each generation.
const REGISTERS: usize = 12;
const LISTS: usize = 4;
/// Keys of a group; there is one group in each region and generation.
const GROUP_KEYS: [&str; 3] = ["a", "b", "c"];
/// Pause of a client between two operations.
const PAUSE: Duration = Duration::from_millis(5);
/// Timeout for one operation, including a clerk's retries.
pub(super) const OPERATION_TIME: Duration = Duration::from_secs(3);
/// Timeout for a direct read. It is longer than any pause of a store.
const DIRECT_TIME: Duration = Duration::from_secs(20);
const DIRECT_PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of concurrent reads of one direct reader: as many as a store receives during a
/// five-second pause.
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
pub(super) struct Common {
    pub(super) recorder: Arc<Recorder>,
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
        options: &ClientsOptions,
        seed: u64,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = connect(endpoints, OPERATION_TIME, seed).await;
        let regions = crate::eventually("regions", || client.scheduler().all_regions()).await;
        let run = crate::eventually("a number", || client.scheduler().alloc_ids(1)).await;
        let common = Common {
            recorder: recorder.clone(),
            regions: regions.into(),
            run,
            stop: stop.clone(),
            options: options.clone(),
        };
        let mut tasks = JoinSet::new();
        for number in 0..options.clients {
            let seed = seed.wrapping_mul(1000).wrapping_add(number);
            let client = connect(endpoints, OPERATION_TIME, seed).await;
            let clerk = number.is_multiple_of(2).then(|| Clerk::new(client.clone()));
            let client = Client {
                number,
                client,
                clerk,
                random: ChaCha8Rng::seed_from_u64(seed),
                written: 0,
                common: common.clone(),
            };
            tasks.spawn(client.run());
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

    /// Returns a key and its region. `turn` selects the region round-robin.
    fn key(&self, turn: usize, name: &str) -> (Bytes, &RegionInfo) {
        let info = &self.regions[turn % self.regions.len()];
        let name = format!("nemesis-{}-{name}", self.run);
        ([&prefix(info)[..], name.as_bytes()].concat().into(), info)
    }

    fn generation(&self) -> u64 {
        self.recorder.at() / GENERATION.as_millis() as u64
    }

    fn register(&self, place: usize) -> (Bytes, &RegionInfo) {
        let name = format!("register-{}-{place}", self.generation());
        self.key(place, &name)
    }

    /// Returns the number of key groups.
    pub(super) fn groups(&self) -> usize {
        self.regions.len()
    }

    /// Returns the keys of a group in ascending order.
    pub(super) fn group(&self, place: usize) -> Vec<Bytes> {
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

pub(super) struct Client {
    pub(super) number: u64,
    pub(super) client: RawClient,
    clerk: Option<Clerk>,
    pub(super) random: ChaCha8Rng,
    written: u64,
    pub(super) common: Common,
}

impl Client {
    async fn run(mut self) {
        while !self.common.stopped() {
            self.written += 1;
            match self.random.random_range(0..100) {
                0..42 => self.use_register().await,
                42..60 => self.use_group().await,
                60..70 => self.use_list().await,
                70..80 if self.common.options.expiring => self.use_expiring_key().await,
                _ => self.put_own_key().await,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns a value that is unique in the run.
    pub(super) fn value(&self) -> Bytes {
        let padding = ".".repeat(self.common.options.value_padding);
        format!("{}-{}{padding}", self.number, self.written).into()
    }

    async fn put(&mut self, key: &Bytes, value: Bytes, ttl: u64) -> Result<(), Error> {
        match &mut self.clerk {
            Some(clerk) => clerk.put_with_ttl(key, value, ttl).await,
            None => self.client.put_with_ttl(key, value, ttl).await,
        }
    }

    async fn use_register(&mut self) {
        let place = self.random.random_range(0..REGISTERS);
        let (key, _) = self.common.register(place);
        match self.random.random_range(0..100) {
            0..50 => self.read(&key).await,
            50..80 => self.put_one(&key).await,
            80..88 => {
                let id = (self.common.recorder).invoke(self.number, &key, Action::Delete);
                let done = match &mut self.clerk {
                    Some(clerk) => clerk.delete(&key).await,
                    None => self.client.delete(&key).await,
                };
                self.note(id, done.map(|()| Outcome::Done));
            }
            _ => self.swap(&key).await,
        }
    }

    /// Puts a unique value to a key that other clients also write.
    pub(super) async fn put_one(&mut self, key: &Bytes) {
        let value = self.value();
        let action = Action::Put(value.clone());
        let id = self.common.recorder.invoke(self.number, key, action);
        let done = self.put(key, value, 0).await;
        self.note(id, done.map(|()| Outcome::Done));
    }

    /// Reads the key first and expects that value, so that some swaps succeed.
    async fn swap(&mut self, key: &Bytes) {
        let Ok(expected) = self.client.get(key).await else {
            return;
        };
        let new = self.value();
        let action = Action::CompareAndSwap {
            expected: expected.clone(),
            new: Some(new.clone()),
        };
        let id = self.common.recorder.invoke(self.number, key, action);
        let swapped = match &mut self.clerk {
            Some(clerk) => clerk.compare_and_swap(key, expected, new).await,
            None => self.client.compare_and_swap(key, expected, new).await,
        };
        let outcome = swapped.map(|swapped| Outcome::Swapped {
            succeeded: swapped.succeeded,
            previous: Some(swapped.previous),
        });
        self.note(id, outcome);
    }

    async fn use_list(&mut self) {
        let place = self.random.random_range(0..LISTS);
        let (key, _) = self.common.list(place);
        let word = Bytes::from(format!("{}-{} ", self.number, self.written));
        let Some(clerk) = &mut self.clerk else {
            return self.read(&key).await;
        };
        let action = Action::Append(word.clone());
        let id = self.common.recorder.invoke(self.number, &key, action);
        let done = clerk.append(&key, word).await;
        self.note(id, done.map(|()| Outcome::Done));
    }

    /// Puts a key that expires, and reads it now and a little later.
    async fn use_expiring_key(&mut self) {
        let name = format!("expiring-{}-{}", self.number, self.written);
        let (key, _) = self.common.key(self.written as usize, &name);
        let key = key.clone();
        let value = self.value();
        let recorder = self.common.recorder.clone();
        let put = recorder.invoke(self.number, &key, Action::Put(value.clone()));
        // Model the expiry as a pending operation that may delete this value at any later time, or
        // never.
        let expiry = Action::CompareAndSwap {
            expected: Some(value.clone()),
            new: None,
        };
        recorder.invoke(self.number, &key, expiry);
        let ttl = self.random.random_range(1..=TTL_MAX);
        let done = self.put(&key, value, ttl).await;
        self.note(put, done.map(|()| Outcome::Done));
        self.read(&key).await;
        let (client, number) = (self.client.clone(), self.number);
        tokio::spawn(async move {
            for _ in 0..4 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                read(&client, &recorder, number, &key).await;
            }
        });
    }

    async fn put_own_key(&mut self) {
        let name = format!("own-{}-{}", self.number, self.written);
        let (key, _) = self.common.key(self.random.random_range(0..1 << 16), &name);
        let key = key.clone();
        let value = self.value();
        match self.put(&key, value.clone(), 0).await {
            Ok(()) => self.common.recorder.acknowledge(key, value),
            Err(error) => self.common.recorder.failed(None, &error),
        }
    }

    pub(super) async fn read(&self, key: &Bytes) {
        read(&self.client, &self.common.recorder, self.number, key).await;
    }

    fn note(&self, id: strata_sim::history::OperationId, outcome: Result<Outcome, Error>) {
        match outcome {
            Ok(outcome) => self.common.recorder.complete(id, outcome),
            Err(error) => self.common.recorder.failed(Some(id), &error),
        }
    }
}

/// Reads a key through the client, and records the result.
async fn read(client: &RawClient, recorder: &Recorder, number: u64, key: &Bytes) {
    let id = recorder.invoke(number, key, Action::Get);
    match client.get(key).await {
        Ok(seen) => recorder.complete(id, Outcome::Value(seen)),
        Err(error) => recorder.failed(Some(id), &error),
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
                common.recorder.violation(violation);
            }
            last = Some(taken);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
