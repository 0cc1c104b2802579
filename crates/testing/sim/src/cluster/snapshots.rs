//! Snapshots: streams over the simulated network, and the workers that generate and install them.
//!
//! The production sender and receiver exchange frames in order, each with a delay. A lost frame, a
//! cut link or a crash breaks the stream. The receiver then syncs the data that it has received,
//! and the leader is notified that the snapshot failed. A later stream resumes after the synced
//! data.
//!
//! A store's region worker and log GC worker run in small steps, with delays. A crash can occur
//! between any two steps.
//!
//! Invariant: every `SendSnapshot` gets a status report, unless the sending store crashes.

use std::time::Duration;

use rand::RngExt;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::snapshot_reply::Reply;
use strata_proto::stratapb::{SnapshotFrame, SnapshotReply};
use strata_raftstore::{
    JobDone, Notice, Received, RegionJob, SnapshotReceiver, SnapshotSender, StoreEvent,
    TransferOptions, WorkerError,
};
use strata_storage::snapshot::{MemFiles, SnapshotError, from_raft};
use strata_storage::{EngineError, Error, read_raft_state};

use crate::cluster::guard::guarded;
use crate::cluster::tap::Tapped;
use crate::cluster::{Cluster, Event, ProcessEvent};
use crate::world::network::in_order;

/// How long the log GC worker may postpone deleting entries, to let the data engine flush on its
/// own.
pub(crate) const LOG_GC_WAIT: Duration = Duration::from_millis(500);

/// Bytes of keys and values that a region worker reads in one step.
const WORK_BUDGET_BYTES: usize = 512;
/// Chunk size in bytes. It is small, so that even small regions need several chunks.
const CHUNK_BYTES: usize = 256;
/// How often an idle region worker checks for files to remove.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a leader learns that a stream could not be opened, as in the server's transport.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// How often snapshot progress is reported to the leader, as in the server's transport.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Fraction of frames that an unreliable network loses. Each loss breaks its stream.
const FRAME_LOSS: f64 = 0.02;

/// An open stream.
pub(crate) struct SnapshotStream {
    /// The sending store and its process generation.
    from: (u64, u64),
    /// The receiving store and its process generation.
    to: (u64, u64),
    region_id: u64,
    to_peer_id: u64,
    sender: SnapshotSender<MemFiles>,
    receiver: SnapshotReceiver<MemFiles>,
    /// Arrival times of the last frame and the last reply. Later frames and replies must not
    /// overtake them.
    last_arrival: [Duration; 2],
    /// Simulation time at which progress was last reported to the leader.
    reported: Duration,
}

impl Cluster {
    /// Opens a stream for a snapshot, or reports the snapshot as failed if that is impossible.
    pub(crate) fn send_snapshot(&mut self, from: u64, to: u64, message: RaftMessage) {
        self.checker.on_send(&message);
        let now = self.queue.now();
        let region_id = message.region_id;
        let to_peer_id = message.to_peer.map_or(0, |peer| peer.id);
        let options = TransferOptions {
            chunk_bytes: CHUNK_BYTES,
            ..TransferOptions::default()
        };
        let snapshot = message.message.as_ref().and_then(|m| m.snapshot.clone());
        let source = self.store(from);
        let manager = source.core.as_ref().map(|core| core.snapshots().clone());
        let files = manager.zip(snapshot).and_then(|(manager, snapshot)| {
            let meta = from_raft(&snapshot, strata_proto::stratapb::SnapshotForm::Memory).ok()?;
            let requested = manager.list().into_iter().find(|info| {
                info.complete && info.key.id == meta.id && info.key.region_id == region_id
            })?;
            manager.get(&requested.key)
        });
        let target = self.stores.get(&to).and_then(|store| store.core.as_ref());
        // Stores refuse streams to or from a wiped store, because its incarnation has changed.
        let target = target.filter(|_| !self.store(to).wiped && !self.store(from).wiped);
        let (Some(files), Some(target)) = (files, target) else {
            self.trace.note(now, "no stream", [from, to, region_id, 0]);
            // Delay the failure report, as the server's transport does. Without the delay, Raft
            // would retry immediately.
            let failed = ProcessEvent::SnapshotNotSent {
                region_id,
                to_peer_id,
            };
            return self.schedule(from, FAILURE_DELAY, failed);
        };
        let receiver = SnapshotReceiver::new(target.snapshots().clone(), from, to, &options, now);
        let stream = SnapshotStream {
            from: (from, self.store(from).generation),
            to: (to, self.store(to).generation),
            region_id,
            to_peer_id,
            sender: SnapshotSender::new(files, message, &options, now),
            receiver,
            last_arrival: [now; 2],
            reported: now,
        };
        let id = self.next_stream;
        self.next_stream += 1;
        self.streams.insert(id, stream);
        self.trace.note(now, "stream", [from, to, region_id, id]);
        self.send_frames(id);
    }

    /// Returns the sending and receiving stores of an open stream.
    pub(crate) fn stream_ends(&self, id: u64) -> Option<(u64, u64)> {
        let stream = self.streams.get(&id)?;
        Some((stream.from.0, stream.to.0))
    }

    pub(crate) fn report_snapshot_status(
        &mut self,
        store: u64,
        region_id: u64,
        to_peer_id: u64,
        ok: bool,
    ) {
        self.enqueue(
            store,
            StoreEvent::Notice(Notice::SnapshotSent {
                region_id,
                to_peer_id,
                ok,
            }),
        );
    }

    /// Sends frames until the sender has none ready.
    fn send_frames(&mut self, id: u64) {
        loop {
            let Some(stream) = self.streams.get_mut(&id) else {
                return;
            };
            match stream.sender.next_frame() {
                Ok(Some(frame)) => {
                    let frame = Box::new(frame);
                    self.transmit(id, 0, |stream| Event::SnapshotFrame { stream, frame });
                }
                Ok(None) => return,
                Err(_) => return self.break_stream(id),
            }
        }
    }

    /// Transmits a frame (`direction` 0) or a reply (`direction` 1). If the network loses it or the
    /// link is cut, the stream breaks.
    fn transmit(&mut self, id: u64, direction: usize, event: impl FnOnce(u64) -> Event) {
        let now = self.queue.now();
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let (from, to) = (stream.from.0, stream.to.0);
        let ends = if direction == 0 {
            (from, to)
        } else {
            (to, from)
        };
        let bad = self.network.conditions().lost > 0.0 && self.rng.random_bool(FRAME_LOSS);
        let delay = self.network.frame_delay(ends.0, ends.1, &mut self.rng);
        if bad || self.network.is_cut(ends.0, ends.1) {
            // Both ends notice the break after a delay.
            self.queue
                .push(delay * 4, Event::StreamBroken { stream: id });
            return;
        }
        let event = event(id);
        let bytes = match &event {
            Event::SnapshotFrame { frame, .. } => prost::Message::encoded_len(&**frame),
            _ => 0,
        };
        let delay = delay + self.network.transmit(now, ends, bytes, &mut self.rng);
        let delay = in_order(&mut stream.last_arrival[direction], now, delay);
        self.queue.push(delay, event);
    }

    /// Returns whether both stores have kept running since the stream was opened.
    fn is_stream_alive(&self, id: u64) -> bool {
        self.streams.get(&id).is_some_and(|stream| {
            self.is_live(stream.from.0, stream.from.1) && self.is_live(stream.to.0, stream.to.1)
        })
    }

    pub(crate) fn on_snapshot_frame(&mut self, id: u64, frame: SnapshotFrame) {
        if !self.is_stream_alive(id) {
            return self.break_stream(id);
        }
        let now = self.queue.now();
        let mut stream = self.streams.remove(&id).expect("the stream is open");
        let (to, region_id) = (stream.to.0, stream.region_id);
        self.options.tap.note(to, Tapped::Frame(region_id, &frame));
        let receiver = &mut stream.receiver;
        let handled = self.step_core(to, |core, _| {
            receiver.handle(now, frame, |meta, message| {
                core.check_snapshot(meta, &message.to_peer.unwrap_or_default())
            })
        });
        let Some(received) = handled else {
            self.streams.insert(id, stream);
            return self.break_stream(id);
        };
        self.streams.insert(id, stream);
        let reply = match received {
            Received::Reply(reply) => {
                if let Some(Reply::Progress(progress)) = &reply.reply {
                    let held = progress.parts.iter().any(|part| part.synced > 0);
                    self.counters.snapshots_resumed += u64::from(held);
                }
                reply
            }
            Received::Complete { message, reply } => {
                self.trace
                    .note(now, "received", [to, message.region_id, id, 0]);
                self.enqueue(to, StoreEvent::Message(*message));
                reply
            }
            Received::Refused { error, reply } => {
                if matches!(error, SnapshotError::SyncFailed { .. }) {
                    return self.store_failed(to, error.to_string());
                }
                reply
            }
        };
        if matches!(reply.reply, Some(Reply::Taken(_))) && self.breaks_stream() {
            return self.break_stream(id);
        }
        let tapped = Tapped::FrameReply(region_id, &reply);
        self.options.tap.note(to, tapped);
        let reply = Box::new(reply);
        self.transmit(id, 1, |stream| Event::SnapshotReply { stream, reply });
    }

    pub(crate) fn on_snapshot_reply(&mut self, id: u64, reply: SnapshotReply) {
        if !self.is_stream_alive(id) {
            return self.break_stream(id);
        }
        let now = self.queue.now();
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        if stream.sender.handle(now, reply).is_err() {
            return self.break_stream(id);
        }
        if !stream.sender.is_done() {
            if now >= stream.reported + PROGRESS_INTERVAL {
                stream.reported = now;
                let event = StoreEvent::Notice(Notice::SnapshotProgress {
                    region_id: stream.region_id,
                    to_peer_id: stream.to_peer_id,
                    held_bytes: Some(stream.sender.held_bytes()),
                });
                let store = stream.from.0;
                self.enqueue(store, event);
            }
            return self.send_frames(id);
        }
        let stream = self.streams.remove(&id).expect("the stream is open");
        self.report_snapshot_status(stream.from.0, stream.region_id, stream.to_peer_id, true);
    }

    /// Aborts an unfinished stream.
    pub(crate) fn break_stream(&mut self, id: u64) {
        let Some(mut stream) = self.streams.remove(&id) else {
            return;
        };
        let now = self.queue.now();
        self.trace.note(
            now,
            "broken",
            [stream.from.0, stream.to.0, stream.region_id, id],
        );
        if self.is_live(stream.to.0, stream.to.1)
            && let Err(error @ SnapshotError::SyncFailed { .. }) = stream.receiver.close()
        {
            self.store_failed(stream.to.0, error.to_string());
        }
        if self.is_live(stream.from.0, stream.from.1) {
            self.report_snapshot_status(stream.from.0, stream.region_id, stream.to_peer_id, false);
        }
    }

    /// Breaks all streams of a store that has crashed.
    pub(crate) fn break_streams_of(&mut self, store: u64) {
        let ids: Vec<u64> = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.from.0 == store || stream.to.0 == store)
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.break_stream(id);
        }
    }

    /// Passes a job to the responsible worker.
    pub(crate) fn start_job(&mut self, id: u64, job: RegionJob) {
        match self.planted.bypass_worker(&self.store(id).engines, &job) {
            Ok(None) => {}
            Ok(Some(done)) => return self.enqueue(id, StoreEvent::JobDone(done)),
            Err(error) => return self.engine_failed(id, &error),
        }
        if matches!(job, RegionJob::Install { .. }) {
            self.on_install_job(id);
        }
        let store = self.store_mut(id);
        let workers = store.workers.as_mut().expect("the store is live");
        if job.is_for_log_gc() {
            workers.log_gc.push(&job);
            self.schedule_log_gc(id);
        } else {
            workers.region.push(job);
            self.schedule_region_work(id, Duration::ZERO);
        }
    }

    pub(crate) fn schedule_region_work(&mut self, id: u64, wait: Duration) {
        let delay = wait + self.draw_time(self.store(id).disk.worker);
        let store = self.store_mut(id);
        store.region_work_number += 1;
        let number = store.region_work_number;
        self.schedule(id, delay, ProcessEvent::RegionWork { number });
    }

    fn schedule_log_gc(&mut self, id: u64) {
        let disk = self.store(id).disk;
        let delay = self.draw_time(disk.sync) + self.draw_time(disk.worker);
        self.schedule(id, delay, ProcessEvent::LogGcWork { may_wait: true });
    }

    /// Runs one step of the region worker, unless the worker has been rescheduled in the meantime.
    pub(crate) fn on_region_work(&mut self, id: u64, number: u64) {
        if self.store(id).region_work_number != number {
            return;
        }
        let now = self.queue.now();
        let store = self.store_mut(id);
        let local = store.clock.now(now).monotonic;
        let workers = store.workers.as_mut().expect("the store is live");
        let worked = guarded(|| {
            let done = workers.region.step(local, WORK_BUDGET_BYTES)?;
            Ok((done, workers.region.has_work(local)))
        });
        let (done, busy) = match worked {
            Ok(Ok(worked)) => worked,
            Ok(Err(fault)) => return self.worker_failed(id, &fault),
            Err(panic) => return self.store_failed(id, panic),
        };
        if let Some(done) = done {
            if let JobDone::Installed { region_id, .. } = done {
                self.installed += 1;
                let engines = &self.store(id).engines;
                if let Err(error) = self.planted.change_installed(engines, region_id) {
                    return self.engine_failed(id, &error);
                }
            }
            self.trace
                .note(now, "job done", [id, done.region_id(), 0, 0]);
            self.enqueue(id, StoreEvent::JobDone(done));
        }
        let wait = if busy { Duration::ZERO } else { IDLE_INTERVAL };
        self.schedule_region_work(id, wait);
    }

    pub(crate) fn on_log_gc_work(&mut self, id: u64, may_wait: bool) {
        let workers = self.store_mut(id).workers.as_mut();
        match guarded(|| workers.expect("the store is live").log_gc.step_flushes()) {
            Ok(Ok(done)) => {
                (done.into_iter()).for_each(|done| self.enqueue(id, StoreEvent::JobDone(done)));
            }
            Ok(Err(fault)) => return self.worker_failed(id, &fault),
            Err(panic) => return self.store_failed(id, panic),
        }
        // Sometimes simulate a background flush of the data engine, which persists some or all of
        // its oldest batches.
        let unsynced = self.store(id).engines.kv.unsynced_len();
        let flushed = match self.draw_chance(0.3) {
            true => self.rng.random_range(0..=unsynced),
            false => 0,
        };
        let can_wait = may_wait && self.draw_chance(0.2);
        let store = self.store_mut(id);
        store.engines.kv.sync_oldest(flushed);
        let workers = store.workers.as_mut().expect("the store is live");
        let worked = guarded(|| {
            let done = workers.log_gc.step_durable()?;
            match done.is_empty() && !can_wait {
                true => workers.log_gc.step(),
                false => Ok(done),
            }
        });
        let must_wait = can_wait && workers.log_gc.has_work();
        if must_wait && matches!(&worked, Ok(Ok(done)) if done.is_empty()) {
            // Postpone the deletion. In the meantime, the engine may flush on its own, and the
            // region may be destroyed or recreated.
            let delay = self.rng.random_range(Duration::ZERO..LOG_GC_WAIT);
            return self.schedule(id, delay, ProcessEvent::LogGcWork { may_wait: false });
        }
        match worked {
            Ok(Ok(done)) => {
                self.compacted += done.len() as u64;
                for done in done {
                    if let JobDone::LogDeleted { region_id, index } = done {
                        self.store_mut(id).log_deleted_to.insert(region_id, index);
                        self.note_compaction(id, region_id, index);
                    }
                    self.enqueue(id, StoreEvent::JobDone(done));
                }
            }
            Ok(Err(fault)) => self.worker_failed(id, &fault),
            Err(panic) => self.store_failed(id, panic),
        }
    }

    /// Increments `compacted_past_follower` if this store leads the region and has deleted entries
    /// that another member still lacks.
    fn note_compaction(&mut self, id: u64, region_id: u64, index: u64) {
        let Some(entry) = self.store(id).entry(region_id) else {
            return;
        };
        let lacks = |store: u64| {
            let store = &self.stores[&store];
            if store.wiped {
                return false;
            }
            let last = if store.is_up() {
                let entry = store.entry(region_id);
                entry.map(|entry| entry.view.numbers().last)
            } else {
                let log = read_raft_state(&store.engines.raft, region_id);
                log.ok().flatten().map(|state| state.last_index)
            };
            last.is_some_and(|last| last < index)
        };
        let past = entry.leads() && entry.region.peers.iter().any(|peer| lacks(peer.store_id));
        self.counters.compacted_past_follower += u64::from(past);
    }

    /// Handles a worker failure. An engine failure ends the process. Any failure that was not
    /// caused by an injected error is a violation.
    fn worker_failed(&mut self, id: u64, fault: &WorkerError) {
        match &fault.error {
            SnapshotError::Storage(Error::Engine(
                error @ (EngineError::WriteFailed { .. } | EngineError::Poisoned { .. }),
            )) => self.engine_failed(id, error),
            _ => self.store_failed(id, fault.to_string()),
        }
    }
}
