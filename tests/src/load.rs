//! Writers that record their operations.
//!
//! Each writer puts unique keys, which are tracked in [`Acknowledged`]. All writers also share a
//! few keys, called registers, on which they run puts, gets and compare-and-swaps. These operations
//! are recorded in one history for [`strata_checker::linearizability`]. No request is sent twice, so
//! each recorded operation is executed at most once.

use crate::{Acknowledged, Cluster};
use bytes::Bytes;
use rand::RngExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use strata_checker::history::History;
use strata_checker::linearizability;
use strata_client::{Options, RawClient, RegionInfo};
use strata_workload::{Mix, Operation, Recorder, Worker};
use tokio::task::JoinSet;

/// Timeout for one operation.
const OPERATION_TIME: Duration = Duration::from_secs(5);
/// The operations that writers run on registers, with their relative frequencies.
const MIX: &Mix = &[
    (Operation::Put, 4),
    (Operation::Get, 4),
    (Operation::Swap, 2),
];

/// Settings of a load.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// Number of concurrent clients.
    pub writers: usize,
    /// Number of shared registers, which are spread over all regions.
    pub registers: usize,
    /// Pause of a writer between two operations.
    pub pause: Duration,
    /// Seed for the writers' random choices.
    pub seed: u64,
}

impl Default for LoadOptions {
    fn default() -> Self {
        Self {
            writers: 8,
            registers: 24,
            pause: Duration::from_millis(2),
            seed: 1,
        }
    }
}

/// A running load.
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledgements: Arc<AtomicUsize>,
    recorder: Arc<Recorder>,
    registers: Arc<[Bytes]>,
    writers: JoinSet<Writer>,
}

/// The recorded results of a finished load.
#[derive(Debug, Clone)]
pub struct Recorded {
    /// Acknowledged puts to unique keys.
    pub acknowledged: Acknowledged,
    /// Operations on the registers.
    pub history: History,
    /// The registers' keys.
    pub registers: Arc<[Bytes]>,
    /// The longest interval in which no writer received an acknowledgement.
    pub longest_gap: Duration,
    recorder: Arc<Recorder>,
}

/// The state of one writer.
struct Writer {
    worker: Worker,
    /// One key prefix for each region. The writer puts its unique keys under these prefixes.
    prefixes: Vec<Bytes>,
    /// The registers' keys. Each key is wrapped in a one-element list, because `Worker` operates on
    /// groups of keys.
    registers: Vec<Vec<Bytes>>,
    recorder: Arc<Recorder>,
    pause: Duration,
    acknowledged: Acknowledged,
    /// When each acknowledgement arrived.
    times: Vec<Duration>,
}

/// Returns one key prefix in each region.
async fn prefixes(client: &RawClient) -> Arc<[Bytes]> {
    let regions = crate::eventually("regions", || client.scheduler().all_regions()).await;
    regions.iter().map(prefix).collect()
}

/// Returns a key prefix that lies in the region.
pub(crate) fn prefix(info: &RegionInfo) -> Bytes {
    match info.region.start_key.len() {
        0 => Bytes::from_static(b"\0\0"),
        _ => info.region.start_key.clone(),
    }
}

fn join(prefix: &Bytes, name: &str) -> Bytes {
    [prefix, name.as_bytes()].concat().into()
}

impl Load {
    /// Starts writers against a cluster.
    ///
    /// # Panics
    /// If the cluster does not respond in time.
    pub async fn start(endpoints: &[String], options: LoadOptions) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledgements = Arc::new(AtomicUsize::new(0));
        let client = connect(endpoints, OPERATION_TIME, options.seed).await;
        let regions = prefixes(&client).await;
        let run = crate::eventually("a number for this load", || client.scheduler().alloc_ids(1));
        let run = run.await;
        let registers: Arc<[Bytes]> = (0..options.registers)
            .map(|place| {
                join(
                    &regions[place % regions.len()],
                    &format!("register-{run}-{place}"),
                )
            })
            .collect();
        let recorder = Arc::new(Recorder::strict());
        let mut writers = JoinSet::new();
        for number in 0..options.writers as u64 {
            let seed = options.seed * 1000 + number;
            let client = connect(endpoints, OPERATION_TIME, seed).await;
            let own = |region| join(region, &format!("own-{run}-{number}-"));
            let writer = Writer {
                worker: Worker::new(number + 1, client, recorder.clone(), seed),
                prefixes: regions.iter().map(own).collect(),
                registers: registers.chunks(1).map(<[Bytes]>::to_vec).collect(),
                recorder: recorder.clone(),
                pause: options.pause,
                acknowledged: Acknowledged::default(),
                times: Vec::new(),
            };
            writers.spawn(writer.run(stop.clone(), acknowledgements.clone()));
        }
        Self {
            stop,
            acknowledgements,
            recorder,
            registers,
            writers,
        }
    }

    /// Returns the number of operations that have been acknowledged so far.
    pub fn acknowledgements(&self) -> usize {
        self.acknowledgements.load(Ordering::Relaxed)
    }

    /// Waits until `more` additional operations have been acknowledged.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn wait_for(&self, more: usize) {
        let goal = self.acknowledgements() + more;
        crate::eventually_sync("acknowledgements", || match self.acknowledgements() {
            count if count >= goal => Ok(()),
            count => Err(format!("{count} of {goal}")),
        })
        .await;
    }

    /// Stops the writers and returns their records.
    ///
    /// # Panics
    /// If a writer panicked.
    pub async fn stop(mut self) -> Recorded {
        self.stop.store(true, Ordering::Relaxed);
        let mut acknowledged = Acknowledged::default();
        let mut times = vec![Duration::ZERO, self.recorder.elapsed()];
        while let Some(writer) = self.writers.join_next().await {
            let writer = writer.expect("a writer ends");
            acknowledged.extend(writer.acknowledged);
            times.extend(writer.times);
        }
        times.sort();
        let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
        Recorded {
            acknowledged,
            history: self.recorder.history(),
            registers: self.registers,
            longest_gap: gaps.max().unwrap_or_default(),
            recorder: self.recorder,
        }
    }
}

impl Recorded {
    /// Reads every register once more, so that the history includes the final values.
    ///
    /// # Panics
    /// If the cluster does not respond in time.
    pub async fn read_registers(&mut self, client: &RawClient) {
        for key in self.registers.iter() {
            let read = || self.recorder.get(0, client, key);
            crate::eventually("a register to be read", read).await;
        }
        self.history = self.recorder.history();
    }

    /// Asserts that the history is linearizable.
    ///
    /// # Panics
    /// If it is not. The message shows the shortest part of the history that is not linearizable.
    pub fn assert_linearizable(&self) {
        if let Err(fault) = linearizability::check(&self.history) {
            panic!(
                "{} operations on {} registers: {fault}",
                self.history.len(),
                self.registers.len()
            );
        }
    }

    /// Runs the final checks of every run: acknowledged writes are present, the history is
    /// linearizable, and the replicas are equal.
    ///
    /// # Panics
    /// If a check fails.
    pub async fn assert_all(mut self, cluster: &Cluster) {
        let client = cluster.client().await;
        self.acknowledged.assert_present(&client).await;
        self.read_registers(&client).await;
        self.assert_linearizable();
        let pairs = cluster.assert_replicas_equal().await;
        assert!(
            pairs >= self.acknowledged.len() as u64,
            "the replicas hold {pairs} pairs, {} were acknowledged",
            self.acknowledged.len()
        );
    }
}

/// Connects a client that does not resend a write after a lost response.
pub(crate) async fn connect(
    endpoints: &[String],
    operation_timeout: Duration,
    seed: u64,
) -> RawClient {
    let options = Options {
        operation_timeout,
        repeat_unknown_writes: false,
        seed,
        ..Options::default()
    };
    crate::eventually("a client to connect", || {
        RawClient::connect(endpoints, options.clone())
    })
    .await
}

impl Writer {
    async fn run(mut self, stop: Arc<AtomicBool>, count: Arc<AtomicUsize>) -> Self {
        let mut turn = 0_u64;
        while !stop.load(Ordering::Relaxed) {
            turn += 1;
            let done = match turn.is_multiple_of(2) {
                true => self.put_own_key(turn).await,
                false => self.worker.step(MIX, &self.registers).await.is_ok(),
            };
            if done {
                self.times.push(self.recorder.elapsed());
                count.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(self.pause).await;
        }
        self
    }

    async fn put_own_key(&mut self, turn: u64) -> bool {
        let region = self.worker.random.random_range(0..self.prefixes.len());
        let key = join(&self.prefixes[region], &turn.to_string());
        let value = Bytes::from(format!("value of {}-{turn}", self.worker.number));
        let put = self.worker.put_unrecorded(&key, value.clone(), 0).await;
        if put.is_ok() {
            self.acknowledged.note(key, value);
        }
        put.is_ok()
    }
}
