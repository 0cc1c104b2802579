//! Splits regions during a test, as in a cluster that grows.

use crate::{DEADLINE, eventually};
use bytes::Bytes;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strata_client::{Options, RawClient, RegionInfo, Scan};
use tokio::task::JoinHandle;

/// Keys among which one is chosen.
const KEYS: usize = 256;

/// Until another try, where a region could not be split.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Splits a region again and again, until it is stopped.
pub struct Splits {
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
    done: Arc<AtomicUsize>,
}

impl Splits {
    /// Begins, with this pause between two splits. Waits for the first split: a new cluster cannot split
    /// regions until all nodes have reported that they support it.
    pub async fn start(endpoints: Vec<String>, pause: Duration, seed: u64) -> Self {
        // The timeout spans several attempts: a split that outlasts it is not counted, and no pause follows.
        let connect = || RawClient::connect(&endpoints, Options::default());
        let client = eventually("a client that splits", connect).await;
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let until = Instant::now() + DEADLINE;
        while let Err(error) = split_one(&client, &mut random).await {
            assert!(Instant::now() < until, "no region could be split: {error}");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicUsize::new(0));
        let task = tokio::spawn(run(client, random, pause, stop.clone(), done.clone()));
        Self { stop, task, done }
    }

    /// Waits for `more` further splits.
    ///
    /// # Panics
    /// After [`DEADLINE`].
    pub async fn wait_for(&self, more: usize) {
        let count = || self.done.load(Ordering::Relaxed);
        let goal = count() + more;
        crate::eventually_sync("splits", || (count() >= goal).then_some(()).ok_or(count())).await;
    }

    /// Ends; returns how many splits there were after the first.
    ///
    /// # Panics
    /// If the task panicked.
    pub async fn stop(mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let task = &mut self.task;
        task.await.expect("regions are split to the end");
        self.done.load(Ordering::Relaxed)
    }

    /// Ends; there was at least one split after the first.
    ///
    /// # Panics
    /// If there was none.
    pub async fn happened(self) {
        assert!(self.stop().await > 0, "no region was split");
    }
}

impl Drop for Splits {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(
    client: RawClient,
    mut random: ChaCha8Rng,
    pause: Duration,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
) {
    tokio::time::sleep(pause).await;
    while !stop.load(Ordering::Relaxed) {
        // Nodes may be down, and regions may have changed: there will be others.
        match split_one(&client, &mut random).await {
            Ok(()) => {
                // On a slow machine, ever more regions would slow the test down ever more.
                let earlier = done.fetch_add(1, Ordering::Relaxed) as u32;
                tokio::time::sleep(pause * (1 + earlier / 10).pow(2)).await;
            }
            Err(error) => {
                println!("no split: {error}");
                tokio::time::sleep(pause.min(RETRY_PAUSE)).await;
            }
        }
    }
}

async fn split_one(client: &RawClient, random: &mut ChaCha8Rng) -> Result<(), String> {
    let chosen = choose(client, random).await;
    let (region_id, key) = chosen.ok_or("no region has keys")?;
    let split = client.admin().split_region(region_id, &[key]).await;
    split.map(drop).map_err(|error| error.to_string())
}

/// A random region and a key at which to split it: an existing one, or one in the range of API v2.
async fn choose(client: &RawClient, random: &mut ChaCha8Rng) -> Option<(u64, Bytes)> {
    let mut regions = client.scheduler().all_regions().await.ok()?;
    regions.shuffle(random);
    let (one, other) = (random.random(), random.random());
    // Six bytes as they are encoded: filled up to eight, and how many that were.
    let of_version_2 = Bytes::copy_from_slice(&[b'r', 0, 0, 0, one, other, 0, 0, 0xfd]);
    let wants_version_2: bool = random.random();
    // Many hold no keys.
    for RegionInfo { region, .. } in regions {
        let key = if wants_version_2 {
            of_version_2.clone()
        } else {
            let scan = Scan {
                start: region.start_key.clone(),
                end: region.end_key.clone(),
                limit: Some(KEYS),
                keys_only: true,
                ..Scan::default()
            };
            let pairs = client.scan(scan).await.ok()?;
            let Some((key, _)) = pairs.choose(random) else {
                continue;
            };
            key.clone()
        };
        if key > region.start_key && (region.end_key.is_empty() || key < region.end_key) {
            return Some((region.id, key));
        }
    }
    None
}

impl crate::Cluster {
    /// Runs `split` once the cluster can split regions.
    ///
    /// # Panics
    /// If that does not add exactly `count` regions.
    pub async fn assert_adds_regions(&self, count: usize, split: impl Future) {
        self.wait_bootstrapped().await;
        let client = self.client().await;
        let regions = || eventually("regions", || client.scheduler().all_regions());
        let expected = regions().await.len() + count;
        split.await;
        eventually("the new regions", || async {
            let found = regions().await.len();
            (found == expected).then_some(()).ok_or((found, expected))
        })
        .await;
    }
}
