//! Keeps a *held survey* at each store of a feed's regions. The store responds once it applies an
//! entry that touches the range, so the feed need not poll.
//!
//! Every replica reports a commit, not only the leader, so a replica that is frozen or lags delays
//! nothing. A survey stays held while the feed runs its rounds, so it may report an entry that the
//! feed has already read. Such a report is ignored.
//!
//! A report only starts a round early, so a lost one delays events but loses none. While any store
//! fails to hold its survey, for example because its release is older, the feed also polls.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use strata_keys::ends_before;
use strata_proto::metapb::Peer;
use strata_proto::stratapb::{SurveyRequest, SurveyedReplica};

use super::Feed;
use super::regions::boundaries;

/// How long a store holds a survey.
const HOLD_TIME: Duration = Duration::from_secs(60);
/// How long the client waits for a held survey's response, beyond [`HOLD_TIME`].
const RESPONSE_TIME: Duration = Duration::from_secs(5);
/// After a store has failed to hold a survey, the feed waits this long before it asks that store
/// again.
const RETRY_TIME: Duration = Duration::from_secs(10);

/// The held surveys of one feed, by store ID.
#[derive(Default)]
pub(crate) struct HeldSurveys(BTreeMap<u64, Held>);

struct Held {
    region_ids: Vec<u64>,
    /// The pending survey. It yields the changed regions, or `None` if the store did not hold it.
    /// In that case, it is replaced by the pause before the next attempt.
    call: BoxFuture<'static, Option<Vec<SurveyedReplica>>>,
    has_failed: bool,
}

/// Why [`HeldSurveys::wait`] has returned.
#[derive(PartialEq, Eq)]
pub(crate) enum Wake {
    Changed,
    /// A store no longer reports changes.
    Failed,
    Timeout,
}

impl HeldSurveys {
    /// Asks each store that has no held survey, and returns whether every change will be reported.
    /// If `reserve` refuses the number of stores, no survey is held.
    pub(crate) fn renew(&mut self, feed: &Feed, reserve: impl FnOnce(usize) -> bool) -> bool {
        let mut stores = BTreeMap::<u64, Vec<_>>::new();
        for cursor in feed.cursors.values() {
            let Some(region) = &cursor.region else {
                continue;
            };
            for peer in &region.peers {
                stores
                    .entry(peer.store_id)
                    .or_default()
                    .push(SurveyedReplica {
                        region_id: region.id,
                        last_index: cursor.index,
                        settled_term: 0,
                    });
            }
        }
        let mut old = std::mem::take(&mut self.0);
        if !reserve(stores.len()) {
            return false;
        }
        for (store_id, cursors) in stores {
            let region_ids = Vec::from_iter(cursors.iter().map(|cursor| cursor.region_id));
            let held = old
                .remove(&store_id)
                .filter(|held| held.has_failed || held.region_ids == region_ids);
            let held = held.unwrap_or_else(|| Held {
                region_ids,
                call: feed.hold(store_id, cursors),
                has_failed: false,
            });
            self.0.insert(store_id, held);
        }
        feed.is_settled() && self.0.values().all(|held| !held.has_failed)
    }

    /// Returns whether at least one store reports the changes of each region.
    pub(crate) fn covers(&self, feed: &Feed) -> bool {
        let reports = |peer: &Peer| {
            self.0
                .get(&peer.store_id)
                .is_some_and(|held| !held.has_failed)
        };
        let mut regions = feed.cursors.values().flat_map(|cursor| &cursor.region);
        regions.all(|region| region.peers.iter().any(reports))
    }

    /// Waits for a change after the feed's cursors, at most until `timer` completes.
    pub(crate) async fn wait(&mut self, feed: &Feed, timer: impl Future<Output = ()>) -> Wake {
        let (backend, mut timer) = (feed.client.backend(), pin!(timer));
        loop {
            let ended = poll_fn(|context| {
                for (store_id, held) in &mut self.0 {
                    if let Poll::Ready(changed) = held.call.poll_unpin(context) {
                        return Poll::Ready(Some((*store_id, changed)));
                    }
                }
                timer.poll_unpin(context).map(|()| None)
            });
            let Some((store_id, changed)) = ended.await else {
                return Wake::Timeout;
            };
            let Some(changed) = changed else {
                let (client, retry_at) = (feed.client.clone(), backend.now() + RETRY_TIME);
                let held = self.0.get_mut(&store_id).expect("the store was polled");
                held.has_failed = true;
                held.call = Box::pin(async move {
                    let backend = client.backend();
                    backend.sleep(retry_at.saturating_sub(backend.now())).await;
                    Some(Vec::new())
                });
                return Wake::Failed;
            };
            self.0.remove(&store_id);
            if changed.iter().any(|replica| feed.lags(replica)) {
                return Wake::Changed;
            }
            self.renew(feed, |_| true);
        }
    }
}

impl Feed {
    fn hold(
        &self,
        store_id: u64,
        cursors: Vec<SurveyedReplica>,
    ) -> BoxFuture<'static, Option<Vec<SurveyedReplica>>> {
        let client = self.client.clone();
        let request = SurveyRequest {
            hold_ms: HOLD_TIME.as_millis() as u64,
            cursors,
            // An older store does not hold the survey, and responds at once with a page of regions.
            // That page is useless here, so it is kept as small as possible.
            records_max: 1,
            ..self.survey_request(store_id, 0)
        };
        Box::pin(async move {
            let backend = client.backend();
            let call = backend.survey(store_id, request, HOLD_TIME + RESPONSE_TIME);
            let response = call.await.ok()?;
            response.was_held.then_some(response.replicas)
        })
    }

    fn lags(&self, replica: &SurveyedReplica) -> bool {
        self.cursors.values().any(|cursor| {
            cursor.region.as_ref().map(|region| region.id) == Some(replica.region_id)
                && cursor.index < replica.last_index
        })
    }

    /// Returns whether the feed has nothing to do until a store reports a change. That requires a
    /// cursor for every part of the range, which a merge during a round can prevent. It also
    /// requires that no region has locks, because resolving those may take further rounds.
    fn is_settled(&self) -> bool {
        self.ranges.iter().map(boundaries).all(|(mut start, end)| {
            while let Some((region, cursor)) = self.cursors.at(&start)
                && !cursor.has_locks
            {
                if !ends_before(&region.end_key, &end) {
                    return true;
                }
                start = region.end_key.clone();
            }
            false
        })
    }
}
