//! The calls that the leader of region 1 serves. Any store accepts them, and forwards them to that
//! leader.
//!
//! Each call wraps the message of the RPC that carries it between stores.

use strata_proto::pdpb::*;
use strata_proto::stratapb::*;

/// A call with its response type.
pub trait SystemCall: Into<Call> {
    /// The response of a successful call.
    type Response;

    /// Extracts the response.
    ///
    /// # Panics
    /// If the reply belongs to another kind of call.
    fn response(reply: Reply) -> Self::Response;
}

macro_rules! calls {
    ($($(#[$doc:meta])+ $name:ident($request:ty) -> $response:ty;)+) => {
        /// A call of any kind, with its request.
        #[derive(Clone, Debug)]
        #[allow(clippy::large_enum_variant, reason = "calls are not stored")]
        pub enum Call {
            $($(#[$doc])+ $name($request),)+
        }

        /// The response to a [`Call`]. Each variant has the same name as its call.
        #[derive(Debug)]
        pub enum Reply {
            $($(#[$doc])+ $name($response),)+
        }

        $(
            $(#[$doc])+
            pub struct $name(pub $request);

            impl From<$name> for Call {
                fn from(call: $name) -> Call {
                    Call::$name(call.0)
                }
            }

            impl SystemCall for $name {
                type Response = $response;

                fn response(reply: Reply) -> $response {
                    match reply {
                        Reply::$name(response) => response,
                        other => mismatch(stringify!($name), &other),
                    }
                }
            }
        )+
    };
}

fn mismatch(call: &str, reply: &Reply) -> ! {
    panic!("the call {call} got the reply {reply:?}")
}

calls! {
    /// Delivers a store's reports, and returns the cluster-wide decisions and the operator steps
    /// for that store.
    Report(RegionReports) -> RegionReportsReply;
    /// Calls the coordinator of transactions.
    Coordinate(CoordinateRequest) -> CoordinateResponse;
    /// Adds a store to the cluster.
    Join(JoinRequest) -> JoinResponse;
    /// Returns the stores and the cluster-wide decisions.
    Status(StatusRequest) -> StatusResponse;
    /// Removes a lost store immediately.
    ForgetStore(ForgetStoreRequest) -> ForgetStoreResponse;
    /// Removes a damaged store once that is safe.
    ReplaceStore(ReplaceStoreRequest) -> ReplaceStoreResponse;
    /// Drains a store, or changes a cluster setting.
    ChangeCluster(ChangeClusterRequest) -> ChangeClusterResponse;
    /// Sets the API v1 mode, unless it is already decided.
    SetApiV1(SetApiV1Request) -> SetApiV1Response;
    /// Returns the operators in progress.
    Scheduling(SchedulingRequest) -> SchedulingResponse;
    /// Moves one replica.
    MovePeer(MovePeerRequest) -> MovePeerResponse;
    /// Merges a region into its right neighbour.
    MergeRegion(MergeRegionRequest) -> MergeRegionResponse;
    /// Updates the marker of an incomplete restore.
    Restore(UpdateRestore) -> UpdateRestoreResponse;
    /// Records or removes the progress of a continuous backup.
    ReportBackup(BackupReport) -> ReportBackupResponse;
    /// Returns the recorded erasures.
    Erasures(ErasuresRequest) -> ErasureList;
    /// Changes the access policy, and sends it to all stores.
    ChangeAccess(ChangeAccessRequest) -> ChangeAccessResponse;
    /// Returns the access policy.
    GetAccess(GetAccessRequest) -> GetAccessResponse;
    /// Sends an access policy to a store, which adopts it. The receiving store serves this call
    /// itself, instead of forwarding it to the leader of region 1.
    SyncAccess(SyncAccessRequest) -> StoreAccess;
    /// Begins or continues the comparison of a region's replicas.
    VerifyRegion(VerifyRegionRequest) -> Comparison;
    /// Executes a step of a comparison. The receiving store serves this call itself.
    ChecksumReplica(ChecksumReplicaRequest) -> ReplicaChecksum;
    /// Returns the size and load of prefixes and keyspaces.
    Usage(UsageRequest) -> ClusterUsage;
    /// Returns one store's part of that. The receiving store serves this call itself.
    MeasureUsage(MeasureUsageRequest) -> StoreUsage;
    /// Allocates unused IDs.
    AllocId(AllocIdRequest) -> AllocIdResponse;
    /// Returns one store.
    GetStore(GetStoreRequest) -> GetStoreResponse;
    /// Returns all stores.
    GetAllStores(GetAllStoresRequest) -> GetAllStoresResponse;
    /// Returns the region that contains a key.
    GetRegion(GetRegionRequest) -> GetRegionResponse;
    /// Returns the region before the one that contains a key.
    GetPrevRegion(GetRegionRequest) -> GetRegionResponse;
    /// Returns the region that has the given ID.
    GetRegionById(GetRegionByIdRequest) -> GetRegionResponse;
    /// Returns the regions in a key range.
    ScanRegions(ScanRegionsRequest) -> ScanRegionsResponse;
    /// Looks up many regions, without waiting for their leaders.
    QueryRegion(QueryRegionRequest) -> QueryRegionResponse;
    /// Splits regions at the given keys.
    SplitRegions(SplitRegionsRequest) -> SplitRegionsResponse;
    /// Splits regions, and scatters the new ones.
    SplitAndScatterRegions(SplitAndScatterRegionsRequest) -> SplitAndScatterRegionsResponse;
    /// Spreads regions over the stores.
    ScatterRegion(ScatterRegionRequest) -> ScatterRegionResponse;
    /// Returns a region's operator.
    GetOperator(GetOperatorRequest) -> GetOperatorResponse;
    /// Returns the GC safe point.
    GetGcSafePoint(GetGcSafePointRequest) -> GetGcSafePointResponse;
    /// Requests a GC safe point.
    UpdateGcSafePoint(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse;
    /// Sets or removes a service safe point.
    UpdateServiceGcSafePoint(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse;
    /// Returns all safe points.
    GetGcState(GetGcStateRequest) -> GetGcStateResponse;
    /// Advances the safe points as far as possible towards a target.
    AdvanceSafePoint(AdvanceSafePointRequest) -> AdvanceSafePointResponse;
}

/// Where a call comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client, or this store itself. The call is forwarded if necessary.
    Direct,
    /// Another store. The call is never forwarded again, so calls cannot loop.
    Forwarded,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The store does not lead region 1. Holds the ID of the leader's store, if known. Clients look
    /// for the text "is not leader", and then try another node.
    #[error("this node is not leader of the scheduler, {}", match .0 {
        Some(leader) => format!("store {leader} is"),
        None => "and the leader is unknown; try again".to_owned(),
    })]
    NotLeader(Option<u64>),
    /// The store did not respond.
    #[error("{0}")]
    Unreachable(String),
    /// The store cannot serve the call now, for example because region 1 has no quorum.
    #[error("{0}")]
    Unavailable(String),
    /// The call is waiting for something that may take longer than the call's timeout. The string
    /// describes what the call is waiting for, and the caller displays the string while retrying.
    #[error("{0}")]
    Pending(String),
    /// The request is invalid for this cluster.
    #[error("{0}")]
    Invalid(String),
    /// The request names a store or region that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request exceeds a limit.
    #[error("{0}")]
    Exhausted(String),
    /// The store runs a version that does not support this call.
    #[error("{0}")]
    Unsupported(String),
}

impl CallError {
    pub(crate) fn unavailable(reason: impl ToString) -> Self {
        CallError::Unavailable(reason.to_string())
    }

    pub(crate) fn invalid(reason: impl ToString) -> Self {
        CallError::Invalid(reason.to_string())
    }
}
