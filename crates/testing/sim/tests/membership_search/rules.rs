//! The invariants that the membership search checks. They must hold whatever the simulated operator
//! does to the nodes.

use std::collections::BTreeMap;

use strata_control::Cluster;

use crate::node::{Node, Running};
use crate::world::{World, is_majority};

const UNCHANGED: &str = "a stranger changes nothing in the original";
pub const NOT_USED: &str = "an address that has refused a node gets no command and no client";
const SERVES: &str = "a connected majority serves";

/// How many ticks a connected majority may take until it serves. An outdated store waits before it
/// accepts a newcomer, and this allows for two such waits, and for discovery.
const SERVICE_TICKS: u32 = 60;

/// A phrase from each kind of handshake refusal that the search must provoke at least once. That
/// shows that its random actions reach these cases.
pub const REFUSALS: [&str; 5] = [
    "is a clone",
    "claims to be",
    "belongs to another cluster",
    "no member confirms",
    "have diverged",
];

impl World {
    pub fn check_safety(&mut self) {
        let running = self
            .nodes
            .iter()
            .filter_map(|node| Some((node.cluster()?.boot(), node.history)));
        let histories = BTreeMap::from_iter(running);
        let now = self.network.lock().now;
        for index in 0..self.nodes.len() {
            let node = &self.nodes[index];
            let Some(own) = node.cluster().cloned() else {
                continue;
            };
            let is_foreign = |boot| histories.get(&boot).is_some_and(|it| *it != node.history);
            let mut refusals = node.running.as_ref().unwrap().refusals.iter();
            let used = refusals
                .find(|((id, address), boot)| is_foreign(**boot) && uses(&own, *id, address));
            // A node must not use an address at which a node of another history has refused it. The
            // exception is a copy that runs at its original's own address, and has marked itself as
            // reverted. It is then like any reverted node, and may ask the original cluster for its
            // repair.
            let is_in_place = self.nodes.iter().any(|it| {
                it.history < node.history
                    && (it.id, &it.port.address) == (node.id, &node.port.address)
                    && own.reverted().is_some()
            });
            let used = used.filter(|_| !is_in_place);
            let problems = [
                (NOT_USED, used.map(|(used, _)| format!("uses {used:?}"))),
                (UNCHANGED, self.change_of(node, &own, is_foreign)),
            ];
            for (rule, problem) in problems {
                if let Some(problem) = problem.filter(|_| !self.violations.contains_key(rule)) {
                    self.note(&format!("{problem}:"), &[index]);
                    self.violations.insert(rule, problem);
                }
            }
            self.record_encounters(index);
            let reasons = own.strangers(now).concat();
            self.reached
                .extend(REFUSALS.iter().filter(|part| reasons.contains(*part)));
            if self.nodes[index].is_reverted && own.reverted().is_some() {
                self.reached.insert("a revert is detected");
            }
            if own.is_superseded() {
                self.reached.insert("a solitary founder stops");
                self.stop(&[index]);
                self.histories[self.nodes[index].history].leader = None;
            }
        }
    }

    /// Records the situations in which a node has dialed a process of another history.
    fn record_encounters(&mut self, index: usize) {
        let node = &self.nodes[index];
        let dialed = &node.running.as_ref().unwrap().dialed;
        let is_drained = self.histories[node.history].has_removed(node.id);
        for other in self.nodes.iter().filter(|it| it.history != node.history) {
            let Some(expected) = other.cluster().and_then(|it| dialed.get(&it.boot())) else {
                continue;
            };
            let situations = [
                (
                    is_drained && *expected != other.id,
                    "a drained store dials a stranger with another ID",
                ),
                (node.is_reverted, "a reverted store dials a stranger"),
            ];
            let reached = situations.into_iter().filter(|(holds, _)| *holds);
            self.reached.extend(reached.map(|(_, name)| name));
        }
    }

    /// If a node of another history has affected this member of the original cluster, describes
    /// how. For example, the member may have been marked as reverted, or have adopted a copy's
    /// decisions.
    fn change_of(
        &self,
        node: &Node,
        own: &Cluster,
        is_foreign: impl Fn(u64) -> bool,
    ) -> Option<String> {
        let (history, known) = (&self.histories[node.history], own.decisions());
        if node.history != self.original || node.is_reverted || history.has_removed(node.id) {
            None
        } else if own.is_superseded() && history.records().len() > 1 {
            Some("stops as superseded".to_owned())
        } else if let Some(evidence) = own.reverted() {
            Some(format!("is marked, because {evidence}"))
        } else if own.others().iter().any(|id| own.address(*id).is_none()) {
            Some("believes that it is a clone".to_owned())
        } else if known.stores.is_some() && !history.decisions.contains(&known) {
            Some("has foreign decisions".to_owned())
        } else {
            let link = own
                .connected()
                .into_iter()
                .find(|link| is_foreign(link.boot));
            link.map(|link| format!("is connected to {link:?}"))
        }
    }

    /// Heals the network. If a majority of the original runs, all its running members must then connect.
    pub fn check_service(&mut self) {
        self.note("heal and check", &[]);
        self.network.lock().isolated.clear();
        for _ in self.members(self.original) {
            if self.await_service() {
                return;
            }
            if !self.follow_advice() {
                break;
            }
        }
        let describe = |index: &usize| {
            let own = self.nodes[*index].cluster().unwrap();
            let refusals = own.strangers(self.network.lock().now);
            format!(
                "store {} works with {:?}; {refusals:?}",
                own.store_id,
                self.partners(*index)
            )
        };
        let state = Vec::from_iter(self.running(self.original).iter().map(describe));
        self.violations.insert(SERVES, state.join("\n"));
    }

    fn await_service(&mut self) -> bool {
        (0..SERVICE_TICKS).any(|waited| {
            self.run(1);
            let (running, history) = (self.running(self.original), &self.histories[self.original]);
            let ids = Vec::from_iter(running.iter().map(|index| self.nodes[*index].id));
            let serves = history.leader.is_some()
                && running.iter().all(|index| self.partners(*index) == ids);
            if serves && waited >= 15 {
                self.reached.insert("outdated members accept a newcomer");
            }
            serves || !is_majority(&ids, &history.voters)
        })
    }

    /// Returns whether this process may refuse real newcomers because it has lost contact with the
    /// scheduler while it ran. That applies if the scheduler has served the process itself, or a
    /// process that it has met and that has since stopped.
    fn has_lost_scheduler(&self, process: &Running) -> bool {
        let network = self.network.lock();
        let has_stopped = |boot: &u64| network.listeners.values().all(|it| it.boot() != *boot);
        network.served.contains(&process.cluster.boot())
            || process.met.intersection(&network.served).any(has_stopped)
    }

    /// Follows the advice in a refusal, which is to restart the refusing store with `--vouch`
    /// for a newcomer. This is done only for a process that has lost contact with the
    /// scheduler, because only then may the handshake refuse a real newcomer (see
    /// `membership::verdict`). Returns false if no such process gives that advice.
    fn follow_advice(&mut self) -> bool {
        let running = self.running(self.original);
        for (&index, &other) in running
            .iter()
            .flat_map(|one| running.iter().map(move |other| (one, other)))
        {
            let (node, newcomer) = (&self.nodes[index], self.nodes[other].cluster().unwrap());
            let (id, incarnation) = (newcomer.store_id, newcomer.incarnation);
            let voucher = format!("{id}:{incarnation:016x}@{}", self.nodes[other].port.address);
            let advice = format!("restart store {} with --vouch {voucher})", node.id);
            let process = node.running.as_ref().unwrap();
            let reasons = process.cluster.strangers(self.network.lock().now);
            if reasons.iter().any(|reason| reason.ends_with(&advice))
                && self.has_lost_scheduler(process)
            {
                self.reached.insert("the operator vouches for a newcomer");
                if !self.network.lock().served.contains(&process.cluster.boot()) {
                    self.reached
                        .insert("a store stands in for one that lost the scheduler");
                }
                self.stop(&[index]);
                self.nodes[index].vouch.push(voucher);
                self.start(&[index]);
                return true;
            }
        }
        false
    }
}

/// Returns whether a store sends commands or clients to this address of a member.
fn uses(own: &Cluster, id: u64, address: &String) -> bool {
    let mut published = address.clone();
    own.hide_if_barred(id, &mut published);
    own.addresses().get(&id) == Some(address)
        && (own.may_call(id) || published == *address || own.client_addresses().contains_key(&id))
}
