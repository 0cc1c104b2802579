//! The one limit on repeated leader moves.
//!
//! A store suffers a *setback* while it avoids leaders because of its disk, threads or links, and when a
//! leader leaves it because of its distance. After the first one, leaders return as soon as the store is
//! settled. After each relapse, they wait longer. Elections, repairs, drains and the hand-over of an
//! impaired store never wait.

use std::collections::BTreeMap;
use std::time::Duration;

use super::operator::{Plan, Reason};
use super::view::View;

/// The wait after the first relapse, which doubles with each further one. A setback is forgotten once
/// the store has been well for the maximum.
const WAIT_MIN: Duration = Duration::from_secs(60);
const WAIT_MAX: Duration = Duration::from_secs(16 * 60);
/// Setbacks within this time of each other count as one.
const EVENT_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Setback {
    at: Duration,
    wait: Duration,
    /// Whether leaders have returned, so that the next setback is a relapse.
    has_ended: bool,
}

/// The last setback of each store. A node keeps them from one of its terms to the next, because in a
/// leader zone the scheduler itself leaves and returns with every setback.
#[derive(Debug, Default)]
pub struct Relapses(BTreeMap<u64, Setback>);

impl Relapses {
    fn on_setback(&mut self, now: Duration, store_id: u64) {
        let last = self.0.entry(store_id).or_default();
        // A store can be distant for some regions and near for others, whose moves are one event.
        if std::mem::take(&mut last.has_ended) && now >= last.at + EVENT_TIME {
            last.wait = (last.wait * 2).clamp(WAIT_MIN, WAIT_MAX);
        }
        last.at = now;
    }

    /// Records that a plan has started for a region whose leader is on store `from`.
    pub(super) fn on_start(&mut self, now: Duration, view: &View, from: u64, plan: &Plan) {
        for &to in plan.to.iter().filter(|_| plan.moves_leader()) {
            self.0.entry(to).and_modify(|last| last.has_ended = true);
            if plan.reason == Reason::PlaceLeader
                && view.store(from).zone_rank == view.store(to).zone_rank
            {
                self.on_setback(now, from);
            }
        }
    }

    /// Records the current setbacks, and marks the stores that must wait for leaders.
    pub(super) fn apply(&mut self, now: Duration, view: &mut View) {
        (self.0).retain(|_, last| now < last.at + last.wait + WAIT_MAX);
        for store in &mut view.stores {
            if store.has_setback {
                self.on_setback(now, store.id);
            }
            store.has_relapsed =
                (self.0.get(&store.id)).is_some_and(|last| now < last.at + last.wait);
        }
    }
}
