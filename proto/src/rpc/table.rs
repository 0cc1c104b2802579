//! Every RPC that a node serves. A row has the form
//!
//! ```text
//! Method(Request) -> Response: callers, cost, timeout => Call;
//! ```
//!
//! Brackets mark a stream. The columns are variants of [`Callers`], [`Cost`] and [`Timeout`].
//! A row that ends with `=> Call` is a call of the control plane, which has that name in
//! `strata-control`. If it is one of StrataKV's own, and not for clients, it needs no handler.

use super::{Callers, Cost, Method, Rpc, Timeout};

rpcs! {
    tikv "tikvpb.Tikv" with kvrpcpb, tikvpb {
        RawGet(RawGetRequest) -> RawGetResponse: Keys, Values, Store;
        RawBatchGet(RawBatchGetRequest) -> RawBatchGetResponse: Keys, Values, Store;
        RawGetKeyTTL(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse: Keys, Values, Store;
        RawPut(RawPutRequest) -> RawPutResponse: Keys, Values, Store;
        RawBatchPut(RawBatchPutRequest) -> RawBatchPutResponse: Keys, Values, Store;
        RawDelete(RawDeleteRequest) -> RawDeleteResponse: Keys, Values, Store;
        RawBatchDelete(RawBatchDeleteRequest) -> RawBatchDeleteResponse: Keys, Values, Store;
        RawDeleteRange(RawDeleteRangeRequest) -> RawDeleteRangeResponse: Keys, Values, Store;
        RawScan(RawScanRequest) -> RawScanResponse: Keys, Values, Store;
        RawBatchScan(RawBatchScanRequest) -> RawBatchScanResponse: Keys, Values, Store;
        RawCompareAndSwap(RawCompareAndSwapRequest) -> RawCompareAndSwapResponse: Keys, Values, Store;
        RawChecksum(RawChecksumRequest) -> RawChecksumResponse: Keys, Values, Store;
        // The handler refuses everyone but administrators.
        SplitRegion(SplitRegionRequest) -> SplitRegionResponse: Keys, Values, Store;
        KvGet(GetRequest) -> GetResponse: Keys, Values, Store;
        KvScan(ScanRequest) -> ScanResponse: Keys, Values, Store;
        KvBatchGet(BatchGetRequest) -> BatchGetResponse: Keys, Values, Store;
        KvPrewrite(PrewriteRequest) -> PrewriteResponse: Keys, Values, Store;
        KvCommit(CommitRequest) -> CommitResponse: Keys, Values, Store;
        KvCleanup(CleanupRequest) -> CleanupResponse: Keys, Values, Store;
        KvBatchRollback(BatchRollbackRequest) -> BatchRollbackResponse: Keys, Values, Store;
        KvPessimisticLock(PessimisticLockRequest) -> PessimisticLockResponse: Keys, Values, Store;
        KVPessimisticRollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse: Keys, Values, Store;
        KvTxnHeartBeat(TxnHeartBeatRequest) -> TxnHeartBeatResponse: Keys, Values, Store;
        KvCheckTxnStatus(CheckTxnStatusRequest) -> CheckTxnStatusResponse: Keys, Values, Store;
        KvCheckSecondaryLocks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse: Keys, Values, Store;
        KvScanLock(ScanLockRequest) -> ScanLockResponse: Keys, Values, Store;
        KvResolveLock(ResolveLockRequest) -> ResolveLockResponse: Keys, Values, Store;
        KvGC(GcRequest) -> GcResponse: Client, Values, Unused;
        KvDeleteRange(DeleteRangeRequest) -> DeleteRangeResponse: Keys, Values, Store;
        UnsafeDestroyRange(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse: Keys, Values, Store;
        MvccGetByKey(MvccGetByKeyRequest) -> MvccGetByKeyResponse: Admin, Values, Store;
        MvccGetByStartTs(MvccGetByStartTsRequest) -> MvccGetByStartTsResponse: Admin, Values, Store;
        GetLockWaitInfo(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse: Admin, Values, Unused;
        GetStoreSafeTS(StoreSafeTsRequest) -> StoreSafeTsResponse: Client, Values, Unused;
        BatchCommands([BatchCommandsRequest]) -> [BatchCommandsResponse]: Keys, Batch, Unused;
    }
    pd "pdpb.PD" with pdpb {
        GetMembers(GetMembersRequest) -> GetMembersResponse: User, Small, Election;
        Tso([TsoRequest]) -> [TsoResponse]: Client, Timestamps, Forward;
        AllocID(AllocIdRequest) -> AllocIdResponse: Admin, Small, Forward => AllocId;
        GetStore(GetStoreRequest) -> GetStoreResponse: User, Small, Forward => GetStore;
        GetAllStores(GetAllStoresRequest) -> GetAllStoresResponse: User, Small, Forward => GetAllStores;
        GetRegion(GetRegionRequest) -> GetRegionResponse: Client, Small, Forward => GetRegion;
        GetPrevRegion(GetRegionRequest) -> GetRegionResponse: Client, Small, Forward => GetPrevRegion;
        GetRegionByID(GetRegionByIdRequest) -> GetRegionResponse: Client, Small, Forward => GetRegionById;
        QueryRegion([QueryRegionRequest]) -> [QueryRegionResponse]: Client, Regions, Unused => QueryRegion;
        ScanRegions(ScanRegionsRequest) -> ScanRegionsResponse: Client, Regions, Forward => ScanRegions;
        BatchScanRegions(BatchScanRegionsRequest) -> BatchScanRegionsResponse: Client, Regions, Forward;
        SplitRegions(SplitRegionsRequest) -> SplitRegionsResponse: Admin, Small, Split => SplitRegions;
        // The Go client calls this and `GetOperator` after its own split before a large commit.
        ScatterRegion(ScatterRegionRequest) -> ScatterRegionResponse:
            OptionalAdmin, Small, Forward => ScatterRegion;
        SplitAndScatterRegions(SplitAndScatterRegionsRequest) -> SplitAndScatterRegionsResponse:
            Admin, Small, Split => SplitAndScatterRegions;
        GetOperator(GetOperatorRequest) -> GetOperatorResponse: OptionalAdmin, Small, Forward => GetOperator;
        GetGCSafePoint(GetGcSafePointRequest) -> GetGcSafePointResponse:
            Client, Small, SafePoint => GetGcSafePoint;
        // A client gets a successful response to this call and to both `Advance` calls, but only
        // an administrator moves the safe points.
        UpdateGCSafePoint(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse:
            Client, Small, SafePoint => UpdateGcSafePoint;
        UpdateServiceGCSafePoint(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse:
            Admin, Small, SafePoint => UpdateServiceGcSafePoint;
        GetGCState(GetGcStateRequest) -> GetGcStateResponse: Client, Small, SafePoint => GetGcState;
        AdvanceTxnSafePoint(AdvanceSafePointRequest) -> AdvanceSafePointResponse:
            Client, Small, SafePoint => AdvanceSafePoint;
        AdvanceGCSafePoint(AdvanceSafePointRequest) -> AdvanceSafePointResponse: Client, Small, SafePoint;
        GetClusterInfo(GetClusterInfoRequest) -> GetClusterInfoResponse: User, Small, Election;
    }
    keyspace "keyspacepb.Keyspace" with keyspacepb {
        LoadKeyspace(LoadKeyspaceRequest) -> LoadKeyspaceResponse: Client, Small, Election;
    }
    etcd_kv "etcdserverpb.KV" with etcdserverpb {
        Range(RangeRequest) -> RangeResponse: Client, Small, SafePoint;
    }
    etcd_cluster "etcdserverpb.Cluster" with etcdserverpb {
        MemberList(MemberListRequest) -> MemberListResponse: Client, Small, Unused;
    }
    health "grpc.health.v1.Health" with healthpb {
        Check(HealthCheckRequest) -> HealthCheckResponse: Anyone, Small, Unused;
        Watch(HealthCheckRequest) -> [HealthCheckResponse]: Anyone, Small, Unused;
    }
    clerk "stratapb.Clerk" with stratapb {
        // The handlers of this service and the next also check the keys.
        OpenSession(OpenSessionRequest) -> OpenSessionResponse: Client, Small, Store;
        Execute(ExecuteRequest) -> ExecuteResponse: Client, Values, Store;
    }
    feed "stratapb.Feed" with stratapb {
        Changes(ChangesRequest) -> ChangesResponse: Client, Values, Store;
        Survey(SurveyRequest) -> SurveyResponse: Client, Regions, Store;
    }
    bulk "stratapb.Bulk" with stratapb {
        Dump(DumpRequest) -> DumpResponse: Admin, Values, Store;
        Load(LoadRequest) -> LoadResponse: Admin, Values, Store;
    }
    tools "stratapb.Strata" with stratapb {
        TransferLeader(TransferLeaderRequest) -> TransferLeaderResponse: Admin, Small, Store;
        SplitRegion(SplitRegionRequest) -> SplitRegionResponse: Admin, Small, Store;
        MergeRegion(MergeRegionRequest) -> MergeRegionResponse: Admin, Small, Election => MergeRegion;
        Status(StatusRequest) -> StatusResponse: Viewer, Regions, Forward => Status;
        ForgetStore(ForgetStoreRequest) -> ForgetStoreResponse: Admin, Small, Forward => ForgetStore;
        ChangeCluster(ChangeClusterRequest) -> ChangeClusterResponse: Admin, Small, Election => ChangeCluster;
        Scheduling(SchedulingRequest) -> SchedulingResponse: Viewer, Small, Forward => Scheduling;
        GetTopology(TopologyRequest) -> Topology: Viewer, Small, Forward => GetTopology;
        SetLeaderZones(LeaderZones) -> ChangeClusterResponse: Admin, Small, Election => SetLeaderZones;
        HttpApi(HttpApiRequest) -> HttpApiResponse: Admin, Small, Election => HttpApi;
        MovePeer(MovePeerRequest) -> MovePeerResponse: Admin, Small, Election => MovePeer;
        SetApiV1(SetApiV1Request) -> SetApiV1Response: Admin, Small, Store => SetApiV1;
        ReportBackup(BackupReport) -> ReportBackupResponse: Admin, Small, Election => ReportBackup;
        // The handler clips the response to the caller's grants.
        Erasures(ErasuresRequest) -> ErasureList: Client, Small, Election => Erasures;
        History(HistoryRequest) -> HistoryResponse: Client, Small, Election => History;
        Eras(ErasRequest) -> ErasResponse: Client, Small, Election => Eras;
        Restores(UpdateRestores) -> RestoreList: Admin, Small, Election => Restores;
        Backups(BackupsRequest) -> BackupList: Viewer, Small, Forward => Backups;
        VerifyStore(VerifyStoreRequest) -> [VerifyStoreResponse]: Admin, Small, Unused;
        VerifyRegion(VerifyRegionRequest) -> Comparison: Admin, Small, Election => VerifyRegion;
        ChangeAccess(ChangeAccessRequest) -> ChangeAccessResponse: Admin, Small, Election => ChangeAccess;
        GetAccess(GetAccessRequest) -> GetAccessResponse: Admin, Small, Election => GetAccess;
        Usage(UsageRequest) -> UsageReport: User, Regions, Election => Usage;
        ChangeKeyspace(ChangeKeyspaceRequest) -> ChangeKeyspaceResponse: Admin, Small, Election;
    }
    stores "stratapb.StoreTransport" with stratapb {
        SendSnapshot([SnapshotFrame]) -> [SnapshotReply]: Node, Small, Unused;
        ReportRegions(RegionReports) -> RegionReportsReply: Node, Small, Forward => Report;
        Share(NodeSummary) -> ShareReply: Node, Small, Unused;
        Join(JoinRequest) -> JoinResponse: Node, Small, Election => Join;
        Coordinate(CoordinateRequest) -> CoordinateResponse: Node, Small, Store => Coordinate;
        ReplaceStore(ReplaceStoreRequest) -> ReplaceStoreResponse: Node, Small, Election => ReplaceStore;
        SyncAccess(SyncAccessRequest) -> StoreAccess: Node, Small, Store => SyncAccess;
        ChecksumReplica(ChecksumReplicaRequest) -> ReplicaChecksum: Node, Small, Election => ChecksumReplica;
        MeasureUsage(MeasureUsageRequest) -> StoreUsage: Node, Small, Store => MeasureUsage;
    }
}
