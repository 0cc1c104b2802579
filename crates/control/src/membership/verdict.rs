//! Judges a peer, from what it presents and what this store knows. `docs/decisions/histories.md` has
//! the reasons.
//!
//! [`judge`] is pure. A handshake stores nothing and sets no flag before its verdict. The first row
//! that matches decides.
//!
//! | the peer | evidence | verdict |
//! |---|---|---|
//! | of this clone's original | its address is one that this process avoids (`clones`) | `Unfit` |
//! | removed, or too old a version | this store's decisions | `Unfit` |
//! | wiped node | a member's ID with another incarnation | `Emptied` |
//! | clone | another process of that member responds, or is still connected | `Clone` |
//! | of a cluster that this store has lost | it lists another directory under this store's ID, and this store has never had another member | `Superseded` |
//! | of an abandoned cluster | the two store lists conflict in any other way | `Stranger` |
//! | removed while this store was away | its own decisions | `Removed` if it [is credible](is_credible), else `Unfit` |
//! | joined a copy | unknown, and not a newcomer | `Stranger` |
//! | has run in a copy | each store lacks a step that the other has seen | `Diverged` |
//! | reverted node | it lacks a step that this store has seen | `Older` |
//! | witness of this store's revert | it has seen a step that this store lacks | `Reverted` |
//! | newcomer | unknown, but a connected member lists it, or this store [is outdated](is_outdated) | accepted |
//! | member, however outdated | none of the above | accepted |
//!
//! A wiped founder that a node has joined is a new cluster, so its former members are `Stranger`s.
//! Until a witness reaches it, a reverted node is a member of any copy that was taken at the same time.
//!
//! A connected majority of members therefore serves, except where a newcomer looks exactly like a node
//! that joined a copy. That is so if this process, or a member's that it has met, lost the scheduler
//! while it ran, or if no witness of its last contact with the scheduler has told the newcomer. The
//! refusal then names the remedy: restart this store with `--join` and the newcomer's address.

use strata_planted_faults::planted;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{
    ClusterDecisions, JoinResponse, StoreHello, StoreIdent, StoreReply, Testimony,
};
use strata_raftstore::WITNESS_LEVEL;

use super::clones::{boot_of, clone_refusal, is_from};
use super::decisions::{Standing, check_same_cluster, listed, merge_decisions, standing};
use super::witness::{Runs, continues, is_accused, is_served_process};

/// Part of the refusal of a removed store, and of one that has lost its data. The refused node
/// recognizes these texts.
pub(super) const REMOVED_MARKER: &str = "was left out of this cluster";
pub(super) const LOST_MARKER: &str = "lost its data directory";

/// What a process presents, on either side of a handshake.
pub(super) struct Peer<'a> {
    pub id: u64,
    pub incarnation: u64,
    pub address: &'a str,
    pub level: u64,
    pub decisions: &'a Option<ClusterDecisions>,
    /// An earlier release sends none.
    pub testimony: &'a Option<Testimony>,
}

macro_rules! presented_in {
    ($($message:ty),+) => {$(
        impl<'a> From<&'a $message> for Peer<'a> {
            fn from(message: &'a $message) -> Self {
                Peer {
                    id: message.store_id,
                    incarnation: message.incarnation,
                    address: &message.address,
                    level: message.level,
                    decisions: &message.decisions,
                    testimony: &message.testimony,
                }
            }
        }
    )+};
}
presented_in!(StoreHello, StoreReply);

/// What this store knows when it judges a peer.
pub(super) struct Knowledge<'a> {
    pub ident: &'a StoreIdent,
    /// The highest cluster level that this binary supports.
    pub level: u64,
    pub decisions: &'a ClusterDecisions,
    pub others: Vec<u64>,
    /// What this store presents to the peer.
    pub testimony: Testimony,
    pub runs: &'a Runs,
    /// The incarnation that is recorded under the peer's ID.
    pub incarnation: Option<u64>,
    /// Whether this process avoids the peer's address.
    pub is_avoided: bool,
    /// The `--join` that would vouch for the peer, unless the command line does so.
    pub missing_join: Option<String>,
    /// The responses to this store's inquiry about the peer.
    pub heard: &'a [JoinResponse],
}

/// Why a peer is refused. The module's table explains each case.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Case {
    Unfit,
    /// This store adopts the decisions that removed the peer, and nothing else from it.
    Removed,
    Emptied,
    /// Holds the original's address, if the original has responded.
    Clone(Option<String>),
    Superseded,
    Stranger,
    Diverged,
    Older,
    Reverted,
}

/// Accepts a peer, or refuses it with a reason that both stores log.
pub(super) type Verdict = Result<(), (Case, String)>;

pub(super) fn judge(own: &Knowledge, peer: &Peer) -> Verdict {
    let (own_id, id, address) = (own.ident.store_id, peer.id, peer.address);
    if own.is_avoided {
        return Err((
            Case::Unfit,
            format!("this process is a clone of store {own_id}"),
        ));
    }
    check_fit(own.decisions, id, peer.level).map_err(|reason| (Case::Unfit, reason))?;
    let is_unknown = is_unknown(own.decisions, &own.others, peer);
    if !is_unknown {
        check_incarnation(own.incarnation, peer).map_err(|reason| (Case::Emptied, reason))?;
        check_only_process(own, peer)?;
    }
    if let Some(remote) = peer.decisions {
        check_decisions(own, peer, remote)?;
    }
    let mut lists = own.heard.iter().flat_map(|heard| &heard.decisions);
    // Below that level, stores cannot judge each other, and believe a newcomer's own list.
    if is_unknown
        && own.decisions.in_use >= WITNESS_LEVEL
        && !lists.any(|list| standing(list, id, peer.incarnation) == Standing::Listed)
        && !is_outdated(own, peer)
    {
        let join = own.missing_join.as_deref().unwrap_or(address);
        let reason = format!(
            "no member confirms store {id} at {address}, which may have joined a copy of the cluster (if it is a member, restart store {own_id} with --join {join})"
        );
        return Err((Case::Stranger, reason));
    }
    check_runs(own, peer)
}

/// Refuses a store that was removed, or whose binary supports only cluster levels up to `level`.
pub(super) fn check_fit(known: &ClusterDecisions, store_id: u64, level: u64) -> Result<(), String> {
    if known.left_out.contains(&store_id) {
        return Err(format!(
            "store {store_id} {REMOVED_MARKER} with `strata store forget` or `drain` and \
             cannot come back; join it again with an empty data directory"
        ));
    }
    if level < known.level {
        return Err(format!(
            "store {store_id} supports only cluster level {level}, but the cluster is at {}; \
             run the same version as the other nodes",
            known.level
        ));
    }
    Ok(())
}

/// Returns whether this store's list cannot tell if the peer's data directory belongs to the cluster.
pub(super) fn is_unknown(known: &ClusterDecisions, others: &[u64], peer: &Peer) -> bool {
    // A repeated join takes over the record of the first attempt.
    !others.contains(&peer.id)
        || listed(known, peer.id).is_some_and(|(store, record)| {
            store.node_state() == NodeState::Preparing && record.incarnation != peer.incarnation
        })
}

/// A store that lost its data directory may have forgotten votes and acknowledged entries.
pub(super) fn check_incarnation(known: Option<u64>, peer: &Peer) -> Result<(), String> {
    let (id, found) = (peer.id, peer.incarnation);
    match known {
        Some(known) if known != found && !planted!(IncarnationNotChecked) => Err(format!(
            "store {id} {LOST_MARKER}: found incarnation {found:016x}, expected \
             {known:016x}; start it on its original directory, or empty this one and start it with \
             --join and without --id (docs/operating.md)"
        )),
        _ => Ok(()),
    }
}

fn check_only_process(own: &Knowledge, peer: &Peer) -> Verdict {
    let (id, address, boot) = (peer.id, peer.address, boot_of(peer.testimony));
    let directory = (own.ident.cluster_id, id, peer.incarnation);
    if let Some(found) = own.heard.iter().find(|heard| is_from(heard, directory)) {
        return match &found.process {
            Some(original) if original.boot != boot && !found.is_copy => {
                let reason = clone_refusal(id, &original.address, address);
                Err((Case::Clone(Some(original.address.clone())), reason))
            }
            _ => Ok(()),
        };
    }
    let mut seen = own.heard.iter().flat_map(|heard| &heard.connected);
    let rival = seen.find(|one| one.store_id == id && one.boot != boot && one.address != address);
    rival.map_or(Ok(()), |rival| {
        let reason = format!(
            "store {id} is still connected at {}, so the process at {address} must wait; stop it if it is a clone",
            rival.address
        );
        Err((Case::Clone(None), reason))
    })
}

fn check_decisions(own: &Knowledge, peer: &Peer, remote: &ClusterDecisions) -> Verdict {
    if let Err(reason) = check_same_cluster(own.ident, own.decisions, remote) {
        let (id, address) = (peer.id, peer.address);
        // Any other store was admitted by its members, so the peer is the one that does not belong.
        let is_solitary = own.others.is_empty() && own.decisions.left_out.is_empty();
        let case = match standing(remote, own.ident.store_id, own.ident.incarnation) {
            Standing::Superseded if is_solitary => Case::Superseded,
            _ => Case::Stranger,
        };
        let reason = format!("store {id} at {address} belongs to another cluster: {reason}");
        return Err((case, reason));
    }
    let merged = merge_decisions(own.decisions, remote, own.level);
    let checked = merged.and_then(|merged| check_fit(&merged, peer.id, peer.level));
    checked.map_err(|reason| match is_credible(own, peer, remote) {
        true => (Case::Removed, reason),
        false => (Case::Unfit, reason),
    })
}

/// Returns whether this store may adopt the decisions that removed the peer.
///
/// A store that was away during a drain may reach only the drained node, and needs its store list to
/// find the members that have joined meanwhile. But a removed store gets no pulses, so it may have
/// followed a copy of the cluster since, whose removals would expel members. Only the decisions that it
/// has kept from its removal therefore count, and only if it passes the checks of a member. A copy may
/// also have been the one that removed it, so it must know this store's last served step.
fn is_credible(own: &Knowledge, peer: &Peer, remote: &ClusterDecisions) -> bool {
    let known = peer.testimony.as_ref().map(|other| &other.known);
    let seen = known.and_then(|known| known.get(&own.ident.store_id));
    remote.at_removal.is_some()
        && !is_unknown(own.decisions, &own.others, peer)
        && check_runs(own, peer).is_ok()
        && continues(seen, &own.testimony)
        && !is_accused(seen, own.ident, &own.testimony)
}

/// Returns whether the cluster has changed its members while this store was away: the store finds no
/// scheduler, and neither it nor any member that it has met knows better than the peer.
fn is_outdated(own: &Knowledge, peer: &Peer) -> bool {
    let (Some(other), Some(remote)) = (peer.testimony, peer.decisions) else {
        return false;
    };
    let is_replaced = own.others.iter().all(|id| remote.left_out.contains(id));
    // A process that has lost the scheduler may merely be cut off from members that still run.
    let knows_better = |(id, one): (&u64, &Testimony)| {
        !continues(other.known.get(id), one) || is_served_process(one) && !is_replaced
    };
    let met = own.runs.met().filter(|(id, _)| own.others.contains(id));
    let mut group = met.chain([(&own.ident.store_id, &own.testimony)]);
    let seen = other.known.get(&own.ident.store_id).or(other.seen.as_ref());
    own.runs.is_unserved
        && !is_accused(seen, own.ident, &own.testimony)
        && (own.missing_join.is_none() || !group.any(knows_better))
}

/// Judges the peer first, so that the copy of another store cannot accuse this one.
fn check_runs(own: &Knowledge, peer: &Peer) -> Verdict {
    let (own_id, id, address) = (own.ident.store_id, peer.id, peer.address);
    let other = peer.testimony.as_ref();
    let is_older = other.is_some_and(|other| own.runs.is_older(id, peer.incarnation, other));
    let seen = other.and_then(|other| other.seen.as_ref());
    let older = |id| {
        format!(
            "store {id} runs on an older copy of its data directory; `strata why` shows the repair"
        )
    };
    match (is_older, is_accused(seen, own.ident, &own.testimony)) {
        (true, true) => {
            let reason = format!(
                "store {id} at {address} and store {own_id} have diverged: one of them has run in a copy of the cluster"
            );
            Err((Case::Diverged, reason))
        }
        (true, false) => Err((Case::Older, older(id))),
        (false, false) if !own.testimony.is_reverted => Ok(()),
        (false, _) => Err((Case::Reverted, older(own_id))),
    }
}
