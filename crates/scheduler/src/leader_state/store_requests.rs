//! Handles requests that change the store list: joins, drains and cluster settings.
//!
//! Each method returns the update to replicate, or `None` once the list is as requested. Callers
//! repeat the call until it returns `None`, which also recovers from a lost response or a change of
//! leader.

use std::time::Duration;

use prost::Message;
use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::{StoreList, StoreRecord};

use super::replace_store::first_store_id;
use super::{LeaderState, REMOVED_STORES_MAX};
use crate::level::{is_removed_store, record_of};
use crate::records::FIRST_ID;
use crate::stores::{entries, find_record, set_state};
use crate::update::Update;

/// Limits on the number and size of the records in the store list. The list must stay small,
/// because every handshake between stores carries all of it.
const RECORDS_MAX: usize = 768;
const RECORD_BYTES_MAX: usize = 1200;
/// Maximum time between a store's join and its first report. Until this time has passed, a request
/// that needs the store waits. Afterwards, the request is refused.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(30);

/// Why a change to the store list was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefused {
    /// Another change is in progress. The request can be retried.
    #[error("the store list is being changed; try again")]
    Busy,
    /// The request needs a store that has joined but not reported yet. The request can be retried.
    #[error("store {0} is still joining: check that its node is running")]
    Joining(u64),
    /// There is no such store.
    #[error("store {0} does not exist: see `strata store list`")]
    Unknown(u64),
    /// The request is invalid for this cluster.
    #[error("{0}")]
    Invalid(String),
}

macro_rules! refuse {
    ($($line:tt)*) => {
        return Err(ChangeRefused::Invalid(format!($($line)*)))
    };
}

impl LeaderState {
    /// Adds a store, assigning an ID if `store.id` is 0. Any other store at the same address is
    /// marked as lost, because the caller has verified that the joining `incarnation` is listening
    /// there.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`] if the request is invalid or must be retried.
    pub fn join(
        &mut self,
        now: Duration,
        store: &Store,
        incarnation: u64,
    ) -> Result<Option<Update>, ChangeRefused> {
        let mut list = self.list_to_change(now)?;
        if incarnation == 0 || store.address.is_empty() || store.encoded_len() > RECORD_BYTES_MAX {
            refuse!("the request to join is malformed");
        }
        if list
            .records
            .iter()
            .any(|record| record.incarnation == incarnation)
        {
            return Ok(None);
        }
        // A store that has never reported has no replicas. If its node repeats the join, the
        // store's ID can therefore be reused.
        let interrupted = self.stores().values().find(|known| {
            known.node_state() == NodeState::Preparing
                && known.address == store.address
                && [0, known.id].contains(&store.id)
        });
        let id = match (interrupted, store.id) {
            (Some(known), _) => known.id,
            (None, _) if list.records.len() >= RECORDS_MAX => {
                refuse!("the cluster has had {RECORDS_MAX} stores, which is the limit")
            }
            (None, 0) => (first_store_id(&list, &store.address)..FIRST_ID)
                .find(|id| !self.stores().contains_key(id))
                .unwrap_or(FIRST_ID),
            (None, id) if self.stores().contains_key(&id) => refuse!(
                "store ID {id} is taken, and IDs are never reused: omit --id to get a new one"
            ),
            (None, id) => id,
        };
        if id >= FIRST_ID {
            refuse!("--id must be below {FIRST_ID}");
        }
        let id_of = |record: &StoreRecord| record.store.as_ref().map_or(0, |store| store.id);
        for record in &mut list.records {
            if record
                .store
                .as_ref()
                .is_some_and(|known| known.address == store.address)
            {
                record.lost = true;
                self.cluster.reports.on_displaced(id_of(record));
            }
        }
        let mut joined = Store {
            id,
            state: 0,
            ..record_of(None, store, 0)
        };
        joined.set_node_state(NodeState::Preparing);
        list.records.retain(|record| id_of(record) != id);
        list.records.push(StoreRecord {
            store: Some(joined),
            incarnation,
            ..StoreRecord::default()
        });
        list.records.sort_by_key(id_of);
        self.cluster.reports.on_joined(now, id);
        Ok(self.cluster.stores.propose(list))
    }

    /// Starts or cancels the drain of a store, or changes a cluster setting.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`] if the change is invalid or must be retried.
    pub fn change_cluster(
        &mut self,
        now: Duration,
        change: Change,
    ) -> Result<Option<Update>, ChangeRefused> {
        let mut list = self.list_to_change(now)?;
        let state = |id| {
            find_record(&list, id)
                .map(|(store, _)| store.node_state())
                .ok_or(ChangeRefused::Unknown(id))
        };
        match change {
            Change::Drain(id) if matches!(state(id)?, NodeState::Removing | NodeState::Removed) => {
            }
            Change::Drain(id) => {
                self.check_drain(now, &list, id)?;
                set_state(&mut list, id, NodeState::Removing);
            }
            Change::CancelDrain(id) => match state(id)? {
                NodeState::Removed => refuse!(
                    "store {id} is already removed: join it again with an empty data directory"
                ),
                NodeState::Removing => set_state(&mut list, id, NodeState::Serving),
                NodeState::Preparing | NodeState::Serving => {}
            },
            Change::Replicas(replicas) => {
                let stores = usable(&list).count();
                if !matches!(replicas, 1 | 3 | 5) {
                    refuse!("replicas must be 1, 3 or 5, not {replicas}");
                }
                if replicas > list.replicas && replicas as usize > stores {
                    self.check_joining(now, replicas as usize - stores, |_| true)?;
                    refuse!(
                        "{replicas} replicas need {replicas} stores, and the cluster has {stores}: add nodes with `strata node --join`"
                    );
                }
                list.replicas = replicas;
            }
            Change::Paused(paused) => list.paused = paused,
            Change::Merges(merges) => list.merges = merges,
        }
        Ok(self.cluster.stores.propose(list))
    }

    fn check_drain(&self, now: Duration, list: &StoreList, id: u64) -> Result<(), ChangeRefused> {
        if self.leaving_stores(id) >= REMOVED_STORES_MAX {
            refuse!("{REMOVED_STORES_MAX} stores have been removed, which is the limit");
        }
        let (remaining, replicas) = (
            usable(list).filter(|other| *other != id).count(),
            list.replicas,
        );
        let is_needed = usable(list).any(|other| other == id) || self.cluster.has_replica_on(id);
        if is_needed && remaining < replicas as usize {
            self.check_joining(now, replicas as usize - remaining, |other| other != id)?;
            refuse!(
                "the replicas of store {id} have nowhere to go: each region needs {replicas}, and only \
                 {remaining} stores would remain; add a node with `strata node --join` first"
            );
        }
        Ok(())
    }

    /// Returns an error if a request needs `missing` more stores and at least that many are still
    /// joining. The error names one of the joining stores. Only stores for which `would_help`
    /// returns true are counted.
    ///
    /// Without this check, the caller would tell the user to add a node, although the node is
    /// already running and has merely not sent its first report.
    pub(super) fn check_joining(
        &self,
        now: Duration,
        missing: usize,
        would_help: impl Fn(u64) -> bool,
    ) -> Result<(), ChangeRefused> {
        let mut joining: Vec<&Store> = self
            .stores()
            .values()
            .filter(|store| store.node_state() == NodeState::Preparing && would_help(store.id))
            .collect();
        joining.sort_by_key(|store| self.cluster.reports.silence(now, store.id));
        let Some(Store { id, address, .. }) = joining.get(missing.saturating_sub(1)) else {
            return Ok(());
        };
        if self.cluster.reports.silence(now, *id) > JOIN_WAIT_MAX {
            refuse!(
                "this needs store {id}, which has joined at {address} but has not come up within \
                 {JOIN_WAIT_MAX:?}: start its node or check its log; if it is lost, add another node with \
                 `strata node --join`"
            );
        }
        Err(ChangeRefused::Joining(*id))
    }

    pub(super) fn list_to_change(&self, now: Duration) -> Result<StoreList, ChangeRefused> {
        let is_awaited = |store: &&Store| {
            !self.cluster.stores.has_list() && self.cluster.reports.is_silent(now, store.id)
        };
        if let Some(Store { id, address, .. }) = self.cluster.stores.members().find(is_awaited) {
            refuse!(
                "the cluster's first store list waits for store {id} at {address}: start it or, if \
                 it is permanently lost, run `strata store forget {id}`"
            );
        }
        // A joining or lost store that has just reported becomes usable only at the next tick.
        // Return `Busy` until then. Otherwise the request would be decided as if that store were
        // unavailable.
        let is_arriving = |(store, record): (&Store, &StoreRecord)| {
            let is_back = record.lost
                && !is_removed_store(store)
                && !self.cluster.reports.is_silent(now, store.id);
            (store.node_state() == NodeState::Preparing || is_back)
                && self.cluster.reports.store(store.id).is_some()
        };
        self.cluster
            .stores
            .editable()
            .filter(|list| self.cluster.system.is_some() && !entries(list).any(is_arriving))
            .ok_or(ChangeRefused::Busy)
    }
}

/// Iterates over the stores that can hold replicas.
fn usable(list: &StoreList) -> impl Iterator<Item = u64> {
    let usable = entries(list)
        .filter(|(store, record)| store.node_state() == NodeState::Serving && !record.lost);
    usable.map(|(store, _)| store.id)
}
