//! The memory and the turns for the snapshots and catch-ups of one user in one keyspace.
//!
//! A snapshot or a catch-up holds its memory until its caller has read the result, and a caller may
//! be arbitrarily slow. With a single budget, one user's slow callers could stop everybody's
//! watches. Each *scope*, which here means a user and a keyspace, therefore gets a *share*: a
//! limited part of the memory, and a limited number of scans at a time. A read that finds its share
//! full waits and retries. Meanwhile, it asks the watchers with slow callers to leave their catch-ups.

use std::sync::Arc;
use std::time::Duration;

use strata_client::internal::Environment;
use tokio::sync::{Mutex, Notify, Semaphore};
use tokio::time::Instant;

use super::batch::BATCH_BYTES;
use crate::budget::{MemoryBudget, is_exhaustion};
use crate::problem::{Problem, Result};

/// Maximum number of catch-ups of a scope that run their first scan at a time.
const SCANS_MAX: usize = 2;
/// How often one of the waiting reads looks for free memory.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A watch's snapshot or catch-up that lacks memory is retried. Each attempt may repeat an
/// expensive scan, so the pause between attempts doubles, up to this time.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a watch's snapshot or catch-up may wait for memory. This is ample if a caller that has
/// stopped reading holds the memory, because the node closes its connection within a minute.
const WAIT_TIME_MAX: Duration = Duration::from_secs(300);
/// A caller counts as slow once it has taken this long to read a batch.
const SLOW_TIME: Duration = Duration::from_secs(1);

pub(super) struct Share {
    environment: Environment,
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) scans: Semaphore,
    /// The reads that wait for memory. The limit on watchers bounds their number.
    queue: Mutex<()>,
    /// Notified repeatedly while a read waits because the memory of all scopes is short.
    shortage: Arc<Notify>,
    /// Notified instead if only this share is full, which other scopes cannot help.
    own_shortage: Notify,
}

impl Share {
    /// Creates a share that leaves a quarter of `backlogs` to the other scopes.
    pub(super) fn new(
        environment: &Environment,
        backlogs: &Arc<MemoryBudget>,
        shortage: Arc<Notify>,
    ) -> Self {
        Self {
            environment: environment.clone(),
            budget: backlogs.part(backlogs.limit / 4 * 3),
            scans: Semaphore::new(SCANS_MAX),
            queue: Mutex::default(),
            shortage,
            own_shortage: Notify::new(),
        }
    }

    /// Completes once [`SLOW_TIME`] has passed, and another read waits for memory.
    pub(super) async fn wanted_back(&self) {
        self.environment.sleep(SLOW_TIME).await;
        tokio::select! {
            biased;
            () = self.shortage.notified() => {}
            () = self.own_shortage.notified() => {}
        }
    }

    pub(super) fn retries(&self) -> Retries<'_> {
        Retries {
            share: self,
            wanted_bytes: BATCH_BYTES,
            pause: POLL_INTERVAL,
            deadline: self.environment.now() + WAIT_TIME_MAX,
        }
    }
}

/// Paces the attempts of one snapshot page or catch-up that lacks memory. It holds no memory
/// between attempts, so waiting reads cannot block each other.
pub(super) struct Retries<'a> {
    share: &'a Share,
    wanted_bytes: usize,
    pause: Duration,
    deadline: Instant,
}

impl Retries<'_> {
    /// Returns the size of the buffer for the next attempt of a watch's snapshot or catch-up. It
    /// leaves half of the free memory to other reads, unless earlier attempts have shown that this
    /// read needs more.
    pub(super) fn buffer_bytes(&self) -> usize {
        self.wanted_bytes.max(self.share.budget.free() / 2)
    }

    /// Waits for memory if `problem` is a lack of it, or else returns the problem.
    pub(super) async fn wait(&mut self, problem: Problem) -> Result<()> {
        if !is_exhaustion(&problem) {
            return Err(problem);
        }
        let Share {
            environment,
            budget,
            queue,
            shortage,
            own_shortage,
            ..
        } = self.share;
        self.wanted_bytes = (budget.limit / 4 * 3).min(2 * self.wanted_bytes);
        self.pause = PAUSE_MAX.min(2 * self.pause);
        let waiting = async {
            environment.sleep(self.pause).await;
            loop {
                let _turn = queue.lock().await;
                environment.sleep(POLL_INTERVAL).await;
                if budget.free() >= self.wanted_bytes {
                    return;
                }
                match budget.used() + self.wanted_bytes > budget.limit {
                    true => own_shortage.notify_waiters(),
                    false => shortage.notify_waiters(),
                }
            }
        };
        let left = self.deadline - environment.now();
        environment.timeout(left, waiting).await.ok_or(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::exhausted;

    #[tokio::test(start_paused = true)]
    async fn read_waits_only_for_its_own_scope_and_not_forever() {
        let backlogs = MemoryBudget::new(16 * BATCH_BYTES);
        let [full, other] =
            [(); 2].map(|()| Share::new(&Environment::default(), &backlogs, Arc::default()));
        let mut held = full.budget.reservation();
        held.resize(full.budget.limit).unwrap();
        other.retries().wait(exhausted()).await.unwrap();
        assert_eq!(other.retries().buffer_bytes(), 2 * BATCH_BYTES);
        let began = Instant::now();
        full.retries().wait(exhausted()).await.unwrap_err();
        assert_eq!(began.elapsed(), WAIT_TIME_MAX);
        drop(held);
        full.retries().wait(exhausted()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn full_share_asks_no_other_scope_for_memory() {
        let (backlogs, shortage) = (
            MemoryBudget::new(16 * BATCH_BYTES),
            Arc::<Notify>::default(),
        );
        let [full, other] =
            [(); 2].map(|()| Share::new(&Environment::default(), &backlogs, shortage.clone()));
        let mut held = full.budget.reservation();
        held.resize(full.budget.limit).unwrap();
        let mut retries = full.retries();
        tokio::select! {
            () = other.wanted_back() => panic!("the other scope was asked"),
            waited = retries.wait(exhausted()) => assert!(waited.is_err()),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_caller_keeps_its_memory_until_another_read_waits() {
        let share = Share::new(
            &Environment::default(),
            &MemoryBudget::new(16 * BATCH_BYTES),
            Arc::default(),
        );
        let mut held = share.budget.reservation();
        held.resize(share.budget.limit).unwrap();
        let alone = tokio::time::timeout(WAIT_TIME_MAX, share.wanted_back());
        assert!(alone.await.is_err());
        let slow = async {
            share.wanted_back().await;
            drop(held);
        };
        let (began, mut retries) = (Instant::now(), share.retries());
        futures::future::join(slow, retries.wait(exhausted()))
            .await
            .1
            .unwrap();
        assert!((SLOW_TIME..2 * SLOW_TIME).contains(&began.elapsed()));
    }
}
