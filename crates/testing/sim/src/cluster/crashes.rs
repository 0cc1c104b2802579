//! Crashes and pauses of a store's process.

use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_storage::EngineError;

use crate::checks::violation::Violation;
use crate::cluster::counters::applied_indexes;
use crate::cluster::effects::{was_injected, write_unsynced};
use crate::cluster::store::SimStore;
use crate::cluster::{Cluster, Event};
use crate::world::disk::Crash;

impl Cluster {
    /// Handles a fatal error of a store. After an injected disk error, stopping is correct, and the
    /// process restarts. Any other fatal error is a violation.
    pub(crate) fn store_failed(&mut self, store_id: u64, reason: String) {
        if was_injected(&reason) {
            return self.end_process(store_id, Crash::Kill);
        }
        self.checker
            .report(Violation::StoreStopped { store_id, reason });
        self.crash_store(store_id, Crash::Kill);
    }

    /// Ends the process after a failed engine write (rule `failed-write-ends-the-process`).
    pub(crate) fn engine_failed(&mut self, id: u64, error: &EngineError) {
        assert!(
            error.is_fatal(),
            "store {id}: a write failed in an unknown way: {error}"
        );
        self.end_process(id, Crash::Power);
    }

    fn end_process(&mut self, id: u64, crash: Crash) {
        let now = self.queue.now();
        self.trace.note(now, "engine failed", [id, 0, 0, 0]);
        self.crash_store(id, crash);
        let delay = Duration::from_millis(self.rng.random_range(50..800));
        self.schedule_restart(id, delay);
    }

    /// Crashes a store.
    ///
    /// # Panics
    /// If the store is down.
    pub fn crash_store(&mut self, id: u64, crash: Crash) {
        let now = self.queue.now();
        let mut store = self
            .stores
            .remove(&id)
            .unwrap_or_else(|| panic!("no store {id}"));
        assert!(store.is_up(), "store {id} crashes while it is down");
        let mut published = Vec::new();
        if let Some(core) = &store.core {
            let local_regions = core.local_regions().load();
            self.checker.on_end(id, &local_regions, &store.engines);
            self.counters.add_metrics(&core.metrics().snapshot());
            let installing = local_regions.iter().any(|entry| entry.view.is_installing());
            self.counters.crash_while_installing += u64::from(installing);
            published = applied_indexes(&local_regions);
        }
        // Write the in-flight log batches to the engine without syncing them, so that a power cut
        // may lose some of them.
        let writing = store.logs.iter_mut().filter_map(|lane| lane.writing.take());
        for batch in writing {
            // Ignore errors: if the crash was caused by a failed write, this write fails too.
            let _ = write_unsynced(&store.engines.raft, batch);
        }
        let engines = crate::world::disk::after_crash(
            &store.engines,
            crash,
            self.planted.disks_lie(),
            &mut self.rng,
        );
        let files = match crash {
            Crash::Kill => store.files.kill(),
            Crash::Power => store.files.crash(&mut self.rng),
        };
        store.clock.resume(self.queue.now());
        // Requeue the client requests that were deferred while the process was paused. They will
        // find the store down. All other deferred events are dropped.
        for event in std::mem::take(&mut store.held) {
            if matches!(event, Event::Request { .. }) {
                self.queue.push(Duration::ZERO, event);
            }
        }
        store.stop();
        store.engines = engines;
        store.files = files;
        self.observe_crash(id, &store.engines);
        if crash == Crash::Power {
            self.counters.add_crash(&store.engines, &published);
        }
        self.trace
            .note(now, "crash", [id, store.generation, crash as u64, 0]);
        self.stores.insert(id, store);
        self.end_node(id);
        self.end_control(id);
        self.break_streams_of(id);
        self.fail_calls_of(id);
    }

    /// Pauses a process. Unless reads rely on leases, its clock may stop too.
    pub(crate) fn draw_pause(&mut self, id: u64, length: Duration, rng: &mut ChaCha8Rng) {
        match !self.options.store.lease_reads && self.store(id).is_up() && rng.random() {
            true => self.pause_machine(id, length),
            false => self.pause_store(id, length),
        }
    }

    /// Pauses a store's virtual machine, whose monotonic clock stops too.
    pub fn pause_machine(&mut self, id: u64, length: Duration) {
        let now = self.queue.now();
        self.store_mut(id).clock.stop(now, now + length);
        self.pause_store(id, length);
    }

    /// Pauses a store's process for the given time, while its clocks keep running.
    pub fn pause_store(&mut self, id: u64, length: Duration) {
        let until = self.queue.now() + length;
        let store: &mut SimStore = self.store_mut(id);
        if !store.is_up() {
            return;
        }
        store.paused_until = store.paused_until.max(until);
        let generation = store.generation;
        self.last_pause_ends = self.last_pause_ends.max(until);
        self.queue.push(
            length,
            Event::Resume {
                store: id,
                generation,
            },
        );
    }

    /// Stalls a store's Raft shards for the given time, while its other threads keep running.
    pub fn stall_shards(&mut self, id: u64, length: Duration) {
        let until = self.queue.now() + length;
        let store = self.store_mut(id);
        store.stalled_until = store.stalled_until.max(until);
    }

    /// Resumes a paused process, which then handles the deferred events.
    pub(crate) fn on_resume(&mut self, id: u64, generation: u64) {
        let now = self.queue.now();
        let store = self.store_mut(id);
        if store.generation == generation && store.paused_until <= now {
            for event in std::mem::take(&mut store.held) {
                self.queue.push(Duration::ZERO, event);
            }
        }
    }

    /// Returns the store whose process handles an event, if any.
    fn handled_by(&self, event: &Event) -> Option<u64> {
        match event {
            Event::Deliver { to, .. } => Some(*to),
            Event::Process { store, .. } => Some(*store),
            Event::Request { call } => self.store_of_call(*call),
            Event::SnapshotFrame { stream, .. } => self.stream_ends(*stream).map(|(_, to)| to),
            Event::SnapshotReply { stream, .. } => self.stream_ends(*stream).map(|(from, _)| from),
            Event::RegionResponse { .. }
            | Event::ResponseTimeout { .. }
            | Event::Restart { .. }
            | Event::Resume { .. }
            | Event::Repair { .. }
            | Event::PowerCut { .. }
            | Event::StreamBroken { .. }
            | Event::Strike { .. }
            | Event::FaultStep { .. }
            | Event::Job(_)
            | Event::Faults { .. } => None,
        }
    }

    /// Defers an event if its process is paused. Otherwise, returns the event.
    pub(crate) fn hold_if_paused(&mut self, event: Event) -> Option<Event> {
        let now = self.queue.now();
        if self.last_pause_ends <= now {
            return Some(event);
        }
        let Some(id) = self.handled_by(&event) else {
            return Some(event);
        };
        match self.stores.get_mut(&id) {
            Some(store) if store.paused_until > now => {
                store.held.push(event);
                None
            }
            _ => Some(event),
        }
    }
}
