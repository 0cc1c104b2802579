//! The region leaders and statistics that stores report to the leader of region 1.
//!
//! Reports are kept only in memory, so a new leader of region 1 starts with none. As soon as a
//! store learns of the new leader, it reports all regions that it leads. A store that lets idle
//! regions sleep reports a region again only when the region changes. Region reports from such a
//! store therefore stay valid for as long as the store runs.
//!
//! Invariants
//! * A report from an older term never replaces one from a newer term.
//! * The report of region 1 is visible only to scheduling, not to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::metapb::{Peer, PeerRole, Store};
use strata_proto::pdpb::{PeerStats, RegionHeartbeatRequest, StoreStats};
use strata_proto::stratapb::StoreCondition;

use crate::records::SYSTEM_REGION_ID;

/// The last report that a store sent about itself.
#[derive(Debug, Clone, PartialEq)]
pub struct StoreReport {
    /// The store's address and start time.
    pub store: Option<Store>,
    /// The store's disk usage and counters.
    pub stats: Option<StoreStats>,
    /// When the report arrived, on the driver's clock.
    pub at: Duration,
    /// The store's condition, or `None` if the store runs a version that cannot execute operator
    /// steps.
    pub condition: Option<StoreCondition>,
    /// Start of the current period in which the store has been up, caught up and free of disk
    /// problems.
    pub healthy_since: Duration,
    /// When this leader detected the store's last restart, or zero if it has detected none.
    pub restarted_at: Duration,
}

/// Returns whether a store is unfit to lead regions, for any reason other than a lack of disk
/// space.
pub(crate) fn is_impaired(store: &StoreCondition) -> bool {
    store.stopping || store.disk_slow || store.catching_up || store.refuses_leaders
}

/// The way in which a store is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absence {
    /// When its machine last refused a connection, if it still does. The scheduler then reacts at
    /// once. Otherwise the store may only be paused.
    pub refused_at: Option<Duration>,
    /// Whether the other stores cannot use it either. Its reports then prove nothing.
    pub is_confirmed: bool,
}

/// The latest reports from all stores since this store became the leader of region 1.
#[derive(Debug, Clone, Default)]
pub struct Reports {
    /// A store that has not reported for this long counts as down.
    down_time: Duration,
    led_since: Duration,
    /// When this leader last continued after a pause, in which it could receive no reports.
    resumed_at: Duration,
    /// Each region's latest report and its arrival time.
    regions: BTreeMap<u64, (RegionHeartbeatRequest, Duration)>,
    /// Regions whose reported leader has since announced that it is no longer the leader.
    abandoned: BTreeSet<u64>,
    stores: BTreeMap<u64, StoreReport>,
    /// Number of store restarts in this term.
    restarts: u64,
    /// The stores that are down by their verdicts, and since when in this term.
    absent: BTreeMap<u64, (Absence, Duration)>,
    /// The absent stores whose absence has been counted again from the start of a new process.
    excused: BTreeSet<u64>,
    /// The join times of stores that joined in this term.
    joined: BTreeMap<u64, Duration>,
}

impl Reports {
    /// Creates an empty set of reports. A store that is silent for longer than `down_time` counts
    /// as down.
    pub fn new(now: Duration, down_time: Duration) -> Self {
        Reports {
            down_time,
            led_since: now,
            ..Reports::default()
        }
    }

    /// Records the reports of one store. Returns the region reports that are neither stale nor
    /// malformed.
    pub fn on_report(
        &mut self,
        now: Duration,
        store_id: u64,
        store: Option<Store>,
        stats: Option<StoreStats>,
        regions: Vec<RegionHeartbeatRequest>,
    ) -> Vec<RegionHeartbeatRequest> {
        let was_down = self.is_down(now, store_id);
        let is_first = !self.stores.contains_key(&store_id);
        let known = self.stores.entry(store_id).or_insert(StoreReport {
            store: None,
            stats: None,
            at: now,
            condition: None,
            healthy_since: now,
            restarted_at: Duration::ZERO,
        });
        let both = known.store.as_ref().zip(store.as_ref());
        if both.is_some_and(|(old, new)| old.start_timestamp != new.start_timestamp) {
            known.restarted_at = now;
            self.restarts += 1;
        }
        if was_down || known.restarted_at == now {
            known.healthy_since = now;
        }
        // A new process reports before the other stores have connected to it. That excuses a store
        // only once, or an unreachable node that keeps restarting would never be replaced.
        if (is_first || known.restarted_at == now)
            && let Some((_, since)) = self.absent.get_mut(&store_id)
            && self.excused.insert(store_id)
        {
            *since = now;
        }
        known.at = now;
        known.store = store.or(known.store.take());
        known.stats = stats.or(known.stats.take());
        regions
            .into_iter()
            .filter(|report| self.record_region(now, report))
            .collect()
    }

    /// Records the condition from a store's latest report.
    pub(crate) fn on_condition(&mut self, store_id: u64, condition: Option<StoreCondition>) {
        if let Some(known) = self.stores.get_mut(&store_id) {
            known.condition = condition;
            if condition.as_ref().is_some_and(is_impaired) {
                known.healthy_since = known.at;
            }
        }
    }

    /// Records that a store has joined. Its silence is measured from now.
    pub(crate) fn on_joined(&mut self, now: Duration, store_id: u64) {
        self.joined.insert(store_id, now);
    }

    /// Discards a store's report because another store has taken its address. The displaced store
    /// then stops counting as alive.
    pub(crate) fn on_displaced(&mut self, store_id: u64) {
        self.stores.remove(&store_id);
    }

    /// Records a region's report unless it is stale or malformed. Returns true only if the report
    /// was recorded and is about a user region.
    fn record_region(&mut self, now: Duration, report: &RegionHeartbeatRequest) -> bool {
        let Some(region) = &report.region else {
            return false;
        };
        if report.leader.is_none() {
            let asker = report.down_peers.first().and_then(|down| down.peer);
            if let Some(((known, _), asker)) = self.regions.get(&region.id).zip(asker)
                && known.leader.is_some_and(|leader| leader.id == asker.id)
                && known.term <= report.term
            {
                self.abandoned.insert(region.id);
            }
            return false;
        }
        let mut kept = report.clone();
        if let Some((known, _)) = self.regions.get(&region.id) {
            let epoch = region.epoch();
            let known_epoch = known
                .region
                .as_ref()
                .and_then(|region| region.region_epoch)
                .unwrap_or_default();
            if report.term < known.term || epoch.is_behind(known_epoch) {
                return false;
            }
            // A size of 0 means that a new leader has not measured the region yet, so keep the
            // previous size.
            if kept.approximate_size == 0 && epoch.version == known_epoch.version {
                kept.approximate_size = known.approximate_size;
            }
        }
        self.abandoned.remove(&region.id);
        self.regions.insert(region.id, (kept, now));
        region.id != SYSTEM_REGION_ID
    }

    /// Discards the report of a region that another region has absorbed.
    pub(crate) fn forget(&mut self, region_id: u64) {
        self.regions.remove(&region_id);
        self.abandoned.remove(&region_id);
    }

    /// Replaces the stores that are down. Returns whether a store has come back.
    pub fn on_absences(&mut self, now: Duration, absences: &BTreeMap<u64, Absence>) -> bool {
        let before = self.absent.len();
        self.absent.retain(|id, _| absences.contains_key(id));
        self.excused.retain(|id| absences.contains_key(id));
        let has_returned = self.absent.len() < before;
        for (&id, &absence) in absences {
            self.absent.entry(id).or_insert((absence, now)).0 = absence;
        }
        has_returned
    }

    /// Notes that this leader was paused. The reports that it missed are not the stores' fault.
    pub(crate) fn on_resume(&mut self, now: Duration) {
        self.resumed_at = now;
    }

    /// Returns whether a report arrived after this leader's last pause.
    pub(crate) fn is_after_pause(&self, report: &StoreReport) -> bool {
        report.at >= self.resumed_at
    }

    /// Returns since when no store has been able to use a store.
    pub(crate) fn absent_since(&self, store_id: u64) -> Option<Duration> {
        let (absence, since) = self.absent.get(&store_id)?;
        absence.is_confirmed.then_some(*since)
    }

    /// Returns whether the store's machine has refused a connection since its last report, or
    /// the store has been silent for too long.
    pub fn is_down(&self, now: Duration, store_id: u64) -> bool {
        let reported_at = self.stores.get(&store_id).map(|report| report.at);
        self.absent
            .get(&store_id)
            .is_some_and(|(absence, _)| absence.refused_at > reported_at)
            || self.is_silent(now, store_id)
    }

    /// Returns whether the store has been silent for longer than `down_time`. An ordinary restart
    /// takes less time than that.
    pub fn is_silent(&self, now: Duration, store_id: u64) -> bool {
        self.silence(now, store_id) > self.down_time
    }

    /// Returns the time since the store's last report. If the store has not reported in this term,
    /// the time is measured from the start of the term. If it joined later than that, the time is
    /// measured from its join. A report does not count while the store is down by its verdict.
    pub(crate) fn silence(&self, now: Duration, store_id: u64) -> Duration {
        let reported = self.stores.get(&store_id).map(|report| &report.at);
        let last_seen = reported.or_else(|| self.joined.get(&store_id));
        let down_since = self.absent_since(store_id).unwrap_or(now);
        let last_seen = self.resumed_at.max(*last_seen.unwrap_or(&self.led_since));
        now.saturating_sub(down_since.min(last_seen))
    }

    /// Returns whether the term is so recent that some region leaders may not have reported yet.
    pub(crate) fn is_new(&self, now: Duration) -> bool {
        now.saturating_sub(self.led_since) <= self.down_time
    }

    /// Returns a region's report. Returns `None` if the reported leader may no longer lead the
    /// region. This method also works for region 1.
    pub(crate) fn recent(&self, now: Duration, region_id: u64) -> Option<&RegionHeartbeatRequest> {
        let (report, at) = self.regions.get(&region_id)?;
        self.is_valid(now, region_id, report, *at).then_some(report)
    }

    fn is_valid(
        &self,
        now: Duration,
        region_id: u64,
        report: &RegionHeartbeatRequest,
        at: Duration,
    ) -> bool {
        let store = (report.leader).and_then(|leader| self.stores.get(&leader.store_id));
        store.is_some_and(|store| {
            now.saturating_sub(store.at) <= self.down_time
                && at >= store.restarted_at
                && !self.abandoned.contains(&region_id)
        })
    }

    /// Returns the number of store restarts that this leader has seen.
    pub(crate) fn restarts(&self) -> u64 {
        self.restarts
    }

    /// Returns the ID of a region whose replica on this store may still lag. A replica may lag if
    /// the region's last report lists it as pending, or if that report arrived before the store
    /// restarted.
    pub(crate) fn lagging_region(&self, now: Duration, store_id: u64) -> Option<u64> {
        let restarted_at = self.stores.get(&store_id)?.restarted_at;
        let includes = |peers: &[Peer]| {
            peers
                .iter()
                .any(|peer| peer.store_id == store_id && peer.role() != PeerRole::Learner)
        };
        self.regions.iter().find_map(|(id, (report, at))| {
            let is_outdated = *at < restarted_at && includes(&report.region.as_ref()?.peers);
            let may_lag = is_outdated || includes(&report.pending_peers);
            (may_lag && self.is_valid(now, *id, report, *at)).then_some(*id)
        })
    }

    /// Returns the last report from a region's leader, even if the leader's store is down.
    pub fn region(&self, region_id: u64) -> Option<&RegionHeartbeatRequest> {
        let (report, _) = self.regions.get(&region_id)?;
        (region_id != SYSTEM_REGION_ID).then_some(report)
    }

    /// Returns a region's last report. Each pending peer whose store is silent is listed in the
    /// report's `down_peers`.
    pub fn with_down_peers(&self, now: Duration, region_id: u64) -> Option<RegionHeartbeatRequest> {
        let report = self.region(region_id)?;
        let silent = report
            .pending_peers
            .iter()
            .filter(|peer| self.is_silent(now, peer.store_id));
        let down = silent.map(|peer| PeerStats {
            peer: Some(*peer),
            down_seconds: self.silence(now, peer.store_id).as_secs(),
        });
        Some(RegionHeartbeatRequest {
            down_peers: down.collect(),
            ..report.clone()
        })
    }

    /// Returns a region's reported leader, even if the leader's store is down.
    pub fn leader(&self, region_id: u64) -> Option<&Peer> {
        self.region(region_id)?.leader.as_ref()
    }

    /// Iterates over the reports of all user regions, in ID order.
    pub fn regions(&self) -> impl Iterator<Item = &RegionHeartbeatRequest> {
        let user_regions = self.regions.range(SYSTEM_REGION_ID + 1..);
        user_regions.map(|(_, (report, _))| report)
    }

    /// Returns the last report that a store sent about itself.
    pub fn store(&self, store_id: u64) -> Option<&StoreReport> {
        self.stores.get(&store_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::region;

    impl Absence {
        pub(crate) const KILLED: Self = Absence {
            refused_at: Some(Duration::MAX),
            is_confirmed: true,
        };
    }

    impl Reports {
        /// Returns the number of regions that a store leads, according to the last reports.
        pub(crate) fn leader_count(&self, store_id: u64) -> u64 {
            let leaders = self.regions().filter_map(|report| report.leader);
            leaders.filter(|leader| leader.store_id == store_id).count() as u64
        }
    }

    const SECOND: Duration = Duration::from_secs(1);

    fn heartbeat(region_id: u64, store_id: u64, term: u64, version: u64) -> RegionHeartbeatRequest {
        let region = region(region_id, "", "", 1, version);
        RegionHeartbeatRequest {
            leader: region
                .peers
                .iter()
                .find(|peer| peer.store_id == store_id)
                .copied(),
            region: Some(region),
            term,
            ..Default::default()
        }
    }

    fn leader(reports: &Reports, region_id: u64) -> Option<u64> {
        reports.leader(region_id).map(|peer| peer.store_id)
    }

    fn absent(reports: &mut Reports, now: Duration, refused_at: Option<Duration>) {
        let absence = Absence {
            refused_at,
            is_confirmed: true,
        };
        reports.on_absences(now, &[(2, absence)].into());
    }

    #[test]
    fn later_of_a_report_and_a_refused_connection_decides() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        absent(&mut reports, 2 * SECOND, Some(2 * SECOND));
        assert!(reports.is_down(2 * SECOND, 2));
        reports.on_report(3 * SECOND, 2, None, None, Vec::new());
        assert!(!reports.is_down(3 * SECOND, 2));
        absent(&mut reports, 4 * SECOND, Some(4 * SECOND));
        assert!(reports.is_down(4 * SECOND, 2));
    }

    #[test]
    fn restarts_excuse_an_unreachable_store_once_per_absence() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        for began in [0, 1000] {
            absent(&mut reports, began * SECOND, None);
            for (after, silence) in [(60, 0), (120, 60), (180, 120)] {
                let store = Store {
                    start_timestamp: (began + after).into(),
                    ..Store::default()
                };
                let now = (began + after) * SECOND;
                reports.on_report(now, 2, Some(store), None, Vec::new());
                assert_eq!(reports.silence(now, 2), silence * SECOND);
            }
            reports.on_absences((began + 200) * SECOND, &[].into());
        }
    }

    #[test]
    fn pause_of_the_leader_counts_only_against_absent_stores() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        absent(&mut reports, SECOND, None);
        reports.on_resume(60 * SECOND);
        let silences = [2, 3].map(|id| reports.silence(61 * SECOND, id));
        assert_eq!(silences, [60 * SECOND, SECOND]);
    }

    #[test]
    fn report_with_an_older_term_or_epoch_is_ignored() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        let mut take = |report: RegionHeartbeatRequest, from| {
            reports
                .on_report(SECOND, from, None, None, vec![report])
                .len()
        };
        assert_eq!(take(heartbeat(2, 1, 6, 2), 1), 1);
        assert_eq!(take(heartbeat(2, 3, 7, 2), 3), 1);
        assert_eq!(take(heartbeat(2, 1, 6, 2), 1), 0, "an older term");
        assert_eq!(take(heartbeat(2, 3, 7, 1), 3), 0, "an older epoch");
        let mut older_members = heartbeat(2, 3, 7, 2);
        let region = older_members.region.as_mut().unwrap();
        region.region_epoch.as_mut().unwrap().conf_ver = 0;
        assert_eq!(take(older_members, 3), 0, "older members");
        assert_eq!(leader(&reports, 2), Some(3));
        assert_eq!(reports.leader_count(3), 1);
        assert_eq!(reports.leader_count(1), 0);
    }

    #[test]
    fn region_1_and_malformed_reports_are_hidden_from_clients() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        let mut no_leader = heartbeat(2, 1, 6, 1);
        no_leader.leader = None;
        let taken = reports.on_report(
            SECOND,
            1,
            None,
            None,
            vec![
                heartbeat(1, 1, 6, 1),
                no_leader,
                RegionHeartbeatRequest::default(),
            ],
        );
        assert!(taken.is_empty());
        assert_eq!(reports.regions().count(), 0);
    }

    #[test]
    fn report_without_store_details_keeps_the_previous_details() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        let store = Store {
            id: 1,
            address: "host:1".into(),
            ..Default::default()
        };
        let stats = StoreStats::default();
        reports.on_report(SECOND, 1, Some(store.clone()), Some(stats), Vec::new());
        reports.on_report(2 * SECOND, 1, None, None, Vec::new());
        let known = reports.store(1).unwrap();
        assert_eq!(known.store, Some(store));
        assert!(known.stats.is_some());
        assert_eq!(known.at, 2 * SECOND);
    }

    #[test]
    fn new_leader_waits_before_it_considers_a_store_down() {
        let reports = Reports::new(100 * SECOND, 10 * SECOND);
        assert!(!reports.is_down(110 * SECOND, 1));
        assert!(reports.is_down(111 * SECOND, 1));
    }

    #[test]
    fn a_store_is_down_when_it_is_silent_or_refuses_connections() {
        let mut reports = Reports::new(Duration::ZERO, 10 * SECOND);
        reports.on_report(SECOND, 1, None, None, Vec::new());
        assert!(!reports.is_down(11 * SECOND, 1));
        assert!(reports.is_down(12 * SECOND, 1));
        assert!(
            !reports.is_down(10 * SECOND, 2),
            "no report yet, but the term is new"
        );
        assert!(reports.is_down(11 * SECOND, 2));
        reports.on_absences(2 * SECOND, &[(1, Absence::KILLED)].into());
        assert!(reports.is_down(2 * SECOND, 1) && !reports.is_silent(2 * SECOND, 1));
        reports.on_absences(
            3 * SECOND,
            &[(
                1,
                Absence {
                    refused_at: None,
                    is_confirmed: true,
                },
            )]
            .into(),
        );
        assert!(!reports.is_down(3 * SECOND, 1));
        // A store that nobody can reach may still report.
        reports.on_report(13 * SECOND, 1, None, None, Vec::new());
        assert!(reports.is_silent(13 * SECOND, 1));
        assert!(reports.on_absences(14 * SECOND, &[].into()));
        assert!(!reports.is_down(14 * SECOND, 1));
    }
}
