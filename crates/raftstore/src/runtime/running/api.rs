//! Passes the calls of [`StoreApi`] to the gate, the shards and the engines of a running store.

use std::sync::Arc;
use std::time::Duration;

use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_storage::snapshot::{SnapshotEngine, SnapshotError};
use strata_storage::{Cf, EngineError, EnginePressure, Engines, keys};

use super::Running;
use crate::error::Error;
use crate::local_regions::{LocalRegion, LocalRegions};
use crate::message::shard::{Notice, ShardEvent, shard_of};
use crate::metrics::StoreMetrics;
use crate::region::snapshot::reservation::check_offer;
use crate::request::pending::ReadClass;
use crate::request::{Reply, ReplyFn, Request, RequestToken};
use crate::runtime::clock::monotonic;
use crate::runtime::inbox::{ShardMail, message_weight};
use crate::runtime::{ReadJob, RegionState, StoreApi};
use crate::space::{SnapshotGrant, SnapshotSpace};
use crate::time::MajorityClock;

impl<E: SnapshotEngine> StoreApi for Running<E> {
    fn execute(&self, request: Request, reply: ReplyFn) -> RequestToken {
        let (token, action) = (self.front.gate).admit(self.clock.now(), request, Reply::new(reply));
        self.front.execute(action);
        token
    }

    fn run_read(&self, class: ReadClass, job: ReadJob) -> Result<(), Error> {
        self.readers.run(class, job)
    }

    fn family_bytes(&self, cf: Cf) -> u64 {
        let (start, end) = keys::data_range(b"", b"");
        self.engines
            .kv
            .approximate_bytes(cf, &start, &end)
            .unwrap_or(0)
    }

    fn now(&self) -> Duration {
        monotonic()
    }

    fn wall_ms(&self) -> u64 {
        self.clock.now().wall_ms
    }

    fn deliver(&self, messages: Vec<RaftMessage>) {
        let mut by_shard: Vec<Vec<RaftMessage>> = self.inboxes.iter().map(|_| vec![]).collect();
        let mut rounds = Vec::new();
        for mut message in messages {
            if let Some(round) = message.strata_read_round.take() {
                rounds.push((message.from_peer.unwrap_or_default().store_id, *round));
                continue;
            }
            by_shard[shard_of(message.region_id, self.inboxes.len())].push(message);
        }
        for (inbox, messages) in self.inboxes.iter().zip(by_shard) {
            let (count, weight) = (messages.len(), messages.iter().map(message_weight).sum());
            let mail = ShardMail::Messages(weight, messages);
            if count > 0 && inbox.offer(weight, mail).is_err() {
                self.metrics.messages_dropped_full.add(count as u64);
            }
        }
        for (from, round) in rounds {
            let actions = self.front.gate.on_round(self.clock.now(), from, round);
            actions.for_each(|action| self.front.execute(action));
        }
    }

    fn notify(&self, notice: Notice) {
        if let Notice::Admitted(admitted) = notice {
            self.front.gate.set_admitted(admitted);
        }
        for inbox in &self.inboxes[notice.recipients(self.inboxes.len())] {
            inbox.event(ShardEvent::Notice(notice.clone()));
        }
    }

    fn check_snapshot(
        &self,
        meta: &SnapshotMeta,
        to_peer: &Peer,
    ) -> Result<SnapshotGrant, SnapshotError> {
        check_offer(&self.front.gate.local_regions().load(), meta, to_peer)?;
        let received = self.snapshots.received_bytes(meta);
        self.snapshot_budget.take(meta, received, to_peer)
    }

    fn local_regions(&self) -> Arc<LocalRegions> {
        self.front.gate.local_regions().load()
    }

    fn leader_of(&self, region_id: u64) -> Option<Peer> {
        self.front.gate.local_regions().entry(region_id)?.leader()
    }

    fn region_state(&self, region_id: u64) -> Option<RegionState> {
        self.front
            .gate
            .local_regions()
            .entry(region_id)
            .map(|entry| state_of(&entry))
    }

    fn set_snapshot_space(&self, space: SnapshotSpace) {
        self.snapshot_budget.set(space);
    }

    fn damage(&self) -> strata_storage::Damage {
        self.engines.kv.damage()
    }

    fn set_free_space(&self, above_reserve: u64) {
        self.held_logs.set_free_space(above_reserve);
    }

    fn compact_deleted(&self, free_bytes: u64) -> Result<bool, EngineError> {
        // Compact one engine at a time, because compacting the first changes the free space.
        let compact = |engine: &E| {
            let result = engine.compact_deleted(free_bytes);
            result.inspect_err(|_| self.metrics.reclaim_failures_total.increment())
        };
        Ok(compact(&self.engines.kv)? || compact(&self.engines.raft)?)
    }

    fn pressure(&self) -> Engines<EnginePressure> {
        Engines {
            kv: self.engines.kv.pressure(),
            raft: self.engines.raft.pressure(),
        }
    }

    fn set_majority_clock(&self, majority: MajorityClock) {
        self.clock.set_majority_clock(majority);
    }

    fn read_wait(&self) -> Duration {
        self.readers.read_wait()
    }

    fn metrics(&self) -> Arc<StoreMetrics> {
        self.metrics.clone()
    }
}

fn state_of(entry: &LocalRegion) -> RegionState {
    let numbers = entry.view.numbers();
    RegionState {
        region: (*entry.region).clone(),
        leader: entry.region.peer(numbers.leader),
        term: numbers.term,
        first_index: numbers.first,
        truncated_index: numbers.truncated,
        truncated_term: numbers.truncated_term,
        applied_index: numbers.applied,
        committed_index: numbers.committed,
        last_index: numbers.last,
        region_clock_ms: numbers.clock_ms,
        log_bytes: numbers.log_bytes,
        size_bytes: numbers.size_bytes,
        log_hold: entry.view.log_hold(),
    }
}
