//! Chooses small, cold neighbours to merge.
//!
//! A cursor passes over the regions in key order. A region merges into its right neighbour if:
//! * the boundary between them is no longer protected (`boundary`);
//! * the smaller one is under an eighth of the split size, and both together are under half of it,
//!   so that the merged region has to double before it is split again;
//! * neither has been hot recently, and both are healthy.
//!
//! A split by load protects its boundaries for more than a day, and the protection is renewed
//! whenever the load returns. Renewals are kept only in memory, so a new leader of region 1 does
//! not know about them. It may therefore merge such regions once, even though their load still
//! recurs.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;

use super::{MERGES_MAX, Pair};
use crate::boundary::{LOAD_DELAYS, kept_until_ms};
use crate::cluster_state::ClusterState;
use crate::schedule::view::View;
use crate::schedule::{SEARCHES_MAX, Schedule, Settings};

/// Interval between searches for regions to merge. The merges that one search finds start together,
/// so a store can use one flush for all of them.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The smaller region must be below 1/`SMALLER_DIVISOR` of the split size.
const SMALLER_DIVISOR: u64 = 8;
/// The combined size of both regions must be below 1/`SUM_DIVISOR` of the split size.
const SUM_DIVISOR: u64 = 2;
/// A region that was hot or failed to merge is exempt from automatic merges for
/// `merge_delay / REST_DIVISOR`.
const REST_DIVISOR: u32 = 6;
/// Delay before a merge that a user requested is retried after a failure. The delay lets the source
/// region serve its clients between attempts.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// After this many failures, a user's requests to merge the region are refused for
/// [`REFUSAL_TIME`].
const FAILURES_MAX: u32 = 4;
const REFUSAL_TIME: Duration = Duration::from_secs(10);
/// How long failures are remembered. The next attempt may first have to move replicas, and the
/// failures must not be forgotten during those moves.
const FAILURE_MEMORY: Duration = Duration::from_secs(3600);

/// The deadlines that delay merges of a region, one for each cause.
#[derive(Debug, Default)]
struct Rest {
    /// Until this time, the region is not merged automatically with either neighbour, because it
    /// was hot.
    hot: Duration,
    /// Until this time, the region is not merged automatically into its right neighbour, because an
    /// earlier merge failed.
    failed: Duration,
    /// Until this time, the region is not merged automatically into its right neighbour. This keeps
    /// a boundary that was created by a load-based split.
    boundary: Duration,
    /// Until this time, a user's request to merge the region into its right neighbour must wait.
    retry: Duration,
    /// The number of recent failures.
    failures: u32,
}

#[derive(Debug, Default)]
pub(super) struct Search {
    /// The time of the first search in this term.
    began: Option<Duration>,
    next_at: Duration,
    /// The key at which the next search starts.
    cursor: Bytes,
    rests: BTreeMap<u64, Rest>,
    /// The number of regions that could be merged, counted while automatic merging is off.
    /// `counted` is the count so far in the current pass over all regions. `mergeable` is the
    /// result of the last complete pass.
    counted: u64,
    pub mergeable: u64,
}

impl Search {
    pub fn on_failure(&mut self, now: Duration, settings: &Settings, source_id: u64) {
        let rest = self.rests.entry(source_id).or_default();
        rest.failed = now + settings.merge_delay / REST_DIVISOR;
        rest.retry = now + RETRY_PAUSE;
        rest.failures = rest.failures.saturating_add(1);
    }

    /// Returns `Some(true)` if a user's merge may start now, `Some(false)` if it must wait before a
    /// retry, and `None` if it has failed too often.
    pub fn may_retry(&mut self, now: Duration, source_id: u64) -> Option<bool> {
        let Some(rest) = self.rests.get_mut(&source_id) else {
            return Some(true);
        };
        if rest.failures >= FAILURES_MAX && now >= rest.retry + REFUSAL_TIME {
            rest.failures = 0;
        }
        (rest.failures < FAILURES_MAX).then_some(now >= rest.retry)
    }

    fn note_load(&mut self, now: Duration, wall_ms: u64, delay: Duration, cluster: &ClusterState) {
        self.rests.retain(|_, rest| {
            now < rest.hot.max(rest.failed).max(rest.boundary)
                || (rest.failures > 0 && now < rest.retry + FAILURE_MEMORY)
        });
        let hot = cluster.loads.hot();
        for region in hot.filter_map(|id| cluster.directory.by_id(id)) {
            let rest = self.rests.entry(region.id).or_default();
            rest.hot = now + (delay / REST_DIVISOR).max(SEARCH_INTERVAL);
            // Renew the boundary's protection from merges only if a load-based split created the
            // boundary. A size-based split protects its boundaries for only one merge delay, so a
            // much longer remaining time indicates a load-based split.
            let left = Duration::from_millis(kept_until_ms(region).saturating_sub(wall_ms));
            if left > 2 * delay || now < rest.boundary {
                rest.boundary = now + delay * LOAD_DELAYS;
            }
        }
    }

    fn is_resting(&self, now: Duration, source: &Region, target: &Region) -> bool {
        let [source, target] = [source, target].map(|region| self.rests.get(&region.id));
        source.is_some_and(|rest| now < rest.hot.max(rest.failed).max(rest.boundary))
            || target.is_some_and(|rest| now < rest.hot)
    }
}

/// Returns whether both regions have been measured, and are small enough.
fn are_small(settings: &Settings, cluster: &ClusterState, regions: [&Region; 2]) -> bool {
    let reports = regions.map(|region| cluster.reports.region(region.id));
    let [one, other] = reports.map(|report| report.map_or(0, |report| report.approximate_size));
    (1..settings.region_split_bytes / SMALLER_DIVISOR).contains(&one.min(other))
        && one.saturating_add(other) < settings.region_split_bytes / SUM_DIVISOR
}

impl Schedule {
    /// If a search is due, examines the next regions for possible merges. While automatic merging
    /// is off, the search only counts the regions that could be merged.
    pub(super) fn search_merges(
        &mut self,
        now: Duration,
        settings: &Settings,
        view: &View,
        cluster: &ClusterState,
    ) {
        let (wall_ms, search) = (self.merges.wall_ms, &mut self.merges.search);
        if now < search.next_at {
            return;
        }
        search.next_at = now + SEARCH_INTERVAL;
        search.note_load(now, wall_ms, settings.merge_delay, cluster);
        // Regions that were recently hot or failed to merge are exempt from merging for a while. A
        // new leader of region 1 does not know about the previous leader's exemptions. It therefore
        // waits for the length of an exemption before it starts automatic merges.
        let knows_rests =
            now >= *search.began.get_or_insert(now) + settings.merge_delay / REST_DIVISOR;
        let is_off = cluster.stores.list().is_some_and(|list| !list.merges);
        let may_start =
            knows_rests && self.merges.is_automatic(cluster) && cluster.is_informed(now);
        if !is_off && !may_start {
            self.merges.search.mergeable = 0;
            return;
        }
        let start = self.merges.search.cursor.clone();
        let targets = cluster.directory.scan(&start, &[]).skip(1);
        let pairs = cluster.directory.scan(&start, &[]).zip(targets);
        for (examined, (source, target)) in pairs.enumerate() {
            if examined == SEARCHES_MAX || (may_start && self.merges.by_target.len() >= MERGES_MAX)
            {
                self.merges.search.cursor = source.start_key.clone();
                return;
            }
            if wall_ms < kept_until_ms(source) && !planted!(ProtectedBoundaryIgnored)
                || !are_small(settings, cluster, [source, target])
                || self.merges.search.is_resting(now, source, target)
            {
                continue;
            }
            if is_off {
                self.merges.search.counted += 1;
            } else if let Some(pair) = Pair::of(cluster, now, source.id)
                && self.may_merge(now, view, &pair)
            {
                self.merges.start(now, &pair, false);
            }
        }
        let search = &mut self.merges.search;
        search.cursor = Bytes::new();
        search.mergeable = std::mem::take(&mut search.counted) * u64::from(is_off);
    }

    /// Returns whether the regions and their stores are ready for an automatic merge.
    fn may_merge(&self, now: Duration, view: &View, pair: &Pair) -> bool {
        let is_ready = (pair.both().into_iter())
            .all(|region| self.is_free(view, region) && !self.scatter.is_waiting(region.region.id))
            && pair.is_healthy(view)
            && !pair.needs_repair(view)
            && (pair.stores()).all(|id| view.store(id).is_fit)
            && pair.throttled_store(view).is_none()
            // A merge would discard the record of the mismatch.
            && view.mismatch(&pair.source).is_none();
        if !is_ready || pair.is_gathered() {
            return is_ready;
        }
        // A merge moves replicas only when balancing would also be allowed to move them. Otherwise
        // the merge could undo a user's move, or return replicas to a full store that has just shed
        // them.
        let cooldown = self.cooldowns.get(&pair.smaller());
        cooldown.is_none_or(|cooldown| now >= cooldown.placement)
            && pair
                .next_move(view, pair.smaller())
                .is_some_and(|(mover, _)| {
                    let mut gaining = pair.stores().filter(|id| mover.peer_on(*id).is_none());
                    gaining.all(|id| {
                        view.store(id).is_settled && view.store(id).has_headroom_for(mover)
                    })
                })
    }
}
