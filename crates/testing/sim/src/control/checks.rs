//! Checks the control plane's safety during a run, and its progress at the end.
//!
//! * A store that has lost its data directory is never readmitted under its old store ID.
//! * A store considers itself reverted only if it runs on a copy of its data directory.
//! * A store enforces a cluster level only if every other member has at some time run a binary that
//!   supports it. A store uses the commands of a level only if every other member's current binary
//!   supports it.
//! * All stores show clients the same cluster ID.
//! * A stopping store never transfers leadership to a store that began to stop earlier.
//! * The region directory covers every key at all times. At the end of the run, its record of each
//!   region equals the metadata on the region's leader.
//! * In a healed cluster, every store is admitted, uses the newest level and has a store list.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_raftstore::SYSTEM_REGION_ID;
use strata_scheduler::RegionDirectory;

use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use crate::cluster::options::NEWEST_LEVEL;

/// Time limit for each of two final waits: for the healed cluster to reach the newest level, and
/// for users' requests to end. The limit allows for two delays: a lost store cannot be forgotten
/// until `scheduler.store-down-time` has passed, and a new node may keep calling a lost store for a
/// minute.
const SETTLE_MAX: Duration = Duration::from_secs(180);
/// Transactions continue while a healed cluster recovers and upgrades, and then at most this long. A
/// user's request can take another minute, whose transactions would cost more than the rest of the run.
const TRANSACTIONS_AFTER_UPGRADE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Checks a store's view of its cluster against the invariants in the module documentation.
    pub(crate) fn check_membership(&mut self, id: u64) {
        let Some(cluster) = self.control_of(id).map(|control| control.cluster().clone()) else {
            return;
        };
        let (known, mut problems) = (cluster.decisions(), Vec::new());
        let is_reverted = self.store(id).is_reverted;
        if let Some(evidence) = cluster.reverted().filter(|_| !is_reverted) {
            problems.push(format!("wrongly considers itself reverted: {evidence}"));
        }
        if self.store(id).is_wiped() && !is_reverted && cluster.is_admitted() {
            problems.push("is admitted with a new data directory".to_owned());
        }
        for (other, store) in &self.stores {
            if (known.level > store.highest_level || known.in_use > store.binary_level)
                && !store.is_wiped()
                && !known.left_out.contains(other)
            {
                problems.push(format!(
                    "follows level {} and uses {}, but store {other} supports only {}",
                    known.level, known.in_use, store.binary_level
                ));
            }
        }
        if self.options.initial_level < known.in_use && known.in_use == NEWEST_LEVEL && !self.healed
        {
            self.counters.upgrades += u64::from(self.control.upgraded.insert(id));
        }
        let (shown, first) = (cluster.client_cluster_id(), self.control.client_cluster_id);
        if shown != 0 && shown != first && !self.store(id).is_wiped() {
            self.control.client_cluster_id = shown;
            problems.extend((first != 0).then(|| format!("shows cluster ID {shown}, not {first}")));
        }
        let violation = |problem| Violation::ControlPlane(format!("store {id} {problem}"));
        self.checker.report_all(problems.into_iter().map(violation));
    }

    /// Checks a leader transfer that a store's control plane has begun.
    pub(super) fn check_evacuation(&mut self, from: u64, to: u64) {
        let Some(since) = self.store(from).leaving_since else {
            return;
        };
        self.counters.leaders_evacuated += 1;
        if (self.store(to).leaving_since).is_some_and(|earlier| earlier <= since) {
            let detail =
                format!("store {from} transfers a leader to store {to}, which is stopping");
            self.checker.report(Violation::ControlPlane(detail));
        }
    }

    pub(super) fn check_holes(&mut self, id: u64) {
        let leader = self.control_of(id).and_then(|control| control.leading());
        let hole = leader
            .and_then(|leader| leader.inspect(|state| first_hole(state.directory().ranges())));
        if let Some(key) = hole {
            let detail = format!("no region holds the key \"{}\"", key.escape_ascii());
            self.checker.report(Violation::Directory(detail));
        }
    }

    /// Runs a healed cluster until its upgrade has finished and all user requests have ended.
    pub(crate) fn finish_control(&mut self) -> Option<Violation> {
        // A wiped store blocks the upgrade until a user runs `strata store forget` for it.
        let wiped = self.stores.iter().find(|(_, store)| store.is_wiped());
        if let (Some((&id, _)), Some(_)) = (wiped, self.why_not_upgraded()) {
            self.forget_store(id);
        }
        self.run_until(SETTLE_MAX, |cluster| cluster.why_not_upgraded().is_none());
        self.after(TRANSACTIONS_AFTER_UPGRADE, Cluster::stop_transactions);
        let problem = self.why_not_upgraded().or_else(|| {
            let have_ended = self.run_until(SETTLE_MAX, Cluster::requests_have_ended);
            (!have_ended).then(|| "a user's request or a split does not end".to_owned())
        });
        (problem.or_else(|| self.finish_merges())).map(Violation::NoProgress)
    }

    /// If a member has not finished the upgrade, returns a description of that member. A member has
    /// finished once it is admitted, uses the newest cluster level and has a store list.
    #[must_use]
    pub fn why_not_upgraded(&self) -> Option<String> {
        let nodes = self.control.nodes.iter();
        let clusters = nodes.map(|(id, node)| (*id, node.control.cluster()));
        let is_removed =
            |id| (clusters.clone()).any(|(_, of)| of.decisions().left_out.contains(&id));
        clusters.clone().find_map(|(id, cluster)| {
            let known = cluster.decisions();
            let is_done = cluster.is_admitted() && known.in_use == NEWEST_LEVEL;
            let is_exempt = || self.store(id).is_wiped() || is_removed(id);
            (!(is_done && known.stores.is_some() || is_exempt())).then(|| {
                let reason = self.control_of(id).and_then(|node| node.unready_reason());
                format!("store {id} has not finished the upgrade: {reason:?}, {known:?}")
            })
        })
    }

    /// Returns how the scheduler's region directory differs from the region metadata on the
    /// leaders, or `None` if they match.
    pub(crate) fn directory_error(&self) -> Option<String> {
        let Some((leader, _)) = self.scheduler_leader() else {
            return Some("the scheduler has no leader".to_owned());
        };
        let regions = self.regions.iter();
        let mut regions = regions.filter(|region| region.id != SYSTEM_REGION_ID);
        leader
            .inspect(|state| regions.find_map(|region| self.differs(state.directory(), region.id)))
    }

    fn differs(&self, directory: &RegionDirectory, region_id: u64) -> Option<String> {
        let Some(entry) = self.leader_entry(region_id) else {
            return Some(format!("region {region_id} has no leader"));
        };
        let (own, known) = (&*entry.region, directory.by_id(region_id));
        let found = directory.find(&own.start_key);
        (known != Some(own) || found != Some(own)).then(|| {
            format!("lookup by ID returns {known:?}, by key {found:?}, but the leader has {own:?}")
        })
    }
}

/// Returns the first key that none of these sorted regions contains.
fn first_hole<'a>(regions: impl Iterator<Item = &'a Region>) -> Option<Bytes> {
    let mut next = Some(Bytes::new());
    for region in regions {
        if next.as_ref() != Some(&region.start_key) {
            break;
        }
        next = Some(region.end_key.clone()).filter(|end| !end.is_empty());
    }
    next
}
