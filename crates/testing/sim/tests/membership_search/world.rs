//! All nodes of a run, and a model of the scheduler of each history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{ClusterDecisions, RegionReports, StoreList, StoreRecord};
use strata_raftstore::KNOWN_LEVEL;
use strata_storage::bootstrap::system_replicas;

use crate::node::{Network, Node, TICK};

const REPORT_TICKS: u32 = 5;

/// The state of region 1 in one cluster, or in one copy of it.
#[derive(Clone)]
pub struct History {
    /// Every version of the decisions. A new cluster has none.
    pub decisions: Vec<ClusterDecisions>,
    pub voters: Vec<u64>,
    /// The index of the node that has led in the last tick.
    pub leader: Option<usize>,
}

impl History {
    pub fn change(&mut self, change: impl FnOnce(&mut StoreList, &mut Vec<u64>)) {
        let mut next = self.decisions.last().cloned().unwrap_or(ClusterDecisions {
            level: KNOWN_LEVEL,
            in_use: KNOWN_LEVEL,
            is_new_cluster: true,
            ..ClusterDecisions::default()
        });
        let list = next.stores.get_or_insert_default();
        list.version += 1;
        change(list, &mut next.left_out);
        next.left_out.sort_unstable();
        self.decisions.push(next);
    }

    pub fn records(&self) -> &[StoreRecord] {
        let list = self.decisions.last().and_then(|last| last.stores.as_ref());
        list.map_or(&[], |list| &list.records)
    }

    pub fn has_removed(&self, id: u64) -> bool {
        self.decisions
            .last()
            .is_some_and(|last| last.left_out.contains(&id))
    }
}

pub fn record(node: &Node, incarnation: u64, state: NodeState) -> StoreRecord {
    let mut store = node.store();
    store.set_node_state(state);
    StoreRecord {
        store: Some(store),
        incarnation,
        ..StoreRecord::default()
    }
}

pub struct World {
    pub rng: ChaCha8Rng,
    pub network: Arc<Mutex<Network>>,
    pub nodes: Vec<Node>,
    pub histories: Vec<History>,
    /// The index of the original cluster's history. The others belong to copies and to abandoned
    /// clusters.
    pub original: usize,
    /// The number of stores in `--initial-cluster`.
    pub founders: u64,
    pub last_address: u64,
    pub log: Vec<String>,
    /// The rare situations that the run has reached.
    pub reached: BTreeSet<&'static str>,
    /// The first violation of each rule.
    pub violations: BTreeMap<&'static str, String>,
}

impl World {
    pub fn new(seed: u64, founders: u64) -> Self {
        let mut world = World {
            rng: ChaCha8Rng::seed_from_u64(seed),
            network: Arc::default(),
            nodes: Vec::new(),
            histories: Vec::new(),
            original: 0,
            founders,
            last_address: founders,
            log: Vec::new(),
            reached: BTreeSet::new(),
            violations: BTreeMap::new(),
        };
        world.bootstrap();
        world
    }

    /// Returns the indexes of a history's true members, running or not.
    pub fn members(&self, history: usize) -> Vec<usize> {
        let is_member = |index: &usize| {
            let node = &self.nodes[*index];
            node.history == history
                && !node.is_reverted
                && !self.histories[history].has_removed(node.id)
        };
        (0..self.nodes.len()).filter(is_member).collect()
    }

    pub fn running(&self, history: usize) -> Vec<usize> {
        let mut members = self.members(history);
        members.retain(|index| self.nodes[*index].running.is_some());
        members
    }

    /// Returns the IDs of the members with which a node exchanges Raft messages, including itself.
    pub fn partners(&self, index: usize) -> Vec<u64> {
        let own = self.nodes[index].cluster().unwrap();
        let links = own.connected();
        let running = self.running(self.nodes[index].history);
        let others = running
            .iter()
            .filter_map(|index| self.nodes[*index].cluster());
        let partners = others.filter(|other| {
            let is_linked = links.iter().any(|link| link.boot == other.boot())
                && other.connected().iter().any(|link| link.boot == own.boot());
            own.is_admitted() && other.is_admitted() && (is_linked || other.boot() == own.boot())
        });
        partners.map(|other| other.store_id).collect()
    }

    pub fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.network.lock().now += TICK;
            let mut order = Vec::from_iter(0..self.nodes.len());
            order.shuffle(&mut self.rng);
            order.iter().for_each(|index| self.nodes[*index].connect());
            (0..self.histories.len()).for_each(|history| self.elect(history));
            order.iter().for_each(|index| self.report(*index));
            for node in &self.nodes {
                // A store takes steps while it writes to its Raft log. It may do that even while
                // region 1 has no leader, because other regions can still have a majority.
                node.work(self.histories[node.history].leader.is_some() || self.rng.random());
            }
            self.check_safety();
        }
    }

    /// Models an election in a history's region 1: a voter that is connected to a majority becomes
    /// the leader. The region's voters are then adjusted as the scheduler would adjust them.
    fn elect(&mut self, index: usize) {
        let (running, voters) = (self.running(index), &self.histories[index].voters);
        let leader = running.iter().copied().find(|one| {
            voters.contains(&self.nodes[*one].id) && is_majority(&self.partners(*one), voters)
        });
        self.histories[index].leader = leader;
        let Some(partners) = leader.map(|leader| self.partners(leader)) else {
            return;
        };
        let (wanted, history) = (
            system_replicas(self.members(index).len()),
            &mut self.histories[index],
        );
        if history.decisions.is_empty() {
            if partners.len() < history.voters.len() {
                history.leader = None;
                return;
            }
            history.change(|list, _| {
                list.client_cluster_id = self.rng.random();
                for node in running.iter().map(|index| &self.nodes[*index]) {
                    list.records.push(record(
                        node,
                        node.cluster().unwrap().incarnation,
                        NodeState::Serving,
                    ));
                }
            });
        }
        let mut next = history.voters.clone();
        next.retain(|id| !history.has_removed(*id));
        next.extend(partners.iter().filter(|id| !history.voters.contains(id)));
        next.truncate(wanted);
        if is_majority(&partners, &next) {
            history.voters = next;
        }
    }

    fn report(&mut self, index: usize) {
        let (now, node) = (self.network.lock().now, &self.nodes[index]);
        let is_due = node
            .running
            .as_ref()
            .is_some_and(|it| now >= it.next_report);
        let Some(own) = node.cluster().filter(|own| is_due && own.is_admitted()) else {
            return;
        };
        let history = &mut self.histories[node.history];
        let reports = RegionReports {
            cluster_id: own.cluster_id,
            store_id: node.id,
            store: Some(node.store()),
            boot: own.boot(),
            ..RegionReports::default()
        };
        let leader = history.leader.map(|leader| &self.nodes[leader]);
        let is_served = leader.is_some_and(|leader| {
            own.may_call(leader.id)
                && own.address(leader.id).as_ref() == Some(&leader.port.address)
                && node
                    .port
                    .reach(&leader.port.address)
                    .is_some_and(|it| it.check_reports(&reports).is_ok())
        });
        own.on_report(now, is_served);
        if is_served {
            let (new, place) = (
                record(node, own.incarnation, NodeState::Serving),
                node.id as usize - 1,
            );
            if !history.has_removed(node.id) && history.records()[place] != new {
                history.change(|list, _| list.records[place] = new);
            }
            if let Err(reason) = own.merge(history.decisions.last().unwrap()) {
                self.log
                    .push(format!("node {index} refuses its scheduler: {reason}"));
            }
            self.network.lock().served.insert(own.boot());
            self.nodes[index].running.as_mut().unwrap().next_report = now + TICK * REPORT_TICKS;
        }
    }
}

pub fn is_majority(stores: &[u64], voters: &[u64]) -> bool {
    2 * voters.iter().filter(|id| stores.contains(id)).count() > voters.len()
}
