//! A pool of threads for jobs that wait for the disk.
//!
//! Most such jobs hit the page cache and take less time than a context switch. The pool therefore
//! wakes only one thread at a time. Once that thread is running, it wakes another if jobs remain.
//! As a result, a few threads handle all jobs while reads are fast. When threads block on the disk,
//! the whole pool is soon in use. Threads are started on demand, and the thread that became idle
//! last is woken first.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use slog::Logger;

use super::clock;
use super::threads::PanicGuard;

/// Name and limits of a pool.
pub(super) struct PoolOptions {
    pub name: &'static str,
    pub threads_max: usize,
    /// Maximum number of jobs that wait for a thread.
    pub queue_max: usize,
}

/// A job that reads many times calls this after each read, so that it does not seem to hang.
pub(super) type Progress<'a> = dyn Fn() + 'a;
type Run<T> = dyn Fn(T, &Progress) + Send + Sync;

/// A thread pool, which stops when it is dropped.
pub(super) struct Pool<T>(Arc<Shared<T>>);

struct Shared<T> {
    options: PoolOptions,
    run: Box<Run<T>>,
    logger: Logger,
    state: Mutex<State<T>>,
}

struct State<T> {
    queue: VecDeque<T>,
    threads: Vec<JoinHandle<()>>,
    /// When each thread began its current job, or last reported progress in it.
    began: Vec<Option<Duration>>,
    /// The condition variable of each idle thread.
    idle: Vec<Arc<Condvar>>,
    /// Whether a thread has been woken or started but has not checked the queue yet.
    is_waking: bool,
    is_stopped: bool,
}

impl<T: Send + 'static> Pool<T> {
    /// Starts the first thread, so that jobs can run even if the system refuses to create more.
    pub fn start(
        options: PoolOptions,
        logger: &Logger,
        run: impl Fn(T, &Progress) + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let shared = Arc::new(Shared {
            options,
            run: Box::new(run),
            logger: logger.clone(),
            state: Mutex::new(State {
                queue: VecDeque::new(),
                threads: Vec::new(),
                began: Vec::new(),
                idle: Vec::new(),
                is_waking: false,
                is_stopped: false,
            }),
        });
        shared.spawn(&mut shared.state.lock())?;
        Ok(Pool(shared))
    }

    /// Queues a job, or returns it if the queue is full. If the pool has stopped, the job is
    /// dropped.
    pub fn push(&self, job: T) -> Result<(), T> {
        let mut state = self.0.state.lock();
        if state.queue.len() >= self.0.options.queue_max {
            return Err(job);
        }
        if !state.is_stopped {
            state.queue.push_back(job);
            self.0.wake_one(state);
        }
        Ok(())
    }
}

impl<T> Pool<T> {
    /// Returns the longest time that a running job has spent since it began or reported progress.
    pub fn longest_run(&self) -> Duration {
        let oldest = self.0.state.lock().began.iter().flatten().min().copied();
        oldest.map_or(Duration::ZERO, |began| {
            clock::monotonic().saturating_sub(began)
        })
    }

    /// Drops the queued jobs, and waits for the running ones.
    pub fn stop(&self) {
        let mut state = self.0.state.lock();
        state.is_stopped = true;
        for idle in state.idle.drain(..) {
            idle.notify_one();
        }
        let queue = std::mem::take(&mut state.queue);
        let threads = std::mem::take(&mut state.threads);
        // Unlock first: a dropped job may respond to its client, which may push another job.
        drop(state);
        drop(queue);
        for thread in threads {
            // Ignore the result: if the thread had panicked, the process would already have
            // stopped.
            let _ = thread.join();
        }
    }
}

impl<T> Drop for Pool<T> {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<T: Send + 'static> Shared<T> {
    fn wake_one(self: &Arc<Self>, mut state: MutexGuard<'_, State<T>>) {
        if state.is_waking || state.queue.is_empty() {
            return;
        }
        if let Some(idle) = state.idle.pop() {
            state.is_waking = true;
            drop(state);
            idle.notify_one();
        } else if state.threads.len() < self.options.threads_max {
            // If no thread can be started, one of the existing threads runs the job.
            let _ = self.spawn(&mut state);
        }
    }

    fn spawn(self: &Arc<Self>, state: &mut State<T>) -> std::io::Result<()> {
        let name = format!("{}-{}", self.options.name, state.threads.len());
        let (shared, logger) = (self.clone(), self.logger.clone());
        let thread = std::thread::Builder::new().name(name.clone());
        state.threads.push(thread.spawn(move || {
            let _guard = PanicGuard { logger, name };
            shared.work();
        })?);
        state.is_waking = true;
        Ok(())
    }

    fn work(self: &Arc<Self>) {
        let woken = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        state.is_waking = false;
        let own = state.began.len();
        state.began.push(None);
        while !state.is_stopped {
            if let Some(job) = state.queue.pop_front() {
                state.began[own] = Some(clock::monotonic());
                self.wake_one(state);
                let progress = || self.state.lock().began[own] = Some(clock::monotonic());
                (self.run)(job, &progress);
                state = self.state.lock();
                state.began[own] = None;
            } else {
                state.idle.push(woken.clone());
                // No loop is needed around the wait, because `parking_lot` condition variables have
                // no spurious wakeups.
                woken.wait(&mut state);
                state.is_waking = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crossbeam::channel::unbounded;

    use super::*;

    const HANG: Duration = Duration::from_secs(60);

    #[test]
    fn progress_restarts_the_time_of_its_own_job_only() {
        let ((started, starts), (release, released)) = (unbounded(), unbounded::<()>());
        let options = PoolOptions {
            name: "test",
            threads_max: 2,
            queue_max: 2,
        };
        let logger = Logger::root(slog::Discard, slog::o!());
        let pool = Pool::start(options, &logger, move |advances: bool, progress| {
            let before = clock::monotonic();
            if advances {
                progress();
            }
            started.send(before).unwrap();
            released.recv_timeout(HANG).unwrap_err();
        })
        .unwrap();
        let [stuck_at, advanced_at] = [false, true].map(|advances| {
            pool.push(advances).unwrap();
            starts.recv_timeout(HANG).unwrap()
        });
        let newest = pool.0.state.lock().began.iter().flatten().max().copied();
        assert!(newest >= Some(advanced_at));
        let stuck = clock::monotonic() - stuck_at;
        assert!(pool.longest_run() >= stuck);
        drop(release);
    }

    #[test]
    fn each_blocked_job_gets_a_thread_up_to_the_pool_limit() {
        let ((started, starts), (release, released)) = (unbounded(), unbounded());
        let options = PoolOptions {
            name: "test",
            threads_max: 8,
            queue_max: 8,
        };
        let logger = Logger::root(slog::Discard, slog::o!());
        let pool = Pool::start(options, &logger, move |job: u32, _| {
            started.send(job).unwrap();
            released.recv_timeout(HANG).unwrap()
        })
        .unwrap();
        let eight_starts = || (0..8).map(|_| starts.recv_timeout(HANG).unwrap()).max();
        // The first round starts the threads, and later rounds wake them.
        for _ in 0..20 {
            (0..8).for_each(|job| pool.push(job).unwrap());
            assert_eq!(eight_starts(), Some(7));
            (8..16).for_each(|job| pool.push(job).unwrap());
            assert_eq!(pool.push(16), Err(16));
            (0..16).for_each(|_| release.send(()).unwrap());
            assert_eq!(eight_starts(), Some(15));
        }
        assert_eq!(pool.0.state.lock().threads.len(), 8);
    }
}
