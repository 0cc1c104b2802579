//! A deterministic executor that runs async production code on the cluster's event queue.
//!
//! A future cannot borrow the cluster. Instead, it submits jobs through its process's [`Port`], and
//! the jobs run on the cluster as soon as the poll has returned. When a store's task is woken, it
//! is polled after a random delay, as on a thread pool. It is never polled while its process is
//! paused.
//!
//! Invariant: when a process ends, its tasks are dropped and its remaining jobs never run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::RngExt;

use crate::checks::violation::Violation;
use crate::cluster::guard::guarded;
use crate::cluster::{Cluster, Event, ProcessEvent};

/// Delay between waking a store's task and polling it.
const POLL_DELAY: (Duration, Duration) = (Duration::ZERO, Duration::from_micros(100));
/// Fraction of polls that get an extra delay, as if the OS had scheduled their thread late. The
/// bounds of that delay are in `LATE_POLL_DELAY`.
const LATE_POLLS: f64 = 0.01;
const LATE_POLL_DELAY: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(40));

/// Work that needs access to the cluster.
pub(crate) type Job = Box<dyn FnOnce(&mut Cluster) + Send>;

/// The process that a task belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Process {
    /// The control plane of a store.
    Store {
        id: u64,
        generation: u64,
    },
    /// The transaction service of a store. The service is stopped before the final checks.
    Service {
        id: u64,
        generation: u64,
    },
    /// A transactional client.
    Client(u64),
    RawClient(u64),
    /// The gateways of the HTTP API. They never end.
    Gateways,
    /// The process that runs the users' commands. It never ends.
    Operator,
}

impl Process {
    pub(crate) fn store(self) -> Option<u64> {
        match self {
            Process::Store { id, .. } | Process::Service { id, .. } => Some(id),
            Process::Client(_) | Process::RawClient(_) | Process::Gateways | Process::Operator => {
                None
            }
        }
    }
}

enum Pending {
    Job(Process, Job),
    Woken(u64),
    /// The first of [`Shared::woken_gateway_tasks`].
    WokenGatewayTask,
}

#[derive(Default)]
struct Shared {
    pending: VecDeque<Pending>,
    /// Gateways use tokio's `watch` channel, which wakes its receivers in a random order. To keep a
    /// run repeatable, their tasks are polled in the order of their IDs.
    woken_gateway_tasks: BTreeSet<u64>,
    /// The clocks of the process that is being polled.
    clocks: Clocks,
}

/// The clocks of a process. A process outside the stores has only the simulation time.
#[derive(Clone, Copy, Default)]
pub(crate) struct Clocks {
    monotonic: Duration,
    pub machine_wall_ms: u64,
    pub slewed_us: i64,
    /// The wall-clock time that the store uses. If its machine's clock is wrong, the store may use
    /// the time of the majority of stores instead.
    pub wall_ms: u64,
}

/// A process's access to the cluster.
#[derive(Clone)]
pub(crate) struct Port {
    pub process: Process,
    shared: Arc<Mutex<Shared>>,
}

impl Port {
    /// Returns the store's monotonic time, or the simulation time for a client.
    pub(crate) fn now(&self) -> Duration {
        self.clocks().monotonic
    }

    pub(crate) fn clocks(&self) -> Clocks {
        self.shared.lock().clocks
    }

    pub(crate) fn time_until(&self, deadline: Duration) -> Duration {
        deadline.saturating_sub(self.now())
    }

    pub(crate) fn submit(&self, job: impl FnOnce(&mut Cluster) + Send + 'static) {
        let job = Pending::Job(self.process, Box::new(job));
        self.shared.lock().pending.push_back(job);
    }

    /// Runs a job, and returns its result.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Cluster) -> T + Send + 'static,
    ) -> T {
        let (reply, result) = oneshot::channel();
        self.submit(move |cluster| drop(reply.send(job(cluster))));
        match result.await {
            Ok(value) => value,
            // The job was dropped because the process has ended. Wait forever, since this task is
            // about to be dropped too.
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    }

    pub(crate) fn spawn(&self, future: BoxFuture<'static, ()>) {
        let process = self.process;
        self.submit(move |cluster| cluster.spawn(process, future));
    }

    pub(crate) async fn sleep(&self, length: Duration) {
        self.sleep_until(self.now() + length).await;
    }

    pub(crate) async fn sleep_until(&self, at: Duration) {
        // Loop, because the clock may slow down while the timer runs.
        while self.now() < at {
            let (timer, expired) = oneshot::channel::<()>();
            let (left, store) = (at - self.now(), self.process.store());
            self.submit(move |cluster| {
                let left = store.map_or(left, |id| cluster.store(id).clock.true_length(left));
                cluster.after(left + Duration::from_nanos(1), move |_| drop(timer));
            });
            let _ = expired.await;
        }
    }
}

struct TaskWaker {
    id: u64,
    process: Process,
    shared: Arc<Mutex<Shared>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut shared = self.shared.lock();
        if self.process != Process::Gateways {
            shared.pending.push_back(Pending::Woken(self.id));
        } else if shared.woken_gateway_tasks.insert(self.id) {
            shared.pending.push_back(Pending::WokenGatewayTask);
        }
    }
}

struct Task {
    process: Process,
    future: BoxFuture<'static, ()>,
    waker: Waker,
    is_scheduled: bool,
}

/// The tasks of all processes.
#[derive(Default)]
pub(crate) struct Executor {
    shared: Arc<Mutex<Shared>>,
    tasks: BTreeMap<u64, Task>,
    last_id: u64,
    ended: BTreeSet<Process>,
}

impl Executor {
    pub(crate) fn port(&self, process: Process) -> Port {
        let shared = self.shared.clone();
        Port { process, shared }
    }

    pub(crate) fn end(&mut self, process: Process) {
        self.ended.insert(process);
        self.tasks.retain(|_, task| task.process != process);
    }

    /// Pops the next pending item. The queue's lock is released before this method returns, because
    /// running or dropping the item may submit more items.
    fn next(&self) -> Option<Pending> {
        self.shared.lock().pending.pop_front()
    }
}

impl Drop for Executor {
    /// Drains the queue to break a reference cycle: a pending job may hold a port, which refers to
    /// the queue.
    fn drop(&mut self) {
        self.tasks.clear();
        while self.next().is_some() {}
    }
}

impl Cluster {
    /// Runs a job after `delay` in simulation time, even if the requesting process has ended by
    /// then.
    pub(crate) fn after(
        &mut self,
        delay: Duration,
        job: impl FnOnce(&mut Cluster) + Send + 'static,
    ) {
        self.queue.push(delay, Event::Job(Box::new(job)));
    }

    pub(crate) fn spawn(&mut self, process: Process, future: BoxFuture<'static, ()>) {
        let executor = &mut self.executor;
        executor.last_id += 1;
        let (id, shared) = (executor.last_id, executor.shared.clone());
        let waker = Waker::from(Arc::new(TaskWaker {
            id,
            process,
            shared,
        }));
        waker.wake_by_ref();
        let task = Task {
            process,
            future,
            waker,
            is_scheduled: false,
        };
        executor.tasks.insert(id, task);
    }

    /// Runs the submitted jobs, and polls or schedules the tasks that were woken. Called after
    /// every event.
    pub(crate) fn run_tasks(&mut self) {
        while let Some(pending) = self.executor.next() {
            match pending {
                Pending::Job(process, job) if !self.executor.ended.contains(&process) => {
                    job(self);
                }
                Pending::Job(..) => {}
                Pending::Woken(id) => self.on_woken(id),
                Pending::WokenGatewayTask => {
                    let id = self.executor.shared.lock().woken_gateway_tasks.pop_first();
                    self.on_woken(id.expect("each entry of the queue has a task"));
                }
            }
        }
    }

    fn on_woken(&mut self, id: u64) {
        let task = self.executor.tasks.get_mut(&id);
        let Some(task) = task.filter(|task| !task.is_scheduled) else {
            return;
        };
        task.is_scheduled = true;
        let Some(store) = task.process.store() else {
            return self.poll_task(id);
        };
        let is_late = self.rng.random_bool(LATE_POLLS);
        let delay = self.draw_time(if is_late { LATE_POLL_DELAY } else { POLL_DELAY });
        let poll = Box::new(move |cluster: &mut Cluster| cluster.poll_task(id));
        self.schedule(store, delay, ProcessEvent::Job(poll));
    }

    fn clocks_of(&self, process: Process) -> Clocks {
        let Some(store) = process.store().map(|id| self.store(id)) else {
            return Clocks {
                monotonic: self.now(),
                ..Clocks::default()
            };
        };
        let used = store.now(self.now());
        Clocks {
            monotonic: used.monotonic,
            machine_wall_ms: store.clock.now(self.now()).wall_ms,
            slewed_us: store.clock.slewed_us(self.now()),
            wall_ms: used.wall_ms,
        }
    }

    /// Makes every port report the clocks of `process`. The simulator needs this in order to call
    /// that process's code from outside a task.
    pub(crate) fn enter(&self, process: Process) {
        self.executor.shared.lock().clocks = self.clocks_of(process);
    }

    fn poll_task(&mut self, id: u64) {
        let Some(process) = self.executor.tasks.get(&id).map(|task| task.process) else {
            return;
        };
        let clocks = self.clocks_of(process);
        self.furthest_wall_ms = self.furthest_wall_ms.max(clocks.machine_wall_ms);
        self.executor.shared.lock().clocks = clocks;
        let task = self.executor.tasks.get_mut(&id).expect("the task exists");
        task.is_scheduled = false;
        let mut context = Context::from_waker(&task.waker);
        // On a real node, tasks run on the network threads.
        let poll = || task.future.as_mut().poll(&mut context);
        let polled = guarded(|| strata_storage::on_shared_thread(poll));
        if polled.as_ref().is_ok_and(|poll| poll.is_pending()) {
            return;
        }
        // If the task has stopped its store, it is dropped after the store's other tasks.
        let _ended = self.executor.tasks.remove(&id);
        match (polled, process.store()) {
            (Ok(_), _) => {}
            (Err(reason), Some(store)) => self.store_failed(store, reason),
            (Err(reason), None) => self.checker.report(Violation::RunStopped(reason)),
        }
    }
}
