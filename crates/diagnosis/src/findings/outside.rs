//! The findings of a node that is not part of a working cluster.
//!
//! Such a node reaches no leader, and the others refuse it. The usual rules would make it report an election
//! or a lost majority, and blame healthy nodes. It therefore first checks whether it is itself the one that
//! is wrong, or whether its cluster has never worked at all.

use std::cmp::Reverse;

use strata_control::membership::Cause;
use strata_control::{Condition, Link};

use super::advice::{Advisor, lost_directory, mismatched, start};
use super::{Finding, Kind, NodeView, Remedy, RemedyKind, finding};
use crate::flags::{self, BOOTSTRAP, Flags};

/// The advice for emptying a node's data directory. This node cannot be sure that the directory
/// holds no data, so it never advises deleting files by hand. `strata debug discard` is safe,
/// because it refuses the directory of a store that was ever admitted.
const DISCARD: &str = "run `strata debug discard` for its directory";

/// Returns the finding for a node that runs although its store was removed.
#[must_use]
pub fn removed(store_id: u64, address: &str) -> Finding {
    let cause = format!("node {store_id} at {address} was removed from the cluster");
    finding(Kind::NodeRemoved, Some(store_id), cause)
}

/// Returns all findings if the observer `own` is outside a working cluster, and `None` otherwise.
pub(super) fn findings(advisor: &Advisor, own: &NodeView) -> Option<Vec<Finding>> {
    let (id, standing) = (own.store_id, advisor.standing);
    let links = || advisor.nodes.iter().map(|node| &node.verdict.link);
    let is_told = |refusal| links().any(|link| link.cause() == Some(refusal));
    let accepting = links().filter(|link| **link == Link::Open).count();
    // A copy of the cluster may also say that this store was removed, so any member outweighs that.
    if standing.is_removed || accepting == 0 && is_told(Cause::Removed(id)) {
        return Some(vec![removed(id, &own.address)]);
    }
    if standing.is_unformed {
        let is_known = |node: &NodeView| {
            node.verdict.link.cause() == Some(Cause::Emptied(id)) && !node.is_unready()
        };
        if !advisor.nodes.iter().any(is_known) {
            return Some(bootstrap(advisor, own));
        }
        let found = finding(Kind::NodeRefused, Some(id), lost_directory(own));
        return Some(vec![advisor.emptied(own, found)]);
    }
    // Some refusals are mutual: two nodes with different election timeouts, for example, refuse
    // each other, and neither knows which is wrong. This node blames itself only if the nodes that
    // differ from it outnumber those that agree with it, counting itself.
    let is_mutual = |link: &&Link| match link.cause() {
        Some(Cause::Outdated(store) | Cause::Emptied(store) | Cause::Reverted(store)) => {
            store == id
        }
        Some(Cause::OtherTimeout(_) | Cause::Unconfirmed(_) | Cause::Other(_)) => true,
        _ => false,
    };
    let differences = Vec::from_iter(links().filter(is_mutual));
    let (reason, refusal) = differences
        .first()
        .map(|link| (link.error(), link.cause()))?;
    (differences.len() > accepting + 1 && !own.has(Condition::Reverted)).then(|| {
        let cause = format!(
            "node {id} at {} is running, but is refused ({reason})",
            own.address
        );
        vec![mismatched(
            finding(Kind::NodeRefused, Some(id), cause),
            refusal,
        )]
    })
}

/// Explains what a new cluster waits for. A bootstrap needs every initial node, so none can be drained.
fn bootstrap(advisor: &Advisor, own: &NodeView) -> Vec<Finding> {
    // Nodes with the same bootstrap flags have the same cluster ID, so the ID groups the nodes by
    // their flags. If a node was refused for other flags, and has sent no summary, its ID is
    // unknown.
    let cluster_of = |node: &NodeView| match (&node.refused, node.verdict.link.cause()) {
        (Some(summary), Some(_)) => Some(summary.cluster_id),
        (None, Some(Cause::OtherFlags(_))) => None,
        _ => Some(advisor.standing.cluster_id),
    };
    let is_running = |node: &&NodeView| {
        node.store_id == own.store_id || matches!(node.verdict.link, Link::Open | Link::Rejected(_))
    };
    let running = || advisor.nodes.iter().filter(is_running);
    // Choose the node whose bootstrap flags the others should adopt. Normally, the flags that most
    // nodes have are taken as right. A tie goes to the lowest store ID, so that two nodes do not
    // each tell the other to change.
    //
    // But a node whose cluster has already bootstrapped always wins, because it has data, and its
    // flags can no longer change. It can be outnumbered, for example if a user tries to grow a
    // cluster of one node by starting two more with a longer `--initial-cluster`.
    let alike = |node| running().filter(move |other| cluster_of(other) == cluster_of(node));
    let model =
        running().max_by_key(|node| (is_member(node), alike(node).count(), Reverse(node.store_id)));
    let model = model.unwrap_or(own);
    let mut found = Vec::new();
    for node in advisor.nodes {
        let (id, address) = (node.store_id, &node.address);
        let refused = |cause: &str| {
            finding(
                Kind::NodeRefused,
                Some(id),
                format!("the node at {address} {cause}"),
            )
        };
        // If this node's own `--initial-cluster` is the wrong one, nobody should start a node that only it lists.
        let is_wrongly_listed =
            id != own.store_id && model.refused.is_some() && !is_listed(model, node);
        found.push(match node.verdict.link.cause() {
            None if is_wrongly_listed => continue,
            _ if matches!(node.verdict.link, Link::Refused(_) | Link::Broken(_)) => {
                let cause = format!("node {id} at {address} is not responding ({})", node.verdict.link.error());
                let help = format!("start node {id}, or check its log and network; only if it is permanently lost and the cluster has never served, run `strata debug discard` for the other nodes, and start them with another --initial-cluster");
                finding(Kind::NodeSilent, Some(id), cause).advise(start(node), help)
            }
            _ if !is_running(&node) => continue,
            _ if cluster_of(node) != cluster_of(model) => other_flags(advisor, node, model),
            // Another store responds at this store's address. But a node that was started with a
            // duplicate `--id` may have been mistaken for this store, and its address recorded
            // instead. Report nothing if the address is not the one in `--initial-cluster`.
            Some(Cause::OtherStore(_)) if !is_listed(own, node) => continue,
            Some(Cause::OtherStore(other)) => {
                let found = refused(&format!("was started with --id {other}, but --initial-cluster lists it as {id}"));
                correct(found, node, model, format!("{DISCARD}, and start it with --id {id}"))
            }
            Some(Cause::Emptied(lost)) => {
                let cause = format!("two data directories have been used with --id {lost}, and the nodes accept only the first");
                let help = "start that node on its first directory; or, if the cluster has never served, run `strata debug discard` for every node, and only then start them again, each with its own --id";
                let remedy = Remedy::new(RemedyKind::RestoreDirectory, Some(lost));
                finding(Kind::NodeRefused, Some(lost), cause).advise(remedy, help.to_owned())
            }
            None | Some(Cause::OtherFlags(_)) => continue,
            refusal => mismatched(refused(&format!("is refused ({})", node.verdict.link.error())), refusal),
        });
    }
    if is_member(model) {
        return found;
    }
    // Advise starting a missing node before correcting any flags. Until all nodes run, it is not
    // certain which flags most of them have.
    let first = found.iter().min_by_key(|one| one.kind != Kind::NodeSilent);
    let head = match first {
        None => {
            let cause = "the cluster has not bootstrapped yet".to_owned();
            Finding {
                help: "wait a few seconds; if this persists, check the node logs".to_owned(),
                ..finding(Kind::NotBootstrapped, None, cause)
            }
        }
        Some(first) => {
            let id = first.store_id.unwrap_or_default();
            // A node that hears nobody cannot tell a new cluster from one that works without it.
            let cause = match running().count() {
                1 => format!(
                    "the cluster has not bootstrapped, or node {} is cut off from it and has a new data directory; it waits for node {id}",
                    own.store_id
                ),
                _ => format!(
                    "the cluster has not bootstrapped, because it needs all initial nodes, and waits for node {id}"
                ),
            };
            finding(Kind::NotBootstrapped, None, cause)
                .advise(first.remedy.clone(), first.help.clone())
        }
    };
    found.push(head);
    found
}

/// Returns whether `node` belongs to a cluster that has already bootstrapped, according to its
/// refusal of this node.
fn is_member(node: &NodeView) -> bool {
    node.verdict.link.cause() == Some(Cause::OtherFlags(true))
}

/// Returns whether the `--initial-cluster` of `own` gives `node` the address that it has now.
fn is_listed(own: &NodeView, node: &NodeView) -> bool {
    let entry = format!("{}={}", node.store_id, node.address);
    let list = own.flags.get("initial-cluster");
    list.is_some_and(|list| list.split(',').any(|it| it == entry))
}

/// Returns the finding for a node whose bootstrap flags differ from those of `model`.
fn other_flags(advisor: &Advisor, node: &NodeView, model: &NodeView) -> Finding {
    let (id, address) = (node.store_id, &node.address);
    let differs = |name: &&&str| node.flags.get(**name) != model.flags.get(**name);
    let names = Vec::from_iter(
        BOOTSTRAP
            .iter()
            .filter(differs)
            .map(|name| format!("--{name}")),
    );
    let names = match node.flags.is_empty() || model.flags.is_empty() || names.is_empty() {
        true => {
            "--cluster-token, --initial-cluster, --regions, --replicas or --insecure".to_owned()
        }
        false => names.join(" and "),
    };
    // The cause names the flags that differ, but not their values, which may include the cluster
    // token. `/readyz` shows this text to anyone.
    let cause = format!(
        "node {id} at {address} is refused, because it has another {names} than node {}",
        model.store_id
    );
    let found = finding(Kind::NodeRefused, Some(id), cause);
    // Both nodes are probably meant to be in one new cluster, so advise correcting the flags. A
    // refused summary from `model` is evidence of that, because a node sends summaries only to the
    // nodes in its own `--initial-cluster`.
    if model.refused.is_some() || id != advisor.standing.own_id && !is_member(model) {
        let mut help = format!(
            "{DISCARD}, and start node {id} with the {names} of node {}",
            model.store_id
        );
        // In a cluster that has bootstrapped, this ID had another directory, which may be intact.
        if is_member(model) {
            help = format!(
                "if the original directory of node {id} still exists, start the node on it; otherwise {help}"
            );
        }
        return correct(found, node, model, help);
    }
    // The other nodes do not seem to have this node in their `--initial-cluster`, so it was
    // probably meant to be added to their cluster.
    let help = format!(
        "to add node {id} to a running cluster, {DISCARD}, and start it with --join instead of --id and --initial-cluster; otherwise correct its flags"
    );
    // If the other nodes' cluster is new too, they may list this node after all, and their
    // summaries may merely not have arrived yet. So print the commands for a join only if their
    // cluster is known to have bootstrapped.
    let commands = advisor
        .join(Some(node))
        .into_iter()
        .filter(|_| is_member(model));
    found.advise(
        Remedy::new(RemedyKind::Correct, Some(id)).by(commands),
        help,
    )
}

/// Advises starting a node afresh, with its own ID and the bootstrap flags of `model`.
fn correct(found: Finding, node: &NodeView, model: &NodeView, help: String) -> Finding {
    let mut right = Flags::from_iter(node.flags.clone());
    right.retain(|name, _| !BOOTSTRAP.contains(&&**name));
    let shared = model.flags.clone().into_iter();
    right.extend(shared.filter(|(name, _)| BOOTSTRAP.contains(&&**name)));
    right.insert("id".to_owned(), node.store_id.to_string());
    let commands = flags::discard(&node.flags).zip(flags::start(&right));
    let commands = commands.filter(|_| !model.flags.is_empty());
    let remedy = Remedy::new(RemedyKind::Correct, Some(node.store_id));
    found.advise(
        remedy.by(commands.into_iter().flat_map(<[_; 2]>::from)),
        help,
    )
}
