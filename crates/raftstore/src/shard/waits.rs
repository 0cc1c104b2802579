//! Measures a shard's [`Progress`]. A wait can only begin on a peer that is awake, so idle regions
//! cost nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::PeerRole;
use strata_proto::stratapb::LaggingReplica;
use strata_storage::Engine;

use crate::metrics::progress::Progress;
use crate::peer::Peer;
use crate::shard::emit::ApplyQueue;

const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
/// A region still counts as waiting for this long after its last request, while clients back off.
const BACKOFF_TIME: Duration = Duration::from_millis(2500);

/// The waits that the last measurement found.
#[derive(Debug, Default)]
pub(super) struct Waits {
    due_at: Duration,
    regions: BTreeMap<u64, RegionWait>,
    /// By peer ID.
    followers: BTreeMap<u64, FollowerWait>,
}

#[derive(Debug)]
struct RegionWait {
    applied: u64,
    since: Duration,
    seen_at: Duration,
}

/// A follower that lacks the entry `index`, which was already committed at the time `since`.
#[derive(Debug)]
struct FollowerWait {
    index: u64,
    since: Duration,
    /// How long the previous wait took. A follower that is always late thus stays late.
    previous: Duration,
}

impl Waits {
    /// Returns a new measurement if one is due.
    pub(super) fn measure<E: Engine>(
        &mut self,
        now: Duration,
        peers: &BTreeMap<u64, Box<Peer<E>>>,
        awake: impl Iterator<Item = u64>,
        queues: &mut [ApplyQueue],
    ) -> Option<Progress> {
        if now < self.due_at {
            return None;
        }
        self.due_at = now + MEASURE_INTERVAL;
        let mut progress = Progress::default();
        for queue in queues.iter_mut().filter(|queue| queue.in_flight > 0) {
            let wait = now - *queue.waits_since.get_or_insert(now);
            progress.apply_wait = progress.apply_wait.max(wait);
        }
        self.regions.retain(|id, wait| {
            let Some(peer) = peers.get(id) else {
                return false;
            };
            // The clients of a region without a leader try one store after another.
            if peer.leader == 0 {
                wait.seen_at = now;
            }
            peer.apply_state.applied_index == wait.applied && now < wait.seen_at + BACKOFF_TIME
        });
        let mut before = std::mem::take(&mut self.followers);
        for peer in awake.filter_map(|id| peers.get(&id)) {
            self.measure_region(now, peer);
            self.measure_followers(now, peer, &mut before, &mut progress);
        }
        let waits = self
            .regions
            .iter()
            .map(|(id, wait)| (wait.seen_at - wait.since, *id));
        progress.region_wait = waits.max().unwrap_or_default();
        Some(progress)
    }

    fn measure_region<E: Engine>(&mut self, now: Duration, peer: &Peer<E>) {
        let applied = peer.apply_state.applied_index;
        let has_entries = peer.leads() && applied < peer.raft.storage().last().index;
        if has_entries || !peer.writes.is_empty() || !peer.parked.is_empty() {
            let new = RegionWait {
                applied,
                since: now,
                seen_at: now,
            };
            self.regions.entry(peer.region.id).or_insert(new).seen_at = now;
        }
    }

    fn measure_followers<E: Engine>(
        &mut self,
        now: Duration,
        leader: &Peer<E>,
        before: &mut BTreeMap<u64, FollowerWait>,
        progress: &mut Progress,
    ) {
        let behind = leader
            .raft
            .followers()
            .filter(|(_, one)| one.matched < leader.committed);
        for (id, follower) in behind {
            // A learner is expected to be behind.
            let voter = leader
                .region
                .peer(id)
                .filter(|peer| peer.role() != PeerRole::Learner);
            let Some(voter) = voter else { continue };
            let wait = match before.remove(&id) {
                Some(wait) if follower.matched < wait.index => wait,
                ended => FollowerWait {
                    index: leader.committed,
                    since: now,
                    previous: ended.map_or(Duration::ZERO, |wait| now - wait.since),
                },
            };
            let lag = LaggingReplica {
                region_id: leader.region.id,
                store_id: voter.store_id,
                entries: leader.committed - follower.matched,
                needs_snapshot: follower.matched < leader.raft.storage().truncated().index,
                snapshots_sent: 0,
            };
            progress.add_lag(wait.previous.max(now - wait.since), lag);
            self.followers.insert(id, wait);
        }
    }
}
