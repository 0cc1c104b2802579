//! Adds and removes stores, and checks how the scheduler reacts.
//!
//! * No scheduling step promotes a learner that has no data, or leaves a region with too few
//!   voters.
//! * Scheduling eventually settles. Each region then has its full number of voters on the remaining
//!   stores, or one voter on each if too few stores remain. No store keeps a replica that was
//!   removed from its region, unless the store was removed before its first report.

use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use strata_proto::metapb::{NodeState, PeerRole, Region, RegionEpoch};
use strata_proto::stratapb::change_cluster_request::Change;
use strata_raftstore::{PeerChangeKind, RequestBody, SYSTEM_REGION_ID};
use strata_storage::bootstrap::system_replicas;
use strata_storage::read_raft_state;

use crate::checks::commits::was_removed;
use crate::checks::violation::Violation;
use crate::cluster::Cluster;

/// Maximum number of stores in a run.
const STORES_MAX: u64 = 10;
/// Time limit for the scheduler of a healed cluster to finish.
const SCHEDULING_MAX: Duration = Duration::from_secs(180);
/// Scheduling has settled once there has been no operator for this long.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);

impl Cluster {
    /// Returns the state of a store, if the scheduler has a leader and knows the store.
    #[must_use]
    pub fn store_state(&self, id: u64) -> Option<NodeState> {
        let (leader, _) = self.scheduler_leader()?;
        leader.inspect(|state| Some(state.stores().get(&id)?.node_state()))
    }

    pub(crate) fn draw_join(&mut self) {
        if self.options.stores + self.control.joins < STORES_MAX {
            self.join_store();
        }
    }

    pub(crate) fn draw_drain(&mut self, id: u64, rng: &mut ChaCha8Rng) {
        let is_cancelled = self.store_state(id) == Some(NodeState::Removing) && rng.random();
        self.change_cluster(if is_cancelled {
            Change::CancelDrain(id)
        } else {
            Change::Drain(id)
        });
    }

    pub(crate) fn check_step(&mut self, region_id: u64, epoch: RegionEpoch, body: &RequestBody) {
        let region = self.current_region(region_id);
        let RequestBody::ChangePeers { changes } = body else {
            return;
        };
        let has_data = |id: u64| {
            let log = read_raft_state(&self.store(id).engines.raft.durable(), region_id);
            self.store(id).is_wiped() || log.ok().flatten().is_some_and(|log| log.last_index > 0)
        };
        // A learner can apply its own removal before its leader does. The leader then still has the
        // epoch that this step expects, and proposes it. But it applies the removal first, which
        // changes the epoch, so the step cannot take effect and needs no check.
        let is_gone = |id| was_removed(&self.store(id).engines.kv.durable(), &region);
        if changes.iter().any(|change| is_gone(change.peer.store_id)) {
            return;
        }
        let (before, mut problems) = (voters(&region).count(), Vec::new());
        let mut after = before;
        for change in changes
            .iter()
            .filter(|_| region.region_epoch == Some(epoch))
        {
            let store = change.peer.store_id;
            if change.kind != PeerChangeKind::AddVoter {
                after -= usize::from(voters(&region).any(|voter| voter == store));
                continue;
            }
            after += 1;
            problems.extend(
                (!has_data(store)).then(|| format!("promotes store {store}, which has no data")),
            );
        }
        if after < before.min(self.fewest_replicas().min(3) as usize) {
            problems.push(format!("leaves {after} of {before} voters"));
        }
        let problems = problems.into_iter().map(|problem| {
            Violation::Scheduling(format!("a step of region {region_id} {problem}"))
        });
        self.checker.report_all(problems);
    }

    /// Runs until scheduling has settled. Returns a description of the problem if it does not
    /// settle in time.
    pub fn finish_scheduling(&mut self) -> Option<String> {
        self.options.scheduling?;
        let (end, mut busy_at) = (self.now() + SCHEDULING_MAX, self.now());
        while self.now() < busy_at + SETTLE_TIME {
            self.run_for(POLL);
            match self.check_placement() {
                Ok(()) => {}
                Err(problem) if self.now() >= end => return Some(problem),
                Err(_) => busy_at = self.now(),
            }
        }
        None
    }

    /// Returns what `strata operator list` shows, or `None` if the scheduler has no leader.
    #[must_use]
    pub fn scheduling_status(&self) -> Option<strata_proto::stratapb::SchedulingResponse> {
        let ((leader, now), settings) = self.scheduler_leader().zip(self.options.scheduling)?;
        leader.inspect(|state| state.scheduling(now, &settings))
    }

    fn check_placement(&self) -> Result<(), String> {
        let status = self
            .scheduling_status()
            .ok_or("the scheduler has no leader")?;
        let list = status.stores.as_ref().ok_or("there is no store list")?;
        if !status.operators.is_empty() {
            return Err(format!("unfinished: {:?}", status.operators));
        }
        let stays = |id: &u64| {
            !self.store(*id).is_wiped() && self.store_state(*id) == Some(NodeState::Serving)
        };
        let staying = self.stores.keys().filter(|id| stays(id)).count();
        // Of three zones, two have only one store, so five voters would have a majority in the third.
        let zones = self.stores.keys().filter(|id| stays(id));
        let mut zones =
            Vec::from_iter(zones.filter_map(|id| self.options.zones.get(*id as usize - 1)));
        zones.sort_unstable();
        let sizes = Vec::from_iter(zones.chunk_by(PartialEq::eq).map(<[_]>::len));
        let is_lopsided = sizes.len() == 3 && sizes.iter().any(|size| size + 2 == staying);
        // A store that was removed before its first report has no incarnation in the list. It cannot
        // tell its refusal from that of an earlier cluster at the same addresses, so it deletes nothing.
        let unrecorded = list.records.iter().filter(|record| record.incarnation == 0);
        let unrecorded = Vec::from_iter(unrecorded.flat_map(|it| &it.store).map(|it| it.id));
        for region in self
            .regions
            .iter()
            .map(|region| self.current_region(region.id))
        {
            let wanted = match region.id {
                SYSTEM_REGION_ID if is_lopsided && list.replicas <= 3 => 3,
                SYSTEM_REGION_ID => system_replicas(staying.max(list.replicas.min(3) as usize)),
                _ => list.replicas as usize,
            };
            if voters(&region).filter(stays).count() != wanted.min(staying)
                || region.peers.len() > wanted
            {
                return Err(format!(
                    "{region:?} should have {wanted} voters on {staying} stores: {status:?}"
                ));
            }
            for (id, store) in self.stores.iter().filter(|(_, store)| !store.is_wiped()) {
                let is_member = voters(&region).any(|voter| voter == *id);
                let state = self.store_state(*id);
                let is_due =
                    state == Some(NodeState::Removing) && !status.replicas.contains_key(id);
                let is_unaware = state == Some(NodeState::Removed)
                    && unrecorded.contains(id)
                    && self
                        .control_of(*id)
                        .is_some_and(|node| !node.cluster().is_removed());
                if (store.entry(region.id).is_some() != is_member && !is_unaware)
                    || (is_member && state == Some(NodeState::Removed))
                    || is_due
                {
                    return Err(format!(
                        "store {id}, which is {state:?}, does not match {region:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn voters(region: &Region) -> impl Iterator<Item = u64> {
    region
        .peers
        .iter()
        .filter(|peer| peer.role() != PeerRole::Learner)
        .map(|peer| peer.store_id)
}
