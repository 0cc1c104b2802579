//! Finds the regions that have not changed, without waking them.
//!
//! A region is quiet if its cursor has no locks, the logs of a majority of its voters end at the
//! cursor, and one of them leads in the cursor's term with nothing in flight. Any later committed
//! entry would be on one of them. A future leader first commits an entry, and then raises its `max_ts`
//! with a new timestamp.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::Context;
use strata_proto::metapb::{Peer, PeerRole};
use strata_proto::stratapb::{FeedCursor, SurveyRequest, SurveyedReplica};

use super::Feed;

/// Timeout for all pages of one store.
const SURVEY_TIME: Duration = Duration::from_secs(1);
/// How long a store is skipped after a failure, so that a frozen one does not delay every round.
const SILENT_TIME: Duration = Duration::from_secs(5);

/// The replicas of one store, by region ID.
type Replicas = BTreeMap<u64, SurveyedReplica>;

impl Feed {
    /// Returns the start keys of the cursors whose regions have no new commit up to `to_ts`.
    pub(super) async fn survey(&mut self, to_ts: u64) -> BTreeSet<Bytes> {
        let now = self.client.backend().now();
        self.silent_until.retain(|_, until| *until > now);
        let mut ids = BTreeSet::new();
        for region in self.cursors.values().flat_map(|cursor| &cursor.region) {
            ids.extend(region.peers.iter().map(|peer| peer.store_id));
        }
        ids.retain(|id| !self.silent_until.contains_key(id));
        let calls = Vec::from_iter(ids.iter().map(|id| self.survey_store(*id, to_ts)));
        let (responses, mut stores) = (join_all(calls).await, BTreeMap::new());
        for (id, replicas) in ids.into_iter().zip(responses) {
            if let Some(replicas) = replicas {
                stores.insert(id, replicas);
            } else {
                self.silent_until.insert(id, now + SILENT_TIME);
            }
        }
        let quiet = self
            .cursors
            .values()
            .filter(|cursor| is_quiet(cursor, &stores));
        quiet
            .filter_map(|cursor| Some(cursor.region.as_ref()?.start_key.clone()))
            .collect()
    }

    pub(super) fn survey_request(&self, store_id: u64, to_ts: u64) -> SurveyRequest {
        SurveyRequest {
            context: Some(Context {
                cluster_id: self.client.backend().cluster_id(),
                peer: Some(Peer {
                    store_id,
                    ..Peer::default()
                }),
                ..Context::default()
            }),
            ranges: self.ranges.clone(),
            to_ts,
            journal_ms: self.options.journal_time.as_millis() as u64,
            records_max: self.options.page_records_max,
            ..SurveyRequest::default()
        }
    }

    async fn survey_store(&self, store_id: u64, to_ts: u64) -> Option<Replicas> {
        let backend = self.client.backend();
        let (deadline, mut replicas) = (backend.now() + SURVEY_TIME, Replicas::new());
        let mut request = self.survey_request(store_id, to_ts);
        loop {
            let left = deadline.checked_sub(backend.now())?;
            let page = backend.survey(store_id, request.clone(), left).await.ok()?;
            replicas.extend(page.replicas.into_iter().map(|one| (one.region_id, one)));
            if page.next <= request.start {
                return Some(replicas);
            }
            request.start = page.next;
        }
    }
}

fn is_quiet(cursor: &FeedCursor, stores: &BTreeMap<u64, Replicas>) -> bool {
    let Some(region) = cursor.region.as_ref().filter(|_| !cursor.has_locks) else {
        return false;
    };
    let (mut voters, mut unchanged, mut has_leader) = (0, 0, false);
    for peer in &region.peers {
        match peer.role() {
            PeerRole::Voter => voters += 1,
            PeerRole::Learner => continue,
            PeerRole::IncomingVoter | PeerRole::DemotingVoter => return false,
        }
        let replica = stores
            .get(&peer.store_id)
            .and_then(|store| store.get(&region.id));
        if let Some(replica) = replica.filter(|replica| replica.last_index == cursor.index) {
            unchanged += 1;
            has_leader |= replica.settled_term == cursor.term;
        }
    }
    has_leader && (unchanged > voters / 2 || planted!(SurveyOfLeaderAlone))
}
