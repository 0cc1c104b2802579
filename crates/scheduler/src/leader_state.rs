//! What the leader of region 1 knows and decides for one term.
//!
//! Load     [`LeaderState::new`] starts with the replicated state of region 1.
//! Report   [`LeaderState::on_reports`] takes the reports of a store. Differences from the replicated state are
//!          returned as [`Update`]s, each to be replicated as one command.
//! Written  [`LeaderState::on_response`] takes the outcome of each. Only then does the directory change, so that
//!          lookups find replicated regions only. A failed update is repeated with the next report of the
//!          region or store. Changes that were reported during a successful write are written next, at
//!          once.
//! Tick     [`LeaderState::tick`] updates the store list and runs the scheduling policies.
//! End      The object is dropped at the end of the term, as another leader may write then.
//!
//! Invariants
//! * A region or store has at most one update under way.
//! * Regions that are reported together are replicated together, up to a limit: all parts of a split are in
//!   one update where all stores know how to take them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::{Peer, Region, Store};
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{
    ClusterDecisions, RegionReports, RegionReportsReply, StalePeer, StoreList, Version1Use,
};
use strata_raftstore::{MEMBERSHIP_LEVEL, SPLIT_LEVEL};

use crate::command::{
    Response, allocate_ids, decide_version1, put_store, replace_stores, report_region,
    report_regions,
};
use crate::directory::{RegionDirectory, ReportRefused, ReportVerdict};
use crate::level::{decisions, is_left_out, record_of};
use crate::loads::Loads;
use crate::lookup::choose_leader;
use crate::records::{SYSTEM_REGION_ID, SystemState};
use crate::reports::Reports;
use crate::schedule::{Schedule, Settings};
use crate::stores::Stores;

/// Most regions that are replicated in one step.
const REGIONS_IN_UPDATE: usize = 256;

/// A change to be replicated.
#[derive(Clone, Debug, PartialEq)]
pub enum Update {
    /// Regions whose range or peers changed.
    Regions(Vec<Region>),
    /// A store.
    Store(Box<Store>),
    /// What keys of API v1 are.
    Version1(Version1Use),
    /// The next store list.
    Stores(StoreList),
    /// One peer id for each mention of an operator, by its region and number.
    PeerIds(Vec<(u64, u64)>),
}

impl Update {
    /// The command that replicates it, in a cluster that uses this level.
    #[must_use]
    pub fn command(&self, in_use: u64) -> Bytes {
        match self {
            Update::Regions(regions) => match &regions[..] {
                [region] if in_use < SPLIT_LEVEL => report_region(region.clone()),
                _ => report_regions(regions.clone()),
            },
            Update::Store(store) => put_store((**store).clone()),
            Update::Version1(requested) => decide_version1(*requested),
            Update::Stores(list) => replace_stores(list.clone()),
            Update::PeerIds(operators) => allocate_ids(operators.len() as u32),
        }
    }
}

impl fmt::Display for Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Update::Regions(regions) => {
                let ids: Vec<u64> = regions.iter().map(|region| region.id).collect();
                write!(f, "regions {ids:?}")
            }
            Update::Store(store) => write!(f, "store {}", store.id),
            Update::Version1(_) => f.write_str("the API v1 mode"),
            Update::Stores(list) => write!(f, "version {} of the store list", list.version),
            Update::PeerIds(_) => f.write_str("peer ids"),
        }
    }
}

/// Result of a report.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportOutcome {
    /// Reports of regions, without stale and malformed ones.
    pub fresh: Vec<RegionHeartbeatRequest>,
    /// To be replicated.
    pub updates: Vec<Update>,
    /// The decisions for all stores.
    pub decisions: ClusterDecisions,
    /// The response, to which the driver adds the decisions and its term.
    pub reply: RegionReportsReply,
}

/// Result of an update that was replicated or failed.
#[derive(Debug, Default, PartialEq)]
pub struct UpdateOutcome {
    /// To be replicated next, as the regions changed again while they were written.
    pub next: Option<Update>,
    /// The last region that the directory refused because a newer report had changed it, with the reason.
    pub refused: Option<(u64, ReportRefused)>,
}

/// See the module.
#[derive(Debug)]
pub struct LeaderState {
    own_store: u64,
    pub(crate) directory: RegionDirectory,
    /// Region 1 as of the last tick.
    pub(crate) system: Option<Region>,
    pub(crate) stores: Stores,
    pub(crate) reports: Reports,
    pub(crate) loads: Loads,
    pub(crate) schedule: Schedule,
    /// The level that each store reports to follow.
    followed: BTreeMap<u64, u64>,
    /// A store has reported that the cluster is not new, and so may have shown the hashed ID to clients.
    pub(crate) has_old_store: bool,
    /// What keys of API v1 are.
    v1: Version1Use,
    /// The first use that a store requested in this term. The outcome of its write may be unknown, so no
    /// other use is ever written.
    proposed_v1: Version1Use,
    writing_v1: bool,
    /// Regions and stores whose change is being written.
    writing_regions: BTreeSet<u64>,
    writing_stores: BTreeSet<u64>,
    /// Stores whose removal is being replicated, or may have been: its outcome is unknown.
    leaving: BTreeSet<u64>,
}

impl LeaderState {
    /// The lead of a store over what region 1 holds. `down_time`: how long a store may be silent.
    #[must_use]
    pub fn new(own_store: u64, now: Duration, down_time: Duration, system: SystemState) -> Self {
        LeaderState {
            own_store,
            directory: system.directory,
            system: None,
            stores: Stores::new(system.stores, system.list),
            loads: Loads::default(),
            schedule: Schedule::default(),
            reports: Reports::new(now, down_time),
            followed: BTreeMap::new(),
            has_old_store: false,
            v1: system.v1,
            proposed_v1: Version1Use::Undecided,
            writing_v1: false,
            writing_regions: BTreeSet::new(),
            writing_stores: BTreeSet::new(),
            leaving: BTreeSet::new(),
        }
    }

    /// Takes the reports of one store. `members`: all known stores, with or without a record; `known`: the
    /// decisions that the own store knows.
    pub fn on_reports(
        &mut self,
        now: Duration,
        told: RegionReports,
        members: impl IntoIterator<Item = u64>,
        known: &ClusterDecisions,
    ) -> ReportOutcome {
        let (store_id, requested_v1) = (told.store_id, told.wished_v1());
        let questions = told.regions.iter();
        let mut reply = RegionReportsReply {
            stale_peers: questions
                .filter_map(|report| self.stale_peer(report))
                .collect(),
            ..RegionReportsReply::default()
        };
        if !self.stores.accepts(store_id, told.condition) {
            let decisions = self.decisions(members, known);
            return ReportOutcome {
                decisions,
                reply,
                ..ReportOutcome::default()
            };
        }
        let mut updates = Vec::new();
        if let Some(store) = told.store.as_ref().filter(|store| store.id == store_id)
            && !self.stores.has_list()
        {
            let before = self.stores().get(&store_id);
            let record = record_of(before, store, known.level);
            // A store that may have been left out is alive: its record is written again.
            let is_news = before != Some(&record) || self.leaving.contains(&store_id);
            if is_news && self.writing_stores.insert(store_id) {
                updates.push(Update::Store(Box::new(record)));
            }
        }
        self.followed.insert(store_id, told.followed_level);
        self.has_old_store |= !told.is_new_cluster;
        let (store, stats) = (told.store, told.store_stats);
        let fresh = self
            .reports
            .on_report(now, store_id, store, stats, told.regions);
        self.reports.on_condition(store_id, told.condition);
        for (region_id, load) in told.region_loads {
            let leader = self.reports.leader(region_id).map(|peer| peer.store_id);
            if leader == Some(store_id) && self.directory.by_id(region_id).is_some() {
                self.loads.on_report(now, region_id, store_id, load);
            }
        }
        for pin in told.pinned {
            if self.directory.by_id(pin.region_id).is_some() {
                self.schedule.pin(now, pin);
            }
        }
        (reply.steps, reply.is_scheduling) = self.schedule.take_steps(now, store_id);
        if told
            .condition
            .is_some_and(|condition| condition.catching_up)
        {
            reply.lagging_region_id = self.lagging_region(now, store_id).unwrap_or(0);
        }
        let mut changed = Vec::new();
        for region in fresh.iter().filter_map(|report| report.region.as_ref()) {
            if self.begin_region(region) {
                changed.push(region.clone());
            }
        }
        let decisions = self.decisions(members, known);
        // Below this level, some store may know only the command for a single region.
        let at_once = match decisions.in_use >= SPLIT_LEVEL {
            true => REGIONS_IN_UPDATE,
            false => 1,
        };
        let changed = changed.chunks(at_once);
        updates.extend(changed.map(|regions| Update::Regions(regions.to_vec())));
        if decisions.in_use >= SPLIT_LEVEL {
            updates.extend(self.decide_v1(requested_v1));
        }
        ReportOutcome {
            fresh,
            updates,
            decisions,
            reply,
        }
    }

    fn lagging_region(&self, now: Duration, store_id: u64) -> Option<u64> {
        self.unreported_region(now)
            .or_else(|| self.reports.lagging_region(now, store_id))
    }

    /// A region whose first report of this term is still expected.
    pub(crate) fn unreported_region(&self, now: Duration) -> Option<u64> {
        let mut ids = self.directory.iter().map(|region| region.id);
        self.reports
            .is_new(now)
            .then(|| ids.find(|id| self.reports.region(*id).is_none()))?
    }

    /// Responds to a peer without a leader, if a newer membership excludes it.
    fn stale_peer(&self, question: &RegionHeartbeatRequest) -> Option<StalePeer> {
        let asked = question
            .region
            .as_ref()
            .filter(|_| question.leader.is_none())?;
        let peer = question.down_peers.first()?.peer?;
        let known = match asked.id {
            SYSTEM_REGION_ID => self.system.as_ref(),
            id => self.directory.by_id(id),
        }?;
        let is_newer = known.region_epoch?.conf_ver > asked.region_epoch?.conf_ver;
        (is_newer && known.peers.iter().all(|member| member.id != peer.id)).then_some(StalePeer {
            region_id: known.id,
            epoch: known.region_epoch,
            peer: Some(peer),
        })
    }

    /// Does the periodic work. `system`: region 1 as this store has applied it; `known`: the decisions that
    /// the own store knows.
    pub fn tick(
        &mut self,
        now: Duration,
        settings: &Settings,
        system: Region,
        known: &ClusterDecisions,
    ) -> Vec<Update> {
        self.system = Some(system);
        let may_list = known.in_use >= MEMBERSHIP_LEVEL
            && self.writing_stores.is_empty()
            && self.leaving.is_empty();
        let ids = self.run_round(now, settings);
        let list = may_list.then(|| self.maintain_stores(now, settings, known));
        ids.into_iter().chain(list.flatten()).collect()
    }

    /// Takes the response to an update; `None`: it failed, or its outcome is unknown.
    ///
    /// # Panics
    /// If the update is not in flight.
    pub fn on_response(&mut self, update: Update, response: Option<Response>) -> UpdateOutcome {
        let mut written = UpdateOutcome::default();
        let is_done = response.is_some();
        match update {
            Update::Stores(_) => self.stores.on_response(response),
            Update::PeerIds(operators) => self
                .schedule
                .on_ids(&operators, response.map(|response| response.first_id)),
            Update::Regions(regions) => {
                let ids: Vec<u64> = regions.iter().map(|region| region.id).collect();
                for region in regions {
                    let id = region.id;
                    let was_written = self.writing_regions.remove(&id);
                    assert!(was_written, "region {id} was not being written");
                    if let Err(reason) = match is_done {
                        true => self.directory.take(region).map(drop),
                        false => Ok(()),
                    } {
                        written.refused = Some((id, reason));
                    }
                }
                if is_done {
                    written.next = self.reported_meanwhile(&ids);
                }
            }
            Update::Store(store) => {
                let was_written = self.writing_stores.remove(&store.id);
                assert!(was_written, "store {} was not being written", store.id);
                if is_done {
                    self.leaving.remove(&store.id);
                    self.stores.put(*store);
                }
            }
            Update::Version1(requested) => {
                // There is only one write of it at a time, and none after it succeeded.
                assert!(
                    self.writing_v1 && self.v1 == Version1Use::Undecided,
                    "the API v1 mode is {:?}, but {requested:?} was written",
                    self.v1
                );
                self.writing_v1 = false;
                if is_done {
                    self.v1 = requested;
                }
            }
        }
        written
    }

    /// A store requests a use of API v1 keys. The first request decides.
    fn decide_v1(&mut self, requested: Version1Use) -> Option<Update> {
        let undecided = Version1Use::Undecided;
        if requested == undecided || self.v1 != undecided || self.writing_v1 {
            return None;
        }
        if self.proposed_v1 == undecided {
            self.proposed_v1 = requested;
        }
        self.writing_v1 = true;
        Some(Update::Version1(self.proposed_v1))
    }

    /// The newest reports of these regions, if they differ from the directory and are not being written.
    fn reported_meanwhile(&mut self, ids: &[u64]) -> Option<Update> {
        let mut changed = Vec::new();
        for id in ids {
            let report = self
                .reports
                .region(*id)
                .and_then(|report| report.region.clone());
            if let Some(region) = report.filter(|region| self.begin_region(region)) {
                changed.push(region);
            }
        }
        (!changed.is_empty()).then_some(Update::Regions(changed))
    }

    /// Marks a region as being written. False: it is being written already, or has not changed.
    fn begin_region(&mut self, region: &Region) -> bool {
        let verdict = self.directory.judge(region);
        matches!(verdict, Ok(ReportVerdict::Changed { .. }))
            && self.writing_regions.insert(region.id)
    }

    /// The decisions for all stores: from their records, merged with those that the own store knows.
    pub fn decisions(
        &self,
        members: impl IntoIterator<Item = u64>,
        known: &ClusterDecisions,
    ) -> ClusterDecisions {
        let decided = decisions(members, self.stores(), &self.followed);
        ClusterDecisions {
            level: decided.level.max(known.level),
            in_use: decided.in_use.max(known.in_use),
            v1: match self.v1 {
                Version1Use::Undecided => known.v1,
                decided => decided.into(),
            },
            stores: self.stores.list().cloned(),
            is_new_cluster: known.is_new_cluster && !self.has_old_store,
            ..decided
        }
    }

    /// The leader of a region for clients, if one is known whose store is not down. `own`: the leader that
    /// the own store's peer of the region knows.
    #[must_use]
    pub fn leader(&self, now: Duration, region: &Region, own: Option<&Peer>) -> Option<Peer> {
        let reported = self.reports.leader(region.id);
        choose_leader(region, reported, own, |store_id| {
            // The own store lives, whatever reports say.
            store_id != self.own_store && self.reports.is_down(now, store_id)
        })
    }

    /// The regions as they are replicated.
    #[must_use]
    pub fn directory(&self) -> &RegionDirectory {
        &self.directory
    }

    /// The stores as they are replicated, by id.
    #[must_use]
    pub fn stores(&self) -> &BTreeMap<u64, Store> {
        self.stores.by_id()
    }

    /// What stores have reported in this term.
    #[must_use]
    pub fn reports(&self) -> &Reports {
        &self.reports
    }

    /// A connection to a store was opened.
    pub fn on_connected(&mut self, store_id: u64) {
        self.reports.on_connected(store_id);
    }

    /// A store's machine refuses connections.
    pub fn on_refused(&mut self, now: Duration, store_id: u64) {
        self.reports.on_refused(now, store_id);
    }

    /// Begins to leave a store out: it counts as gone from now on. False: its record is being written
    /// already.
    pub(crate) fn begin_to_leave_out(&mut self, store_id: u64) -> bool {
        let begins = self.writing_stores.insert(store_id);
        if begins {
            self.leaving.insert(store_id);
        }
        begins
    }

    /// Whether a store is left out, or may be.
    pub(crate) fn may_be_left_out(&self, store_id: u64) -> bool {
        self.leaving.contains(&store_id) || self.stores().get(&store_id).is_some_and(is_left_out)
    }

    pub(crate) fn own_store(&self) -> u64 {
        self.own_store
    }
}

#[cfg(test)]
pub(crate) mod tests;
