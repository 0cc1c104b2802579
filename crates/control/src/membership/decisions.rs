//! This store's copy of region 1's cluster-wide decisions:
//! - the cluster level
//! - the store list, with the client-facing cluster ID
//! - the removed stores
//! - whether API v1 keys are raw or transactional
//! - the access policy
//! - whether the HTTP API is enabled
//!
//! Decisions arrive in handshakes with other stores, and in the scheduler's responses to this
//! store's reports. The level only increases, and a removed store stays removed.
//!
//! Decisions are synced to the data engine before they take effect. Otherwise, after a restart,
//! this store might accept a store that the rest of the cluster refuses.
//!
//! The transport refuses stores that were removed or whose binary does not support the level.
//! Commands of a new level may be sent once all stores have adopted that level.
//!
//! Invariant: the level in use (`in_use`) never exceeds the cluster level (`level`), and this
//! binary supports both.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::{AccessPolicy, ClusterDecisions, StoreIdent, StoreRecord};
use strata_raftstore::{ClusterLevel, FLOOR_LEVEL};
use strata_scheduler::{REMOVED_STORES_MAX, client_cluster_id, find_record};

use super::{Cause, Refusal};
use super::{Cluster, write_decisions};
use crate::old_words::SUPERSEDED_MARKER;

/// The decisions that this store has synced, and what it derives from them.
pub(super) struct Decisions {
    /// The decisions without the access policy. The policy is kept separately, because it is too
    /// large to copy whenever the decisions are copied.
    current: Mutex<Arc<ClusterDecisions>>,
    access: Mutex<Arc<AccessPolicy>>,
    /// The version of `access`, kept separately so that every call can read it without a lock.
    access_version: AtomicU64,
    level_in_use: ClusterLevel,
    client_id: OnceLock<u64>,
}

impl Decisions {
    pub(super) fn new(mut found: ClusterDecisions) -> Self {
        let access = found.access.take().unwrap_or_default();
        Decisions {
            current: Mutex::new(Arc::new(found)),
            access_version: AtomicU64::new(access.version),
            access: Mutex::new(Arc::new(access)),
            level_in_use: ClusterLevel::default(),
            client_id: OnceLock::new(),
        }
    }

    fn current(&self) -> Arc<ClusterDecisions> {
        self.current.lock().clone()
    }

    fn access(&self) -> Arc<AccessPolicy> {
        self.access.lock().clone()
    }

    pub(super) fn set_access(&self, access: Arc<AccessPolicy>) {
        let version = access.version;
        *self.access.lock() = access;
        self.access_version.store(version, Ordering::Release);
    }

    pub(super) fn client_id(&self) -> Option<u64> {
        self.client_id.get().copied()
    }

    /// Returns the decisions to send to another store. They include the access policy only if it is
    /// newer than `access_version`, the version that the other store has.
    pub(super) fn to_send(&self, access_version: u64) -> ClusterDecisions {
        let access = self.access();
        ClusterDecisions {
            access: (access.version > access_version).then(|| (*access).clone()),
            ..(*self.current()).clone()
        }
    }

    /// Returns a store's incarnation according to the store list.
    pub(super) fn listed_incarnation(&self, store_id: u64) -> Option<u64> {
        let known = self.current();
        let (_, record) = listed(&known, store_id)?;
        Some(record.incarnation).filter(|incarnation| *incarnation != 0)
    }
}

impl Cluster {
    /// Returns this store's copy of the decisions, without the access policy.
    pub fn decisions(&self) -> Arc<ClusterDecisions> {
        self.decisions.current()
    }

    /// Returns this store's copy of the access policy.
    pub fn access(&self) -> Arc<AccessPolicy> {
        self.decisions.access()
    }

    /// Returns the version of this store's access policy, without taking a lock.
    pub fn access_version(&self) -> u64 {
        self.decisions.access_version.load(Ordering::Acquire)
    }

    /// Returns the cluster level in use, which is shared with the store.
    pub fn level_in_use(&self) -> &ClusterLevel {
        &self.decisions.level_in_use
    }

    /// Returns whether this store has been drained or forgotten.
    pub fn is_removed(&self) -> bool {
        self.was_removed(self.store_id)
    }

    pub(super) fn was_removed(&self, store_id: u64) -> bool {
        self.decisions().left_out.contains(&store_id)
    }

    /// Merges the decisions that another store or the leader of region 1 has sent. Blocks while a
    /// change is synced.
    ///
    /// # Errors
    /// The decisions belong to another cluster, need a newer binary, or could not be persisted.
    /// They then have no effect.
    pub fn merge(&self, remote: &ClusterDecisions) -> Result<(), String> {
        if self.merged(remote)?.is_none() {
            return Ok(());
        }
        let _writing = self.writing.lock();
        let Some(mut next) = self.merged(remote)? else {
            return Ok(());
        };
        let access = next.access.take();
        let access = access.map_or_else(|| self.access(), Arc::new);
        let known = self.decisions();
        assert!(
            next.level >= known.level
                && next.in_use <= next.level
                && (known.v1 == 0 || next.v1 == known.v1),
            "cluster decisions regressed: {known:?} -> {next:?}"
        );
        if known.level < FLOOR_LEVEL && next.level >= FLOOR_LEVEL {
            if let Some(refusal) = self.older_member.get() {
                return Err(refusal.clone());
            }
            self.records.upgrade_format()?;
        }
        let record = ClusterDecisions {
            access: (access.version > 0).then(|| (*access).clone()),
            ..next.clone()
        };
        write_decisions(&*self.records, &record)?;
        self.decisions.set_access(access);
        // Publish the new decisions last. A thread that reads them then also sees the updated
        // level, cluster ID and address book.
        self.follow_decisions(&next);
        *self.decisions.current.lock() = Arc::new(next);
        self.changed.notify(usize::MAX);
        Ok(())
    }

    /// Merges `remote` with this store's decisions and returns the result, or `None` if nothing
    /// changes. The result includes the access policy only if the remote policy is newer than this
    /// store's.
    fn merged(&self, remote: &ClusterDecisions) -> Result<Option<ClusterDecisions>, String> {
        let known = self.decisions();
        check_same_cluster(&self.ident, &known, remote).map_err(|it| it.reason)?;
        let mut next = merge_decisions(&known, remote, self.process.level())?;
        (next.access).take_if(|access| access.version <= self.access_version());
        if next.left_out.contains(&self.store_id) && !known.left_out.contains(&self.store_id) {
            next.at_removal = Some(Box::new(ClusterDecisions {
                access: None,
                ..next.clone()
            }));
        }
        Ok((next != *known).then_some(next))
    }

    /// Updates the level in use, the client-facing cluster ID and the address book.
    pub(super) fn follow_decisions(&self, known: &ClusterDecisions) {
        self.decisions.level_in_use.raise(known.in_use);
        if let Some(id) = client_cluster_id(known, &self.ident) {
            // Setting the ID a second time fails. Ignore that error, because the ID never changes.
            let _ = self.decisions.client_id.set(id);
        }
        self.book.follow_store_list(known);
    }
}

/// Iterates over the store list, which includes the removed stores.
pub(super) fn store_list(known: &ClusterDecisions) -> impl Iterator<Item = (&Store, &StoreRecord)> {
    let records = known.stores.iter().flat_map(|list| &list.records);
    records.filter_map(|record| Some((record.store.as_ref()?, record)))
}

/// Finds a store in the store list.
pub(super) fn listed(known: &ClusterDecisions, store_id: u64) -> Option<(&Store, &StoreRecord)> {
    find_record(known.stores.as_ref()?, store_id)
}

/// Whether a store list recognizes a data directory as the owner of its store ID.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Listed,
    /// There is no store list, or the list is from before the store joined, or it belongs to
    /// another cluster.
    Unlisted,
    /// Another data directory has served under the same store ID.
    Superseded,
}

pub(super) fn standing(remote: &ClusterDecisions, store_id: u64, incarnation: u64) -> Standing {
    match listed(remote, store_id) {
        Some((_, record)) if [0, incarnation].contains(&record.incarnation) => Standing::Listed,
        Some((store, _)) if store.node_state() != NodeState::Preparing => Standing::Superseded,
        _ => Standing::Unlisted,
    }
}

/// Checks that `remote` can be from the cluster of the store `own`, which has the `known` decisions.
pub(super) fn check_same_cluster(
    own: &StoreIdent,
    known: &ClusterDecisions,
    remote: &ClusterDecisions,
) -> Result<(), Refusal> {
    let id = own.store_id;
    let version = |of: &ClusterDecisions| of.stores.as_ref().map(|list| list.version);
    Err(match standing(remote, id, own.incarnation) {
        Standing::Superseded => Refusal::new(
            Cause::Emptied(id),
            format!("it knows store {id}{SUPERSEDED_MARKER}"),
        ),
        Standing::Unlisted if version(remote) > version(known) => {
            format!("it lacks store {id}").into()
        }
        _ if contradict(known, remote) => "the store lists conflict".to_owned().into(),
        Standing::Unlisted | Standing::Listed => return Ok(()),
    })
}

/// Returns whether the two store lists conflict, which proves that they belong to different
/// clusters.
pub(super) fn contradict(known: &ClusterDecisions, remote: &ClusterDecisions) -> bool {
    let lists = known.stores.as_ref().zip(remote.stores.as_ref());
    if lists.is_some_and(|(own, other)| own.client_cluster_id != other.client_cluster_id) {
        return true;
    }
    store_list(known).any(|(store, record)| {
        let has_served = record.incarnation != 0 && store.node_state() != NodeState::Preparing;
        has_served && standing(remote, store.id, record.incarnation) == Standing::Superseded
    })
}

/// Merges the local decisions with those received from another store. `supported` is the
/// highest level that this binary supports.
pub(super) fn merge_decisions(
    local: &ClusterDecisions,
    remote: &ClusterDecisions,
    supported: u64,
) -> Result<ClusterDecisions, String> {
    if remote.level > supported {
        return Err(format!(
            "the cluster is at level {}, but this version supports only up to {supported}; run \
             the same version as the other nodes",
            remote.level
        ));
    }
    let level = local.level.max(remote.level);
    let mut left_out = [&local.left_out[..], &remote.left_out].concat();
    left_out.sort_unstable();
    left_out.dedup();
    if left_out.len() > REMOVED_STORES_MAX {
        return Err(format!(
            "more than {REMOVED_STORES_MAX} stores have been removed"
        ));
    }
    Ok(ClusterDecisions {
        level,
        left_out,
        in_use: local.in_use.max(remote.in_use).min(level),
        v1: if local.v1 == 0 { remote.v1 } else { local.v1 },
        stores: remote
            .stores
            .iter()
            .chain(&local.stores)
            .max_by_key(|list| list.version)
            .cloned(),
        at_removal: local.at_removal.clone(),
        is_new_cluster: local.is_new_cluster && remote.is_new_cluster,
        http_api: remote
            .http_api
            .into_iter()
            .chain(local.http_api)
            .max_by_key(|switch| switch.version),
        access: (remote.access.iter().chain(&local.access))
            .max_by_key(|access| access.version)
            .cloned(),
    })
}
