//! Tests the scheduler against model stores, which execute each step immediately.

mod census;
mod cluster_id;
mod delays;
mod heartbeats;
mod leaderless;
mod load;
mod manual;
mod policies;
mod scale;
mod scatter;
mod space;
mod store_list;
mod successor;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::eraftpb::ConfChangeType;
use strata_proto::metapb::{NodeState, Peer, PeerRole, Region, Store, StoreLabel};
use strata_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::*;
use strata_raftstore::{KNOWN_LEVEL, SystemStateMachine, SystemWrites};

use crate::directory::tests::region;
use crate::machine::tests::Records;
use crate::*;

const SECOND: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;

struct Model {
    now: Duration,
    leader_state: LeaderState,
    settings: Settings,
    layout: Vec<Region>,
    machine: SchedulerMachine,
    records: Records,
    level: u64,
    /// Stores that report `is_new_cluster` as false. The scheduler's leader takes its own value of
    /// this flag from store 1.
    old: BTreeSet<u64>,
    stores: BTreeMap<u64, (Store, StoreCondition)>,
    /// The reserve on each store's disk. A store reports this plus its `spare_bytes` as its free
    /// space.
    reserve_bytes: u64,
    down: BTreeSet<u64>,
    /// Stores whose replicas do not catch up.
    lagging: BTreeSet<u64>,
    /// Stores that fail to verify their files.
    unverifiable: BTreeSet<u64>,
    regions: BTreeMap<u64, RegionHeartbeatRequest>,
    /// Keys per second, by region.
    loads: BTreeMap<u64, u64>,
    executed: Vec<RegionStep>,
    /// Returns true for the steps that should fail. Such steps have no effect, and are recorded in
    /// `failed`.
    fails: fn(&RegionStep) -> bool,
    failed: Vec<RegionStep>,
}

fn store(id: u64) -> (Store, StoreCondition) {
    let mut store = Store {
        id,
        address: format!("store-{id}:1"),
        ..Store::default()
    };
    set_level(&mut store, KNOWN_LEVEL);
    (
        store,
        StoreCondition {
            incarnation: id,
            spare_bytes: 1 << 40,
            ..Default::default()
        },
    )
}

impl Model {
    /// Creates a cluster. `place` returns the stores of each region, starting with its leader.
    fn new(stores: u64, regions: u64, place: impl Fn(u64) -> Vec<u64>) -> Self {
        let key = |id: u64| {
            if (3..regions + 2).contains(&id) {
                format!("{id:08}")
            } else {
                String::new()
            }
        };
        let placed = |id| {
            let peer = |store_id| Peer {
                id: id * 200 + store_id,
                store_id,
                ..Peer::default()
            };
            Region {
                peers: place(id).into_iter().map(peer).collect(),
                ..region(id, &key(id), &key(id + 1), 1, 1)
            }
        };
        let layout: Vec<_> = (1..regions + 2).map(placed).collect();
        let report = |region: &Region| RegionHeartbeatRequest {
            leader: Some(region.peers[0]),
            region: Some(region.clone()),
            approximate_size: 10 * MIB,
            term: 6,
            ..Default::default()
        };
        let system = SystemState::load(&Records::default(), &layout).unwrap();
        Model {
            now: SECOND,
            leader_state: LeaderState::new(1, SECOND, 15 * SECOND, system),
            settings: Settings {
                max_store_down_time: 600 * SECOND,
                balance_delay: 10 * SECOND,
                merge_delay: 3600 * SECOND,
                region_split_bytes: 256 << 20,
                bootstrap_replicas: place(2).len() as u32,
                random_cluster_id: 4711,
            },
            machine: SchedulerMachine::new(layout.clone()),
            records: Records::default(),
            level: KNOWN_LEVEL,
            old: BTreeSet::new(),
            stores: (1..=stores).map(|id| (id, store(id))).collect(),
            reserve_bytes: 0,
            down: BTreeSet::new(),
            lagging: BTreeSet::new(),
            unverifiable: BTreeSet::new(),
            regions: layout
                .iter()
                .map(|region| (region.id, report(region)))
                .collect(),
            layout,
            loads: BTreeMap::new(),
            executed: Vec::new(),
            fails: |_| false,
            failed: Vec::new(),
        }
    }

    /// Creates a balanced cluster of twelve regions with three replicas each.
    fn balanced(stores: u64) -> Self {
        let mut model = Model::new(stores, 12, |id| {
            (id..id + 3).map(|n| n % stores + 1).collect()
        });
        model.run(60);
        model.executed.clear();
        model
    }

    fn new_term(&mut self) {
        let system = SystemState::load(&self.records, &self.layout).unwrap();
        self.leader_state = LeaderState::new(1, self.now, 15 * SECOND, system);
    }

    fn apply(&mut self, update: &Update) -> Response {
        let mut writes = SystemWrites::default();
        let response = self
            .machine
            .apply(&self.records, &update.command(), &mut writes);
        for (key, value) in writes.operations() {
            match value {
                Some(value) => self.records.0.insert(key.clone(), value.clone()),
                None => self.records.0.remove(key),
            };
        }
        read_response(response.unwrap()).unwrap()
    }

    fn replicate(&mut self, updates: impl IntoIterator<Item = Update>) {
        for update in updates {
            let mut next = Some(update);
            while let Some(update) = next {
                let response = self.apply(&update);
                next = self.leader_state.on_response(update, Some(response)).next;
            }
        }
    }

    fn send(&mut self, store_id: u64, regions: Vec<RegionHeartbeatRequest>) -> ReportOutcome {
        let (store, condition) = self.stores[&store_id].clone();
        let message = RegionReports {
            store_id,
            store: Some(store),
            store_stats: Some(StoreStats {
                available: condition.spare_bytes + self.reserve_bytes,
                ..Default::default()
            }),
            condition: Some(condition),
            regions,
            region_loads: self.loads.clone(),
            is_new_cluster: !self.old.contains(&store_id),
            ..Default::default()
        };
        self.leader_state
            .on_reports(self.now, message, [], &self.known())
    }

    fn known(&self) -> ClusterDecisions {
        ClusterDecisions {
            level: self.level,
            in_use: self.level,
            is_new_cluster: !self.old.contains(&1),
            ..Default::default()
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += SECOND;
            let up = self.stores.keys().filter(|id| !self.down.contains(id));
            let mut led: BTreeMap<_, _> = up.map(|id| (*id, Vec::new())).collect();
            for report in self.regions.values_mut() {
                let peers = report.region.as_ref().unwrap().peers.iter().copied();
                let is_pending = |peer: &Peer| {
                    self.down.contains(&peer.store_id) || self.lagging.contains(&peer.store_id)
                };
                let can_lead = |peer: &Peer| {
                    !self.down.contains(&peer.store_id) && peer.role() == PeerRole::Voter
                };
                report.leader = report
                    .leader
                    .into_iter()
                    .chain(peers.clone())
                    .find(can_lead);
                report.pending_peers = peers.filter(is_pending).collect();
                if let Some(leader) = report.leader {
                    led.get_mut(&leader.store_id).unwrap().push(report.clone());
                }
            }
            for (id, reports) in led {
                let outcome = self.send(id, reports);
                self.replicate(outcome.updates);
                outcome
                    .reply
                    .steps
                    .into_iter()
                    .for_each(|step| self.execute(id, step));
            }
            let system = self.regions[&1].region.clone().unwrap();
            let updates = self
                .leader_state
                .tick(self.now, &self.settings, system, &self.known());
            self.replicate(updates);
            for id in self.leader_state.take_verifications(self.now) {
                let failure = self.unverifiable.get(&id).map(|_| "no access".to_owned());
                (self.leader_state).on_verified(self.now, id, failure.map_or(Ok(()), Err));
            }
        }
    }

    /// Executes a step on a store. Like a real store, the model ignores the step if the region's
    /// epoch differs, or if the store does not lead the region.
    fn execute(&mut self, store_id: u64, step: RegionStep) {
        let Some(report) = self.regions.get_mut(&step.region_id) else {
            return;
        };
        let region = report.region.as_mut().unwrap();
        let leads = report.leader.is_some_and(|peer| peer.store_id == store_id);
        if !leads || region.region_epoch != step.epoch {
            return;
        }
        if (self.fails)(&step) {
            return self.failed.push(step);
        }
        if let Some(to) = region
            .peers
            .iter()
            .find(|peer| peer.store_id == step.to_store_id)
        {
            report.leader = Some(*to);
        }
        for change in &step.changes {
            let mut peer = change.peer.unwrap();
            assert_ne!(
                Some(peer.id),
                report.leader.map(|leader| leader.id),
                "the leader is changed"
            );
            region.peers.retain(|other| other.store_id != peer.store_id);
            region.region_epoch.as_mut().unwrap().conf_ver += step.changes.len().min(2) as u64;
            peer.set_role(match change.change_type() {
                ConfChangeType::AddNode => PeerRole::Voter,
                ConfChangeType::AddLearnerNode => PeerRole::Learner,
                ConfChangeType::RemoveNode => continue,
            });
            region.peers.push(peer);
        }
        self.executed.push(step);
    }

    fn join(&mut self, id: u64) {
        let update = self.leader_state.join(self.now, &store(id).0, id).unwrap();
        self.replicate(update);
        self.stores.insert(id, store(id));
    }

    fn change(&mut self, change: Change) -> Result<(), String> {
        let update = self
            .leader_state
            .change_cluster(self.now, change)
            .map_err(|refused| refused.to_string())?;
        self.replicate(update);
        Ok(())
    }

    fn status(&self) -> SchedulingResponse {
        self.leader_state
            .scheduling(self.now, &self.settings)
            .unwrap()
    }

    fn state(&self, id: u64) -> NodeState {
        self.leader_state.stores()[&id].node_state()
    }

    fn peers(&self, region_id: u64) -> &[Peer] {
        &self.regions[&region_id].region.as_ref().unwrap().peers
    }

    /// Counts each store's peers with this role, in user regions only.
    fn count(&self, role: PeerRole) -> Vec<usize> {
        let mut counts = vec![0; self.stores.len()];
        let peers = self.regions.keys().skip(1).flat_map(|id| self.peers(*id));
        peers
            .filter(|peer| peer.role() == role)
            .for_each(|peer| counts[peer.store_id as usize - 1] += 1);
        counts
    }

    fn leaders(&self) -> Vec<u64> {
        self.stores
            .keys()
            .map(|id| self.leader_state.leader_count(*id))
            .collect()
    }

    /// Counts the replica moves in user regions, by counting promotions to voter.
    fn moves(&self) -> usize {
        let changes = self
            .executed
            .iter()
            .filter(|step| step.region_id > 1)
            .flat_map(|step| &step.changes);
        changes
            .filter(|change| change.change_type() == ConfChangeType::AddNode)
            .count()
    }

    /// Runs until the cluster is balanced: even a new scheduler leader, which has no cooldowns,
    /// must find nothing to do.
    fn converge(&mut self) {
        for _ in 0..20 {
            let before = self.executed.len();
            self.run(30);
            while !self.status().operators.is_empty() {
                self.run(10);
            }
            self.new_term();
            self.run(30);
            if self.executed.len() == before {
                return;
            }
        }
        panic!("scheduling does not converge: {:?}", self.executed.last());
    }
}
