//! Threads that read from disk, so that the threads that run Raft do not block.
//!
//! Each kind of read has its own pool. Long scans therefore cannot starve gets, and client reads
//! cannot delay replication or the applying of entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use crossbeam::sync::WaitGroup;
use slog::Logger;
use strata_storage::{Cf, Engine, Engines, LogFetch};

use super::inbox::{Inbox, request_clock_entry};
use super::pool::{Pool, PoolOptions, Progress};
use super::threads::{send_event, stop_process};
use super::{ReadJob, clock};
use crate::apply::prefetch::{PREFETCH_KEYS_MAX, keys_to_read};
use crate::error::Error;
use crate::gate::{ReadOutcome, serve_task};
use crate::message::apply::ApplyTask;
use crate::message::shard::ShardEvent;
use crate::request::pending::{ReadBody, ReadClass, ReadTask};

/// Maximum number of reads of one class that wait for a thread.
const READ_QUEUE_MAX: usize = 16 << 10;
/// Number of threads for gets. Enough for about 30,000 reads a second at a disk latency of one
/// millisecond.
const POINT_THREADS: usize = 32;
const PREFETCH_THREADS: usize = 16;
const LOG_THREADS: usize = 4;
/// Prefetching for a batch stops after this many bytes of values. Reading more could evict blocks
/// that were prefetched earlier for the same batch.
const PREFETCH_BYTES_MAX: usize = 8 << 20;

/// A key that the apply shard is about to read.
struct Prefetch {
    cf: Cf,
    key: Vec<u8>,
    /// Bytes prefetched so far for all keys of the same batch.
    bytes: Arc<AtomicUsize>,
    _done: WaitGroup,
}

/// A read, with its engine snapshot if one has already been taken.
type Read<E> = (Option<<E as Engine>::Snapshot>, Box<ReadTask>);

/// Work that a pool performs for a client.
enum Work<E: Engine> {
    Read(Read<E>),
    Job(ReadJob),
}

const BUSY: Error = Error::ServerIsBusy {
    reason: "too many reads are waiting for a read thread",
    backoff_ms: 100,
};

pub(super) struct Readers<E: Engine> {
    kv: E,
    logger: Logger,
    points: Pool<Work<E>>,
    batches: Pool<Work<E>>,
    scans: Pool<Work<E>>,
    prefetches: Pool<Prefetch>,
    logs: Pool<LogFetch>,
}

impl<E: Engine> Readers<E> {
    /// Starts the pools. The pools for scans and for large batch gets each have up to
    /// `read_threads` threads.
    pub fn start(
        engines: &Engines<E>,
        read_threads: usize,
        inboxes: &[Inbox],
        logger: &Logger,
    ) -> std::io::Result<Self> {
        let options = |name, threads_max, queue_max| PoolOptions {
            name,
            threads_max,
            queue_max,
        };
        let client_pool = |name, threads| {
            let (kv, inboxes, log) = (engines.kv.clone(), inboxes.to_vec(), logger.clone());
            let run = move |work: Work<E>, _: &Progress| match work {
                Work::Read(read) => serve(&kv, read, &inboxes, &log),
                Work::Job(job) => job(),
            };
            Pool::start(options(name, threads, READ_QUEUE_MAX), logger, run)
        };
        let (Engines { kv, raft }, shards) = (engines.clone(), inboxes.to_vec());
        let prefetch = move |job: Prefetch, _: &Progress| {
            // Ignore read errors. The apply shard reads the key again, and handles any error then.
            if job.bytes.load(Relaxed) < PREFETCH_BYTES_MAX
                && let Ok(Some(value)) = kv.get(job.cf, &job.key)
            {
                job.bytes.fetch_add(value.len(), Relaxed);
            }
        };
        let fetch = move |fetch: LogFetch, progress: &Progress| {
            let event = ShardEvent::LogFetched(Box::new(fetch.run(&raft, progress)));
            send_event(&shards, fetch.region_id, event);
        };
        let prefetches = options("read-apply", PREFETCH_THREADS, PREFETCH_KEYS_MAX);
        Ok(Readers {
            kv: engines.kv.clone(),
            logger: logger.clone(),
            points: client_pool("read-point", POINT_THREADS)?,
            batches: client_pool("read-batch", read_threads)?,
            scans: client_pool("read-scan", read_threads)?,
            prefetches: Pool::start(prefetches, logger, prefetch)?,
            // This queue needs no limit, because a peer has at most one fetch outstanding per
            // region member.
            logs: Pool::start(options("read-log", LOG_THREADS, usize::MAX), logger, fetch)?,
        })
    }

    /// Queues a client's read, or refuses it if the queue is full.
    pub fn read(&self, snapshot: Option<E::Snapshot>, task: ReadTask) {
        let (class, read) = (task.body.class(), (snapshot, Box::new(task)));
        if matches!(read.1.body, ReadBody::Snapshot { .. }) {
            // A snapshot request reads no data, so it cannot block or find an expired value. Serve
            // it on this thread.
            return serve(&self.kv, read, &[], &self.logger);
        }
        if let Err(Work::Read((_, task))) = self.pool(class).push(Work::Read(read)) {
            task.reply.deliver(Err(BUSY));
        }
    }

    /// Queues a job, or refuses it if the queue is full.
    pub fn run(&self, class: ReadClass, job: ReadJob) -> Result<(), Error> {
        self.pool(class).push(Work::Job(job)).map_err(|_| BUSY)
    }

    /// Returns for how long a get or a read of the log has waited for the disk.
    pub fn read_wait(&self) -> Duration {
        self.points.longest_run().max(self.logs.longest_run())
    }

    fn pool(&self, class: ReadClass) -> &Pool<Work<E>> {
        match class {
            ReadClass::Point => &self.points,
            ReadClass::Batch => &self.batches,
            ReadClass::Scan => &self.scans,
        }
    }

    /// Reads log entries, and sends them to the region's shard.
    pub fn fetch_log(&self, fetch: LogFetch) {
        self.logs.push(fetch).expect("the fetch queue is unbounded");
    }

    /// Prefetches the values that `tasks` will read. The values are loaded into the block cache in
    /// parallel, and the call waits until all loads have finished.
    pub fn prefetch(&self, tasks: &[ApplyTask]) {
        let keys = keys_to_read(tasks);
        if keys.len() < 2 {
            return;
        }
        let (done, bytes) = (WaitGroup::new(), Arc::new(AtomicUsize::new(0)));
        for (cf, key) in keys
            .into_iter()
            .take_while(|_| bytes.load(Relaxed) < PREFETCH_BYTES_MAX)
        {
            if let Ok(value) = self.kv.get_cached(cf, &key) {
                bytes.fetch_add(value.map_or(0, |value| value.len()), Relaxed);
                continue;
            }
            // If the queue is full, skip the prefetch. The apply shard then reads the key from disk
            // itself.
            let _ = self.prefetches.push(Prefetch {
                cf,
                key,
                bytes: bytes.clone(),
                _done: done.clone(),
            });
        }
        done.wait();
    }

    pub fn stop(&self) {
        for pool in [&self.points, &self.batches, &self.scans] {
            pool.stop();
        }
        self.prefetches.stop();
        self.logs.stop();
    }
}

fn serve<E: Engine>(kv: &E, (snapshot, task): Read<E>, inboxes: &[Inbox], logger: &Logger) {
    let snapshot = snapshot.unwrap_or_else(|| kv.snapshot());
    match serve_task::<E>(clock::monotonic(), &snapshot, *task) {
        ReadOutcome::Reply { reply, result } => reply.deliver(result),
        ReadOutcome::NeedsClockEntry(task) => request_clock_entry(&inboxes[task.shard], task),
        ReadOutcome::Fatal(cause) => stop_process(logger, &cause.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use slog::{Discard, o};
    use strata_storage::{Cf, Durability, EngineKind, MemEngine, WriteBatch, keys, raw_value};

    use super::*;
    use crate::request::pending::{Expiry, ReadBody};
    use crate::request::{Cancellation, ReadCommand, RegionResponse, Reply};

    /// The reader must not take a new engine snapshot, because the lease or read index was checked
    /// only for the snapshot that came with the read.
    #[test]
    fn reader_uses_the_snapshot_passed_with_the_read() {
        let kv = MemEngine::new(EngineKind::Kv);
        let put = |value: &[u8]| {
            let mut batch = WriteBatch::new();
            let key = keys::raw_key(Default::default(), b"k");
            batch.put(Cf::Raw, key, raw_value::encode(value, None));
            kv.write(&batch, Durability::Unsynced).unwrap();
        };
        put(b"before");
        let snapshot = kv.snapshot();
        put(b"after");
        let (results, responses) = channel();
        let task = ReadTask {
            region: Arc::default(),
            shard: 0,
            body: ReadBody::Raw(ReadCommand::BatchGet {
                space: Default::default(),
                keys: vec!["k".into()],
            }),
            expiry: Expiry::RegionClock,
            response_bytes_max: 1 << 20,
            deadline: Duration::MAX,
            cancellation: Cancellation::default(),
            view: Arc::default(),
            data_epoch: 0,
            reply: Reply::new(move |result| drop(results.send(result))),
        };
        serve(
            &kv,
            (Some(snapshot), Box::new(task)),
            &[],
            &Logger::root(Discard, o!()),
        );
        match responses.recv().unwrap().unwrap() {
            RegionResponse::Pairs(pairs) => assert_eq!(pairs, [("k".into(), "before".into())]),
            other => panic!("{other:?}"),
        }
    }
}
