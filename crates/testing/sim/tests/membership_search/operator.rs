//! What an operator does to the nodes, including what the manual forbids.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use strata_control::membership::{mark_new_cluster, write_decisions};
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::StoreIdent;
use strata_storage::bootstrap::{ClusterSpec, write_bootstrap};
use strata_storage::{Engines, MemEngine};

use crate::node::{Node, Port};
use crate::world::{History, World, is_majority, record};

const MEMBERS_MAX: usize = 7;

impl World {
    /// Takes one random action.
    pub fn act(&mut self) {
        let history = match self.rng.random_ratio(2, 3) {
            true => self.original,
            false => self.rng.random_range(self.original..self.histories.len()),
        };
        let (members, running) = (self.members(history), self.running(history));
        let Some(&one) = members.choose(&mut self.rng) else {
            return;
        };
        let minority = running.len().saturating_sub(1) / 2;
        let mut group = running.clone();
        group.shuffle(&mut self.rng);
        group.truncate(minority);
        let mut any = Vec::from_iter(0..self.nodes.len());
        any.retain(|_| self.rng.random_ratio(1, 3));
        match self.rng.random_range(0..32) {
            0..5 => _ = self.join(history),
            5..8 => self.drain(one),
            8..10 => self.stop(&group),
            10..12 => self.stop(&any),
            12..16 => self.start(&any),
            16..22 => self.change_in_absence(&group),
            22..24 => {
                self.start(&members);
                self.check_service();
            }
            24..27 => {
                let mut copied = self.members(self.original);
                copied.retain(|_| self.rng.random_ratio(2, 3));
                self.copy(&copied);
            }
            27 => self.revert(one),
            28 => self.wipe(one),
            29 => self.relocate(one),
            30 => self.isolate(&group),
            _ => {
                let abandoned = self.members(self.original);
                self.bootstrap();
                if self.rng.random() {
                    self.join(self.original);
                    self.start(&abandoned);
                }
            }
        }
        let ticks = *[2, 2, 6, 25].choose(&mut self.rng).unwrap();
        self.run(ticks);
    }

    /// Stops or isolates the nodes in `group`, and meanwhile joins new stores and drains old ones.
    /// Then stops all but the newest one or two of the other nodes, and brings `group` back. Its
    /// nodes must now work with members that they have never met.
    fn change_in_absence(&mut self, group: &[usize]) {
        let Some(history) = group.first().map(|index| self.nodes[*index].history) else {
            return;
        };
        match self.rng.random_ratio(1, 4) {
            true => self.isolate(group),
            false => self.stop(group),
        }
        self.run(2);
        for _ in 0..self.rng.random_range(1..=3) {
            self.join(history);
            let oldest = self
                .members(history)
                .into_iter()
                .filter(|it| !group.contains(it))
                .nth(self.rng.random_range(0..2));
            oldest.into_iter().for_each(|oldest| self.drain(oldest));
        }
        let mut leaving = Vec::from_iter(0..self.nodes.len());
        leaving.retain(|it| self.nodes[*it].history == history && !group.contains(it));
        leaving.truncate(leaving.len().saturating_sub(self.rng.random_range(1..=2)));
        self.stop(&leaving);
        self.start(group);
        self.check_service();
    }

    /// Logs an action, with the store ID and the history of each node.
    pub fn note(&mut self, action: &str, nodes: &[usize]) {
        let describe = |index: &usize| {
            let node = &self.nodes[*index];
            format!("{}/{} at {}", node.id, node.history, node.port.address)
        };
        let (now, nodes) = (
            self.network.lock().now,
            Vec::from_iter(nodes.iter().map(describe)),
        );
        self.log
            .push(format!("{now:?}: {action} {}", nodes.join(", ")));
    }

    pub fn start(&mut self, nodes: &[usize]) {
        let mut started = nodes.to_vec();
        started.retain(|index| self.nodes[*index].start());
        self.note("start", &started);
    }

    pub fn stop(&mut self, nodes: &[usize]) {
        self.note("stop", nodes);
        nodes.iter().for_each(|index| self.nodes[*index].stop());
    }

    /// Cuts these nodes off from all others, until the next call or until `check_service` heals the
    /// network.
    pub fn isolate(&mut self, nodes: &[usize]) {
        self.note("isolate", nodes);
        let addresses = nodes
            .iter()
            .map(|index| self.nodes[*index].port.address.clone());
        self.network.lock().isolated = addresses.collect();
    }

    fn new_address(&mut self) -> String {
        self.last_address += 1;
        format!("host{}:1", self.last_address)
    }

    /// Returns a new address, or that of a stopped node.
    fn draw_address(&mut self, history: usize) -> String {
        let old = self
            .nodes
            .choose(&mut self.rng)
            .unwrap()
            .port
            .address
            .clone();
        let is_named = self.members(self.original).iter().any(|index| {
            let Node { initial, join, .. } = &self.nodes[*index];
            history != self.original && initial.values().chain(join).any(|seed| *seed == old)
        });
        if self.network.lock().listeners.contains_key(&old) {
            return self.new_address();
        }
        self.reached.insert(match is_named {
            true => "a copy takes a named address",
            false => "an address is reused",
        });
        old
    }

    fn new_dir(&mut self, id: u64) -> (Engines<MemEngine>, u64) {
        let spec = ClusterSpec::new(&Vec::from_iter(1..=self.founders), "search", 6, 1).unwrap();
        let (dir, incarnation) = (MemEngine::new_pair(), self.rng.random());
        let ident = StoreIdent {
            store_id: id,
            ..spec.ident(1, incarnation)
        };
        write_bootstrap(&dir, &ident, &[]).unwrap();
        (dir, incarnation)
    }

    fn add_node(
        &mut self,
        history: usize,
        id: u64,
        dir: Engines<MemEngine>,
        address: String,
    ) -> usize {
        let network = self.network.clone();
        self.nodes.push(Node {
            history,
            id,
            dir,
            older: None,
            copied_with: None,
            is_reverted: false,
            port: Port { network, address },
            initial: BTreeMap::new(),
            join: Vec::new(),
            vouch: Vec::new(),
            running: None,
        });
        self.nodes.len() - 1
    }

    /// Starts these nodes of `--initial-cluster` on empty directories, with the flags of the first
    /// bootstrap. They begin a new history, whose index is returned.
    fn found(&mut self, ids: &[u64]) -> usize {
        let (history, voters) = (self.histories.len(), Vec::from_iter(1..=self.founders));
        let initial = BTreeMap::from_iter(voters.iter().map(|id| (*id, format!("host{id}:1"))));
        self.histories.push(History {
            decisions: Vec::new(),
            voters,
            leader: None,
        });
        for id in ids {
            let (dir, _) = self.new_dir(*id);
            mark_new_cluster(&dir).unwrap();
            let there = self
                .nodes
                .iter_mut()
                .filter(|it| it.port.address == initial[id]);
            there.for_each(Node::stop);
            let new = self.add_node(history, *id, dir, initial[id].clone());
            self.nodes[new].initial = initial.clone();
            self.start(&[new]);
            self.run(1);
        }
        history
    }

    /// Abandons all clusters, whose nodes may still run, and bootstraps one with the same flags.
    pub fn bootstrap(&mut self) {
        self.note("bootstrap", &[]);
        if self.rng.random() {
            self.stop(&Vec::from_iter(0..self.nodes.len()));
        }
        self.original = self.histories.len();
        self.found(&Vec::from_iter(1..=self.founders));
        self.check_service();
        self.run(6);
    }

    /// Restarts a bootstrap node on an empty directory, as if its volume were not mounted. The real
    /// directory is kept, and a later action may start the node on it again.
    fn wipe(&mut self, index: usize) {
        let id = self.nodes[index].id;
        // Only store 1 is ever wiped. If several bootstrap nodes were empty, they could form a new
        // cluster, and the action `bootstrap` already covers that case.
        if id == 1 && self.nodes[index].history == self.original {
            self.note("wipe", &[index]);
            self.nodes[index].stop();
            self.found(&[id]);
        }
    }

    pub fn join(&mut self, history: usize) -> Option<usize> {
        let has_space = self.members(history).len() < MEMBERS_MAX;
        let leader = self.histories[history].leader.filter(|_| has_space)?;
        let id = self.histories[history].records().len() as u64 + 1;
        let ((dir, incarnation), address) = (self.new_dir(id), self.draw_address(history));
        self.network.lock().isolated.remove(&address);
        let new = self.add_node(history, id, dir, address.clone());
        self.nodes[new].join = vec![self.nodes[leader].port.address.clone()];
        self.histories[history].change(|list, _| {
            for old in &mut list.records {
                old.lost |= old.store.as_ref().unwrap().address == address;
            }
            list.records
                .push(record(&self.nodes[new], incarnation, NodeState::Preparing));
        });
        let decisions = self.histories[history].decisions.last().unwrap();
        write_decisions(&self.nodes[new].dir, decisions).unwrap();
        self.nodes[leader].cluster()?.merge(decisions).ok()?;
        self.note("join", &[new]);
        self.nodes[new].start();
        self.run(3);
        Some(new)
    }

    /// Drains a store, if region 1 can do without it.
    pub fn drain(&mut self, index: usize) {
        let Node { history, id, .. } = self.nodes[index];
        let Some(leader) = self.histories[history].leader else {
            return;
        };
        let (mut partners, mut voters) = (
            self.partners(leader),
            self.histories[history].voters.clone(),
        );
        partners.retain(|other| *other != id);
        if let Some(place) = voters.iter().position(|voter| *voter == id) {
            let Some(successor) = partners.iter().find(|other| !voters.contains(other)) else {
                return;
            };
            voters[place] = *successor;
        }
        assert!(is_majority(&partners, &voters));
        self.note("drain", &[index]);
        self.histories[history].voters = voters;
        self.remove(history, id);
    }

    /// Records in a history's decisions that a store is removed, as the scheduler does when a drain
    /// finishes or a store is forgotten.
    pub fn remove(&mut self, history: usize, id: u64) {
        self.histories[history].change(|list, removed| {
            let store = list.records[id as usize - 1].store.as_mut().unwrap();
            store.set_node_state(NodeState::Removed);
            removed.push(id);
        });
        self.run(6);
    }

    /// Moves a node of a cluster that serves, and waits until the store list has its new address.
    fn relocate(&mut self, index: usize) {
        let history = self.nodes[index].history;
        if history == self.original && self.gather() {
            self.stop(&[index]);
            self.nodes[index].port.address = self.draw_address(history);
            // The manual requires that a moved node's command line names at least one current
            // member. If its `--initial-cluster` no longer does, start it with `--join` instead.
            let others = Vec::from_iter(
                self.running(history)
                    .iter()
                    .map(|it| self.nodes[*it].port.address.clone()),
            );
            let Node { initial, join, .. } = &mut self.nodes[index];
            if !initial.is_empty() && !initial.values().any(|seed| others.contains(seed)) {
                (*initial, *join) = (BTreeMap::new(), others);
            }
            self.note("move", &[index]);
            self.nodes[index].start();
            self.run(12);
        }
    }

    /// Starts all members of the original. Returns whether they all run and serve.
    fn gather(&mut self) -> bool {
        let members = self.members(self.original);
        self.start(&members);
        self.check_service();
        self.run(6);
        let is_whole = self.running(self.original) == members;
        is_whole && members.len() > 1 && self.histories[self.original].leader.is_some()
    }

    /// Copies directories of the original cluster, while it runs or is stopped, and usually starts
    /// the copies at new addresses. The original first runs for a while. Until it has taken further
    /// steps, nobody could distinguish a copy from a member that has moved.
    pub fn copy(&mut self, nodes: &[usize]) {
        let has_reverted = |node: &Node| node.history == self.original && node.is_reverted;
        if self.nodes.iter().any(has_reverted) || !self.gather() {
            return;
        }
        let (members, is_cold) = (self.members(self.original), self.rng.random());
        if is_cold {
            self.stop(&members);
        }
        let copies = self.copy_dirs(nodes);
        self.start(&members);
        self.run(if is_cold { 4 } else { 30 });
        if self.rng.random_ratio(3, 4) {
            self.start(&copies);
        }
    }

    /// Prepares nodes at new addresses, on copies of these directories.
    pub fn copy_dirs(&mut self, nodes: &[usize]) -> Vec<usize> {
        self.note("copy", nodes);
        let (history, mut copies) = (self.histories.len(), Vec::new());
        self.histories.push(self.histories[self.original].clone());
        self.histories[history].leader = None;
        let addresses = Vec::from_iter(nodes.iter().map(|_| self.new_address()));
        for (&index, address) in nodes.iter().zip(&addresses) {
            let (id, dir) = (self.nodes[index].id, self.nodes[index].copy_dir());
            self.nodes[index].older = Some(self.nodes[index].copy_dir());
            self.nodes[index].copied_with = Some(history);
            let new = self.add_node(history, id, dir, address.clone());
            self.nodes[new].join = addresses.clone();
            copies.push(new);
        }
        copies
    }

    /// Returns a node to an older directory, while the members that can notice that are running.
    fn revert(&mut self, index: usize) {
        if self.nodes[index].older.is_some()
            && self.nodes[index].history == self.original
            && self.gather()
        {
            self.note("revert", &[index]);
            let node = &mut self.nodes[index];
            node.stop();
            (node.dir, node.is_reverted) = (node.older.take().unwrap(), true);
            node.start();
        }
    }
}
