//! Serves the watches of the HTTP API: many watchers, with few calls to the cluster.
//!
//! A *watcher* is one HTTP caller that receives the changes of a range. The Rust client finds those
//! changes by asking the range's regions in rounds. If each of a node's thousands of watchers had
//! its own watch of that client, their rounds would overload the stores. Watchers therefore share
//! the work:
//!
//! * Those with the same user, keyspace and range share a *feed*: one watch of the client, whose
//!   events are encoded once (`feed`).
//! * A `resolved` line says that all changes up to its timestamp have been sent. The events up to
//!   each such line form a *batch* (`batch`), and a feed keeps its latest batches in a *ring*
//!   (`ring`).
//! * A watcher that needs older events than the ring has, because it reads slowly or resumes from
//!   an old version, joins a *catch-up* (`catch_up`). One that first wants all existing keys reads
//!   a `snapshot`.
//! * Requests that wait for a single change use the same feeds (`waiter`).
//!
//! All these watches share a limit on their rounds per second. Memory is divided, however. A
//! snapshot or a catch-up can need a lot of it, and a feed that found none would end for all its
//! watchers. Feeds therefore have one budget, and snapshots and catch-ups have another, for which
//! they wait (`share`). Those budgets are for events. What feeds and watchers take even without any has a
//! third one (`wait_memory`).

mod batch;
mod catch_up;
mod feed;
mod feeds;
mod group;
mod ring;
mod share;
mod snapshot;
mod waiter;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use strata_client::internal::Environment;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::budget::MemoryBudget;
use crate::turns::Turns;
use crate::wait_memory::WaitMemory;
pub(crate) use feed::Feed;
pub(crate) use feeds::Feeds;
pub(crate) use watcher::{Start, Watcher};

const WATCHERS_MAX: usize = 4096;
/// Maximum number of catch-ups on this node that scan their range at a time.
const SCANS_MAX: usize = 4;
/// The memory of all feeds is this many times what one watch may buffer.
const BUFFER_SHARE: usize = 3;
/// Even on a small node, a buffer holds the largest value that the default settings allow.
const BUFFER_BYTES_MIN: usize = 9 << 20;
/// Minimum average time between two rounds that pass the same [`RoundQueue`], which limits the load
/// on the stores. The first round of a watch does not wait.
const ROUND_SPACING: Duration = Duration::from_millis(5);
/// After a pause, a [`RoundQueue`] admits this much time's worth of rounds at once. A few
/// simultaneous changes are therefore read without delay.
const BURST_TIME: Duration = Duration::from_millis(100);
/// Stores report changes, so a feed whose regions are unchanged rarely needs a round. It waits this
/// long for each feed on the node, so that all idle feeds together run about ten rounds a second.
/// No feed waits for longer than `IDLE_TIME_MAX`, however.
const IDLE_SPACING: Duration = Duration::from_millis(100);
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// What the watchers of a node share.
pub(crate) struct Watches {
    environment: Environment,
    pub(crate) memory: WaitMemory,
    buffer_bytes: usize,
    /// The memory for the events of feeds.
    budget: Arc<MemoryBudget>,
    /// The memory of snapshots and catch-ups.
    backlogs: Arc<MemoryBudget>,
    is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    watchers: Arc<Semaphore>,
    scans: Turns,
    polls: RoundQueue,
    /// The queue for rounds that read a change which a store has reported. In `polls`, they would
    /// wait behind the routine rounds of idle feeds.
    woken_rounds: RoundQueue,
    /// Counts the running feeds: each holds a clone of this `Arc`.
    running: Arc<()>,
}

impl Watches {
    pub(crate) fn new(
        environment: &Environment,
        event_bytes: usize,
        wait_bytes: usize,
        is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    ) -> Arc<Self> {
        let buffer_bytes = BUFFER_BYTES_MIN.max(event_bytes / BUFFER_SHARE);
        Arc::new(Self {
            environment: environment.clone(),
            memory: WaitMemory::new(wait_bytes),
            buffer_bytes,
            budget: MemoryBudget::new(BUFFER_SHARE * buffer_bytes),
            backlogs: MemoryBudget::new(2 * buffer_bytes),
            is_cut_off,
            watchers: Arc::new(Semaphore::new(WATCHERS_MAX)),
            scans: Turns::new(environment, SCANS_MAX),
            polls: RoundQueue::new(environment),
            woken_rounds: RoundQueue::new(environment),
            running: Arc::default(),
        })
    }

    pub(crate) fn count(&self) -> usize {
        WATCHERS_MAX - self.watchers.available_permits()
    }

    pub(crate) fn memory_used(&self) -> usize {
        self.budget.used() + self.backlogs.used() + self.memory.budget.used()
    }

    fn feed_count(&self) -> usize {
        Arc::strong_count(&self.running) - 1
    }

    fn idle_time(&self) -> Duration {
        // An idle feed relies on the stores to report changes. If this node is cut off, no report
        // arrives, and the range would merely look unchanged. Only a round notices the failure, so
        // feeds then do not idle.
        if (self.is_cut_off)() {
            return Duration::ZERO;
        }
        IDLE_TIME_MAX.min(IDLE_SPACING * self.feed_count() as u32)
    }
}

/// Limits the rate of rounds. Each round books [`ROUND_SPACING`] of time, and the mutex holds the
/// end of the booked time. The mutex is fair, so watches take turns.
struct RoundQueue(tokio::sync::Mutex<Instant>);

impl RoundQueue {
    fn new(environment: &Environment) -> Self {
        Self(environment.now().into())
    }

    async fn wait(&self, environment: &Environment) {
        let mut used_until = self.0.lock().await;
        let now = environment.now();
        if *used_until > now + BURST_TIME {
            environment.sleep_until(*used_until - BURST_TIME).await;
        }
        *used_until = now.max(*used_until) + ROUND_SPACING;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queue_admits_a_burst_and_then_200_rounds_a_second() {
        let environment = Environment::default();
        let queue = RoundQueue::new(&environment);
        let began = Instant::now();
        futures::future::join_all((0..=20).map(|_| queue.wait(&environment))).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        futures::future::join_all((0..1000).map(|_| queue.wait(&environment))).await;
        assert_eq!(began.elapsed().as_secs(), 5);
    }
}
