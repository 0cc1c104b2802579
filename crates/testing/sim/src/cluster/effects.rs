//! The runtime of a simulated store: executes the effects that its core returns.
//!
//! Work that a real node does on a thread becomes an event with a random delay: the completion of a
//! sync, the work of an apply shard, a read, or the arrival of a message. Anything, including a
//! crash, can happen during that delay.
//!
//! A real node notifies a shard of a synced log only if the shard is waiting for it. The simulator
//! always notifies the shard. If the shard was not waiting, the simulator asserts that the
//! notification causes no effects.

use std::time::Duration;

use strata_proto::raft_serverpb::RaftMessage;
use strata_raftstore::{
    ApplyTask, LogBatch, LogWritten, Now, Reply, ReplyFn, Request, StoreCore, StoreEffect,
    StoreEvent, gather_log, write_log,
};
use strata_storage::{Durability, Engine, EngineError, MemEngine, on_shared_thread};

use crate::cluster::guard::guarded;
use crate::cluster::tap::Tapped;
use crate::cluster::{Cluster, Event, ProcessEvent};
use crate::world::network::Envelope;

/// Maximum delay before a store drains its inbox.
const STEP_DELAY_MAX: Duration = Duration::from_micros(300);
/// A substring of every injected disk error's message.
pub(crate) const INJECTED: &str = "injected failure";

impl Cluster {
    /// Puts an event into a store's inbox.
    pub(crate) fn enqueue(&mut self, id: u64, event: StoreEvent) {
        self.options.tap.note(id, Tapped::Event(&event));
        self.store_mut(id).inbox.push(event);
        self.schedule_step(id);
    }

    pub(crate) fn schedule_step(&mut self, id: u64) {
        let delay = self.draw_time((Duration::ZERO, STEP_DELAY_MAX));
        let now = self.queue.now();
        let store = self.store_mut(id);
        // The store may be down, because the last executed effect may have stopped it.
        if store.step_scheduled || !store.is_up() {
            return;
        }
        store.step_scheduled = true;
        let stall = store.stalled_until.saturating_sub(now);
        self.schedule(id, delay.max(stall), ProcessEvent::Step);
    }

    pub(crate) fn on_step(&mut self, id: u64) {
        let now = self.queue.now();
        let store = self.store_mut(id);
        store.step_scheduled = false;
        if store.stalled_until > now {
            return self.schedule_step(id);
        }
        let mut events = std::mem::take(&mut store.inbox);
        let ticked = events.iter().any(|e| matches!(e, StoreEvent::Tick));
        if ticked {
            let more = self.store_mut(id).due_ticks(now).saturating_sub(1);
            events.extend((0..more).map(|_| StoreEvent::Tick));
        }
        let count = events.len() as u64;
        let quiet = self.is_unneeded_sync(id, &events);
        self.counters.quiet_syncs += u64::from(quiet);
        self.observe_reads(id, &events);
        let Some(effects) = self.step_core(id, |core, local| core.handle_all(local, events)) else {
            self.discarded_regions.clear();
            return;
        };
        assert!(
            !quiet || effects.is_empty(),
            "store {id} was not waiting for its log, but the sync had effects: {effects:?}"
        );
        self.trace
            .note(now, "step", [id, count, effects.len() as u64, 0]);
        self.execute_effects(id, effects);
        self.discarded_regions.clear();
        self.check_ranges(id);
        if ticked {
            self.check_deadlines(id, true);
        }
    }

    /// Returns whether `events` holds only the completion of a log sync that no shard is waiting
    /// for. A real node would not wake the shard for such a sync. The shard would learn of the sync
    /// together with its next event.
    fn is_unneeded_sync(&self, id: u64, events: &[StoreEvent]) -> bool {
        let [StoreEvent::LogPersisted { .. }] = events else {
            return false;
        };
        let core = self.store(id).core.as_ref();
        core.is_some_and(|core| {
            !core.is_gate_due() && core.shards().iter().all(|s| !s.waits_for_log())
        })
    }

    /// Executes effects in order.
    pub(crate) fn execute_effects(&mut self, id: u64, effects: Vec<StoreEffect>) {
        self.options.tap.note(id, Tapped::Effects(&effects));
        let generation = self.store(id).generation;
        for effect in effects {
            // An earlier effect in the list may have stopped the store.
            if !self.is_live(id, generation) {
                break;
            }
            match effect {
                StoreEffect::Send {
                    to_store_id,
                    messages,
                } => self.send(id, to_store_id, messages),
                StoreEffect::WriteLog { shard, batch } => {
                    self.store_mut(id).logs[shard].push(batch);
                    self.maybe_write_log(id, shard);
                }
                StoreEffect::Apply(work) => {
                    let lane = work.apply_shard;
                    self.store_mut(id).applies[lane].waiting.push_back(work);
                    self.maybe_start_apply(id, lane);
                }
                StoreEffect::WriteData(write) => {
                    let lane = write.apply_shard;
                    self.store_mut(id).applies[lane].write_since = self.now();
                    let before = self.store_mut(id).applies[lane].write.replace(write);
                    assert!(
                        before.is_none(),
                        "store {id}: apply lane {lane} gets a batch while it writes {before:?}"
                    );
                    let delay = self.draw_time(self.store(id).disk.apply);
                    self.schedule(id, delay, ProcessEvent::ApplyWrite { lane });
                }
                StoreEffect::Read(task) => {
                    let delay = self.draw_time(self.store(id).disk.read);
                    let task = Box::new(task);
                    self.schedule(id, delay, ProcessEvent::Serve { task });
                }
                StoreEffect::FetchLog(fetch) => {
                    let delay = self.draw_time(self.store(id).disk.read);
                    let fetch = Box::new(fetch);
                    self.schedule(id, delay, ProcessEvent::FetchLog { fetch });
                }
                StoreEffect::Reply { reply, result } => reply.deliver(result),
                StoreEffect::Report(reports) => {
                    let now = self.queue.now();
                    self.trace
                        .note(now, "report", [id, reports.len() as u64, 0, 0]);
                    if let Some(sink) = self.report_sink(id) {
                        sink.report(reports);
                    }
                }
                StoreEffect::ProposeSplit(request) => {
                    if let Some(sink) = self.report_sink(id) {
                        sink.request_split(request);
                    }
                }
                StoreEffect::Job(job) => self.start_job(id, job),
                StoreEffect::SendSnapshot {
                    to_store_id,
                    message,
                } => self.send_snapshot(id, to_store_id, *message),
                StoreEffect::Fatal(reason) => self.store_failed(id, reason),
            }
        }
        self.empty_mailbox();
        if self.is_live(id, generation) {
            self.check_deadlines(id, false);
        }
    }

    /// Executes a request that comes from a task of the store's own process.
    pub(crate) fn execute_locally(&mut self, id: u64, request: Request, reply: ReplyFn) {
        let (mut effects, region_id) = (Vec::new(), request.header.region_id);
        let admitted = self.step_core(id, |core, now| {
            core.admit(now, request, Reply::new(reply), &mut effects)
                .detach();
        });
        if admitted.is_none() {
            return;
        }
        let (now, count) = (self.now(), effects.len() as u64);
        self.trace.note(now, "execute", [id, region_id, count, 0]);
        self.execute_effects(id, effects);
        // If the request had no effects, it was queued in its shard's inbox, so schedule a step to
        // handle it.
        if count == 0 {
            self.schedule_step(id);
        }
    }

    /// Steps a store's core at the store's local time. If the core panics, stops the store and
    /// returns `None`.
    pub(crate) fn step_core<T>(
        &mut self,
        id: u64,
        act: impl FnOnce(&mut StoreCore<MemEngine>, Now) -> T,
    ) -> Option<T> {
        let now = self.queue.now();
        let store = self.store_mut(id);
        let local = store.now(now);
        let core = store.core.as_mut().expect("the store is live");
        match guarded(|| on_shared_thread(|| act(core, local))) {
            Ok(done) => Some(done),
            Err(reason) => {
                self.store_failed(id, reason);
                None
            }
        }
    }

    fn send(&mut self, from: u64, to: u64, messages: Vec<RaftMessage>) {
        if self.store(from).awaits_handshake {
            return;
        }
        for message in &messages {
            self.options.tap.note(from, Tapped::Message(message));
            self.checker.on_send(message);
            self.observe_message(from, message);
        }
        if !self.is_link_refused(from, to) {
            self.send_messages(from, to, messages);
        }
    }

    /// Delivers messages, subject to the network's cuts, filters and random conditions.
    pub(super) fn carry_messages(&mut self, from: u64, to: u64, messages: Vec<RaftMessage>) {
        let now = self.queue.now();
        let count = messages.len() as u64;
        let together = self
            .network
            .common_arrival(now, (from, to), count, &mut self.rng);
        if let Some(delay) = together {
            for message in &messages {
                self.note_send(from, to, message, 1);
            }
            self.queue.push(delay, Event::Deliver { to, messages });
            return;
        }
        for message in messages {
            let envelope = Envelope {
                from,
                to,
                message: &message,
            };
            let deliveries = self.network.deliveries(now, &envelope, &mut self.rng);
            self.note_send(from, to, &message, deliveries.len() as u64);
            for delay in deliveries {
                let messages = vec![message.clone()];
                self.queue.push(delay, Event::Deliver { to, messages });
            }
        }
    }

    fn note_send(&mut self, from: u64, to: u64, message: &RaftMessage, copies: u64) {
        let now = self.queue.now();
        let inner = message.message.as_ref();
        let summary = inner.map_or(0, |m| {
            (m.msg_type as u64) << 56 ^ m.term << 40 ^ m.index << 16 ^ m.entries.len() as u64
        });
        let place = from << 32 | to;
        self.trace
            .note(now, "send", [place, message.region_id, summary, copies]);
    }

    /// Starts writing a Raft shard's queued log batches, unless a write is already in progress. The
    /// changes reach the engine when the write completes. If the store crashes first, some of them
    /// may be lost.
    fn maybe_write_log(&mut self, id: u64, lane: usize) {
        let now = self.queue.now();
        let store = self.store_mut(id);
        if store.logs[lane].writing.is_some() {
            return;
        }
        let Some(batch) = gather_log(&mut store.logs[lane].waiting) else {
            return;
        };
        let (sync, disk) = (batch.sync, store.disk);
        store.logs[lane].writing = Some(batch);
        store.set_syncing(lane, sync, now);
        let delay = if sync {
            self.draw_time(disk.sync)
        } else {
            Duration::ZERO
        };
        self.schedule(id, delay, ProcessEvent::LogDone { lane });
    }

    pub(crate) fn on_log_done(&mut self, id: u64, lane: usize) {
        let now = self.queue.now();
        let lying = self.planted.disks_lie();
        let store = self.store_mut(id);
        let generation = store.generation;
        store.set_syncing(lane, false, now);
        let batch = store.logs[lane].writing.take();
        let batch = batch.expect("a batch is being written");
        self.options.tap.note(id, Tapped::LogWrite(&batch));
        let store = self.store(id);
        let written = match lying {
            true => write_unsynced(&store.engines.raft, batch),
            false => write_log(&store.engines.raft, batch),
        };
        let LogWritten {
            number,
            synced,
            messages,
        } = match written {
            Ok(written) => written,
            Err(error) => return self.engine_failed(id, &error),
        };
        let place = [id, lane as u64, number, u64::from(synced)];
        self.trace.note(now, "persisted", place);
        for (to_store_id, messages) in messages {
            self.send(id, to_store_id, messages);
        }
        // The store may have stopped while it was sending the messages.
        if !self.is_live(id, generation) {
            return;
        }
        self.enqueue(
            id,
            StoreEvent::LogPersisted {
                shard: lane,
                number,
            },
        );
        self.maybe_write_log(id, lane);
    }

    fn maybe_start_apply(&mut self, id: u64, lane: usize) {
        let delay = self.draw_time(self.store(id).disk.apply);
        let state = &mut self.store_mut(id).applies[lane];
        if state.busy || state.waiting.is_empty() {
            return;
        }
        state.busy = true;
        self.schedule(id, delay, ProcessEvent::ApplyStart { lane });
    }

    pub(crate) fn on_apply_start(&mut self, id: u64, lane: usize) {
        let now = self.queue.now();
        let store = self
            .stores
            .get_mut(&id)
            .unwrap_or_else(|| panic!("no store {id}"));
        let generation = store.generation;
        let mut work = store.applies[lane]
            .waiting
            .pop_front()
            .expect("work is waiting");
        let term_of = |region_id| store.entry(region_id).map(|entry| entry.view.term());
        self.checker.on_apply((id, generation), &work, term_of);
        let skipped = self.planted.change_work(id, &mut work);
        let entries = |task: &ApplyTask| match task {
            ApplyTask::Entries(task) => task.entries.len(),
            _ => 0,
        };
        let entries: usize = work.tasks.iter().map(entries).sum();
        // On a real node, the shard task applies a small batch inline, unless the apply thread is
        // busy. Choose at random between the inline path and the apply thread.
        let quick = self.draw_chance(0.5);
        let event = match quick {
            true => StoreEvent::ApplyQuick(work),
            false => StoreEvent::Apply(work),
        };
        let stepped = self.step_core(id, |core, local| core.handle(local, event));
        let Some(effects) = stepped else {
            return;
        };
        self.trace.note(
            now,
            "apply",
            [id, lane as u64, entries as u64, u64::from(skipped)],
        );
        self.execute_effects(id, effects);
        if quick {
            self.write_at_once(id, generation, lane);
        }
    }

    /// Writes an apply shard's batch immediately if the engine can accept it without blocking.
    fn write_at_once(&mut self, id: u64, generation: u64, lane: usize) {
        if !self.is_live(id, generation) {
            return;
        }
        let store = self.store_mut(id);
        let Some(write) = &store.applies[lane].write else {
            return;
        };
        match write.write_at_once(&store.engines.kv) {
            Ok(true) => self.data_written(id, lane),
            // The batch will be written when the `ApplyWrite` event fires. That event simulates the
            // apply thread.
            Ok(false) => {}
            Err(error) => self.engine_failed(id, &error),
        }
    }

    pub(crate) fn on_apply_write(&mut self, id: u64, lane: usize) {
        let store = self.store_mut(id);
        let Some(write) = &store.applies[lane].write else {
            // The batch was already written inline.
            return;
        };
        let written =
            on_shared_thread(|| store.engines.kv.write(write.batch(), write.durability()));
        if let Err(error) = written {
            return self.engine_failed(id, &error);
        }
        self.data_written(id, lane);
    }

    fn data_written(&mut self, id: u64, lane: usize) {
        let store = self.store_mut(id);
        let write = store.applies[lane].write.take();
        let write = write.expect("a batch is written");
        // If this work item has more batches, keep the lane busy, so that those batches are written
        // before any other work starts.
        store.applies[lane].busy = write.has_rest();
        self.observe_apply(id, write.batch());
        self.enqueue(id, StoreEvent::DataWritten(write));
        self.maybe_start_apply(id, lane);
    }
}

/// Writes a batch without syncing it, like a disk that ignores syncs.
pub(super) fn write_unsynced(raft: &MemEngine, batch: LogBatch) -> Result<LogWritten, EngineError> {
    raft.write(&batch.batch, Durability::Unsynced)?;
    Ok(LogWritten {
        number: batch.number,
        synced: batch.sync,
        messages: batch.after_sync,
    })
}

/// Returns whether `reason`, the reason why a store stopped, is an injected disk error. Returns
/// false if the store has misreported the injected error as corruption, because that is a
/// violation.
pub(crate) fn was_injected(reason: &str) -> bool {
    let wrong = ["corrupt", "damaged"];
    reason.contains(INJECTED) && !wrong.iter().any(|word| reason.contains(word))
}
