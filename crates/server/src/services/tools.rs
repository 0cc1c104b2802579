//! The calls that the command line and other tools make. Those that the control plane serves
//! unchanged need no handler here.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use strata_access::check_level;
use strata_control::{CallError, Cluster, Control, Origin, calls};
use strata_proto::rpc;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::stratapb::*;
use strata_raftstore::{
    Error, MAX_SPLIT_KEYS, Request as StoreRequest, RequestBody, RequestHeader, SYSTEM_REGION_ID,
};
use strata_storage::VerifyError;
use tokio::time::{Instant, timeout};
use tonic::codegen::BoxStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::add_handlers;
use crate::rpc::forwarding::{forwarding, origin, serve, status};
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::rpc::store_call::call;
use crate::scrub::Scrubber;
use crate::security::Caller;
use crate::security::actions::{
    describe_cluster_change, describe_keyspace_change, describe_restore,
};
use crate::tikv::TikvService;
use crate::tikv::leaders::Leaders;

/// How long a change of the policy waits for the cluster level, which rises just after a bootstrap.
const LEVEL_TIME: Duration = Duration::from_secs(3);

/// Serves `Strata`.
#[derive(Clone)]
pub struct ToolService {
    pub(crate) control: Arc<Control>,
    pub(crate) tikv: TikvService,
    pub(crate) scrubber: Arc<Scrubber>,
}

impl ToolService {
    /// Carries out a keyspace change, spending at most `time` on it.
    pub async fn work_on_keyspace(
        &self,
        caller: Arc<Caller>,
        request: ChangeKeyspaceRequest,
        time: Duration,
    ) -> Result<ChangeKeyspaceResponse, CallError> {
        let leaders = Leaders {
            tikv: &self.tikv,
            caller,
        };
        let name = leaders.caller.name();
        let action = describe_keyspace_change(&request);
        let changed = self
            .control
            .change_keyspace(&leaders, name, request, time)
            .await?;
        if let Some(action) = action.filter(|_| changed.is_changed) {
            leaders.caller.record(&action);
        }
        Ok(changed)
    }

    fn client(&self, store_id: u64) -> Result<StrataClient<Channel>, Status> {
        let channel = self.tikv.connections.channel(store_id).ok_or_else(|| {
            Status::unavailable(format!("the address of store {store_id} is not known"))
        })?;
        Ok(StrataClient::new(channel))
    }

    /// Returns the store that leads the region, so that the call can be forwarded there. Returns
    /// `None` if this store serves the call itself.
    async fn other_leader(
        &self,
        region_id: u64,
        origin: Origin,
        time: Duration,
    ) -> Result<Option<u64>, Status> {
        if origin == Origin::Forwarded {
            return Ok(None);
        }
        let leader = self.control.region_leader(region_id, time).await;
        Ok(Some(leader.map_err(status)?).filter(|id| *id != self.control.cluster().store_id))
    }

    async fn transfer_here(
        &self,
        message: &TransferLeaderRequest,
        time: Duration,
    ) -> Result<(), Status> {
        let store = &self.tikv.store;
        // Pin the region, so that balancing does not move the leader back. Pin it before the
        // transfer, so that the scheduler knows of the pin when the new leader's first report
        // arrives.
        if store
            .region_state(message.region_id)
            .is_some_and(|state| state.region.peer_on(message.to_store_id).is_some())
        {
            self.control
                .reports()
                .pin(store.now(), message.region_id, message.to_store_id);
        }
        let request = StoreRequest {
            header: RequestHeader {
                region_id: message.region_id,
                deadline: store.now() + time,
                ..Default::default()
            },
            body: RequestBody::TransferLeader {
                to_store_id: message.to_store_id,
            },
        };
        call(store, request).await.map(|_| ()).map_err(refuse)
    }
}

/// Converts a store error to a gRPC status.
fn refuse(error: Error) -> Status {
    let text = error.to_string();
    match error {
        Error::RegionNotFound { .. } => Status::not_found(text),
        Error::Invalid(_) => Status::invalid_argument(text),
        _ => Status::unavailable(text),
    }
}

impl ToolService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(&self),
            rpc::tools::TransferLeader => transfer_leader,
            rpc::tools::SplitRegion => split_region,
            rpc::tools::ChangeCluster => change_cluster,
            rpc::tools::Erasures => erasures,
            rpc::tools::History => history,
            rpc::tools::Eras => eras,
            rpc::tools::Restores => restores,
            rpc::tools::Backups => backups,
            rpc::tools::Usage => usage,
            rpc::tools::ChangeAccess => change_access,
            rpc::tools::ChangeKeyspace => change_keyspace,
            rpc::tools::Status => status,
        );
        add_handlers!(handlers.server_streaming(&self),
            rpc::tools::VerifyStore => verify_store,
        );
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
        time: Duration,
    ) -> RpcResult<TransferLeaderResponse> {
        let started = Instant::now();
        let (origin, message) = (origin(request.metadata()), request.into_inner());
        if let Some(leader) = self.other_leader(message.region_id, origin, time).await? {
            let request = forwarding(message, time.saturating_sub(started.elapsed()));
            return self.client(leader)?.transfer_leader(request).await;
        }
        self.transfer_here(&message, time).await?;
        Ok(Response::new(TransferLeaderResponse {}))
    }

    async fn split_region(
        &self,
        request: Request<SplitRegionRequest>,
        time: Duration,
    ) -> RpcResult<SplitRegionResponse> {
        let started = Instant::now();
        let (origin, message) = (origin(request.metadata()), request.into_inner());
        // A split of region 1 is always rejected. Any store can return that error, so there is no
        // need to look up the leader of region 1.
        if message.region_id != SYSTEM_REGION_ID
            && let Some(leader) = self.other_leader(message.region_id, origin, time).await?
        {
            let request = forwarding(message, time.saturating_sub(started.elapsed()));
            return self.client(leader)?.split_region(request).await;
        }
        let header = RequestHeader {
            region_id: message.region_id,
            deadline: self.tikv.store.now() + time,
            ..RequestHeader::default()
        };
        let keys = message.split_keys;
        let regions = match message.is_temporary {
            true => self.control.split_temporarily(header, keys).await,
            false => self.control.split(header, keys, MAX_SPLIT_KEYS).await,
        };
        let regions = regions.map_err(refuse)?;
        Ok(Response::new(SplitRegionResponse { regions }))
    }

    async fn change_cluster(
        &self,
        request: Request<ChangeClusterRequest>,
        time: Duration,
    ) -> RpcResult<ChangeClusterResponse> {
        // If this binary does not know the kind of change, `change` is decoded as `None`. Reject
        // the request here, because forwarding would re-encode it without the change.
        let Some(change) = request.get_ref().change else {
            return Err(Status::invalid_argument(
                "this version does not support the change",
            ));
        };
        let (caller, origin) = (
            Caller::of(request.extensions())?.clone(),
            origin(request.metadata()),
        );
        let response = serve(&self.control, request, calls::ChangeCluster, time).await?;
        if origin == Origin::Direct {
            caller.record(&describe_cluster_change(change));
        }
        Ok(response)
    }

    async fn erasures(
        &self,
        request: Request<ErasuresRequest>,
        time: Duration,
    ) -> RpcResult<ErasureList> {
        let caller = Caller::of(request.extensions())?.clone();
        let mut response = serve(&self.control, request, calls::Erasures, time).await?;
        caller
            .permissions()
            .clip_erasures(&mut response.get_mut().erasures);
        Ok(response)
    }

    /// The response reveals no more than any client can look up.
    async fn history(
        &self,
        request: Request<HistoryRequest>,
        time: Duration,
    ) -> RpcResult<HistoryResponse> {
        serve(&self.control, request, calls::History, time).await
    }

    async fn eras(&self, request: Request<ErasRequest>, time: Duration) -> RpcResult<ErasResponse> {
        serve(&self.control, request, calls::Eras, time).await
    }

    async fn restores(
        &self,
        request: Request<UpdateRestores>,
        time: Duration,
    ) -> RpcResult<RestoreList> {
        let (caller, update) = (Caller::of(request.extensions())?.clone(), request.get_ref());
        let begins = origin(request.metadata()) == Origin::Direct
            && update.action() == update_restore::Action::Begin;
        let owner_of = |restore: &ScopedRestore| restore.marker.unwrap_or_default().owner;
        let owner = update.restore.as_ref().filter(|_| begins).map(owner_of);
        let response = serve(&self.control, request, calls::Restores, time).await?;
        let mut restores = response.get_ref().restores.iter();
        if let Some(begun) = restores.find(|known| Some(owner_of(known)) == owner) {
            caller.record(&describe_restore(begun, &self.control.cluster().access()));
        }
        Ok(response)
    }

    async fn backups(
        &self,
        request: Request<BackupsRequest>,
        time: Duration,
    ) -> RpcResult<BackupList> {
        let caller = Caller::of(request.extensions())?.clone();
        let mut response = serve(&self.control, request, calls::Backups, time).await?;
        if !caller.sees_all_keys() {
            // A blocker may name a locked key.
            let backups = response.get_mut().backups.iter_mut();
            (backups.flat_map(|backup| &mut backup.report))
                .for_each(|report| report.blocker.clear());
        }
        Ok(response)
    }

    async fn usage(
        &self,
        request: Request<UsageRequest>,
        time: Duration,
    ) -> RpcResult<UsageReport> {
        let caller = Caller::of(request.extensions())?.clone();
        if let Some(scope) = &request.get_ref().scope {
            (caller.permissions().admit_usage(scope))
                .map_err(|denied| Status::permission_denied(denied.to_string()))?;
        }
        let mut response = serve(&self.control, request, calls::Usage, time).await?;
        caller.permissions().clip_usage(response.get_mut());
        Ok(response)
    }

    async fn change_access(
        &self,
        mut request: Request<ChangeAccessRequest>,
        time: Duration,
    ) -> RpcResult<ChangeAccessResponse> {
        let caller = Caller::of(request.extensions())?.clone();
        let (mut change, started) = (None, Instant::now());
        if origin(request.metadata()) == Origin::Direct {
            let message = request.get_mut();
            if let None | Some(change_access_request::Change::PutKeyspace(_)) = message.change {
                return Err(Status::invalid_argument(
                    "this version does not support the change",
                ));
            }
            // The leader chooses among several names, under its own policy.
            message.caller = caller.first_name().to_owned();
            message.caller_names = caller.common_names().cloned();
            change = message.change.clone();
        }
        // The leader checks the level too, but one of an older version cannot explain its refusal.
        if let Some(change) = &change {
            let cluster = self.control.cluster();
            let check = |cluster: &Cluster| check_level(change, cluster.decisions().level);
            let raised = cluster.wait_until(|cluster| check(cluster).is_ok());
            let _ = timeout(LEVEL_TIME.min(time / 2), raised).await;
            check(cluster).map_err(Status::invalid_argument)?;
        }
        let left = time.saturating_sub(started.elapsed());
        let response = serve(&self.control, request, calls::ChangeAccess, left).await?;
        if let Some(change) = change.filter(|_| !response.get_ref().is_unchanged) {
            caller.record(&format!(
                "changed the access policy: {}",
                strata_access::describe(&change)
            ));
        }
        Ok(response)
    }

    async fn change_keyspace(
        &self,
        request: Request<ChangeKeyspaceRequest>,
        time: Duration,
    ) -> RpcResult<ChangeKeyspaceResponse> {
        let caller = Caller::of(request.extensions())?.clone();
        let changed = self.work_on_keyspace(caller, request.into_inner(), time);
        changed.await.map(Response::new).map_err(status)
    }

    async fn verify_store(
        &self,
        request: Request<VerifyStoreRequest>,
        _: Duration,
    ) -> RpcResult<BoxStream<VerifyStoreResponse>> {
        let (asked, own) = (request.get_ref().store_id, self.control.cluster().store_id);
        if asked != own {
            return Err(Status::invalid_argument(format!(
                "store {own} is running at the address of store {asked}"
            )));
        }
        let failed = |error: VerifyError| Status::unavailable(error.to_string());
        let progress = self.scrubber.clone().verify_all().await.map_err(failed)?;
        let mut stopping = self.tikv.stopping.clone();
        let stopped = async move { drop(stopping.wait_for(|stopping| *stopping).await) };
        let progress = progress.map_err(failed).take_until(stopped);
        Ok(Response::new(Box::pin(progress)))
    }

    /// Returns the stores and the totals of the cluster.
    pub async fn status(
        &self,
        request: Request<StatusRequest>,
        time: Duration,
    ) -> RpcResult<StatusResponse> {
        let started = Instant::now();
        self.control.client_cluster_id(time).await.map_err(status)?;
        let left = time.saturating_sub(started.elapsed());
        serve(&self.control, request, calls::Status, left).await
    }
}
