//! The distances between stores, as they report them. A distance is a link's shortest recent round
//! trip.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::stratapb::LinkQuality;

/// Differences below this never matter, so that a uniform network moves no leader.
const MARGIN: Duration = Duration::from_millis(5);
/// When the whole network changes, its stores report that within this time of each other.
const STEADY_TIME: Duration = Duration::from_secs(4);

/// Returns whether a distance is about as short as the best one.
#[must_use]
pub fn is_near(distance: Duration, best: Duration) -> bool {
    distance <= best * 3 / 2 + MARGIN
}

/// Returns whether a distance is clearly longer than the best one. The gap to [`is_near`] keeps
/// leaders from moving back and forth.
pub(crate) fn is_far(distance: Duration, best: Duration) -> bool {
    distance > (best + MARGIN) * 2
}

fn length(link: &LinkQuality) -> Duration {
    Duration::from_micros(link.distance_us.into())
}

/// The last measurement of each link. Those of a store that is down are kept, or each restart would
/// send leaders to a distant zone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    /// By the measuring and the other store, with the time of the last large change.
    measured: BTreeMap<(u64, u64), (LinkQuality, Duration)>,
}

impl Links {
    pub(crate) fn on_report(&mut self, now: Duration, link: LinkQuality) {
        let known = self.measured.entry((link.from_store_id, link.to_store_id));
        let (known, changed_at) = known.or_insert((link, now));
        let (old, new) = (length(known), length(&link));
        if !is_near(old.max(new), old.min(new)) {
            *changed_at = now;
        }
        *known = link;
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LinkQuality> {
        self.measured.values().map(|(link, _)| link)
    }

    /// Returns whether all links are so short that their differences cannot matter.
    pub(crate) fn are_short(&self) -> bool {
        self.iter().all(|link| length(link) <= MARGIN)
    }

    fn between(&self, one: u64, other: u64) -> Option<&(LinkQuality, Duration)> {
        self.measured
            .get(&(one, other))
            .or_else(|| self.measured.get(&(other, one)))
    }

    /// Returns the distance from a leader to the voter that completes its quorum, if it is known.
    pub(crate) fn cost(&self, leader: u64, voters: impl Iterator<Item = u64>) -> Option<Duration> {
        let distances = voters.map(|id| match id == leader {
            true => Some(Duration::ZERO),
            false => self.between(leader, id).map(|(link, _)| length(link)),
        });
        let mut distances = distances.collect::<Option<Vec<_>>>()?;
        distances.sort_unstable();
        distances.get(distances.len() / 2).copied()
    }

    /// Returns whether no link between these stores has just changed.
    pub(crate) fn are_steady(
        &self,
        now: Duration,
        stores: impl Iterator<Item = u64> + Clone,
    ) -> bool {
        let pairs = stores
            .clone()
            .flat_map(|one| stores.clone().map(move |other| (one, other)));
        pairs
            .filter_map(|pair| self.measured.get(&pair))
            .all(|(_, changed_at)| now >= *changed_at + STEADY_TIME)
    }
}
