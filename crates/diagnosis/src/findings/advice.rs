//! Chooses the remedy for a node that is missing, and builds its commands.
//!
//! The same symptom needs different remedies. A lost node is normally replaced. But if the cluster has a
//! spare store, a drain suffices. And if the node is needed for a majority, neither can work, and only its
//! data directory helps. Each remedy is therefore chosen with the whole cluster in view.

use std::collections::BTreeSet;

use strata_control::Condition;
use strata_control::membership::Cause;
use strata_planted_faults::planted;
use strata_scheduler::blocks_replacement;

use super::{Finding, Kind, NodeView, Remedy, RemedyKind, finding};
use crate::evidence::Standing;
use crate::flags::{self, quote, shown};

/// Maximum number of addresses in the `--join` flag of a command that a remedy prints.
const JOINED_THROUGH_MAX: usize = 3;

/// Chooses remedies, from what this node knows about the whole cluster.
pub(super) struct Advisor<'a> {
    pub nodes: &'a [NodeView],
    pub standing: &'a Standing,
    /// The nodes that are down, and without which some region has no majority.
    pub needed: BTreeSet<u64>,
}

impl Advisor<'_> {
    /// Iterates over the nodes other than `store_id` that run and stay in the cluster.
    fn staying(&self, store_id: u64) -> impl Iterator<Item = &NodeView> {
        self.nodes.iter().filter(move |node| {
            node.store_id != store_id
                && !node.verdict.condition().is_down()
                && !self.standing.draining.contains(&node.store_id)
        })
    }

    /// Returns how many stores must join before each region can do without `store_id`.
    fn lacking(&self, store_id: u64) -> usize {
        let is_usable = |node: &&NodeView| {
            !node.has(Condition::DiskFull) && !self.standing.lost.contains(&node.store_id)
        };
        let spare = self.staying(store_id).filter(is_usable).count();
        self.standing.replicas.saturating_sub(spare)
    }

    /// Returns the text of a `strata` command for the operator to run. It names a node in
    /// `--endpoints`, because the default endpoints may lead to another cluster. If possible, that
    /// is not the node of the store `without`.
    pub fn command(&self, words: &str, without: u64) -> String {
        let own = self
            .nodes
            .iter()
            .find(|node| node.store_id == self.standing.own_id);
        let node = own.filter(|node| node.store_id != without);
        let node = node.or(self.staying(without).next()).or(own);
        let endpoint = node.map_or("", |node| &node.address);
        format!("strata {words} --endpoints={}", quote(endpoint))
    }

    /// Returns the commands that join a new store, on the machine of `reused` or on a new one.
    pub fn join(&self, reused: Option<&NodeView>) -> Vec<String> {
        let others = || self.staying(reused.map_or(0, |node| node.store_id));
        let addresses = others().take(JOINED_THROUGH_MAX).map(|node| &*node.address);
        let mut all = others().chain(reused).map(|node| &node.flags);
        let token = all.find(|flags| flags.contains_key("cluster-token"));
        let join = format!(
            "strata node --join={}{}",
            quote(&Vec::from_iter(addresses).join(",")),
            token.map_or(String::new(), |flags| shown(flags, &["cluster-token"]))
        );
        match reused.and_then(|node| Some((flags::discard(&node.flags)?, &node.flags))) {
            Some((discard, flags)) => vec![discard, join + &shown(flags, &flags::MACHINE)],
            None => {
                let mut join = join + r#" --addr="$NEW_ADDR" --data-dir="$NEW_DIR""#;
                if let Some(NodeView { flags, .. }) = others().find(|node| !node.flags.is_empty()) {
                    join += &shown(flags, &["config", "ca-path", "cert-path", "key-path"]);
                    if flags.contains_key("labels") {
                        join += r#" --labels="$NEW_LABELS""#;
                    }
                }
                vec![join]
            }
        }
    }

    /// Returns whether a region of `node` has so many damaged replicas that none can be replaced, and no
    /// intact store to which one can move.
    pub fn needs_spare(&self, node: &NodeView) -> bool {
        let is_damaged = |it: &NodeView| it.has(Condition::Damaged) || it.has(Condition::Reverted);
        node.groups.iter().any(|group| {
            let is_voter = |it: &&NodeView| group.voters.contains(&it.store_id);
            blocks_replacement(self.nodes.iter().filter(is_voter).map(is_damaged))
                && self.staying(0).all(|it| is_voter(&it) || is_damaged(it))
        })
    }

    /// If a store is too full to send a snapshot, returns the remedy of freeing space on it. Adding
    /// a node would not help, because the new node could not get that snapshot either.
    fn make_room(&self) -> Option<Remedy> {
        let mut summaries = self.nodes.iter().flat_map(|node| &node.summary);
        let short = summaries.find_map(|summary| summary.scheduling.as_ref()?.snapshot_shortage)?;
        Some(Remedy::free_space(short.store_id, short.needed_bytes))
    }

    /// Returns the remedy that lets the scheduler finish its repairs and drains: to resume
    /// scheduling, free up space, add a node, or merely wait.
    pub fn let_moves_proceed(&self) -> Remedy {
        if self.standing.is_paused {
            Remedy::new(RemedyKind::Resume, None).by([self.command("operator resume", 0)])
        } else if let Some(remedy) = self.make_room() {
            remedy
        } else if self.lacking(0) > 0 {
            Remedy::new(RemedyKind::AddNode, None).by(self.join(None))
        } else {
            Remedy::new(RemedyKind::Wait, None)
        }
    }

    /// Returns the operator's next step towards removing store `id` from the cluster, such as
    /// adding a node or draining the store. If the store's node runs on an empty directory, pass
    /// that node as `reused`, and the new store is started on its machine.
    pub fn retire(&self, id: u64, reused: Option<&NodeView>) -> Remedy {
        let drain = self.command(&format!("store drain {id}"), id);
        let replace = Remedy::new(RemedyKind::Replace, Some(id));
        match (self.lacking(id), reused) {
            // `strata store drain` blocks until the drain has finished. That cannot happen while
            // scheduling is paused or a store is too full to send a snapshot, so advise fixing that
            // first.
            _ if self.standing.is_paused || self.make_room().is_some() => self.let_moves_proceed(),
            (2.., Some(_)) => replace.by(self.join(reused)),
            (1, _) | (0, Some(_)) => replace.by(self.join(reused).into_iter().chain([drain])),
            (0, None) if !self.standing.draining.contains(&id) => {
                Remedy::new(RemedyKind::Drain, Some(id)).by([drain])
            }
            _ => self.let_moves_proceed(),
        }
    }

    /// Returns the finding for a node that no other node hears. `cause` is the verdict's reason.
    pub fn silent(&self, node: &NodeView, cause: String) -> Finding {
        let id = node.store_id;
        let refusal = node.verdict.link.cause();
        let successor = self.staying(id).find(|other| other.address == node.address);
        let is_replaced = successor.is_some();
        // A refusal says that some store has lost its data directory, but it can name the wrong
        // one. An emptied node may have recorded another emptied node as a member, and then refuses
        // the real member. So `node` also counts as emptied if the refusal names another store, but
        // `node` itself reports that it is not serving.
        let is_emptied = match refusal {
            Some(Cause::Emptied(store)) => store == id || node.is_unready(),
            _ => false,
        };
        let kind = match refusal {
            None | Some(Cause::OtherStore(_) | Cause::OtherFlags(_) | Cause::Unconfirmed(_)) => {
                Kind::NodeSilent
            }
            Some(_) => Kind::NodeRefused,
        };
        let cause = match successor {
            Some(NodeView {
                store_id, address, ..
            }) => {
                format!(
                    "store {id} is not running, and store {store_id} has taken its address {address}"
                )
            }
            None if is_emptied => lost_directory(node),
            None => cause,
        };
        let found = finding(kind, Some(id), cause);
        let is_needed = self.needed.contains(&id);
        if is_needed && (is_emptied || is_replaced) {
            let help = format!(
                "the cluster needs the data of store {id}: start a node on its original directory"
            );
            return found.advise(Remedy::new(RemedyKind::RestoreDirectory, Some(id)), help);
        }
        if is_emptied {
            return self.emptied(node, found);
        }
        if kind == Kind::NodeRefused {
            return mismatched(found, refusal);
        }
        // A node that was cut off while this store joined has never heard of it, and refuses it.
        // Neither node is misconfigured. The refusal ends once that node reaches an older member.
        if matches!(refusal, Some(Cause::Unconfirmed(_))) {
            let help = format!(
                "check the network between node {id} and the other nodes; if it works, follow the advice in the refusal"
            );
            return found.advise(Remedy::new(RemedyKind::RepairNetwork, Some(id)), help);
        }
        let (start, retire) = (start(node), self.retire(id, None));
        let is_draining = self.standing.draining.contains(&id);
        // A node cannot open this store's directory with other flags, so it runs on another one. A
        // start would find the address taken. That node may serve another cluster's clients, so only
        // the operator can decide to stop it.
        if matches!(refusal, Some(Cause::OtherFlags(_)))
            && (is_needed || !is_draining)
            && !planted!(ForeignNodeStarted)
        {
            let mut help = format!(
                "stop that node unless another cluster needs it, and run node {id} on its original \
                 directory with this cluster's flags, at another address if necessary"
            );
            let mut remedy = Remedy::new(RemedyKind::RestoreDirectory, Some(id)).by(start.commands);
            if !is_needed {
                help += &format!("; only if that directory is lost, {}", next_step(&retire));
                remedy = remedy.or(retire);
            }
            found.advise(remedy, help)
        } else if is_needed {
            found.advise(
                start,
                "start the node, or check its log and network".to_owned(),
            )
        } else if is_draining {
            let help = format!("do not start store {id}; {}", next_step(&retire));
            found.advise(retire, help)
        } else if is_replaced {
            let help = format!(
                "{}; or, if store {id} still has its directory, start it at another address",
                next_step(&retire)
            );
            found.advise(retire, help)
        } else {
            let help = format!(
                "start the node, or check its log and network; only if it is permanently lost, {}",
                next_step(&retire)
            );
            found.advise(start.or(retire), help)
        }
    }

    /// Adds the advice for a node that runs on an empty directory.
    pub fn emptied(&self, node: &NodeView, found: Finding) -> Finding {
        let id = node.store_id;
        let retire = self.retire(id, Some(node));
        let help = format!(
            "leave the other nodes running; if the disk of node {id} is only not mounted, mount it and \
             restart the node; otherwise {}",
            next_step(&retire)
        );
        found.advise(retire, help)
    }

    /// Adds the remedies to the finding that a majority is missing. The return of any of the
    /// missing nodes may end the outage, so the remedy for each is listed before the last resort, a
    /// salvage. Those remedies are taken from the nodes' own findings in `found`.
    pub fn end_outage(&self, outage: &mut Finding, found: &[Finding]) {
        let remedy_of = |node: &NodeView| {
            let is_cause =
                |one: &&Finding| one.store_id == Some(node.store_id) && !one.kind.is_tolerable();
            let own = found.iter().find(is_cause);
            own.map_or(start(node), |one| Remedy {
                otherwise: Vec::new(),
                ..one.remedy.clone()
            })
        };
        let needed = self
            .nodes
            .iter()
            .filter(|node| self.needed.contains(&node.store_id));
        let mut choices = Vec::from_iter(needed.map(remedy_of));
        // A stopped node is the most likely cause, and starting it can do no harm.
        choices.sort_by_key(|remedy| remedy.kind != RemedyKind::Start);
        choices.push(Remedy::new(RemedyKind::Salvage, None));
        if planted!(SalvageAdvisedFirst) {
            choices.reverse();
        }
        if outage.kind == Kind::NoMajority {
            outage.remedy = choices.remove(0);
            if outage.remedy.kind != RemedyKind::Start && outage.help == outage.kind.words().1 {
                outage.help =
                    "follow the advice for each missing node; only if their data is permanently \
                    lost, see `strata backup salvage --help`"
                        .to_owned();
            }
        }
        outage.remedy.otherwise = choices;
    }
}

pub(super) fn lost_directory(
    NodeView {
        store_id, address, ..
    }: &NodeView,
) -> String {
    format!("node {store_id} at {address} is running, but has lost its data directory")
}

pub(super) fn start(node: &NodeView) -> Remedy {
    Remedy::new(RemedyKind::Start, Some(node.store_id)).by(flags::start(&node.flags))
}

/// Adds the advice for a node that is refused because it is configured differently from the others.
/// If the refusal shows that its election timeout or its version differs, the advice names that.
pub(super) fn mismatched(found: Finding, refusal: Option<Cause>) -> Finding {
    let change = match refusal {
        Some(Cause::OtherTimeout(_)) => "raft.tick-interval and raft.election-ticks",
        Some(Cause::Outdated(_)) => "version",
        _ => {
            let help = "leave the other nodes running, and correct what the refusal names; see 'A node starts \
                but does not join' in the manual";
            return Finding {
                help: help.to_owned(),
                ..found
            };
        }
    };
    let remedy = Remedy::new(RemedyKind::Correct, found.store_id);
    let id = found.store_id.unwrap_or_default();
    found.advise(
        remedy,
        format!("restart node {id} with the {change} of the other nodes"),
    )
}

/// Describes a remedy that frees up space or moves replicas.
pub(super) fn next_step(remedy: &Remedy) -> String {
    let id = remedy.store_id.unwrap_or_default();
    match remedy.kind {
        RemedyKind::Replace => {
            format!("add a new node and run `strata store drain {id}`")
        }
        RemedyKind::Drain => format!("run `strata store drain {id}`"),
        RemedyKind::AddNode => "add a node with `strata node --join`".to_owned(),
        RemedyKind::FreeSpace => {
            let mib = remedy.bytes.unwrap_or_default() >> 20;
            format!("free up {mib} MiB on node {id}")
        }
        RemedyKind::Resume => "run `strata operator resume`".to_owned(),
        _ => "wait for the moves that `strata operator list` shows".to_owned(),
    }
}
