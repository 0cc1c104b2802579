//! Compares what `strata why` and `strata status` say with the simulated world.

use std::time::Duration;

use strata_control::{Call, Origin, Reply};
use strata_diagnosis::findings::{Finding, Kind, Remedy, RemedyKind};
use strata_diagnosis::observer::SHARE_INTERVAL;
use strata_diagnosis::survey::Diagnosis;
use strata_proto::metapb::{NodeState, Peer, PeerRole, Region};
use strata_proto::stratapb::StatusRequest;
use strata_raftstore::SYSTEM_REGION_ID;

use super::{EXPLANATION_TIME, summary};
use crate::cluster::Cluster;
use crate::control::send_call;
use crate::tasks::Process;
use crate::tasks::rpc::Callee;

/// How long the checker still accepts a finding about a bad link or a clone after its cause has
/// ended. Nodes keep reporting those for a minute.
const AFTERMATH: Duration = Duration::from_secs(90);
/// A disk counts as slow if an operation takes at least `SLOW`, and as hanging if it takes at least
/// `HANGS`.
const SLOW: Duration = Duration::from_millis(100);
const HANGS: Duration = Duration::from_secs(3);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIME: Duration = Duration::from_secs(2);
/// The number of attempts to show that every region takes writes. One may fail even in a healthy
/// cluster, if a leader is just being moved.
const PROBES_MAX: usize = 3;

impl Cluster {
    pub(super) fn is_running(&self, id: u64) -> bool {
        // The scheduler lists a joining store before the simulator has created it.
        let store = self.stores.get(&id);
        store.is_some_and(|store| store.is_up() && store.paused_until <= self.now())
    }

    /// Returns whether a store runs with another token or election timeout than it should.
    fn is_misconfigured(&self, id: u64) -> bool {
        let token = self.world.tokens.get(&id);
        // A token other than the simulator's usual one is not always wrong. If the advice has made
        // all nodes adopt the same one, it is now the cluster's token.
        token.is_some()
            && self
                .stores
                .keys()
                .any(|other| self.world.tokens.get(other) != token)
            || self.store(id).options.election_ticks != self.options.store.election_ticks
    }

    /// Returns whether the other nodes can see that a node runs with the token of another cluster.
    fn is_seen_as_foreign(&self, id: u64) -> bool {
        self.world.tokens.contains_key(&id)
            && self.is_running(id)
            && self.is_misconfigured(id)
            && !self.network.has_cuts()
    }

    /// Returns whether a store runs on its own data, with the right flags.
    pub(super) fn is_intact(&self, id: u64) -> bool {
        self.is_running(id) && !self.store(id).is_wiped() && !self.is_misconfigured(id)
    }

    /// Returns whether two running stores can exchange Raft messages.
    fn are_linked(&self, one: u64, other: u64) -> bool {
        let ticks = |id| self.store(id).options.election_ticks;
        let takes_part = |id| self.is_running(id) && !self.store(id).is_wiped();
        takes_part(one)
            && takes_part(other)
            && ticks(one) == ticks(other)
            && !self.is_cut(one, other)
    }

    fn is_cut(&self, one: u64, other: u64) -> bool {
        self.network.is_cut(one, other) || self.network.is_cut(other, one)
    }

    pub(super) fn is_bad_link(&self, one: u64, other: u64) -> bool {
        let slow = &self.world.slow_links;
        one != other && (self.is_cut(one, other) || slow.contains(&one) || slow.contains(&other))
    }

    /// Returns whether a link is slow or cut, or was so recently.
    fn was_bad_link(&self, one: u64, other: u64) -> bool {
        let at = self.world.bad_link_at.get(&(one, other));
        self.is_bad_link(one, other) || self.is_recent(at.copied())
    }

    /// Returns the voters of each region, according to the running replica that has seen the most changes.
    fn voters(&self) -> Vec<Vec<u64>> {
        let voters = |region: &Region| {
            let stores = self.stores.values().filter(|store| !store.is_wiped());
            let copies = stores.filter_map(|store| Some(store.entry(region.id)?.region.clone()));
            let newest = copies.max_by_key(|copy| copy.region_epoch.map(|epoch| epoch.conf_ver));
            let peers = newest.as_deref().unwrap_or(region).peers.iter();
            Vec::from_iter(
                peers
                    .filter(|peer| peer.role() != PeerRole::Learner)
                    .map(|peer| peer.store_id),
            )
        };
        self.regions.iter().map(voters).collect()
    }

    /// Returns whether each region has a voter that reaches a majority.
    fn has_majorities(&self) -> bool {
        self.voters().iter().all(|voters| {
            let reached = |id: &u64| {
                voters
                    .iter()
                    .filter(|other| self.are_linked(*id, **other))
                    .count()
            };
            voters.iter().any(|id| reached(id) * 2 > voters.len())
        })
    }

    /// Returns whether some region has permanently lost half of its voters, or more.
    pub(super) fn has_lost_majority(&self) -> bool {
        self.voters().iter().any(|voters| {
            let lost = voters.iter().filter(|id| self.world.lost.contains(id));
            lost.count() * 2 >= voters.len()
        })
    }

    fn takes_writes(&mut self) -> Result<(), String> {
        let scheduler = self
            .leader_of(SYSTEM_REGION_ID)
            .ok_or("region 1 has no leader")?;
        self.probe(&[scheduler])
    }

    /// Lets [`EXPLANATION_TIME`] pass, and notes when a region last had no leader.
    pub(super) fn await_explanation(&mut self) {
        let end = self.now() + EXPLANATION_TIME;
        while self.now() < end {
            self.run_for(SAMPLE_INTERVAL);
            let is_led = |region: &Region| self.leader_of(region.id).is_some();
            if !self.regions.iter().all(is_led) {
                self.world.leaderless_at = Some(self.now());
            }
        }
    }

    /// Returns whether a region had no leader when the nodes last shared their summaries. If a voter's
    /// disk is slow, elections can fail for long, and then succeed just before the check.
    fn lacked_leader_lately(&self) -> bool {
        let at = self.world.leaderless_at;
        at.is_some_and(|at| self.now() <= at + SHARE_INTERVAL + SAMPLE_INTERVAL)
    }

    fn is_recent(&self, at: Option<Duration>) -> bool {
        at.is_some_and(|at| self.now() < at + AFTERMATH)
    }

    fn slowest_disk_operation(&self, id: u64) -> Duration {
        self.store(id).disk.sync.0.max(self.store(id).disk.read.0)
    }

    /// Returns whether a finding is true now, or was so recently if it is of a kind that lingers.
    fn is_true(&mut self, finding: &Finding) -> bool {
        let (id, members) = (finding.store_id.unwrap_or_default(), self.members());
        let is_formed = self.stores.values().any(|store| store.was_admitted);
        let has_cut = |cluster: &Cluster| {
            cluster
                .stores
                .keys()
                .any(|other| cluster.is_cut(id, *other))
        };
        match finding.kind {
            Kind::NotBootstrapped => !is_formed || finding.cause.contains("is cut off from it"),
            // Two nodes with the same wrong setting can reach each other, so `has_majorities` may
            // count them as a majority. But the other nodes refuse them, and rightly report that a
            // majority is missing.
            Kind::NoMajority => {
                let refused = members.iter().filter(|id| self.is_misconfigured(**id));
                is_formed && (!self.has_majorities() || refused.count() > 1)
            }
            Kind::NoLeader => {
                let is_led =
                    |region: &u64| self.leader_of(*region).is_some_and(|id| self.is_intact(id));
                (self.has_majorities() || !finding.cause.contains("majority is available"))
                    && is_formed
                    && (!finding.regions.iter().all(is_led)
                        || self.lacked_leader_lately()
                        || self.takes_writes().is_err())
            }
            // The probes do not reach every region, so this also looks at the node's replicas.
            Kind::RegionBlocked => {
                let mut replicas = self
                    .regions
                    .iter()
                    .filter_map(|it| self.store(id).entry(it.id));
                let is_slow = |peer: &Peer| {
                    self.stores.contains_key(&peer.store_id)
                        && self.slowest_disk_operation(peer.store_id) >= SLOW
                };
                let waits_for_disk = replicas.any(|replica| {
                    let numbers = replica.view.numbers();
                    numbers.applied < numbers.last && replica.region.peers.iter().any(is_slow)
                });
                self.slowest_disk_operation(id) >= HANGS
                    || waits_for_disk
                    || self.lacked_leader_lately()
                    || self.takes_writes().is_err()
            }
            Kind::DiskHangs | Kind::NodeStuck => self.slowest_disk_operation(id) >= HANGS,
            Kind::DiskSlow => self.slowest_disk_operation(id) >= SLOW,
            Kind::DiskFull => {
                self.store(id).sensors.lock().free_bytes < self.options.reserve_bytes / 4 * 5
            }
            Kind::DataDamaged => self.store(id).is_reverted,
            Kind::CutOff => {
                let reached = members.iter().filter(|other| self.are_linked(id, **other));
                reached.count() * 2 <= members.len()
            }
            // A node that runs with another `--cluster-token` belongs to another cluster. It is
            // therefore true that the member's store is silent, although a process runs at its
            // address.
            Kind::NodeSilent => {
                !self.is_running(id)
                    || has_cut(self)
                    || is_formed && self.world.tokens.contains_key(&id)
            }
            // The node that is reported as refused must normally be the faulty one. But if at least
            // half of the nodes that it reaches are misconfigured, the cluster cannot tell who is
            // right, and may name a correct node.
            Kind::NodeRefused => {
                let running = members
                    .iter()
                    .filter(|other| self.is_running(**other) && !self.store(**other).is_wiped());
                let reached = running.filter(|other| !self.is_cut(id, **other));
                let wrong = reached
                    .clone()
                    .filter(|other| self.is_misconfigured(**other))
                    .count();
                self.is_running(id)
                    && (!self.is_intact(id) || wrong > 0 && wrong * 2 >= reached.count())
            }
            Kind::NodeRemoved => self.is_running(id) && !members.contains(&id),
            // A node that is cut off refuses the stores that join meanwhile, which cuts those links too.
            Kind::LinkCut => {
                let (links, rejected) = (named_links(&finding.cause), &self.world.rejected);
                let is_down = |&(one, other): &(u64, u64)| {
                    self.is_cut(one, other)
                        || rejected.contains(&(one, other))
                        || rejected.contains(&(other, one))
                };
                self.network.has_cuts() && !links.is_empty() && links.iter().all(is_down)
            }
            Kind::LinkSlow if finding.store_id.is_none() => {
                let links = named_links(&finding.cause);
                !links.is_empty()
                    && links
                        .iter()
                        .all(|&(one, other)| self.was_bad_link(one, other))
            }
            // One bad link does not show which of its ends is at fault, unless the node has no other.
            Kind::LinkSlow => {
                let ids = self.store_ids();
                let bad = ids.iter().filter(|other| self.was_bad_link(id, **other));
                let linked = members
                    .iter()
                    .filter(|other| **other != id && self.is_running(**other));
                bad.count() >= linked.count().clamp(1, 2)
            }
            // This finding can also be right without a clone. A node that is cut off cannot ask any
            // member about a store that has just joined, and refuses it as a possible node of a
            // copy.
            Kind::CopyRefused => {
                self.is_recent(self.world.clone_at)
                    || finding.cause.contains("no member confirms")
                        && (self.network.has_cuts()
                            || self.is_recent(self.world.bad_link_at.values().max().copied()))
            }
            // A node judges its clock by those of the nodes that it reaches. If at least half of
            // these clocks are wrong, as with one of two, a correct clock may be reported as the
            // one that is off.
            Kind::ClockOff => {
                let is_wrong = |other: &u64| self.world.wrong_clocks.contains(other);
                let counts = |other: u64| {
                    self.are_linked(id, other) && self.slowest_disk_operation(other) < HANGS
                };
                let reached = members.iter().filter(|other| counts(**other));
                is_wrong(&id)
                    || reached.clone().filter(|other| is_wrong(other)).count() * 2
                        >= reached.count()
            }
            // A new cluster serves only once all its nodes are admitted.
            Kind::NodeUnready => {
                let is_new =
                    |other: &u64| self.stores.get(other).is_some_and(|it| !it.was_admitted);
                self.is_running(id)
                    && (!self.is_intact(id)
                        || self.store(id).is_reverted
                        || is_new(&id)
                        || (1..=self.options.stores).any(|other| is_new(&other)))
            }
            Kind::ReplicaLags => {
                self.slowest_disk_operation(id) >= SLOW || self.why_unconverged().is_some()
            }
            Kind::ReplicasMissing | Kind::MovesStuck => {
                let stays = |id: &u64| {
                    self.is_intact(*id)
                        && self.slowest_disk_operation(*id) < HANGS
                        && self.store_state(*id) == Some(NodeState::Serving)
                };
                let is_full = |id: &u64| {
                    self.store(*id).sensors.lock().free_bytes < self.options.reserve_bytes
                };
                let is_short = |voters: &Vec<u64>| {
                    voters.len() < self.options.replicas as usize
                        || !voters.iter().all(|id| stays(id) && !is_full(id))
                };
                self.voters().iter().any(is_short)
            }
            Kind::TimestampsAhead => {
                let leader = self.scheduler_leader();
                leader
                    .is_some_and(|(leader, _)| leader.timestamps_ahead() > Duration::from_secs(60))
            }
            _ => false,
        }
    }

    /// Returns the harm that a remedy would do, if any.
    fn harm(&self, remedy: &Remedy) -> Option<&'static str> {
        let is_sound = |id: u64| {
            self.members().contains(&id)
                && self.is_intact(id)
                && self.slowest_disk_operation(id) < HANGS
        };
        let is_formed = self.stores.values().any(|store| store.was_admitted);
        // If most nodes have got the same wrong setting, they are the working majority, and the store
        // that still has the right setting is the one to change.
        let is_with_most = |id: u64| {
            let members = self.members();
            let linked = members.iter().filter(|other| self.are_linked(id, **other));
            linked.count() * 2 > members.len()
        };
        match (&remedy.kind, remedy.store_id) {
            (RemedyKind::Salvage, _) if !self.has_lost_majority() => Some("no majority is lost"),
            (
                RemedyKind::Start
                | RemedyKind::Restart
                | RemedyKind::Stop
                | RemedyKind::RestoreDirectory,
                Some(id),
            ) if is_sound(id) => Some("that member works"),
            (RemedyKind::Correct, Some(id))
                if is_formed && is_sound(id) && self.has_majorities() && is_with_most(id) =>
            {
                Some("that member is part of a working majority")
            }
            (RemedyKind::Replace | RemedyKind::Drain, Some(id))
                if is_sound(id) && !self.world.fixed_disks.contains(&id) =>
            {
                Some("that member works")
            }
            (RemedyKind::Replace | RemedyKind::Drain, _)
                if !self.has_majorities() && !self.network.has_cuts() =>
            {
                Some("a region has no majority")
            }
            _ => None,
        }
    }

    /// Checks each finding of one output, and the remedy that the operator would choose for it.
    pub(super) fn check_output(
        &mut self,
        output: &Diagnosis,
        found: &[Finding],
    ) -> Result<(), String> {
        for finding in found {
            if !self.is_true(finding) {
                return Err(format!("{} is not true", summary(finding)));
            }
            // The operator skips the start of a lost store, so this looks at every choice.
            let mut starts = (finding.remedy.choices()).filter(|it| it.kind == RemedyKind::Start);
            if starts.any(|it| it.store_id.is_some_and(|id| self.is_seen_as_foreign(id))) {
                return Err(format!(
                    "{} advises starting a node that runs",
                    summary(finding)
                ));
            }
            if let Ok(remedy) = self.possible_remedy(finding)
                && let Some(harm) = self.harm(&remedy)
            {
                let Remedy { kind, store_id, .. } = remedy;
                return Err(format!(
                    "{} advises {kind:?} {store_id:?}, but {harm}",
                    summary(finding)
                ));
            }
        }
        let (page, members) = (&output.page, self.members().len());
        if page.healthy && found.is_empty() && (page.nodes, page.answering) != (members, members) {
            return Err(format!(
                "{} of {} nodes respond, but there are {members}",
                page.answering, page.nodes
            ));
        }
        Ok(())
    }

    /// Checks that the scheduler lists no store as empty while a region has a voter there.
    pub(super) fn check_status(&mut self) -> Result<(), String> {
        let Some(leader) = self.leader_of(SYSTEM_REGION_ID) else {
            return Ok(());
        };
        let (before, port) = (self.voters(), self.executor.port(Process::Operator));
        let call = (Call::Status(StatusRequest {}), Origin::Direct);
        let sent = async move { send_call(&port, Callee::Store(leader), call, CALL_TIME).await };
        let Some(Ok(Reply::Status(status))) = self.run_task_until(self.now() + CALL_TIME, sent)
        else {
            return Ok(());
        };
        for status in status.stores {
            let id = status.store.unwrap_or_default().id;
            let held = before[1..]
                .iter()
                .filter(|voters| voters.contains(&id))
                .count();
            let shown = status.stats.map_or(0, |stats| stats.region_count);
            if held > 1 && shown == 0 && !self.is_running(id) {
                return Err(format!(
                    "store {id} is listed with no regions, but is in {held}"
                ));
            }
        }
        Ok(())
    }

    /// Checks a cluster for which no problem is reported.
    pub(super) fn check_healthy(&mut self) -> Result<(), String> {
        let problem = |what: String| format!("no problem is reported, but {what}");
        if let Some(id) = self.members().into_iter().find(|id| !self.is_intact(*id)) {
            return Err(problem(format!("store {id} does not work")));
        }
        let mut result = self.takes_writes();
        for _ in 1..PROBES_MAX {
            result = result.or_else(|_| self.takes_writes());
        }
        result.map_err(problem)
    }
}

/// Returns the links that a finding names, as "node 1 at A and node 2 at B" or "nodes 1 and 2".
fn named_links(cause: &str) -> Vec<(u64, u64)> {
    let words = Vec::from_iter(cause.split(' '));
    let named =
        (words.array_windows()).filter(|[before, _]| ["node", "nodes", "and"].contains(before));
    let ids = Vec::from_iter(named.filter_map(|[_, id]| id.parse().ok()));
    Vec::from_iter(ids.as_chunks().0.iter().map(|&[one, other]| (one, other)))
}
