//! The calls that show or change the store list.

use std::sync::Arc;
use std::time::Duration;

use slog::info;
use strata_proto::metapb::{NodeState, Store};
use strata_proto::pdpb::{GetAllStoresRequest, GetAllStoresResponse, GetStoreResponse};
use strata_proto::stratapb::*;
use strata_raftstore::{FLOOR_LEVEL, SYSTEM_REGION_ID};
use strata_scheduler::{
    ChangeRefused, ForgetRefused, LeaderState, Update, is_removed_store, level_of,
};

use super::{Leader, response};
use crate::calls::CallError;
use crate::health::Verdict;

/// Delay before a request checks the store list again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

impl Leader {
    /// Returns all stores. Each member is listed with the address that it last reported, or else
    /// with its address in this node's address book. The address stored in region 1 is used only if
    /// neither exists. That address may point to another cluster, if the data directories were
    /// copied from there.
    fn stores(&self) -> Vec<Store> {
        let (now, wall_ms) = (self.context.now(), self.context.host.wall_ms());
        let state = self.state.lock();
        let mut stores = state.stores().clone();
        for (id, known) in self.context.cluster.addresses() {
            let reported = (state.reports().store(id)).and_then(|report| report.store.as_ref());
            let address = reported.map_or(known, |store| store.address.clone());
            let store = stores.entry(id).or_insert_with(|| Store {
                id,
                ..Default::default()
            });
            (store.peer_address, store.status_address) = (address.clone(), address.clone());
            store.address = address;
        }
        for store in stores.values_mut() {
            if let Some(report) = state.reports().store(store.id) {
                let ago = now.saturating_sub(report.at);
                let at = Duration::from_millis(wall_ms).saturating_sub(ago);
                store.last_heartbeat = i64::try_from(at.as_nanos()).unwrap_or(i64::MAX);
                if let Some(reported_store) = &report.store {
                    store.start_timestamp = reported_store.start_timestamp;
                }
            }
        }
        stores.into_values().collect()
    }

    /// Like `stores`, for callers that connect to the addresses.
    fn stores_for_clients(&self) -> Vec<Store> {
        let mut stores = self.stores();
        for store in &mut stores {
            (self.context.cluster).hide_if_barred(store.id, &mut store.address);
            store.peer_address.clone_from(&store.address);
            store.status_address.clone_from(&store.address);
        }
        stores
    }

    pub(super) fn get_store(&self, store_id: u64) -> GetStoreResponse {
        let (header, store) =
            response::store(self.cluster_id(), self.stores_for_clients(), store_id);
        let state = self.state.lock();
        GetStoreResponse {
            header,
            store,
            stats: (state.reports().store(store_id)).and_then(|report| report.stats),
        }
    }

    pub(super) fn get_all_stores(&self, request: &GetAllStoresRequest) -> GetAllStoresResponse {
        let mut stores = self.stores_for_clients();
        stores.retain(|store| !request.exclude_tombstone_stores || !is_removed_store(store));
        GetAllStoresResponse {
            header: response::header(self.cluster_id()),
            stores,
        }
    }

    pub(super) fn status(&self) -> StatusResponse {
        let (decisions, stores, now) = (self.decisions(), self.stores(), self.context.now());
        let verdicts = self.context.diagnosis().stores;
        let state = self.state.lock();
        let status = |store: Store| {
            let report = state.reports().store(store.id);
            let age = report.map(|report| now.saturating_sub(report.at));
            let verdict = verdicts.get(&store.id);
            let mut stats = report.and_then(|report| report.stats);
            // A store that is down or removed sends no report, so its last one is old, or was lost
            // with region 1's previous leader. If it were shown with 0 regions, it would seem safe
            // to discard. Its regions are therefore counted in the region directory.
            if stats.is_none() || verdict.is_none_or(|verdict| verdict.condition().is_down()) {
                stats.get_or_insert_default().region_count = state.replica_count(store.id) as u32;
            }
            StoreStatus {
                stats,
                leader_count: state.leader_count(store.id),
                last_report_ago_ms: age.map(|age| age.as_millis() as u64),
                level: level_of(&store),
                verdict: verdict.map(Verdict::message),
                store: Some(store),
            }
        };
        StatusResponse {
            cluster_id: self.cluster_id(),
            stores: stores.into_iter().map(status).collect(),
            level: decisions.in_use.max(FLOOR_LEVEL),
            api_v1: Some(decisions.v1),
            scheduler_store_id: self.context.cluster.store_id,
            // The restore marker is only for display, so read it from memory without a quorum.
            restore: self.oldest_restore().and_then(|oldest| oldest.marker),
            regions: Some(state.region_counts(now)),
        }
    }

    pub(super) async fn change_cluster(
        self: &Arc<Self>,
        request: ChangeClusterRequest,
        deadline: Duration,
    ) -> Result<ChangeClusterResponse, CallError> {
        let unknown = || CallError::invalid("this version does not support the change");
        let change = request.change.ok_or_else(unknown)?;
        self.change(deadline, |state, now| state.change_cluster(now, change))
            .await?;
        info!(self.context.logger, "cluster configuration changed"; "change" => ?change);
        Ok(ChangeClusterResponse {})
    }

    pub(super) async fn set_leader_zones(
        self: &Arc<Self>,
        zones: &[String],
        deadline: Duration,
    ) -> Result<ChangeClusterResponse, CallError> {
        self.change(deadline, |state, _| state.set_leader_zones(zones))
            .await?;
        info!(self.context.logger, "cluster configuration changed"; "leader_zones" => ?zones);
        Ok(ChangeClusterResponse {})
    }

    pub(super) async fn set_api_v1(
        self: &Arc<Self>,
        request: SetApiV1Request,
        deadline: Duration,
    ) -> Result<SetApiV1Response, CallError> {
        self.change(deadline, |state, _| state.set_v1(request.api_v1()))
            .await?;
        Ok(SetApiV1Response {})
    }

    /// Adds a store in the joining state, and returns its identity.
    pub(super) async fn join(
        self: &Arc<Self>,
        request: JoinRequest,
        deadline: Duration,
    ) -> Result<JoinResponse, CallError> {
        let (store, incarnation) = (request.store.unwrap_or_default(), request.incarnation);
        // Another join attempt may have left a record for the same address. That record is not
        // necessarily stale: this call may have been delayed, and its sender may have restarted and
        // joined again since. Before replacing the record, probe the address again to see which
        // incarnation is listening there.
        let mut outlived = None;
        loop {
            let mut rival = None;
            self.change(deadline, |state, now| {
                rival = joining_at(state, &store.address)
                    .filter(|other| *other != incarnation && Some(*other) != outlived);
                match rival {
                    Some(_) => Ok(None),
                    None => state.join(now, &store, incarnation),
                }
            })
            .await?;
            if rival.is_none() {
                break;
            }
            let host = &self.context.host;
            let found = host.probe(store.address.clone(), host.time_until(deadline));
            (self.context.cluster)
                .check_probe(&store.address, incarnation, found.await)
                .map_err(CallError::unavailable)?;
            outlived = rival;
        }
        info!(self.context.logger, "a store joined"; "address" => &store.address);
        // Include the access policy, because the new store must enforce it from its first request
        // on.
        let decisions = ClusterDecisions {
            access: self.access_newer_than(0),
            ..self.decisions()
        };
        let mut records = decisions.stores.iter().flat_map(|list| &list.records);
        let joined = records
            .find(|record| record.incarnation == incarnation)
            .and_then(|record| record.store.as_ref())
            .ok_or_else(|| CallError::unavailable("another node has joined at this address"))?;
        Ok(JoinResponse {
            ident: Some(StoreIdent {
                store_id: joined.id,
                incarnation,
                admitted: false,
                ..self.context.cluster.ident.clone()
            }),
            decisions: Some(decisions),
            ..JoinResponse::default()
        })
    }

    pub(super) async fn move_peer(
        self: &Arc<Self>,
        request: MovePeerRequest,
        deadline: Duration,
    ) -> Result<MovePeerResponse, CallError> {
        let mut waits_for = String::new();
        self.change(deadline, |state, now| {
            let progress = state.move_peer(now, &self.context.options.scheduling, request)?;
            waits_for = progress.waits_for;
            Ok(progress.update)
        })
        .await?;
        Ok(MovePeerResponse { waits_for })
    }

    pub(super) async fn merge_region(
        self: &Arc<Self>,
        request: MergeRegionRequest,
        deadline: Duration,
    ) -> Result<MergeRegionResponse, CallError> {
        let mut response = MergeRegionResponse::default();
        self.change(deadline, |state, now| {
            response = state.merge_region(now, &self.context.options.scheduling, &request)?;
            Ok(None)
        })
        .await?;
        Ok(response)
    }

    pub(super) async fn forget(
        self: &Arc<Self>,
        ForgetStoreRequest { store_id }: ForgetStoreRequest,
        deadline: Duration,
    ) -> Result<ForgetStoreResponse, CallError> {
        self.change(deadline, |state, now| {
            let system = self.context.local_region(SYSTEM_REGION_ID);
            let system = system.as_ref().map(|system| &*system.region);
            let address = self.context.cluster.address(store_id);
            let decided = state.forget_store(now, store_id, address, system);
            decided.map_err(|refused| match refused {
                ForgetRefused::Busy => ChangeRefused::Busy,
                ForgetRefused::Unknown(id) => ChangeRefused::Unknown(id),
                refused => ChangeRefused::Invalid(refused.to_string()),
            })
        })
        .await?;
        Ok(ForgetStoreResponse {})
    }

    /// Calls `decide` and replicates the update that it returns, repeating until `decide` finds
    /// nothing left to change.
    pub(super) async fn change(
        self: &Arc<Self>,
        deadline: Duration,
        mut decide: impl FnMut(&mut LeaderState, Duration) -> Result<Option<Update>, ChangeRefused>,
    ) -> Result<(), CallError> {
        // Confirm leadership first, because a deposed leader would validate the request against a
        // stale store list.
        let confirmed = self.read(deadline).await.is_ok();
        while confirmed && self.is_in_current_term() && self.context.now() < deadline {
            let decided = decide(&mut self.state.lock(), self.context.now());
            match decided {
                Ok(None) => return Ok(()),
                Ok(Some(update)) => self.start_updates(vec![update]),
                Err(ChangeRefused::Busy) => {}
                Err(refused @ ChangeRefused::Joining(_)) => {
                    return Err(CallError::Pending(refused.to_string()));
                }
                Err(refused @ ChangeRefused::Unknown(_)) => {
                    return Err(CallError::NotFound(refused.to_string()));
                }
                Err(ChangeRefused::Invalid(reason)) => return Err(CallError::Invalid(reason)),
            }
            self.context.host.sleep(RETRY_PAUSE).await;
        }
        Err(CallError::unavailable(ChangeRefused::Busy))
    }
}

/// Returns the incarnation of the store that has joined at an address but has not reported yet.
fn joining_at(state: &LeaderState, address: &str) -> Option<u64> {
    let list = state.decisions([], &ClusterDecisions::default()).stores?;
    let is_joining =
        |store: &Store| store.node_state() == NodeState::Preparing && store.address == address;
    let mut records = list.records.iter();
    let record = records.find(|record| record.store.as_ref().is_some_and(is_joining))?;
    Some(record.incarnation)
}
