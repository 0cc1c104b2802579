//! Splits regions in the background during a test, as happens in a growing cluster, and
//! optionally merges them.

use crate::{DEADLINE, eventually};
use bytes::Bytes;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strata_client::{Options, RawClient, RegionInfo, Scan};
use tokio::task::JoinHandle;

/// How many keys are read from a region. One of them becomes the split key.
const KEYS: usize = 256;

/// How long to wait before a failed split is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A background task that repeatedly splits a random region until it is stopped.
pub struct Splits {
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
    done: Arc<AtomicUsize>,
}

impl Splits {
    /// Starts splitting, with `pause` between splits. Returns only after the first split has
    /// succeeded, because a new cluster refuses splits until all nodes have reported that they
    /// support splitting.
    pub async fn start(endpoints: Vec<String>, pause: Duration, seed: u64) -> Self {
        Self::begin(endpoints, pause, seed, false).await
    }

    /// Like [`Splits::start`], but each round merges a region and then splits a region. The region
    /// to merge was created in an earlier round, so clients have had time to cache it. A round adds
    /// one to the split count only if both the merge and the split succeeded.
    pub async fn with_merges(endpoints: Vec<String>, pause: Duration, seed: u64) -> Self {
        Self::begin(endpoints, pause, seed, true).await
    }

    async fn begin(endpoints: Vec<String>, pause: Duration, seed: u64, merges: bool) -> Self {
        // Use the client's default timeout, which is short enough to allow several attempts within
        // `DEADLINE`. A split that times out counts as failed, and is retried without waiting for
        // `pause`.
        let connect = || RawClient::connect(&endpoints, Options::default());
        let client = eventually("a client that splits", connect).await;
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let until = Instant::now() + DEADLINE;
        let first = loop {
            let error = match split_one(&client, &mut random).await {
                Ok(region_id) => break region_id,
                Err(error) => error,
            };
            assert!(Instant::now() < until, "no region could be split: {error}");
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicUsize::new(0));
        let task = tokio::spawn(run(
            client,
            random,
            pause,
            merges.then_some(first),
            stop.clone(),
            done.clone(),
        ));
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

    /// Stops splitting, and returns the number of splits, not counting the initial split in
    /// `start`.
    ///
    /// # Panics
    /// If the task panicked.
    pub async fn stop(mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let task = &mut self.task;
        task.await.expect("regions are split to the end");
        self.done.load(Ordering::Relaxed)
    }

    /// Stops splitting, and asserts that at least one split happened after `start` returned.
    ///
    /// # Panics
    /// If there was no such split.
    pub async fn happened(self) {
        assert!(self.stop().await > 0, "no region was split");
    }
}

impl Drop for Splits {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Splits regions until `stop` is set. `to_merge` is the region to merge next, or `None` if merges
/// are disabled.
async fn run(
    client: RawClient,
    mut random: ChaCha8Rng,
    pause: Duration,
    mut to_merge: Option<u64>,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
) {
    tokio::time::sleep(pause).await;
    while !stop.load(Ordering::Relaxed) {
        // A split may fail because a node is down or the region has changed. The next attempt picks
        // a region again.
        match change_regions(&client, &mut random, &mut to_merge).await {
            Ok(()) => {
                // Lengthen the pause as the number of splits grows. On a slow machine, every
                // additional region slows the test down.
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

/// Splits a random region, and returns the ID of the new region.
async fn split_one(client: &RawClient, random: &mut ChaCha8Rng) -> Result<u64, String> {
    let chosen = choose(client, random).await;
    let (region_id, key) = chosen.ok_or("no region has keys")?;
    let parts = client.admin().split_region(region_id, &[key]).await;
    Ok(parts.map_err(|error| error.to_string())?[0].id)
}

/// Runs one round, which ends by splitting a random region. If `to_merge` names a region, the round
/// first merges that region. It then creates a new region with an extra split, and stores the new
/// region's ID in `to_merge` for the next round.
async fn change_regions(
    client: &RawClient,
    random: &mut ChaCha8Rng,
    to_merge: &mut Option<u64>,
) -> Result<(), String> {
    if let Some(region_id) = to_merge {
        match client.admin().merge_region(*region_id, |_| {}).await {
            // Either an earlier attempt has already merged the region, or the scheduler does not
            // know the region yet. In the second case no merge has happened. Return an error, so
            // that the caller does not count this round.
            Err(error) if error.to_string().contains("does not exist") => {
                *region_id = split_one(client, random).await?;
                return Err(error.to_string());
            }
            merged => drop(merged.map_err(|error| error.to_string())?),
        }
        *region_id = split_one(client, random).await?;
    }
    split_one(client, random).await.map(drop)
}

/// Chooses a random region and a split key: either an existing key, or a key in the API v2 range.
async fn choose(client: &RawClient, random: &mut ChaCha8Rng) -> Option<(u64, Bytes)> {
    let mut regions = client.scheduler().all_regions().await.ok()?;
    regions.shuffle(random);
    let (one, other) = (random.random(), random.random());
    // A six-byte key in memcomparable encoding: padded to eight bytes, followed by a marker for the
    // padding length.
    let of_version_2 = Bytes::copy_from_slice(&[b'r', 0, 0, 0, one, other, 0, 0, 0xfd]);
    let wants_version_2: bool = random.random();
    // Try each region, because many hold no keys.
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
    /// Waits until the cluster supports splits, runs `split`, and asserts that it adds `count`
    /// regions.
    ///
    /// # Panics
    /// If `split` does not add exactly `count` regions.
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
