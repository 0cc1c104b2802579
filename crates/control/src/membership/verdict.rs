//! Decides whether the process on the other side of a handshake belongs to this cluster.
//!
//! That process is called the *peer* here. It presents a store ID, but anything that was started on a
//! copy of a member's data directory has that ID too, and so does a member whose disk was wiped. If
//! such a process took part in Raft, it could vote twice or lose acknowledged writes. If this store
//! believed what it says, it could even expel real members. `docs/decisions/histories.md` follows three
//! nodes and their copy through these cases, and `witness` explains runs and steps.
//!
//! [`judge`] is pure, and a handshake stores nothing and sets no flag before its verdict. The first row
//! that matches decides.
//!
//! | situation | evidence | verdict |
//! |---|---|---|
//! | this process is a clone, and the peer is in its original's cluster | this process avoids the peer's address (`clones`) | `Unfit` |
//! | the peer was removed, or its version is too old | this store's decisions say so | `Unfit` |
//! | the peer's data directory was wiped | it has a member's ID, but another incarnation | `Emptied` |
//! | the peer is a clone | another process of that member responds, or is still connected | `Clone` |
//! | this node was wiped and has bootstrapped again, and the peer is in its old cluster | the peer lists another directory under this store's ID, and this store has never had another member | `Superseded` |
//! | the peer is left from an abandoned cluster | the two store lists conflict in any other way | `Stranger` |
//! | the peer was removed while this store was away | the peer's own decisions say so | `Removed` if it [is credible](is_credible), else `Unfit` |
//! | the peer has joined a copy of the cluster | this store does not know it, and it is not a newcomer (see below) | `Stranger` |
//! | one of the two has run in a copy | each store lacks a step that the other has seen | `Diverged` |
//! | the peer runs on an older copy of its directory | it lacks a step that this store has seen | `Older` |
//! | this store runs on an older copy of its directory | the peer has seen a step that this store lacks | `Reverted` |
//! | the peer is a *newcomer*: it joined while this store was away | this store does not know it, but a connected member lists it, or this store [is outdated](is_outdated) | accepted |
//! | the peer is a member, however far behind | none of the above | accepted |
//!
//! # What the evidence cannot show
//!
//! * Suppose that a cluster was bootstrapped with node 1 alone, and has grown since. If node 1 is wiped,
//!   it bootstraps a new, empty cluster, and stops as `Superseded` when an old member connects. But if a
//!   new node has joined it first, the new cluster may be the intended one, and a leftover node must not
//!   be able to stop it. It therefore continues, and treats the old members as `Stranger`s.
//! * Suppose that a whole cluster was copied, and that one original node is later reverted to its copy
//!   of that moment. Its directory then equals that of the copy's node. The copy therefore accepts it
//!   as a member, until a witness from the original reaches it, and it marks itself as reverted.
//! * A real newcomer can look exactly like a node that joined a copy. That happens if this process, or
//!   that of a member that it has met, lost the scheduler while it ran. It also happens if no witness
//!   has told the newcomer of this store's last contact with the scheduler. The newcomer is then refused,
//!   even if the cluster needs it for a majority. The refusal names the remedy: restart this store with
//!   `--vouch` for the newcomer. In all other cases, a connected majority of members serves.

use strata_planted_faults::planted;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{
    ClusterDecisions, JoinResponse, StoreHello, StoreIdent, StoreReply, Testimony,
};
use strata_raftstore::FLOOR_LEVEL;

use super::clones::{boot_of, clone_refusal, is_from};
use super::decisions::{Standing, check_same_cluster, listed, merge_decisions, standing};
use super::witness::{Runs, continues, is_accused, is_served_process};
use super::{Cause, Refusal};
use crate::old_words::{
    LOST_MARKER, OUTDATED_MARKER, REMOVED_MARKER, REVERTED_MARKER, UNCONFIRMED_MARKER,
};

/// What a process presents, on either side of a handshake.
pub(super) struct HandshakePeer<'a> {
    pub id: u64,
    pub incarnation: u64,
    pub address: &'a str,
    pub level: u64,
    pub decisions: &'a Option<ClusterDecisions>,
    /// The other store's own runs, and what it has witnessed of other stores.
    pub testimony: &'a Option<Testimony>,
}

impl HandshakePeer<'_> {
    /// Returns the value of `--vouch` for this peer. A copy of its disk has the same ID and incarnation,
    /// and a node of a copied cluster may later have its address, so the value names all three.
    pub(super) fn voucher(&self) -> String {
        format!("{}:{:016x}@{}", self.id, self.incarnation, self.address)
    }
}

macro_rules! presented_in {
    ($($message:ty),+) => {$(
        impl<'a> From<&'a $message> for HandshakePeer<'a> {
            fn from(message: &'a $message) -> Self {
                HandshakePeer {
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
    /// Whether this process has found out that it is a clone, and the peer's address belongs to the
    /// cluster of its original.
    pub is_avoided: bool,
    /// Whether the operator has declared the peer to be a member's, with `--vouch`.
    pub is_vouched: bool,
    /// What other stores responded when this one asked them about the peer (`inquiry`).
    pub heard: &'a [JoinResponse],
}

/// Why a peer is refused. The module's table explains each case.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Case {
    Unfit,
    /// The peer was removed while this store was away. This store adopts the decisions that removed
    /// it, which list the current members, and nothing else from it.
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
pub(super) type HandshakeVerdict = Result<(), (Case, Refusal)>;

pub(super) fn judge(own: &Knowledge, peer: &HandshakePeer) -> HandshakeVerdict {
    let (own_id, id, address) = (own.ident.store_id, peer.id, peer.address);
    if own.is_avoided {
        return Err((
            Case::Unfit,
            format!("this process is a clone of store {own_id}").into(),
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
    // An unknown peer lists itself as a member, but so does a node that has joined a copy. It therefore
    // needs other evidence.
    if is_unknown
        && !lists.any(|list| standing(list, id, peer.incarnation) == Standing::Listed)
        && !is_outdated(own, peer)
    {
        let reason = format!(
            "{UNCONFIRMED_MARKER} {id} at {address}, which may have joined a copy of the cluster (if it is a member, restart store {own_id} with --vouch {})",
            peer.voucher()
        );
        return Err((Case::Stranger, Refusal::new(Cause::Unconfirmed(id), reason)));
    }
    check_runs(own, peer)
}

/// Refuses a store that was removed, or whose binary supports only cluster levels up to `level`.
pub(super) fn check_fit(
    known: &ClusterDecisions,
    store_id: u64,
    level: u64,
) -> Result<(), Refusal> {
    if known.left_out.contains(&store_id) {
        return Err(Refusal::new(
            Cause::Removed(store_id),
            format!(
                "store {store_id}{REMOVED_MARKER} with `strata store forget` or `drain` and \
             cannot come back; join it again with an empty data directory"
            ),
        ));
    }
    let needed = known.level.max(FLOOR_LEVEL);
    if level < needed {
        return Err(Refusal::new(
            Cause::Outdated(store_id),
            format!(
                "store {store_id}{OUTDATED_MARKER} {level}, but the cluster is at {needed}; \
             run the same version as the other nodes"
            ),
        ));
    }
    Ok(())
}

/// Returns whether this store's list cannot tell if the peer's data directory belongs to the cluster.
pub(super) fn is_unknown(known: &ClusterDecisions, others: &[u64], peer: &HandshakePeer) -> bool {
    // A node whose join was interrupted joins again with a new incarnation, and takes over the record
    // of its first attempt. If this store still has that record, it would mistake the node for a wiped
    // member. Such a record therefore proves nothing.
    !others.contains(&peer.id)
        || listed(known, peer.id).is_some_and(|(store, record)| {
            store.node_state() == NodeState::Preparing && record.incarnation != peer.incarnation
        })
}

/// Refuses a member that returns with another data directory than the `known` one. It may have
/// forgotten votes and acknowledged entries, so Raft must not count it as the same voter.
pub(super) fn check_incarnation(known: Option<u64>, peer: &HandshakePeer) -> Result<(), Refusal> {
    let (id, found) = (peer.id, peer.incarnation);
    match known {
        Some(known) if known != found && !planted!(IncarnationNotChecked) => Err(Refusal::new(
            Cause::Emptied(id),
            format!(
                "store {id}{LOST_MARKER}: found incarnation {found:016x}, expected \
             {known:016x}; start it on its original directory, or empty this one and start it with \
             --join and without --id (docs/operating.md)"
            ),
        )),
        _ => Ok(()),
    }
}

/// Refuses the peer if another process runs as the same store, because both would vote in its name.
/// That process may have responded to the inquiry itself, or another member may be connected to it.
fn check_only_process(own: &Knowledge, peer: &HandshakePeer) -> HandshakeVerdict {
    let (id, address, boot) = (peer.id, peer.address, boot_of(peer.testimony));
    let directory = (own.ident.cluster_id, id, peer.incarnation);
    if let Some(found) = own.heard.iter().find(|heard| is_from(heard, directory)) {
        return match &found.process {
            Some(original) if original.boot != boot && !found.is_copy => {
                let reason = clone_refusal(id, &original.address, address);
                Err((Case::Clone(Some(original.address.clone())), reason.into()))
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
        Err((Case::Clone(None), reason.into()))
    })
}

/// Refuses the peer if its decisions are those of another cluster, or show that it was removed.
fn check_decisions(
    own: &Knowledge,
    peer: &HandshakePeer,
    remote: &ClusterDecisions,
) -> HandshakeVerdict {
    if let Err(Refusal { cause, reason }) = check_same_cluster(own.ident, own.decisions, remote) {
        let (id, address) = (peer.id, peer.address);
        // The two lists conflict, so one side is left from an earlier cluster. `Superseded` stops this
        // node permanently, and a leftover node must not do that to a working cluster. This store
        // therefore yields only if it has always been alone, as a wiped node that bootstrapped again is.
        let is_solitary = own.others.is_empty() && own.decisions.left_out.is_empty();
        let case = match standing(remote, own.ident.store_id, own.ident.incarnation) {
            Standing::Superseded if is_solitary => Case::Superseded,
            _ => Case::Stranger,
        };
        let reason = format!("store {id} at {address} belongs to another cluster: {reason}");
        return Err((case, Refusal { cause, reason }));
    }
    let merged = merge_decisions(own.decisions, remote, own.level).map_err(Refusal::from);
    let checked = merged.and_then(|merged| check_fit(&merged, peer.id, peer.level));
    checked.map_err(|reason| match is_credible(own, peer, remote) {
        true => (Case::Removed, reason),
        false => (Case::Unfit, reason),
    })
}

/// Returns whether this store may adopt the decisions that removed the peer.
///
/// Suppose that the peer was drained while this store was away, and is now the only node that this store
/// reaches. This store needs the peer's store list, to find the members that have joined meanwhile.
///
/// But a removed store gets no pulses, so it may have followed a copy of the cluster since its removal.
/// The copy's list may have removed real members, and adopting it would expel them. Only the decisions
/// that the peer has kept from the moment of its removal therefore count, and only if it passes the checks
/// of a member. A copy may also have been the one that removed it, so it must know this store's last
/// served step.
fn is_credible(own: &Knowledge, peer: &HandshakePeer, remote: &ClusterDecisions) -> bool {
    let known = peer.testimony.as_ref().map(|other| &other.known);
    let seen = known.and_then(|known| known.get(&own.ident.store_id));
    remote.at_removal.is_some()
        && !is_unknown(own.decisions, &own.others, peer)
        && check_runs(own, peer).is_ok()
        && continues(seen, &own.testimony)
        && !is_accused(seen, own.ident, &own.testimony)
}

/// Returns whether this store must assume that the cluster has changed its members while it was away, and
/// so accept a peer that no member confirms.
///
/// All members that this store knows may have been replaced, and refusing the peer would then keep this
/// store out forever. But the peer may also have joined a copy. It is therefore accepted only if:
///
/// * this store has searched for the scheduler in vain for a while,
/// * the peer has not seen a step that this store lacks, and
/// * the operator vouches for it, or neither this store nor any member that it has met *knows better*.
///
/// A store knows better if the peer has not heard of its last served step, as a node of an earlier copy
/// would not have.
fn is_outdated(own: &Knowledge, peer: &HandshakePeer) -> bool {
    let (Some(other), Some(remote)) = (peer.testimony, peer.decisions) else {
        return false;
    };
    let is_replaced = own.others.iter().all(|id| remote.left_out.contains(id));
    // A process that the scheduler has served may merely be cut off from members that still run, and a
    // copy of the running cluster would know its steps. It therefore also knows better, unless the peer
    // shows that all those members were removed.
    let knows_better = |(id, one): (&u64, &Testimony)| {
        !continues(other.known.get(id), one) || is_served_process(one) && !is_replaced
    };
    let met = own.runs.met().filter(|(id, _)| own.others.contains(id));
    let mut group = met.chain([(&own.ident.store_id, &own.testimony)]);
    let seen = other.known.get(&own.ident.store_id).or(other.seen.as_ref());
    own.runs.is_unserved
        && !is_accused(seen, own.ident, &own.testimony)
        && (own.is_vouched || !group.any(knows_better))
}

/// Checks that neither store lacks a step that the other has witnessed.
///
/// A peer from a copy has witnessed this store's copy, whose steps this store lacks. If this store
/// believed it, it would mark itself as reverted and never vote again. An accusation therefore counts
/// only if the peer itself lacks nothing.
fn check_runs(own: &Knowledge, peer: &HandshakePeer) -> HandshakeVerdict {
    let (own_id, id, address) = (own.ident.store_id, peer.id, peer.address);
    let other = peer.testimony.as_ref();
    let is_older = other.is_some_and(|other| own.runs.is_older(id, peer.incarnation, other));
    let seen = other.and_then(|other| other.seen.as_ref());
    let older = |id| {
        let reason = format!("store {id}{REVERTED_MARKER}; `strata why` shows the repair");
        Refusal::new(Cause::Reverted(id), reason)
    };
    match (is_older, is_accused(seen, own.ident, &own.testimony)) {
        (true, true) => {
            let reason = format!(
                "store {id} at {address} and store {own_id} have diverged: one of them has run in a copy of the cluster"
            );
            Err((Case::Diverged, reason.into()))
        }
        (true, false) => Err((Case::Older, older(id))),
        (false, false) if !own.testimony.is_reverted => Ok(()),
        (false, _) => Err((Case::Reverted, older(own_id))),
    }
}
