//! Creates a peer when the first message for it arrives.
//!
//! 1. A shard receives a message for an unknown region, and passes it to the store FSM. The number
//!    of such outstanding messages is limited.
//! 2. If the region has a tombstone on this store, the message must have a later epoch than the
//!    tombstone and be for a newer peer. A sender that is not among the tombstone's members is told
//!    that it was removed. Only a vote request or a leader's first heartbeat creates a peer. Any
//!    other message is dropped: it can only be meant for a peer that used to exist on this store
//!    and has lost its data.
//! 3. While a live region covers part of the message's range, the message is held back (rule
//!    `covered-range-waits`). Such an overlap has two possible causes. Either the covering region
//!    has not applied its split yet, or its local peer has not learned yet that it was removed or
//!    merged away. Held messages are re-evaluated whenever a region changes its range or is
//!    removed. Their number and holding time are limited.
//! 4. The shard opens the replica. The hard state and log are read from the Raft engine (rule
//!    `vote-read-first`), so that an earlier vote is not forgotten. The peer then handles the
//!    message. It can vote, but has no range, membership or data until its first snapshot.
//!
//! A new peer may still be waiting for its first snapshot when another region receives a snapshot
//! that covers the new peer's range. That snapshot predates the split that created the new peer's
//! region. The new peer is then *withdrawn*: it is dropped, and only its votes remain in the Raft
//! engine. The peer is created again when the other region applies the split.
//!
//! Invariants:
//! * A region is in at most one of these sets: `LocalRegions`, the peers being created, and the
//!   peers being destroyed.
//! * A peer that waits for its first snapshot never overlaps a region in `LocalRegions`, or another
//!   region's snapshot that is about to be installed.
//! * A held message has had no effect.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use strata_keys::is_before;
use strata_planted_faults::planted;
use strata_proto::eraftpb::MessageType;
use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::snapshot::overlaps;
use strata_storage::{Durability, Engine, PeerStorage};

use crate::admin::merge::leftover::superseded_by;
use crate::local_regions::{LocalRegions, PeerView};
use crate::message::shard::{ShardEvent, StoreResponse, shard_of};
use crate::message::store::StoreRequest;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::sleep::wake_up;
use crate::region::stale_peer::{expects_reply, tombstone_response};
use crate::shard::Shard;
use crate::time::Now;

/// How long a message is held back while another region covers its range. Dropping the message
/// after this time is harmless, because its sender resends it at much shorter intervals.
const HOLD_TIME: Duration = Duration::from_secs(10);
/// Maximum number of held messages per region: enough for a vote request and a heartbeat from each
/// of several members.
const MAX_HELD_OF_REGION: usize = 16;

/// A message that would create a peer, and is held back until the peer can be created.
#[derive(Debug)]
struct Held {
    message: Box<RaftMessage>,
    since: Duration,
}

/// A peer that waits for its first snapshot.
struct Created {
    peer: PeerMeta,
    view: Arc<PeerView>,
    /// The region as described by the message that created the peer.
    expected: Region,
}

/// All key ranges that are in use on this store.
#[derive(Clone, Copy)]
pub(crate) struct Covered<'a> {
    pub local_regions: &'a LocalRegions,
    /// Regions whose snapshots are about to be installed.
    pub reserved: &'a [Region],
}

impl Covered<'_> {
    fn covers(&self, region: &Region) -> bool {
        let reserved = self.reserved.iter().filter(|other| other.id != region.id);
        let mut reserved = reserved.filter(|other| overlaps(region, other));
        reserved.next().is_some() || self.local_regions.overlapping(region).next().is_some()
    }
}

/// How to handle a message for an unknown region.
enum Decision {
    Create {
        region: Box<Region>,
        peer: PeerMeta,
        expected: Region,
    },
    Hold,
    Refuse {
        response: Option<Box<RaftMessage>>,
    },
}

/// A function that reads a region's tombstone. It fails if the record is in a damaged file. A
/// tombstone contains the destroyed peer's last copy of the region, and lists that peer among the
/// members.
pub(crate) type TombstoneOf =
    Box<dyn Fn(u64) -> Result<Option<Region>, strata_storage::Error> + Send + Sync>;

/// The part of the store FSM that creates peers from messages. It tracks the created peers and the
/// messages that are held back.
pub(crate) struct Creations {
    store_id: u64,
    raft_shards: usize,
    /// Limits both the number of held messages and the number of peers that wait for their first
    /// snapshot.
    limit: usize,
    tombstone_of: TombstoneOf,
    /// Created peers that are not in `LocalRegions` yet, by region ID.
    created: BTreeMap<u64, Created>,
    held: VecDeque<Held>,
    metrics: Arc<StoreMetrics>,
}

impl Creations {
    /// Creates an instance with no created peers or held messages.
    pub(crate) fn new(
        store_id: u64,
        options: &StoreOptions,
        metrics: Arc<StoreMetrics>,
        tombstone_of: TombstoneOf,
    ) -> Self {
        Creations {
            store_id,
            raft_shards: options.raft_shards,
            limit: options.max_pending_messages,
            tombstone_of,
            created: BTreeMap::new(),
            held: VecDeque::new(),
            metrics,
        }
    }

    /// Forgets a region's peer after it was destroyed or withdrawn.
    pub(crate) fn on_destroyed(&mut self, region_id: u64) {
        self.created.remove(&region_id);
    }

    /// Takes the view of a newly created peer, so that the peer can be added to `LocalRegions`.
    pub(crate) fn take_view(&mut self, region_id: u64) -> Option<Arc<PeerView>> {
        self.created.remove(&region_id).map(|created| created.view)
    }

    /// Returns the IDs of the other regions that overlap `region`. Considers only regions whose
    /// peers are waiting for their first snapshot.
    pub(crate) fn within(&self, region: &Region) -> Vec<u64> {
        let created = self.created.iter();
        let within = created
            .filter(|(id, created)| **id != region.id && overlaps(region, &created.expected));
        within.map(|(id, _)| *id).collect()
    }

    /// Returns the peers that are waiting for their first snapshot, by region ID.
    pub(crate) fn creating(&self) -> OrdMap<u64, PeerMeta> {
        let peers = self.created.iter();
        peers.map(|(id, created)| (*id, created.peer)).collect()
    }

    /// Handles a message that a shard has forwarded because the shard has no peer for the message's
    /// region.
    pub(crate) fn on_unknown(
        &mut self,
        now: Now,
        covered: Covered<'_>,
        message: Box<RaftMessage>,
    ) -> Vec<StoreResponse> {
        let region_id = message.region_id;
        let settled = self.response(region_id, ShardEvent::UnknownHandled);
        let processed = self.process(now.monotonic, covered, message);
        processed.into_iter().chain([settled]).collect()
    }

    /// Retries the messages that were held back, after a region has changed its range or been
    /// removed.
    pub(crate) fn retry_held(&mut self, now: Now, covered: Covered<'_>) -> Vec<StoreResponse> {
        let mut responses = Vec::new();
        for held in std::mem::take(&mut self.held) {
            if held.since + HOLD_TIME <= now.monotonic {
                self.metrics.messages_dropped_held.increment();
                continue;
            }
            responses.extend(self.process(held.since, covered, held.message));
        }
        responses
    }

    fn process(
        &mut self,
        since: Duration,
        covered: Covered<'_>,
        message: Box<RaftMessage>,
    ) -> Option<StoreResponse> {
        let region_id = message.region_id;
        if covered.local_regions.get(region_id).is_some() || self.created.contains_key(&region_id) {
            // The peer was created in the meantime.
            return Some(self.response(region_id, ShardEvent::Message(message)));
        }
        match self.decide(covered, &message) {
            Decision::Create {
                region,
                peer,
                expected,
            } => {
                self.metrics.peers_created.increment();
                let view = Arc::new(PeerView::default());
                let created = Created {
                    peer,
                    view: view.clone(),
                    expected,
                };
                self.created.insert(region_id, created);
                let event = ShardEvent::Create {
                    region,
                    peer,
                    view,
                    message,
                };
                Some(self.response(region_id, event))
            }
            Decision::Hold => {
                // Wake the local peer whose region covers the range. That peer may have been
                // removed from its region, and would not notice the removal while asleep.
                let sleeping = (covered.local_regions)
                    .between(&message.start_key, &message.end_key)
                    .find(|one| one.view.has_quiet_leader());
                let wake = sleeping.map(|one| wake_up(one.region.id, one.peer, one.peer));
                let notice = superseded_by(covered.local_regions, &message).or(wake);
                self.hold(message, since);
                notice.map(|one| self.response(one.region_id, ShardEvent::Message(Box::new(one))))
            }
            Decision::Refuse { response } => {
                self.metrics.messages_dropped_unknown.increment();
                response.map(|message| self.response(region_id, ShardEvent::SendMessage(message)))
            }
        }
    }

    fn decide(&self, covered: Covered<'_>, message: &RaftMessage) -> Decision {
        let refuse = Decision::Refuse { response: None };
        let (Some(from), Some(to)) = (message.from_peer, message.to_peer) else {
            return refuse;
        };
        if to.store_id != self.store_id || to.id == 0 || from.id == 0 {
            return refuse;
        }
        let epoch = message.region_epoch.unwrap_or_default();
        let Ok(tombstone) = (self.tombstone_of)(message.region_id) else {
            return refuse;
        };
        if let Some(tombstone) = tombstone {
            let gone = tombstone.epoch();
            let older = epoch.conf_ver < gone.conf_ver;
            let removed = knows_members(&tombstone) && tombstone.peer(from.id).is_none();
            if older && removed && expects_reply(message) {
                let response = tombstone_response(message, gone).map(Box::new);
                return Decision::Refuse { response };
            }
            let own = tombstone.peer_on(self.store_id).map_or(0, |own| own.id);
            if epoch.conf_ver <= gone.conf_ver || to.id <= own {
                return refuse;
            }
        }
        let well_formed = is_before(&message.start_key, &message.end_key);
        let known = epoch.conf_ver > 0 && epoch.version > 0;
        if !may_create(message) || !well_formed || !known {
            return refuse;
        }
        // The region that the first snapshot is expected to contain.
        let expected = Region {
            id: message.region_id,
            start_key: message.start_key.clone(),
            end_key: message.end_key.clone(),
            peers: vec![to],
            ..Region::default()
        };
        let is_covered = covered.covers(&expected) && !planted!(CoveredRangeIgnored);
        if is_covered || self.created.len() >= self.limit {
            return Decision::Hold;
        }
        let region = Region {
            id: message.region_id,
            region_epoch: Some(epoch),
            ..Region::default()
        };
        let region = Box::new(region);
        Decision::Create {
            region,
            peer: to,
            expected,
        }
    }

    fn hold(&mut self, message: Box<RaftMessage>, since: Duration) {
        let region_id = message.region_id;
        let of_region = |held: &Held| held.message.region_id == region_id;
        let too_many = self.held.iter().filter(|held| of_region(held)).count();
        let oldest = if too_many >= MAX_HELD_OF_REGION {
            self.held.iter().position(of_region)
        } else {
            (self.held.len() >= self.limit).then_some(0)
        };
        if let Some(oldest) = oldest {
            self.metrics.messages_dropped_held.increment();
            self.held.remove(oldest);
        }
        self.metrics.messages_held.increment();
        self.held.push_back(Held { message, since });
    }

    pub(crate) fn response(&self, region_id: u64, event: ShardEvent) -> StoreResponse {
        StoreResponse {
            shard: shard_of(region_id, self.raft_shards),
            event,
        }
    }
}

/// Returns whether a tombstone lists the region's members. If the destroyed peer never received a
/// snapshot, its tombstone lists only that peer, and has no range. Such a tombstone cannot show
/// whether the sender of a message was removed from the region. The source of a merge may really
/// have a single member, but it always has an end key.
fn knows_members(tombstone: &Region) -> bool {
    tombstone.peers.len() > 1 || !tombstone.end_key.is_empty()
}

/// Returns whether a message may create a peer.
fn may_create(message: &RaftMessage) -> bool {
    let Some(inner) = message.message.as_ref().filter(|_| !message.is_tombstone) else {
        return false;
    };
    match inner.msg_type() {
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => true,
        // A heartbeat with commit index 0 means that its recipient has never responded to the
        // leader.
        MessageType::MsgHeartbeat => inner.commit == 0,
        _ => false,
    }
}

impl<E: Engine> Shard<E> {
    /// Handles a message for a region that has no peer in this shard. The message is either passed
    /// to the store FSM or dropped.
    pub(crate) fn on_unknown_region(&mut self, mut message: RaftMessage) {
        self.wake_orphan(&message);
        let busy = self.unknown_in_flight >= self.options.max_pending_messages;
        let is_ignored = message.is_tombstone || !(may_create(&message) || expects_reply(&message));
        if self.destroying.contains_key(&message.region_id) || busy || is_ignored {
            self.metrics.messages_dropped_unknown.increment();
            return;
        }
        if !may_create(&message)
            && let Some(inner) = &mut message.message
        {
            // The store FSM only checks whether the sender was removed, so drop the payload.
            inner.entries.clear();
            inner.snapshot = None;
        }
        self.unknown_in_flight += 1;
        let message = Box::new(message);
        self.out.store.push(StoreRequest::Unknown { message });
    }

    /// Wakes the sender of `message` if the sender is a follower, and its leader was on this store
    /// but no longer exists. Without the wake-up, the follower would sleep for as long as this
    /// store is alive. It would never learn that it was removed or that its region was merged away.
    fn wake_orphan(&mut self, message: &RaftMessage) {
        let is_response = matches!(
            message.message.as_ref().map(|inner| inner.msg_type()),
            Some(MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse)
        );
        if is_response
            && self.liveness.own_boot != 0
            && let (Some(leader), Some(follower)) = (message.to_peer, message.from_peer)
        {
            let mut wake = wake_up(message.region_id, leader, follower);
            wake.region_epoch = message.region_epoch;
            self.out.send_to(follower.store_id, Some(wake));
        }
    }

    /// Records that the store FSM has handled a message for an unknown region.
    pub(crate) fn on_unknown_handled(&mut self) {
        assert!(
            self.unknown_in_flight > 0,
            "no message is outstanding at the store FSM"
        );
        self.unknown_in_flight -= 1;
    }

    /// Removes a peer that is waiting for its first snapshot, because another region is about to
    /// cover its range. Does nothing if the peer has unsynced writes.
    pub(crate) fn on_withdraw(&mut self, region_id: u64) {
        let can_withdraw = |peer: &Peer<E>| {
            // The peer's votes must be synced first, because a later peer of this region will read
            // them from the Raft engine.
            !peer.is_initialized() && !peer.is_installing() && peer.unsynced.is_empty()
        };
        if !self
            .peers
            .get(&region_id)
            .is_some_and(|peer| can_withdraw(peer))
        {
            return;
        }
        self.peers.remove(&region_id);
        self.out.store.push(StoreRequest::Withdrawn { region_id });
    }

    /// Sends a message from the store FSM to another store.
    pub(crate) fn on_send_message(&mut self, message: RaftMessage) {
        if let Some(to) = message.to_peer {
            self.out.send_to(to.store_id, Some(message));
        }
    }

    /// Creates a peer with no range, membership or data, and delivers its first message.
    ///
    /// # Panics
    /// If the Raft engine cannot be read, or holds state that a peer without data cannot have.
    pub(crate) fn on_create(
        &mut self,
        now: Now,
        region: Region,
        peer: PeerMeta,
        view: Arc<PeerView>,
        message: RaftMessage,
    ) {
        let region_id = region.id;
        assert!(
            !self.peers.contains_key(&region_id) && !self.destroying.contains_key(&region_id),
            "region {region_id}: created, but already has a peer"
        );
        let stop = |error: &dyn std::fmt::Display| -> ! {
            panic!("region {region_id}: its new peer cannot start: {error}")
        };
        if planted!(VoteForgottenAtCreation) {
            // Planted fault: discards the region's term and vote, which a new peer must keep (rule
            // `vote-read-first`).
            let forgotten = crate::region::destroy::log_deletion_batch(region_id);
            let written = self.engines.raft.write(&forgotten, Durability::Unsynced);
            written.unwrap_or_else(|error| stop(&error));
        }
        let storage = PeerStorage::open(&self.engines, region.clone(), peer.id)
            .unwrap_or_else(|error| stop(&error));
        let mut created = Peer::new(&self.options, Arc::new(region), peer, storage, view, now)
            .unwrap_or_else(|error| stop(&error));
        let range = (message.start_key.clone(), message.end_key.clone());
        created.expected_range = Some(Box::new(range));
        self.add_peer(created);
        self.handle(now, ShardEvent::Message(Box::new(message)));
    }
}
