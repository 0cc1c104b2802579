//! Every RPC that a node serves. A row has the form
//!
//! ```text
//! Method(Request) -> Response: callers, cost, timeout, level => Call;
//! ```
//!
//! Brackets mark a stream. The columns are variants of [`Callers`], [`Cost`], [`Timeout`] and
//! [`Level`]. A row that ends with `=> Call` is a call of the control plane, which has that name in
//! `strata-control`. If it is one of StrataKV's own, and not for clients, it needs no handler.

use super::{Callers, Cost, Level, Method, Rpc, Timeout};

rpcs! {
    tikv "tikvpb.Tikv" with kvrpcpb, tikvpb {
        RawGet(RawGetRequest) -> RawGetResponse: Keys, Values, Store, Any;
        RawBatchGet(RawBatchGetRequest) -> RawBatchGetResponse: Keys, Values, Store, Any;
        RawGetKeyTTL(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse: Keys, Values, Store, Any;
        RawPut(RawPutRequest) -> RawPutResponse: Keys, Values, Store, Any;
        RawBatchPut(RawBatchPutRequest) -> RawBatchPutResponse: Keys, Values, Store, Any;
        RawDelete(RawDeleteRequest) -> RawDeleteResponse: Keys, Values, Store, Any;
        RawBatchDelete(RawBatchDeleteRequest) -> RawBatchDeleteResponse: Keys, Values, Store, Any;
        RawDeleteRange(RawDeleteRangeRequest) -> RawDeleteRangeResponse: Keys, Values, Store, Any;
        RawScan(RawScanRequest) -> RawScanResponse: Keys, Values, Store, Any;
        RawBatchScan(RawBatchScanRequest) -> RawBatchScanResponse: Keys, Values, Store, Any;
        RawCompareAndSwap(RawCompareAndSwapRequest) -> RawCompareAndSwapResponse: Keys, Values, Store, Any;
        RawChecksum(RawChecksumRequest) -> RawChecksumResponse: Keys, Values, Store, Any;
        // The handler refuses everyone but administrators.
        SplitRegion(SplitRegionRequest) -> SplitRegionResponse: Keys, Values, Store, Since(2);
        KvGet(GetRequest) -> GetResponse: Keys, Values, Store, Since(4);
        KvScan(ScanRequest) -> ScanResponse: Keys, Values, Store, Since(4);
        KvBatchGet(BatchGetRequest) -> BatchGetResponse: Keys, Values, Store, Since(4);
        KvPrewrite(PrewriteRequest) -> PrewriteResponse: Keys, Values, Store, Since(4);
        KvCommit(CommitRequest) -> CommitResponse: Keys, Values, Store, Since(4);
        KvCleanup(CleanupRequest) -> CleanupResponse: Keys, Values, Store, Since(4);
        KvBatchRollback(BatchRollbackRequest) -> BatchRollbackResponse: Keys, Values, Store, Since(4);
        KvPessimisticLock(PessimisticLockRequest) -> PessimisticLockResponse: Keys, Values, Store, Since(4);
        KVPessimisticRollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse: Keys, Values, Store, Since(4);
        KvTxnHeartBeat(TxnHeartBeatRequest) -> TxnHeartBeatResponse: Keys, Values, Store, Since(4);
        KvCheckTxnStatus(CheckTxnStatusRequest) -> CheckTxnStatusResponse: Keys, Values, Store, Since(4);
        KvCheckSecondaryLocks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse: Keys, Values, Store, Since(4);
        KvScanLock(ScanLockRequest) -> ScanLockResponse: Keys, Values, Store, Since(4);
        KvResolveLock(ResolveLockRequest) -> ResolveLockResponse: Keys, Values, Store, Since(4);
        KvGC(GcRequest) -> GcResponse: Client, Values, Unused, Any;
        KvDeleteRange(DeleteRangeRequest) -> DeleteRangeResponse: Keys, Values, Store, Since(4);
        UnsafeDestroyRange(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse: Keys, Values, Store, Since(4);
        MvccGetByKey(MvccGetByKeyRequest) -> MvccGetByKeyResponse: Admin, Values, Store, Since(4);
        MvccGetByStartTs(MvccGetByStartTsRequest) -> MvccGetByStartTsResponse: Admin, Values, Store, Since(4);
        GetLockWaitInfo(GetLockWaitInfoRequest) -> GetLockWaitInfoResponse: Admin, Values, Unused, Any;
        GetStoreSafeTS(StoreSafeTsRequest) -> StoreSafeTsResponse: Client, Values, Unused, Any;
        BatchCommands([BatchCommandsRequest]) -> [BatchCommandsResponse]: Keys, Batch, Unused, Any;
    }
    pd "pdpb.PD" with pdpb {
        GetMembers(GetMembersRequest) -> GetMembersResponse: Client, Small, Election, Any;
        Tso([TsoRequest]) -> [TsoResponse]: Client, Timestamps, Forward, Any;
        AllocID(AllocIdRequest) -> AllocIdResponse: Admin, Small, Forward, Any => AllocId;
        GetStore(GetStoreRequest) -> GetStoreResponse: Client, Small, Forward, Any => GetStore;
        GetAllStores(GetAllStoresRequest) -> GetAllStoresResponse: Client, Small, Forward, Any => GetAllStores;
        GetRegion(GetRegionRequest) -> GetRegionResponse: Client, Small, Forward, Any => GetRegion;
        GetPrevRegion(GetRegionRequest) -> GetRegionResponse: Client, Small, Forward, Any => GetPrevRegion;
        GetRegionByID(GetRegionByIdRequest) -> GetRegionResponse: Client, Small, Forward, Any => GetRegionById;
        QueryRegion([QueryRegionRequest]) -> [QueryRegionResponse]: Client, Regions, Unused, Any => QueryRegion;
        ScanRegions(ScanRegionsRequest) -> ScanRegionsResponse: Client, Regions, Forward, Any => ScanRegions;
        BatchScanRegions(BatchScanRegionsRequest) -> BatchScanRegionsResponse: Client, Regions, Forward, Any;
        SplitRegions(SplitRegionsRequest) -> SplitRegionsResponse: Admin, Small, Split, Since(2) => SplitRegions;
        // The Go client calls this and `GetOperator` after its own split before a large commit.
        ScatterRegion(ScatterRegionRequest) -> ScatterRegionResponse:
            OptionalAdmin, Small, Forward, Since(3) => ScatterRegion;
        SplitAndScatterRegions(SplitAndScatterRegionsRequest) -> SplitAndScatterRegionsResponse:
            Admin, Small, Split, Since(3) => SplitAndScatterRegions;
        GetOperator(GetOperatorRequest) -> GetOperatorResponse: OptionalAdmin, Small, Forward, Since(3) => GetOperator;
        GetGCSafePoint(GetGcSafePointRequest) -> GetGcSafePointResponse:
            Client, Small, SafePoint, Since(4) => GetGcSafePoint;
        // A client gets a successful response to this call and to both `Advance` calls, but only
        // an administrator moves the safe points.
        UpdateGCSafePoint(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse:
            Client, Small, SafePoint, Since(4) => UpdateGcSafePoint;
        UpdateServiceGCSafePoint(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse:
            Admin, Small, SafePoint, Since(4) => UpdateServiceGcSafePoint;
        GetGCState(GetGcStateRequest) -> GetGcStateResponse: Client, Small, SafePoint, Since(4) => GetGcState;
        AdvanceTxnSafePoint(AdvanceSafePointRequest) -> AdvanceSafePointResponse:
            Client, Small, SafePoint, Since(4) => AdvanceSafePoint;
        AdvanceGCSafePoint(AdvanceSafePointRequest) -> AdvanceSafePointResponse: Client, Small, SafePoint, Since(4);
        GetClusterInfo(GetClusterInfoRequest) -> GetClusterInfoResponse: Client, Small, Election, Any;
    }
    keyspace "keyspacepb.Keyspace" with keyspacepb {
        LoadKeyspace(LoadKeyspaceRequest) -> LoadKeyspaceResponse: Client, Small, Election, Any;
    }
    etcd_kv "etcdserverpb.KV" with etcdserverpb {
        Range(RangeRequest) -> RangeResponse: Client, Small, SafePoint, Any;
    }
    etcd_cluster "etcdserverpb.Cluster" with etcdserverpb {
        MemberList(MemberListRequest) -> MemberListResponse: Client, Small, Unused, Any;
    }
    health "grpc.health.v1.Health" with healthpb {
        Check(HealthCheckRequest) -> HealthCheckResponse: Anyone, Small, Unused, Any;
        Watch(HealthCheckRequest) -> [HealthCheckResponse]: Anyone, Small, Unused, Any;
    }
    clerk "stratapb.Clerk" with stratapb {
        // The handlers of this service and the next also check the keys.
        OpenSession(OpenSessionRequest) -> OpenSessionResponse: Client, Small, Store, Any;
        Execute(ExecuteRequest) -> ExecuteResponse: Client, Values, Store, Any;
    }
    feed "stratapb.Feed" with stratapb {
        Changes(ChangesRequest) -> ChangesResponse: Client, Values, Store, Since(11);
        Survey(SurveyRequest) -> SurveyResponse: Client, Regions, Store, Since(11);
    }
    bulk "stratapb.Bulk" with stratapb {
        Dump(DumpRequest) -> DumpResponse: Admin, Values, Store, Any;
        Load(LoadRequest) -> LoadResponse: Admin, Values, Store, Since(5);
    }
    tools "stratapb.Strata" with stratapb {
        WatchRegions(WatchRegionsRequest) -> [WatchRegionsResponse]: Admin, Small, Forward, Any;
        TransferLeader(TransferLeaderRequest) -> TransferLeaderResponse: Admin, Small, Store, Any;
        SplitRegion(SplitRegionRequest) -> SplitRegionResponse: Admin, Small, Store, Since(2);
        MergeRegion(MergeRegionRequest) -> MergeRegionResponse: Admin, Small, Election, Needs(9) => MergeRegion;
        Status(StatusRequest) -> StatusResponse: Admin, Regions, Forward, Any => Status;
        ForgetStore(ForgetStoreRequest) -> ForgetStoreResponse: Admin, Small, Forward, Any => ForgetStore;
        ChangeCluster(ChangeClusterRequest) -> ChangeClusterResponse: Admin, Small, Election, Needs(3) => ChangeCluster;
        Scheduling(SchedulingRequest) -> SchedulingResponse: Admin, Small, Forward, Needs(3) => Scheduling;
        GetTopology(TopologyRequest) -> Topology: Admin, Small, Forward, Needs(13) => GetTopology;
        SetLeaderZones(LeaderZones) -> ChangeClusterResponse: Admin, Small, Election, Needs(13) => SetLeaderZones;
        HttpApi(HttpApiRequest) -> HttpApiResponse: Admin, Small, Election, Needs(14) => HttpApi;
        MovePeer(MovePeerRequest) -> MovePeerResponse: Admin, Small, Election, Needs(3) => MovePeer;
        SetApiV1(SetApiV1Request) -> SetApiV1Response: Admin, Small, Store, Since(4) => SetApiV1;
        Restore(UpdateRestore) -> UpdateRestoreResponse: Admin, Small, Election, Needs(5) => Restore;
        ReportBackup(BackupReport) -> ReportBackupResponse: Admin, Small, Election, Since(11) => ReportBackup;
        // The handler clips the response to the caller's grants.
        Erasures(ErasuresRequest) -> ErasureList: Client, Small, Election, Since(11) => Erasures;
        History(HistoryRequest) -> HistoryResponse: Client, Small, Election, Since(12) => History;
        Eras(ErasRequest) -> ErasResponse: Client, Small, Election, Since(14) => Eras;
        Restores(UpdateRestores) -> RestoreList: Admin, Small, Election, Needs(12) => Restores;
        Backups(BackupsRequest) -> BackupList: Admin, Small, Forward, Since(12) => Backups;
        VerifyStore(VerifyStoreRequest) -> [VerifyStoreResponse]: Admin, Small, Unused, Any;
        VerifyRegion(VerifyRegionRequest) -> Comparison: Admin, Small, Election, Since(11) => VerifyRegion;
        ChangeAccess(ChangeAccessRequest) -> ChangeAccessResponse: Admin, Small, Election, Needs(10) => ChangeAccess;
        GetAccess(GetAccessRequest) -> GetAccessResponse: Admin, Small, Election, Needs(10) => GetAccess;
        Usage(UsageRequest) -> UsageReport: Client, Regions, Election, Since(11) => Usage;
        ChangeKeyspace(ChangeKeyspaceRequest) -> ChangeKeyspaceResponse: Admin, Small, Election, Needs(10);
    }
    stores "stratapb.StoreTransport" with stratapb {
        SendSnapshot([SnapshotFrame]) -> [SnapshotReply]: Node, Small, Unused, Any;
        ReportRegions(RegionReports) -> RegionReportsReply: Node, Small, Forward, Any => Report;
        Share(NodeSummary) -> ShareReply: Node, Small, Unused, Any;
        Join(JoinRequest) -> JoinResponse: Node, Small, Election, Needs(3) => Join;
        Coordinate(CoordinateRequest) -> CoordinateResponse: Node, Small, Store, Since(4) => Coordinate;
        ReplaceStore(ReplaceStoreRequest) -> ReplaceStoreResponse: Node, Small, Election, Any => ReplaceStore;
        SyncAccess(SyncAccessRequest) -> StoreAccess: Node, Small, Store, Since(10) => SyncAccess;
        ChecksumReplica(ChecksumReplicaRequest) -> ReplicaChecksum: Node, Small, Election, Since(11) => ChecksumReplica;
        MeasureUsage(MeasureUsageRequest) -> StoreUsage: Node, Small, Store, Since(11) => MeasureUsage;
    }
}
