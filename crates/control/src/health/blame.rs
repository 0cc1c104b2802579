//! Decides which store is at fault for links that are slow, lose packets or fail repeatedly.
//!
//! A bad link looks the same from both of its ends. If both gave up their leaders, one faulty
//! network card would impair every store. A store is therefore blamed only if the bad links have it
//! in common. With three stores, for example, store 1 is blamed if its links to 2 and 3 are bad,
//! while the link between those two is good.
//!
//! A blamed store hands over its leaders, and the scheduler limits how often they return to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::stratapb::{CutLink, LinkQuality, Pulse};

use super::PULSE_INTERVAL;

/// How long a store's links must be bad before it is blamed.
const BLAME_TIME: Duration = Duration::from_secs(20);
/// How long a blamed store's links must be good before it counts as recovered.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

/// Returns whether most links of store `own` are bad, while a majority of the stores is well
/// connected. That can hold only for a minority. `pulses` has the last pulse of each running store.
pub(super) fn is_outlier(own: u64, pulses: &BTreeMap<u64, &Pulse>) -> bool {
    let count = |id: u64, list: fn(&Pulse) -> &Vec<u64>| {
        let is_listed = |(other, pulse): &(&u64, &&Pulse)| {
            list(pulse).contains(&id) || list(pulses[&id]).contains(other)
        };
        pulses.iter().filter(is_listed).count()
    };
    let is_most = |links: usize| links * 2 >= pulses.len();
    let good = pulses
        .keys()
        .filter(|id| !is_most(count(**id, |pulse| &pulse.doubtful_links)));
    is_most(count(own, |pulse| &pulse.bad_links)) && good.count() * 2 > pulses.len()
}

/// Whether this store blames itself for slow or lossy links.
#[derive(Default)]
pub(super) struct OwnLinks {
    /// For how long this store's links have been bad. Packet loss is random, so a lossy link has
    /// good moments. They reduce this time instead of resetting it, or it might never reach
    /// [`BLAME_TIME`], at which the store blames itself.
    bad_time: Duration,
    clean_time: Duration,
    /// This store's worst link, for as long as the store blames itself.
    pub evidence: Option<LinkQuality>,
}

impl OwnLinks {
    /// Records the result of a round. `bad` is this store's worst link if the store [is an
    /// outlier](is_outlier), and `is_clean` says whether any of its links delivered nearly all
    /// pulses on time.
    pub(super) fn update(&mut self, bad: Option<LinkQuality>, is_clean: bool) {
        if bad.is_none() {
            self.bad_time = self.bad_time.saturating_sub(PULSE_INTERVAL);
            self.clean_time += PULSE_INTERVAL * u32::from(is_clean);
            self.evidence.take_if(|_| self.clean_time >= RECOVERY_TIME);
            return;
        }
        self.bad_time = BLAME_TIME.min(self.bad_time + PULSE_INTERVAL);
        if self.evidence.is_some() || self.bad_time == BLAME_TIME {
            (self.evidence, self.clean_time) = (bad, Duration::ZERO);
        }
    }
}

/// The links that have been cut recently. A link is forgotten once neither of its ends has had a
/// cut for a minute.
///
/// Suppose that store 3 loses only large packets, as it does with a wrong MTU. Only its link to the
/// current leader carries those, so only that link fails. A single cut blames both ends, so the
/// leader moves from store 1 to store 2, whose link to store 3 then fails. The healthy stores would
/// trade their leaders forever. Taken together, however, the cuts show that store 3 is their
/// *common end*.
#[derive(Default)]
pub(super) struct RecentCuts {
    /// How often each link was cut.
    counts: BTreeMap<(u64, u64), u32>,
    current: BTreeSet<(u64, u64)>,
    cut_at: BTreeMap<u64, Duration>,
    /// The only store that has several links with repeated cuts.
    pub common_end: Option<u64>,
}

impl RecentCuts {
    pub(super) fn update(&mut self, now: Duration, cuts: &[CutLink]) {
        let cuts = BTreeSet::from_iter(cuts.iter().map(|link| (link.one, link.other)));
        for link in &cuts {
            *self.counts.entry(*link).or_default() += u32::from(!self.current.contains(link));
            self.cut_at.extend([(link.0, now), (link.1, now)]);
        }
        self.current = cuts;
        self.cut_at.retain(|_, at| now < *at + RECOVERY_TIME);
        self.counts.retain(|(one, other), _| {
            self.cut_at.contains_key(one) || self.cut_at.contains_key(other)
        });
        let mut links = BTreeMap::<u64, u32>::new();
        for ((one, other), _) in self.counts.iter().filter(|(_, count)| **count > 1) {
            *links.entry(*one).or_default() += 1;
            *links.entry(*other).or_default() += 1;
        }
        links.retain(|id, count| *count > 1 && self.cut_at.contains_key(id));
        self.common_end = links
            .pop_first()
            .filter(|_| links.is_empty())
            .map(|(id, _)| id);
    }
}
