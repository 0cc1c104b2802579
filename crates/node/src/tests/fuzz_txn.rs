//! The transactional calls that the `fuzz` module sends. For each call, the fuzzer mutates a valid
//! request of the matching type, so that most mutated requests pass the first checks.

use prost::Message;
use strata_proto::deadlock::WaitForEntry;
use strata_proto::etcdserverpb::RangeRequest;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::coordinate_request::Body as Coordination;
use strata_proto::stratapb::{CoordinateRequest, GcReport, SetApiV1Request, SyncRequest};
use strata_proto::tikvpb::BatchCommandsRequest;
use strata_proto::tikvpb::batch_commands_request::{Request as Command, request::Cmd};

use super::fuzz::Service;
use super::*;

/// Returns the calls to fuzz. `ts` is a recent timestamp.
pub(super) fn services(context: &Context, cluster_id: u64, ts: u64) -> Vec<Service> {
    let (key, end_key) = (Bytes::from_static(b"k"), Bytes::from_static(b"l"));
    let keys = vec![key.clone()];
    let service = |name, calls, corpus| Service {
        name,
        streams: &[],
        calls,
        corpus,
    };
    macro_rules! tikv {
        ($($call:literal $request:ident { $($field:ident: $value:expr),* })*) => {
            vec![$({
                let mut request = $request { context: Some(context.clone()), ..Default::default() };
                $(request.$field = $value.clone();)*
                service("tikvpb.Tikv", &[$call], vec![request.encode_to_vec()])
            }),*]
        };
    }
    let (prewrite, get) = (
        transactions::prewrite(context, ts),
        transactions::get(context, ts),
    );
    let async_commit = PrewriteRequest {
        use_async_commit: true,
        secondaries: vec![end_key.clone()],
        ..prewrite.clone()
    };
    let one_phase = PrewriteRequest {
        try_one_pc: true,
        ..prewrite.clone()
    };
    let locking = vec![Mutation {
        op: Op::PessimisticLock.into(),
        key: key.clone(),
        ..Default::default()
    }];
    let commit_ts = ts + 1;
    let mut services = tikv! {
        "KvGet" GetRequest { key: key, version: ts }
        "KvBatchGet" BatchGetRequest { keys: keys, version: ts }
        "KvScan" ScanRequest { start_key: key, end_key: end_key, limit: 10, version: ts }
        "KvCommit" CommitRequest { keys: keys, start_version: ts, commit_version: commit_ts }
        "KvCleanup" CleanupRequest { key: key, start_version: ts }
        "KvBatchRollback" BatchRollbackRequest { keys: keys, start_version: ts }
        "KvPessimisticLock" PessimisticLockRequest {
            mutations: locking, primary_lock: key, start_version: ts, for_update_ts: ts
        }
        "KVPessimisticRollback" PessimisticRollbackRequest { keys: keys, start_version: ts, for_update_ts: ts }
        "KvTxnHeartBeat" TxnHeartBeatRequest { primary_lock: key, start_version: ts, advise_lock_ttl: 100 }
        "KvCheckTxnStatus" CheckTxnStatusRequest { primary_key: key, lock_ts: ts, caller_start_ts: ts, current_ts: ts }
        "KvCheckSecondaryLocks" CheckSecondaryLocksRequest { keys: keys, start_version: ts }
        "KvScanLock" ScanLockRequest { start_key: key, end_key: end_key, max_version: ts, limit: 10 }
        "KvResolveLock" ResolveLockRequest { start_version: ts, commit_version: commit_ts }
        "KvDeleteRange" DeleteRangeRequest { start_key: key, end_key: end_key }
        "UnsafeDestroyRange" UnsafeDestroyRangeRequest { start_key: key, end_key: end_key }
        "MvccGetByKey" MvccGetByKeyRequest { key: key }
        "MvccGetByStartTs" MvccGetByStartTsRequest { start_ts: ts }
    };
    let prewrites = [&prewrite, &async_commit, &one_phase].map(Message::encode_to_vec);
    let batch = BatchCommandsRequest {
        request_ids: vec![1, 2],
        requests: [Cmd::Prewrite(prewrite), Cmd::Get(get)]
            .map(|cmd| Command { cmd: Some(cmd) })
            .into(),
    };
    let header = Some(RequestHeader {
        cluster_id,
        ..Default::default()
    });
    let update = UpdateGcSafePointRequest {
        header: header.clone(),
        safe_point: 1,
    };
    let advance = AdvanceSafePointRequest {
        header: header.clone(),
        target: 1,
    };
    let hold = UpdateServiceGcSafePointRequest {
        header,
        service_id: key.clone(),
        ttl: 60,
        safe_point: ts,
    };
    let wait = WaitForEntry {
        txn: ts,
        wait_for_txn: commit_ts,
        key: key.clone(),
        ..Default::default()
    };
    let report = GcReport {
        store_id: 1,
        round: ts,
        resolved: vec![KeyRange {
            start_key: key,
            end_key,
        }],
        ..Default::default()
    };
    let bodies = [
        Coordination::Sync(SyncRequest {}),
        Coordination::GcReport(report),
        Coordination::BeginWait(wait.clone()),
        Coordination::EndWait(wait),
    ];
    let coordinate = bodies.map(|body| {
        CoordinateRequest {
            cluster_id,
            body: Some(body),
        }
        .encode_to_vec()
    });
    let range = RangeRequest {
        key: "/tidb/store/gcworker/saved_safe_point".into(),
    }
    .encode_to_vec();
    services.extend([
        service("tikvpb.Tikv", &["KvPrewrite"], prewrites.into()),
        Service {
            streams: &["BatchCommands"],
            ..service(
                "tikvpb.Tikv",
                &["KvGC", "GetLockWaitInfo", "GetStoreSafeTS"],
                vec![batch.encode_to_vec()],
            )
        },
        service(
            "pdpb.PD",
            &["GetGCSafePoint", "UpdateGCSafePoint", "GetGCState"],
            vec![update.encode_to_vec()],
        ),
        service(
            "pdpb.PD",
            &["AdvanceTxnSafePoint", "AdvanceGCSafePoint"],
            vec![advance.encode_to_vec()],
        ),
        service(
            "pdpb.PD",
            &["UpdateServiceGCSafePoint"],
            vec![hold.encode_to_vec()],
        ),
        service(
            "stratapb.StoreTransport",
            &["Coordinate"],
            coordinate.into(),
        ),
        service(
            "stratapb.Strata",
            &["SetApiV1"],
            vec![SetApiV1Request { api_v1: 1 }.encode_to_vec()],
        ),
        service("etcdserverpb.KV", &["Range"], vec![range.clone()]),
        service("etcdserverpb.Cluster", &["MemberList"], vec![range]),
    ]);
    services
}
