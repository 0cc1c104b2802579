//! Applies a remedy. If the remedy has commands, the operator runs exactly those.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_control::membership::mark_new_cluster;
use strata_control::{Call, CallError, Origin};
use strata_diagnosis::findings::{Finding, Kind, Remedy, RemedyKind};
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::ChangeClusterRequest;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_storage::MemEngine;
use strata_storage::bootstrap::{ClusterSpec, read_ident, write_bootstrap};

use super::mishaps::STEP_MAX;
use super::nodes::TOKEN;
use super::summary;
use crate::cluster::Cluster;
use crate::control::addresses::listener;
use crate::control::send_call;
use crate::tasks::Process;
use crate::world::disk::{Crash, Disk};

/// The timeout of an attempt, the pause after it, and the number of attempts of a command.
const ATTEMPT_TIME: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const ATTEMPTS_MAX: usize = 100;
/// The operator interrupts `strata store drain` after this long, and runs `strata why` again.
const DRAIN_PATIENCE: Duration = Duration::from_secs(30);

impl Cluster {
    /// Returns the first of a finding's remedies that is possible.
    pub(super) fn possible_remedy(&self, finding: &Finding) -> Result<Remedy, String> {
        let is_possible = |remedy: &&Remedy| {
            let id = remedy.store_id.unwrap_or_default();
            match remedy.kind {
                RemedyKind::Start | RemedyKind::RestoreDirectory => !self.world.lost.contains(&id),
                RemedyKind::FreeSpace => !self.world.fixed_disks.contains(&id),
                _ => true,
            }
        };
        let found = finding.remedy.choices().find(is_possible).cloned();
        found.ok_or_else(|| format!("no remedy of {} is possible", summary(finding)))
    }

    pub(super) fn apply(&mut self, finding: &Finding, remedy: &Remedy) -> Result<(), String> {
        for command in &remedy.commands {
            self.run_command(command)
                .map_err(|why| format!("`{command}` fails: {why}"))?;
        }
        let id = remedy.store_id.unwrap_or_default();
        match remedy.kind {
            _ if !remedy.commands.is_empty() => {}
            // The remedy has no command if the other nodes do not know this node's flags. The
            // operator then starts it with its usual ones.
            RemedyKind::Start | RemedyKind::Restart => self.restart_node(id),
            RemedyKind::RestoreDirectory => {
                self.return_directory(id);
                self.restart_node(id);
            }
            RemedyKind::Correct => {
                self.stop_node(id);
                let ticks = self.options.store.election_ticks;
                // The remedy is to correct a node's election timeout. If half of the nodes have a
                // wrong one, the cluster cannot tell which half is right, and may name a node with
                // the right value. The operator then notices that, and corrects the other nodes.
                let wrong = match self.store(id).options.election_ticks == ticks {
                    true => self.store_ids(),
                    false => vec![id],
                };
                for other in wrong {
                    if std::mem::replace(&mut self.store_mut(other).options.election_ticks, ticks)
                        != ticks
                    {
                        self.restart_node(other);
                    }
                }
                self.restart_node(id);
            }
            RemedyKind::FreeSpace => {
                let free = self.store(id).sensors.lock().free_bytes;
                self.set_free_space(id, free + remedy.bytes.ok_or("no size is named")?);
            }
            RemedyKind::RepairDisk => {
                self.store_mut(id).disk = Disk::good();
                // In the simulator, a disk operation that already hangs never completes, even once
                // the disk is repaired. Restart the node, unless its disk was merely slow.
                if finding.kind != Kind::DiskSlow {
                    self.restart_node(id);
                }
            }
            RemedyKind::RepairNetwork => self.repair_links(remedy.store_id),
            RemedyKind::SetClock => {
                // If most clocks are wrong by the same amount, the finding names one that is right.
                // Its advice is then to correct the others.
                let wrong = match self.world.wrong_clocks.contains(&id) {
                    true => vec![id],
                    false => Vec::from_iter(self.world.wrong_clocks.iter().copied()),
                };
                for id in wrong {
                    self.world.wrong_clocks.remove(&id);
                    self.store_mut(id).clock.set_wall_offset(0);
                }
            }
            // The advice is to stop a refused process unless it is a member. There is nothing to
            // do: a simulated clone stops by itself, and any other process with this finding is a
            // member.
            RemedyKind::Manual if finding.kind == Kind::CopyRefused => {}
            RemedyKind::Stop => self.stop_node(id),
            RemedyKind::Wait => {}
            _ => {
                return Err(format!(
                    "a script cannot follow the advice for {}",
                    summary(finding)
                ));
            }
        }
        Ok(())
    }

    /// Simulates a `strata` command that a remedy prints. Splitting it at spaces suffices, because
    /// no address or path in the simulator needs quoting.
    fn run_command(&mut self, command: &str) -> Result<(), String> {
        let (flags, words): (Vec<_>, Vec<_>) =
            command.split(' ').partition(|word| word.starts_with("--"));
        let flags = BTreeMap::from_iter(flags.iter().filter_map(|flag| flag[2..].split_once('=')));
        let flag = |name| {
            flags
                .get(name)
                .copied()
                .ok_or(format!("--{name} is missing"))
        };
        let number = |text: &str| {
            text.parse::<u64>()
                .map_err(|error| format!("{text}: {error}"))
        };
        match words[..] {
            ["strata", "debug", "discard"] => {
                let id = number(flag("data-dir")?.trim_start_matches("/data/"))?;
                let ident = read_ident(&self.store(id).engines).ok().flatten();
                if ident.is_none_or(|ident| ident.admitted) {
                    return Err("the directory was admitted".to_owned());
                }
                self.stop_node(id);
                // A new store will now use this machine. If the old store was ever a member, record
                // it as permanently lost, so that the operator does not try to start it again.
                self.world
                    .lost
                    .extend(self.stores[&id].was_admitted.then_some(id));
            }
            ["strata", "node"] if flags.contains_key("id") => {
                let (id, token) = (number(flag("id")?)?, flag("cluster-token")?);
                if token != self.world.tokens.get(&id).map_or(TOKEN, String::as_str) {
                    match self.store(id).is_up() {
                        true => return Err("the directory is in use".to_owned()),
                        false => self.bootstrap_again(id, token),
                    }
                } else {
                    self.restart_node(id);
                }
            }
            ["strata", "node"] => {
                let address = Some(flag("addr")?.to_owned()).filter(|it| !it.contains("$NEW_ADDR"));
                let others = flag("join")?.split(',').map(str::to_owned).collect();
                self.join_at(address, Some(others))?;
            }
            ["strata", "store", "drain", id] => {
                let id = number(id)?;
                self.change_through(flag("endpoints")?.to_owned(), Change::Drain(id))?;
                self.run_until(DRAIN_PATIENCE, |it| {
                    it.store_state(id) == Some(NodeState::Removed)
                });
            }
            ["strata", "operator", "resume"] => {
                self.change_through(flag("endpoints")?.to_owned(), Change::Paused(false))?;
            }
            _ => return Err("the simulator does not know it".to_owned()),
        }
        Ok(())
    }

    /// Makes a change through the scheduler's leader.
    pub(super) fn request_change(&mut self, change: Change) -> Result<(), String> {
        self.await_step("an election", |cluster| cluster.leader_of(1).is_some())?;
        self.change_through(self.address(self.leader_of(1).expect("a leader")), change)
    }

    fn change_through(&mut self, endpoint: String, change: Change) -> Result<(), String> {
        let port = self.executor.port(Process::Operator);
        let call = Call::ChangeCluster(ChangeClusterRequest {
            change: Some(change),
        });
        let attempts = async move {
            let callee = listener(&port, endpoint)
                .await
                .ok_or("no node is at the endpoint")?;
            let mut error = String::new();
            for _ in 0..ATTEMPTS_MAX {
                match send_call(&port, callee, (call.clone(), Origin::Direct), ATTEMPT_TIME).await {
                    Ok(_) => return Ok(()),
                    Err(CallError::Invalid(reason) | CallError::NotFound(reason)) => {
                        return Err(reason);
                    }
                    Err(other) => error = other.to_string(),
                }
                port.sleep(RETRY_PAUSE).await;
            }
            Err(error)
        };
        let result = self.run_task_until(self.now() + STEP_MAX, attempts);
        result.unwrap_or(Err("it does not finish".to_owned()))
    }

    /// Joins a new store, and waits until it serves. Returns its ID.
    pub(super) fn join_at(
        &mut self,
        address: Option<String>,
        others: Option<Vec<String>>,
    ) -> Result<u64, String> {
        let intact = self.members().into_iter().filter(|id| self.is_intact(*id));
        let others = others.unwrap_or_else(|| intact.map(|id| self.address(id)).collect());
        let id = self.join_store_through(Some(others));
        if let Some(address) = address {
            self.set_address(id, address);
        }
        self.await_step("a join", |cluster| {
            cluster.store_state(id) == Some(NodeState::Serving)
        })?;
        Ok(id)
    }

    /// Starts a stopped node of a new cluster on an empty directory, with this `--cluster-token`.
    pub(super) fn bootstrap_again(&mut self, id: u64, token: &str) {
        let (options, engines) = (&self.options, MemEngine::new_pair());
        let stores = Vec::from_iter(1..=options.stores);
        let spec = ClusterSpec::new(&stores, token, options.regions, options.replicas)
            .expect("valid flags");
        let incarnation = id + (self.store(id).generation << 16);
        write_bootstrap(&engines, &spec.ident(id, incarnation), &self.layout)
            .expect("new engines work");
        mark_new_cluster(&engines).expect("new engines work");
        self.store_mut(id).engines = engines;
        self.checker.forget(id);
        match token {
            TOKEN => self.world.tokens.remove(&id),
            _ => self.world.tokens.insert(id, token.to_owned()),
        };
        self.start_node_of(id);
    }

    /// Starts a stopped node, which rebuilds its data if that turns out to be necessary.
    pub(super) fn start_node_of(&mut self, id: u64) {
        self.start_store(id);
        self.rebuild_when_damaged(id);
    }

    fn stop_node(&mut self, id: u64) {
        if self.store(id).is_up() {
            self.crash_store(id, Crash::Kill);
        }
    }

    fn restart_node(&mut self, id: u64) {
        // A node whose join was interrupted has no store yet. The simulator already repeats its join.
        if !self.stores.contains_key(&id) {
            return;
        }
        self.stop_node(id);
        // A node that was started with `--join` and `--id` exits at once if its disk is not mounted. Its
        // operator reads that, and mounts the disk.
        if id > self.options.stores {
            self.return_directory(id);
        }
        self.start_node_of(id);
    }

    /// Starts a stopped member. Returns the kind of remedy that this amounts to.
    pub(super) fn start_any_node(&mut self) -> RemedyKind {
        let mut stopped = self.members().into_iter();
        let found = stopped.find(|id| !self.is_running(*id) && !self.world.lost.contains(id));
        found.map_or(RemedyKind::Salvage, |id| {
            self.restart_node(id);
            RemedyKind::Start
        })
    }

    /// Repairs the links of `store`. A remedy for cut links names no store, and then all links are
    /// repaired.
    fn repair_links(&mut self, store: Option<u64>) {
        let is_repaired = |one: u64, other: u64| store.is_none_or(|id| id == one || id == other);
        let ids = self.store_ids();
        for &one in &ids {
            for &other in &ids {
                if self.is_bad_link(one, other) {
                    self.world.bad_link_at.insert((one, other), self.now());
                }
            }
        }
        for &one in &ids {
            for &other in ids.iter().filter(|other| is_repaired(one, **other)) {
                self.network.heal_link(one, other);
            }
        }
        self.world.slow_links.retain(|id| !is_repaired(*id, *id));
        let slow = &self.world.slow_links;
        self.network
            .wires
            .retain(|(one, other), _| slow.contains(one) || slow.contains(other));
    }
}
