//! The in-memory state and decisions of region 1's leader during one term.
//!
//! 1. [`LeaderState::new`] starts from the replicated state of region 1.
//! 2. [`LeaderState::on_reports`] handles a store's reports. Where they differ from the replicated
//!    state, it returns [`Update`]s. Each update is replicated as one command.
//! 3. [`LeaderState::on_response`] handles the outcome of an update. The directory changes only at
//!    this point, so lookups find only replicated regions. If the update of a store fails, the
//!    store's next report retries it. If an update of regions fails, a later tick retries it. If a
//!    region changes again while its update is in flight, the new state is written as soon as that
//!    update succeeds.
//! 4. [`LeaderState::tick`] updates the store list and runs the scheduling policies.
//! 5. The state is dropped when the term ends, because another leader may then change the
//!    replicated state.
//!
//! Invariants
//! * A region or store has at most one update in flight.
//! * Regions that are reported together are replicated in one update, up to a limit. All parts of a
//!   split are therefore in the same update.

mod forget_store;
mod merges;
mod region_writes;
mod replace_store;
mod scheduling;
mod store_requests;
mod store_upkeep;
mod verifications;
mod zones;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::{Peer, Region, Store};
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{
    ClusterDecisions, RegionCounts, RegionReports, RegionReportsReply, StalePeer, Version1Use,
};
use strata_raftstore::FLOOR_LEVEL;

use crate::census::Census;
use crate::cluster_state::ClusterState;
use crate::command::Response;
use crate::directory::{RegionDirectory, ReportRefused};
use crate::level::{decisions, is_removed_store, record_of};
use crate::loads::Loads;
use crate::lookup::choose_leader;
use crate::records::{SYSTEM_REGION_ID, SystemState};
use crate::reports::{Absence, Reports};
use crate::schedule::{Relapses, Schedule, Settings};
use crate::store_files::StoreFiles;
use crate::stores::Stores;
use crate::update::Update;
use region_writes::REGIONS_IN_UPDATE;

pub use forget_store::{ForgetRefused, REMOVED_STORES_MAX};
pub use replace_store::{Integrity, Replacement};
pub use store_requests::ChangeRefused;

/// The result of handling a store's reports.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportOutcome {
    /// The updates to replicate.
    pub updates: Vec<Update>,
    /// The cluster-wide decisions, such as the cluster level, which are sent to all stores.
    pub decisions: ClusterDecisions,
    /// The response to the store. The driver adds the decisions and the current term to it.
    pub reply: RegionReportsReply,
}

/// The result of handling an update's success or failure.
#[derive(Debug, Default, PartialEq)]
pub struct UpdateOutcome {
    /// The next update to replicate, if the regions changed again during the write.
    pub next: Option<Update>,
    /// The ID of the last region that the directory refused, and the reason. A region is refused if
    /// a newer report has superseded it.
    pub refused: Option<(u64, ReportRefused)>,
}

/// The state that the leader of region 1 keeps in memory for one term.
#[derive(Debug)]
pub struct LeaderState {
    own_store: u64,
    pub(crate) cluster: ClusterState,
    pub(crate) schedule: Schedule,
    /// The cluster level that each store has acknowledged in its reports.
    followed: BTreeMap<u64, u64>,
    /// Whether any store has reported that the cluster is not new. Such a store may already have
    /// shown clients the hashed cluster ID, which rules out a random ID.
    has_old_store: bool,
    /// The replicated API v1 mode.
    v1: Version1Use,
    /// The first API v1 mode that a store requested in this term. A write that is reported as
    /// failed may still have been replicated, so every retry writes this same mode.
    proposed_v1: Version1Use,
    writing_v1: bool,
    /// The leader zones whose write is in flight, or has an unknown outcome and must be repeated.
    proposed_zones: Option<Vec<String>>,
    writing_zones: bool,
    /// Regions and stores with an update in flight.
    writing_regions: BTreeSet<u64>,
    writing_stores: BTreeSet<u64>,
    /// Stores whose removal is in flight or has an unknown outcome.
    leaving: BTreeSet<u64>,
    /// Regions whose update has failed. They must be remembered for a retry, because an idle region
    /// does not repeat its report.
    unwritten: BTreeSet<u64>,
    retry_at: Duration,
    /// The boundaries that the latest merges have removed, oldest first.
    merged_at: VecDeque<Bytes>,
}

impl LeaderState {
    /// Creates the state for a new term from region 1's replicated state. A store that is silent
    /// for longer than `down_time` counts as down.
    #[must_use]
    pub fn new(own_store: u64, now: Duration, down_time: Duration, system: SystemState) -> Self {
        let mut schedule = Schedule::default();
        schedule.merges.is_restoring = system.restore.is_some();
        let mut census = Census::default();
        (system.directory.iter()).for_each(|region| census.add(region, None, None));
        LeaderState {
            own_store,
            cluster: ClusterState {
                directory: system.directory,
                system: None,
                stores: Stores::new(system.stores, system.list),
                reports: Reports::new(now, down_time),
                loads: Loads::default(),
                links: Arc::default(),
                leader_zones: system.leader_zones,
                census,
                files: StoreFiles::default(),
            },
            schedule,
            followed: BTreeMap::new(),
            has_old_store: false,
            v1: system.v1,
            proposed_v1: Version1Use::Undecided,
            writing_v1: false,
            proposed_zones: None,
            writing_zones: false,
            writing_regions: BTreeSet::new(),
            writing_stores: BTreeSet::new(),
            leaving: BTreeSet::new(),
            unwritten: BTreeSet::new(),
            retry_at: now,
            merged_at: VecDeque::new(),
        }
    }

    /// Returns the stores' recent setbacks, which the driver carries from term to term.
    pub fn relapses(&mut self) -> &mut Relapses {
        &mut self.schedule.relapses
    }

    /// Handles the reports of one store. `members` lists all known stores, even those without a
    /// replicated record. `known` holds this store's own copy of the cluster decisions.
    pub fn on_reports(
        &mut self,
        now: Duration,
        mut message: RegionReports,
        members: impl IntoIterator<Item = u64>,
        known: &ClusterDecisions,
    ) -> ReportOutcome {
        let store_id = message.store_id;
        let inquiries = message.regions.iter();
        let mut reply = RegionReportsReply {
            stale_peers: inquiries
                .filter_map(|report| self.stale_peer(report))
                .collect(),
            ..RegionReportsReply::default()
        };
        if !self.cluster.stores.accepts(store_id, message.condition) {
            let decisions = self.decisions(members, known);
            return ReportOutcome {
                decisions,
                reply,
                ..ReportOutcome::default()
            };
        }
        let mut updates = Vec::new();
        if let Some(store) = message.store.as_ref().filter(|store| store.id == store_id)
            && !self.cluster.stores.has_list()
        {
            let before = self.stores().get(&store_id);
            let record = record_of(before, store, known.level);
            // An earlier attempt to remove this store may have had an unknown outcome. This report
            // shows that the store is alive, so rewrite its record to undo any removal.
            let has_changed = before != Some(&record) || self.leaving.contains(&store_id);
            if has_changed && self.writing_stores.insert(store_id) {
                updates.push(Update::Store(Box::new(record)));
            }
        }
        self.followed.insert(store_id, message.followed_level);
        self.has_old_store |= !message.is_new_cluster;
        message.regions.retain(|report| !self.is_late(report));
        let mut reported = Vec::new();
        for region in message
            .regions
            .iter_mut()
            .flat_map(|report| &mut report.region)
        {
            self.detach_keys(region);
            reported.push(region.id);
        }
        let (store, stats) = (message.store, message.store_stats);
        let fresh = self
            .cluster
            .reports
            .on_report(now, store_id, store, stats, message.regions);
        self.cluster
            .reports
            .on_condition(store_id, message.condition);
        for report in &fresh {
            self.schedule.merges.on_report(now, report);
        }
        for region_id in reported {
            self.cluster.recount(region_id);
        }
        for (region_id, load) in message.region_loads {
            let leader = self
                .cluster
                .reports
                .leader(region_id)
                .map(|peer| peer.store_id);
            if leader == Some(store_id) && self.cluster.directory.by_id(region_id).is_some() {
                self.cluster.loads.on_report(now, region_id, store_id, load);
            }
        }
        for link in message.links {
            if link.from_store_id == store_id && self.stores().contains_key(&link.to_store_id) {
                Arc::make_mut(&mut self.cluster.links).on_report(now, link);
            }
        }
        for pin in message.pinned {
            if pin.region_id == SYSTEM_REGION_ID
                || self.cluster.directory.by_id(pin.region_id).is_some()
            {
                self.schedule.pin(now, pin);
            }
        }
        reply.restarts = self.cluster.reports.restarts();
        (reply.steps, reply.is_scheduling) = self.schedule.take_steps(now, store_id);
        if message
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
        let changed = changed.chunks(REGIONS_IN_UPDATE);
        updates.extend(changed.map(|regions| Update::Regions(regions.to_vec())));
        ReportOutcome {
            updates,
            decisions,
            reply,
        }
    }

    /// Replaces a reported region's start and end keys with copies, reusing the directory's keys
    /// where they are equal. A decoded key is a slice of its message, and would keep the whole
    /// message in memory.
    fn detach_keys(&self, region: &mut Region) {
        let known = self.cluster.directory.by_id(region.id);
        let detach = |key: &Bytes, known: Option<&Bytes>| {
            let same = known.filter(|known| *known == key).cloned();
            same.unwrap_or_else(|| Bytes::copy_from_slice(key))
        };
        region.start_key = detach(&region.start_key, known.map(|known| &known.start_key));
        region.end_key = detach(&region.end_key, known.map(|known| &known.end_key));
    }

    fn lagging_region(&self, now: Duration, store_id: u64) -> Option<u64> {
        self.cluster
            .unreported_region(now)
            .or_else(|| self.cluster.reports.lagging_region(now, store_id))
    }

    /// Handles a leaderless peer's inquiry about whether it is still a member. Returns the peer as
    /// stale if another region has absorbed its region, or if the directory has a newer membership
    /// that excludes it.
    fn stale_peer(&self, inquiry: &RegionHeartbeatRequest) -> Option<StalePeer> {
        let asked = inquiry
            .region
            .as_ref()
            .filter(|_| inquiry.leader.is_none())?;
        let peer = inquiry.down_peers.first()?.peer?;
        if self.cluster.directory.is_dead(asked) {
            return Some(StalePeer {
                region_id: asked.id,
                epoch: asked.region_epoch,
                peer: Some(peer),
                is_merged: true,
            });
        }
        let known = self.cluster.region(asked.id)?;
        let is_newer = known.region_epoch?.conf_ver > asked.region_epoch?.conf_ver;
        (is_newer && known.peer(peer.id).is_none()).then_some(StalePeer {
            region_id: known.id,
            epoch: known.region_epoch,
            peer: Some(peer),
            is_merged: false,
        })
    }

    /// Updates the store list and runs the scheduling policies. `system` and `known` are this
    /// store's own copies of region 1's metadata and of the cluster decisions.
    pub fn tick(
        &mut self,
        now: Duration,
        settings: &Settings,
        system: Region,
        known: &ClusterDecisions,
    ) -> Vec<Update> {
        self.cluster.system = Some(system);
        self.expire_verifications(now);
        // The first list must include every store. A level in use shows that each has a record.
        let may_list = (self.cluster.stores.has_list() || known.in_use >= FLOOR_LEVEL)
            && self.writing_stores.is_empty()
            && self.leaving.is_empty();
        let ids = self.schedule.is_due(now).then(|| {
            self.cluster.loads.expire(now);
            self.schedule.run_round(now, settings, &self.cluster)
        });
        let list = may_list.then(|| self.maintain_stores(now, settings, known));
        let retries = self.retry_regions(now);
        ids.into_iter()
            .chain(list)
            .flatten()
            .chain(retries)
            .chain(self.write_zones())
            .collect()
    }

    /// Handles the response to an update. `None` means that it failed or that its outcome is
    /// unknown.
    ///
    /// # Panics
    /// If the update is not in flight.
    pub fn on_response(&mut self, update: Update, response: Option<Response>) -> UpdateOutcome {
        let mut written = UpdateOutcome::default();
        let is_done = response.is_some();
        match update {
            Update::LeaderZones(zones) => self.on_zones_written(zones, is_done),
            Update::Stores(_) => self.cluster.stores.on_response(response),
            Update::PeerIds(operators) => self
                .schedule
                .on_ids(&operators, response.map(|response| response.first_id)),
            Update::Regions(regions) => {
                let ids: Vec<u64> = regions.iter().map(|region| region.id).collect();
                for region in regions {
                    let id = region.id;
                    let was_written = self.writing_regions.remove(&id);
                    assert!(was_written, "region {id} was not being written");
                    if is_done && let Err(reason) = self.take_region(region) {
                        written.refused = Some((id, reason));
                    }
                }
                if is_done {
                    written.next = self.reported_meanwhile(&ids);
                } else {
                    self.unwritten.extend(ids);
                }
            }
            Update::Store(store) => {
                let was_written = self.writing_stores.remove(&store.id);
                assert!(was_written, "store {} was not being written", store.id);
                if is_done {
                    self.leaving.remove(&store.id);
                    self.cluster.stores.put(*store);
                }
            }
            Update::V1Mode(requested) => {
                // At most one write of the API v1 mode is in flight. Once a write has succeeded, no
                // further write starts.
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

    /// Returns the update that sets the API v1 mode, or `None` if that mode is already set.
    ///
    /// # Errors
    /// The other mode is set, or a mode is being written.
    pub fn set_v1(&mut self, wanted: Version1Use) -> Result<Option<Update>, ChangeRefused> {
        let reason = match self.v1 {
            _ if wanted == Version1Use::Undecided => {
                "API v1 can only be set to raw or transactional"
            }
            decided if decided == wanted => return Ok(None),
            Version1Use::Undecided if self.writing_v1 => return Err(ChangeRefused::Busy),
            Version1Use::Undecided => {
                // The first request wins, because its write may have succeeded without a response.
                if self.proposed_v1 == Version1Use::Undecided {
                    self.proposed_v1 = wanted;
                }
                self.writing_v1 = true;
                return Ok(Some(Update::V1Mode(self.proposed_v1)));
            }
            Version1Use::Raw => {
                "API v1 is already raw, which is permanent: use API v2 or another cluster for transactions"
            }
            Version1Use::Transactional => "API v1 is already transactional, which is permanent",
        };
        Err(ChangeRefused::Invalid(reason.to_owned()))
    }

    /// Derives the cluster-wide decisions from the store records, and merges them with `known`.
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
            stores: self.cluster.stores.list().cloned(),
            is_new_cluster: known.is_new_cluster && !self.has_old_store,
            ..decided
        }
    }

    /// Returns the leader to send clients to, if one is known and its store is not down. `own` is
    /// the region's leader according to this store's own peer.
    #[must_use]
    pub fn leader(&self, now: Duration, region: &Region, own: Option<&Peer>) -> Option<Peer> {
        let reported = self.cluster.reports.leader(region.id);
        choose_leader(region, reported, own, |store_id| {
            // This store is running, so never treat it as down, whatever the reports say.
            store_id != self.own_store && self.cluster.reports.is_down(now, store_id)
        })
    }

    /// Returns the number of user regions that a store leads, even if the store is down. Only
    /// reports since the store's last start are counted.
    #[must_use]
    pub fn leader_count(&self, store_id: u64) -> u64 {
        self.cluster.leader_count(store_id)
    }

    /// Returns the number of user regions that list a peer on a store.
    #[must_use]
    pub fn replica_count(&self, store_id: u64) -> u64 {
        let replicas = self.cluster.census.replicas().get(&store_id);
        replicas.map_or(0, |replicas| replicas.count)
    }

    /// Returns the totals over all user regions.
    #[must_use]
    pub fn region_counts(&self, now: Duration) -> RegionCounts {
        let is_up = |id: &&u64| **id == self.own_store || !self.cluster.reports.is_down(now, **id);
        let up = self.cluster.census.replicas().keys().filter(is_up);
        let led: u64 = up.map(|id| self.leader_count(*id)).sum();
        let regions = self.cluster.directory.len() as u64;
        RegionCounts {
            regions,
            leaderless: regions - led,
            bytes: self.cluster.census.bytes(),
            mergeable: self.mergeable_regions(),
        }
    }

    /// Returns the replicated regions.
    #[must_use]
    pub fn directory(&self) -> &RegionDirectory {
        &self.cluster.directory
    }

    /// Returns the replicated stores, by ID.
    #[must_use]
    pub fn stores(&self) -> &BTreeMap<u64, Store> {
        self.cluster.stores.by_id()
    }

    /// Returns the reports received in this term.
    #[must_use]
    pub fn reports(&self) -> &Reports {
        &self.cluster.reports
    }

    /// Notes that this leader continues after a pause, in which it could receive no reports.
    pub fn on_resume(&mut self, now: Duration) {
        self.cluster.reports.on_resume(now);
    }

    /// See [`Reports::on_absences`].
    pub fn on_absences(&mut self, now: Duration, absences: &BTreeMap<u64, Absence>) -> bool {
        self.cluster.reports.on_absences(now, absences)
    }

    /// Returns whether a store has been removed, or its removal is in flight or has an unknown
    /// outcome.
    fn may_be_removed(&self, store_id: u64) -> bool {
        self.leaving.contains(&store_id)
            || self.stores().get(&store_id).is_some_and(is_removed_store)
    }
}

#[cfg(test)]
pub(crate) mod tests;
