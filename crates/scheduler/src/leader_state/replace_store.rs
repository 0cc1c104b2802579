//! Removes a damaged store, so that its node can join again as an empty one.
//!
//! The store's replicas stay members of their regions until repair replaces them with new peers.
//! Meanwhile, each region depends on its other replicas. Enough of them to form a majority must be
//! running and caught up, on stores that have verified their files.
//!
//! The removal is a change of the store list, and such changes are serialized. So if two damaged
//! stores ask to be replaced at the same time, the check for the second store counts the first as
//! removed.

use std::collections::BTreeSet;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::metapb::{NodeState, Peer, Region};
use strata_proto::stratapb::{ReplaceStoreRequest, StoreList};

use super::{ChangeRefused, LeaderState, REMOVED_STORES_MAX};
use crate::records::SYSTEM_REGION_ID;
use crate::store_files::blocks_replacement;
use crate::stores::{entries, find_record, set_state};
use crate::update::Update;

/// Maximum number of store replacements at one address. The cluster can record only a limited
/// number of removed stores, and one disk that keeps corrupting data must not exhaust that limit.
const REPLACEMENTS_MAX: usize = 8;
/// The lowest ID of a store that replaces a damaged one. Lower IDs stay free for administrators and
/// tools that assign store IDs themselves.
const FIRST_REPLACEMENT_ID: u64 = 101;

/// What is known about the files and the health of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// The store has recently verified its files.
    Verified,
    /// The verification has not started, or is still running.
    Unknown,
    /// The store has found damage.
    Damaged,
    /// The verification failed for this reason.
    Unverifiable(String),
    /// The store cannot be relied on at the moment. The text gives the reason. It is worded so that
    /// it can be appended to "store N" in a message.
    Impaired(&'static str),
}

/// The next step towards replacing a damaged store.
#[derive(Clone, Debug, PartialEq)]
pub enum Replacement {
    /// The replacement is not safe now, for this reason.
    Blocked(String),
    /// These stores must verify their files first.
    Verify(Vec<u64>),
    /// The replacement is safe, but the node lacks the disk space to hold both the damaged and the
    /// rebuilt data.
    NoSpace,
    /// Replicate this update, which removes the store.
    Remove(Update),
    /// The store has been removed.
    Granted,
}

impl LeaderState {
    /// Decides whether a damaged store can be replaced. Callers repeat the request until it is
    /// granted.
    ///
    /// # Errors
    /// The request can never be granted, or another change of the store list is in flight.
    pub fn replace_store(
        &mut self,
        now: Duration,
        request: &ReplaceStoreRequest,
        integrity: impl Fn(u64) -> Integrity,
    ) -> Result<Replacement, ChangeRefused> {
        let (id, mut list) = (request.store_id, self.list_to_change(now)?);
        let refuse = |reason: String| Err(ChangeRefused::Invalid(reason));
        let found = find_record(&list, id).filter(|(_, record)| {
            record.incarnation != 0 && record.incarnation == request.incarnation
        });
        let Some((store, record)) = found else {
            return refuse(format!("the cluster does not know this copy of store {id}"));
        };
        let predecessors = replaced_at(&list, &store.address);
        match store.node_state() {
            _ if !["", &store.address].contains(&request.checked_address.as_str()) => {
                return refuse(format!(
                    "store {id} last ran at {}, so this node may be a copy; stop it, and replace the node only if the original is lost",
                    store.address
                ));
            }
            _ if record.replaced => return Ok(Replacement::Granted),
            NodeState::Removing | NodeState::Removed => {
                return refuse(format!("store {id} is leaving the cluster"));
            }
            _ if predecessors.len() >= REPLACEMENTS_MAX => {
                return refuse(format!(
                    "the node has been rebuilt {REPLACEMENTS_MAX} times, so its disk is failing"
                ));
            }
            _ if self.leaving_stores(id) >= REMOVED_STORES_MAX => {
                return refuse(format!("{REMOVED_STORES_MAX} stores have been removed"));
            }
            NodeState::Preparing | NodeState::Serving => {}
        }
        let blocked = |reason: String| Ok(Replacement::Blocked(reason));
        if list.paused {
            return blocked("scheduling is paused: run `strata operator resume`".to_owned());
        }
        // Do not trust the request alone. It may come from a node that was started on a damaged
        // copy of the data directory, while the real store is intact and is running or restarting.
        if integrity(id) != Integrity::Damaged && !self.reports().is_silent(now, id) {
            return blocked(format!(
                "store {id} was active a moment ago, and reported no damage"
            ));
        }
        // A store that cannot be opened sends no pulses, so only its request shows the damage.
        self.on_health(id, true);
        if id == self.own_store {
            return blocked(format!("store {id} still leads the scheduler"));
        }
        let (mut unverified, mut largest_bytes) = (BTreeSet::new(), 0);
        let regions = self.cluster.system.iter().chain(self.directory().iter());
        for region in regions.filter(|region| region.peer_on(id).is_some()) {
            let others = self.healthy_others(now, &list, region, id, &integrity);
            let others = others.and_then(|others| {
                check_no_other_repair(&list, region, &predecessors).map(|()| others)
            });
            match others {
                Ok(others) => unverified.extend(others),
                Err(reason) => return blocked(format!("region {} {reason}", region.id)),
            }
            let report = self.reports().region(region.id);
            largest_bytes = largest_bytes.max(report.map_or(0, |report| report.approximate_size));
        }
        unverified.retain(|other| integrity(*other) != Integrity::Verified);
        if !unverified.is_empty() && !planted!(RebuiltWithoutVerification) {
            return Ok(Replacement::Verify(unverified.into_iter().collect()));
        }
        // Rebuilding a replica needs extra space, because the snapshot's files are on disk at the
        // same time as the data installed from them.
        if request.spare_bytes <= largest_bytes {
            return Ok(Replacement::NoSpace);
        }
        set_state(&mut list, id, NodeState::Removed);
        for record in &mut list.records {
            record.replaced |= record.store.as_ref().is_some_and(|store| store.id == id);
        }
        let update = self.cluster.stores.propose(list);
        update.map(Replacement::Remove).ok_or(ChangeRefused::Busy)
    }

    /// Returns the stores of a region's healthy voters, excluding the `damaged` store. If these
    /// voters are not a majority, returns the reason as an error.
    fn healthy_others(
        &self,
        now: Duration,
        list: &StoreList,
        region: &Region,
        damaged: u64,
        integrity: impl Fn(u64) -> Integrity,
    ) -> Result<Vec<u64>, String> {
        let reports = self.reports();
        let report = reports.recent(now, region.id);
        let pending = report.map_or(&[][..], |report| &report.pending_peers);
        let is_odd = |id| (list.mismatches.iter()).any(|known| known.odd_stores.contains(&id));
        let flaw = |peer: &Peer| match integrity(peer.store_id) {
            _ if self.may_be_removed(peer.store_id) => Some("is removed".to_owned()),
            _ if reports.store(peer.store_id).is_none() || reports.is_down(now, peer.store_id) => {
                Some("is down".to_owned())
            }
            Integrity::Damaged => Some("is damaged too".to_owned()),
            _ if is_odd(peer.store_id) => Some("may have wrong data".to_owned()),
            Integrity::Impaired(flaw) => Some(flaw.to_owned()),
            Integrity::Unverifiable(reason) => Some(format!("cannot verify its files ({reason})")),
            _ if pending.iter().any(|other| other.id == peer.id) => Some("lags".to_owned()),
            Integrity::Verified | Integrity::Unknown => None,
        };
        let voters = region.voters();
        let (mut healthy, mut flaws) = (Vec::new(), String::new());
        for peer in voters.clone().filter(|peer| peer.store_id != damaged) {
            match flaw(peer) {
                Some(flaw) => flaws += &format!(", and store {} {flaw}", peer.store_id),
                None => healthy.push(peer.store_id),
            }
        }
        let voters = voters.count();
        if healthy.len() * 2 <= voters {
            let advice = self.advice(now, region);
            return Err(format!(
                "needs store {damaged} for a majority{flaws}{advice}"
            ));
        }
        let reported = report.and_then(|report| report.region.as_ref());
        let epoch = reported.ok_or("has no leader")?.region_epoch;
        // If the region has too many voters, the scheduler may remove one at any moment, and may
        // pick a healthy voter.
        let has_surplus = region.id != SYSTEM_REGION_ID && voters > list.replicas as usize;
        if epoch != region.region_epoch || region.is_joint() || has_surplus {
            return Err("is changing its replicas".to_owned());
        }
        Ok(healthy)
    }

    /// Returns a clause that says how a region with several damaged stores is repaired.
    fn advice(&self, now: Duration, region: &Region) -> &'static str {
        let is_damaged = |id: u64| self.cluster.files.damaged.contains(&id);
        let voters = region.voter_stores();
        let has_spare = self.stores().values().any(|store| {
            store.node_state() == NodeState::Serving
                && !is_damaged(store.id)
                && !self.reports().is_down(now, store.id)
                && voters.clone().all(|id| id != store.id)
        });
        if !blocks_replacement(voters.map(is_damaged)) {
            ""
        } else if has_spare {
            "; one of these replicas moves to another store first"
        } else {
            "; add a node with `strata node --join`, so that one of these replicas can move"
        }
    }
}

/// Returns an error if the region is still being repaired after the replacement of a store on
/// another node. `own` lists the replaced stores of the requesting node. Repairs for those stores
/// are ignored.
fn check_no_other_repair(list: &StoreList, region: &Region, own: &[u64]) -> Result<(), String> {
    let is_replaced = |id: &u64| find_record(list, *id).is_some_and(|(_, record)| record.replaced);
    match region
        .stores()
        .find(|id| is_replaced(id) && !own.contains(id))
    {
        Some(id) => Err(format!("is still being rebuilt after damage on store {id}")),
        None => Ok(()),
    }
}

/// Returns the IDs of the damaged stores that used to run at `address` and have been replaced.
fn replaced_at(list: &StoreList, address: &str) -> Vec<u64> {
    let found = entries(list).filter(|(store, record)| record.replaced && store.address == address);
    found.map(|(store, _)| store.id).collect()
}

/// Returns the lowest ID that the cluster may assign to a store that joins at `address`.
pub(super) fn first_store_id(list: &StoreList, address: &str) -> u64 {
    match replaced_at(list, address).is_empty() {
        true => 1,
        false => FIRST_REPLACEMENT_ID,
    }
}
