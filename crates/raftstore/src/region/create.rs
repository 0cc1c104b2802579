//! Creates a peer on the first message for it.
//!
//! Unknown   A shard gets a message for a region that it does not know, and asks the store FSM. The number
//!           of open questions is limited.
//! Decide    If the region has a tombstone, the message must have a later epoch and be for a newer peer. A
//!           sender that is missing from the tombstone's members is told that it was removed. Only a request
//!           for a vote or a leader's first heartbeat creates a peer. Any other message is for a peer that
//!           was here before and has lost its data.
//! Hold      While a live region covers a part of the range that the message names, the message is held
//!           (rule `covered-range-waits`): that region has not applied its split yet, or does not know yet
//!           that it was removed. The held messages are decided again whenever a region changes its range or
//!           goes. Their number and time are limited.
//! Withdraw  If a snapshot arrives for another region and covers the range of a peer that waits for its own,
//!           it is from before a split of that region. The waiting peer is removed, only its votes stay in
//!           the raft engine, and the split creates it again.
//! Create    The shard opens the replica. Hard state and log come from the raft engine (rule
//!           `vote-read-first`), so that an earlier vote is not forgotten. The peer may vote, but has no
//!           range, no membership and no data before its first snapshot. Then it handles the message.
//!
//! Invariants
//! * A region is in at most one of these: the directory, the peers being created, those being
//!   destroyed.
//! * No peer waits for its first snapshot where a region of the directory, or a snapshot that is about to
//!   be installed, covers its range.
//! * A held message has changed nothing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use strata_proto::eraftpb::MessageType;
use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_serverpb::RaftMessage;
use strata_raft::planted;
use strata_storage::snapshot::overlaps;
use strata_storage::{Durability, Engine, PeerStorage, PeerStorageOptions};

use crate::local_regions::{LocalRegions, PeerView, find_peer, find_peer_on};
use crate::message::shard::{ShardEvent, shard_of};
use crate::message::store::{StoreRequest, StoreResponse};
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::region::stale_peer::{expects_reply, tombstone_response};
use crate::shard::Shard;
use crate::time::Now;

/// How long a message is held; its sender repeats it much sooner.
const HOLD_TIME: Duration = Duration::from_secs(10);
/// Most messages that are held of one region: one vote and one heartbeat of a few members.
const MAX_HELD_OF_REGION: usize = 16;

/// A message whose range is still covered by another region.
#[derive(Debug)]
struct Held {
    message: Box<RaftMessage>,
    since: Duration,
}

/// A peer that waits for its first snapshot.
struct Created {
    peer: PeerMeta,
    view: Arc<PeerView>,
    /// The region as the creating message describes it.
    expected: Region,
}

/// All covered ranges of this store.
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

/// Decision about a message.
enum Verdict {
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

/// Reads the tombstone of a region: the region as the peer knew it, its own peer among the others.
pub(crate) type TombstoneOf = Box<dyn Fn(u64) -> Option<Region> + Send + Sync>;

/// Peers that messages create, and messages that are held. Part of the store FSM.
pub(crate) struct Creations {
    store_id: u64,
    raft_shards: usize,
    /// Most messages that are held, and most peers that wait for their first snapshot.
    limit: usize,
    tombstone_of: TombstoneOf,
    /// Created peers that are not in the directory yet, by region.
    created: BTreeMap<u64, Created>,
    held: VecDeque<Held>,
    metrics: Arc<StoreMetrics>,
}

impl Creations {
    /// Without created peers and held messages.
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

    /// A region's peer was destroyed or withdrawn.
    pub(crate) fn on_destroyed(&mut self, region_id: u64) {
        self.created.remove(&region_id);
    }

    /// Takes the view of a created peer that enters the directory now.
    pub(crate) fn take_view(&mut self, region_id: u64) -> Option<Arc<PeerView>> {
        self.created.remove(&region_id).map(|created| created.view)
    }

    /// Other regions that overlap this one and whose peers wait for their first snapshot.
    pub(crate) fn within(&self, region: &Region) -> Vec<u64> {
        let created = self.created.iter();
        let within = created
            .filter(|(id, created)| **id != region.id && overlaps(region, &created.expected));
        within.map(|(id, _)| *id).collect()
    }

    /// The peers that wait for their first snapshot, by region.
    pub(crate) fn creating(&self) -> OrdMap<u64, PeerMeta> {
        let peers = self.created.iter();
        peers.map(|(id, created)| (*id, created.peer)).collect()
    }

    /// Handles a message for a region that its shard does not know.
    pub(crate) fn on_unknown(
        &mut self,
        now: Now,
        covered: Covered<'_>,
        message: Box<RaftMessage>,
    ) -> Vec<StoreResponse> {
        let region_id = message.region_id;
        let settled = self.response(region_id, ShardEvent::UnknownHandled);
        let judged = self.judge(now.monotonic, covered, message);
        judged.into_iter().chain([settled]).collect()
    }

    /// Decides the held messages again, as a region has changed its range or is gone.
    pub(crate) fn retry_held(&mut self, now: Now, covered: Covered<'_>) -> Vec<StoreResponse> {
        let mut responses = Vec::new();
        for held in std::mem::take(&mut self.held) {
            if held.since + HOLD_TIME <= now.monotonic {
                self.metrics.messages_dropped_held.increment();
                continue;
            }
            responses.extend(self.judge(held.since, covered, held.message));
        }
        responses
    }

    fn judge(
        &mut self,
        since: Duration,
        covered: Covered<'_>,
        message: Box<RaftMessage>,
    ) -> Option<StoreResponse> {
        let region_id = message.region_id;
        if covered.local_regions.get(region_id).is_some() || self.created.contains_key(&region_id) {
            // It was created meanwhile.
            return Some(self.response(region_id, ShardEvent::Message(message)));
        }
        match self.verdict(covered, &message) {
            Verdict::Create {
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
            Verdict::Hold => {
                self.hold(message, since);
                None
            }
            Verdict::Refuse { response } => {
                self.metrics.messages_dropped_unknown.increment();
                response.map(|message| self.response(region_id, ShardEvent::SendMessage(message)))
            }
        }
    }

    fn verdict(&self, covered: Covered<'_>, message: &RaftMessage) -> Verdict {
        let refuse = Verdict::Refuse { response: None };
        let (Some(from), Some(to)) = (message.from_peer, message.to_peer) else {
            return refuse;
        };
        if to.store_id != self.store_id || to.id == 0 || from.id == 0 {
            return refuse;
        }
        let epoch = message.region_epoch.unwrap_or_default();
        if let Some(tombstone) = (self.tombstone_of)(message.region_id) {
            let gone = tombstone.region_epoch.unwrap_or_default();
            let older = epoch.conf_ver < gone.conf_ver;
            let removed = knows_members(&tombstone) && find_peer(&tombstone, from.id).is_none();
            if older && removed && expects_reply(message) {
                let response = tombstone_response(message, gone).map(Box::new);
                return Verdict::Refuse { response };
            }
            let own = find_peer_on(&tombstone, self.store_id).map_or(0, |own| own.id);
            if epoch.conf_ver <= gone.conf_ver || to.id <= own {
                return refuse;
            }
        }
        let well_formed = message.end_key.is_empty() || message.start_key < message.end_key;
        let known = epoch.conf_ver > 0 && epoch.version > 0;
        if !may_create(message) || !well_formed || !known {
            return refuse;
        }
        // The region that the first snapshot will bring.
        let expected = Region {
            id: message.region_id,
            start_key: message.start_key.clone(),
            end_key: message.end_key.clone(),
            peers: vec![to],
            ..Region::default()
        };
        let is_covered = covered.covers(&expected) && !planted!(CoveredRangeIgnored);
        if is_covered || self.created.len() >= self.limit {
            return Verdict::Hold;
        }
        let region = Region {
            id: message.region_id,
            region_epoch: Some(epoch),
            ..Region::default()
        };
        let region = Box::new(region);
        Verdict::Create {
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

/// False for the tombstone of a peer that never got its snapshot. It names only that peer, so it does not
/// tell who was removed.
fn knows_members(tombstone: &Region) -> bool {
    tombstone.peers.len() > 1
}

/// True for messages that may create a peer.
fn may_create(message: &RaftMessage) -> bool {
    let Some(inner) = message.message.as_ref().filter(|_| !message.is_tombstone) else {
        return false;
    };
    match inner.msg_type() {
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => true,
        // Commit index 0: this peer has never answered the leader.
        MessageType::MsgHeartbeat => inner.commit == 0,
        _ => false,
    }
}

impl<E: Engine> Shard<E> {
    /// Passes a message for a region without a peer here to the store FSM, or drops it.
    pub(crate) fn on_unknown_region(&mut self, mut message: RaftMessage) {
        let busy = self.unknown_out >= self.options.max_pending_messages;
        let silent = message.is_tombstone || !(may_create(&message) || expects_reply(&message));
        if self.destroying.contains_key(&message.region_id) || busy || silent {
            self.metrics.messages_dropped_unknown.increment();
            return;
        }
        if !may_create(&message)
            && let Some(inner) = &mut message.message
        {
            // Only its sender matters.
            inner.entries.clear();
            inner.snapshot = None;
        }
        self.unknown_out += 1;
        let message = Box::new(message);
        self.out.store.push(StoreRequest::Unknown { message });
    }

    /// The store FSM has handled a message.
    pub(crate) fn on_unknown_handled(&mut self) {
        assert!(self.unknown_out > 0, "no message is with the store FSM");
        self.unknown_out -= 1;
    }

    /// Another region is about to cover the range of a peer that waits for its first snapshot: removes the
    /// peer, unless a write of it is not synced.
    pub(crate) fn on_withdraw(&mut self, region_id: u64) {
        let silent = |peer: &Peer<E>| {
            // Its votes must be synced before the next peer of the region reads them.
            !peer.is_initialized() && !peer.is_installing() && peer.unsynced.is_empty()
        };
        if !self.peers.get(&region_id).is_some_and(|peer| silent(peer)) {
            return;
        }
        self.peers.remove(&region_id);
        self.out.store.push(StoreRequest::Withdrawn { region_id });
    }

    /// Sends a message of the store FSM to another store.
    pub(crate) fn on_send_message(&mut self, message: RaftMessage) {
        if let Some(to) = message.to_peer {
            self.out.send_to(to.store_id, Some(message));
        }
    }

    /// Creates a peer without range, membership and data, which then handles its first message.
    ///
    /// # Panics
    /// If the raft engine holds what a peer without data cannot have, or cannot be read.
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
            "region {region_id}: created where it has a peer"
        );
        let stop = |error: &dyn std::fmt::Display| -> ! {
            panic!("region {region_id}: its new peer cannot start: {error}")
        };
        if planted!(VoteForgottenAtCreation) {
            // Planted: term and vote of the region stay, whoever comes (rule `vote-read-first`).
            let forgotten = crate::region::destroy::without_log(region_id);
            let written = self.engines.raft.write(&forgotten, Durability::Unsynced);
            written.unwrap_or_else(|error| stop(&error));
        }
        let storage_options = PeerStorageOptions::default();
        let storage = PeerStorage::open(&self.engines, region.clone(), peer.id, &storage_options)
            .unwrap_or_else(|error| stop(&error));
        let created = Peer::new(&self.options, Arc::new(region), peer, storage, view, now)
            .unwrap_or_else(|error| stop(&error));
        self.add_peer(created);
        self.handle(now, ShardEvent::Message(Box::new(message)));
    }
}
