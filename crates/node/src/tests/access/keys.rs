//! Tests every data command, both unary and batched, on keys inside and outside the caller's
//! grants.

use prost::Message;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::{CompareAndSwapCommand, ExecuteResponse};
use strata_proto::tikvpb::batch_commands_request::request::Cmd;
use strata_proto::tikvpb::batch_commands_response::{self, response::Cmd as Reply};

use super::*;

/// The value of every stored key. No refusal may contain it.
const SECRET: &str = "s3cret";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Use {
    Read,
    Write,
    /// A read that skips the keys that the caller may not access.
    Scan,
}

/// A command, with its RPC and its encoded message. `batched` is absent if the command cannot be
/// sent in a batch.
struct Command {
    rpc: &'static str,
    usage: Use,
    unary: Vec<u8>,
    batched: Option<Cmd>,
}

macro_rules! commands {
    ($context:ident; $($usage:ident $rpc:literal $wrap:expr, $request:ident { $($field:ident: $value:expr),* })*) => {
        vec![$({
            #[allow(clippy::needless_update, reason = "some requests have no other fields")]
            let request = $request {
                context: Some($context.clone()),
                $($field: $value,)*
                ..Default::default()
            };
            let wrap: Option<fn($request) -> Cmd> = $wrap;
            let unary = request.encode_to_vec();
            Command { rpc: $rpc, usage: Use::$usage, unary, batched: wrap.map(|wrap| wrap(request)) }
        }),*]
    };
}

/// Returns every raw command, for one key.
#[rustfmt::skip]
fn raw_commands(context: &Context, key: &Bytes) -> Vec<Command> {
    let (k, end) = (|| key.clone(), || Bytes::from([&key[..], b"\0"].concat()));
    let ranges = || vec![KeyRange { start_key: k(), end_key: end() }];
    let pair = KvPair { key: k(), value: SECRET.into(), ..Default::default() };
    commands! { context;
        Write "RawPut" Some(Cmd::RawPut), RawPutRequest { key: k(), value: SECRET.into() }
        Read "RawGet" Some(Cmd::RawGet), RawGetRequest { key: k() }
        Read "RawBatchGet" Some(Cmd::RawBatchGet), RawBatchGetRequest { keys: vec![k()] }
        Read "RawGetKeyTTL" None, RawGetKeyTtlRequest { key: k() }
        Read "RawChecksum" None, RawChecksumRequest { ranges: ranges() }
        Scan "RawScan" Some(Cmd::RawScan), RawScanRequest { start_key: k(), end_key: end(), limit: 9 }
        Scan "RawBatchScan" Some(Cmd::RawBatchScan), RawBatchScanRequest { ranges: ranges(), each_limit: 9 }
        Write "RawBatchPut" Some(Cmd::RawBatchPut), RawBatchPutRequest { pairs: vec![pair] }
        Write "RawCompareAndSwap" None, RawCompareAndSwapRequest { key: k(), previous_not_exist: true }
        Write "RawDelete" Some(Cmd::RawDelete), RawDeleteRequest { key: k() }
        Write "RawBatchDelete" Some(Cmd::RawBatchDelete), RawBatchDeleteRequest { keys: vec![k()] }
        Write "RawDeleteRange" Some(Cmd::RawDeleteRange), RawDeleteRangeRequest { start_key: k(), end_key: end() }
    }
}

/// Returns every transactional command for `key`. The commands belong to the transaction that
/// started at `ts`. The first two commands together commit a value.
#[rustfmt::skip]
fn txn_commands(context: &Context, key: &Bytes, ts: u64) -> Vec<Command> {
    let (k, end) = (|| key.clone(), || Bytes::from([&key[..], b"\0"].concat()));
    let puts = || vec![Mutation { key: k(), value: SECRET.into(), ..Default::default() }];
    let locks = vec![Mutation { op: Op::PessimisticLock.into(), key: k(), ..Default::default() }];
    commands! { context;
        Write "KvPrewrite" Some(Cmd::Prewrite), PrewriteRequest { mutations: puts(), primary_lock: k(), start_version: ts, lock_ttl: 3_600_000 }
        Write "KvCommit" Some(Cmd::Commit), CommitRequest { keys: vec![k()], start_version: ts, commit_version: ts + 1 }
        Read "KvGet" Some(Cmd::Get), GetRequest { key: k(), version: u64::MAX }
        Read "KvBatchGet" Some(Cmd::BatchGet), BatchGetRequest { keys: vec![k()], version: u64::MAX }
        Scan "KvScan" Some(Cmd::Scan), ScanRequest { start_key: k(), end_key: end(), limit: 9, version: u64::MAX }
        Scan "KvScanLock" Some(Cmd::ScanLock), ScanLockRequest { start_key: k(), end_key: end(), max_version: u64::MAX }
        Read "KvCheckTxnStatus" Some(Cmd::CheckTxnStatus), CheckTxnStatusRequest { primary_key: k(), lock_ts: ts }
        Read "KvResolveLock" Some(Cmd::ResolveLock), ResolveLockRequest { keys: vec![k()], start_version: ts }
        Write "KvTxnHeartBeat" Some(Cmd::TxnHeartBeat), TxnHeartBeatRequest { primary_lock: k(), start_version: ts, advise_lock_ttl: 7_200_000 }
        Write "KvCheckSecondaryLocks" Some(Cmd::CheckSecondaryLocks), CheckSecondaryLocksRequest { keys: vec![k()], start_version: ts }
        Write "KvCleanup" Some(Cmd::Cleanup), CleanupRequest { key: k(), start_version: ts }
        Write "KvBatchRollback" Some(Cmd::BatchRollback), BatchRollbackRequest { keys: vec![k()], start_version: ts }
        Write "KvPessimisticLock" Some(Cmd::PessimisticLock), PessimisticLockRequest { mutations: locks, primary_lock: k(), start_version: ts, for_update_ts: ts }
        Write "KVPessimisticRollback" Some(Cmd::PessimisticRollback), PessimisticRollbackRequest { keys: vec![k()], start_version: ts, for_update_ts: ts }
        Write "KvDeleteRange" Some(Cmd::DeleteRange), DeleteRangeRequest { start_key: k(), end_key: end() }
        Write "UnsafeDestroyRange" None, UnsafeDestroyRangeRequest { start_key: k(), end_key: end() }
    }
}

/// A user's connection, with a stream for batched commands.
struct User(Channel, Batch);

impl User {
    async fn connect(cluster: &Secured, name: &str) -> User {
        let channel = cluster.channel(name, 1).await;
        User(channel.clone(), Batch::open(channel).await)
    }

    /// Returns the encoded response to a command, or `None` if the command does not exist in the
    /// requested form (unary or batched).
    async fn send(&mut self, command: &Command, is_batched: bool) -> Option<Vec<u8>> {
        if !is_batched {
            let path = format!("/tikvpb.Tikv/{}", command.rpc);
            let response = call(&self.0, &path, Request::new(command.unary.clone())).await;
            return Some(response.unwrap().into());
        }
        let cmd = Some(self.send_batched(command.batched.clone()?).await);
        Some(batch_commands_response::Response { cmd }.encode_to_vec())
    }

    async fn send_batched(&mut self, command: Cmd) -> Reply {
        self.1.send([(1, command)]).await;
        self.1.responses(1).await.remove(&1).unwrap().unwrap()
    }

    /// Repeats a command until its response has no error.
    async fn execute(&mut self, command: &Command) {
        until(async || match self.send(command, false).await.unwrap() {
            // A response with an error starts with the protobuf tag of field 1 or 2.
            response if matches!(response.first(), Some(0x0a | 0x12)) => Err(response),
            _ => Ok(()),
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_outside_the_grants_are_refused_without_changing_or_revealing_data() {
    use ApiVersion::{V1, V2};
    let cluster = Secured::start_enabled(1).await;
    let mut admin = User::connect(&cluster, "admin").await;
    let mut users = Vec::new();
    for name in ["admin", "app", "reader", "idle", "stranger"] {
        users.push((name, User::connect(&cluster, name).await));
    }
    let prefixes = [
        (V1, false, ["a/", "b/"]),
        (V1, true, ["a/", "b/"]),
        (V2, false, ["r\0\0\0", "r\0\0\x01"]),
        (V2, true, ["x\0\0\0", "x\0\0\x01"]),
    ];
    let mut refusals = 0;
    for (api, is_txn, [granted, other]) in prefixes {
        for (prefix, is_granted) in [(granted, true), (other, false)] {
            let context = cluster.context(prefix.as_bytes(), api).await;
            let commands = |name: &str, ts| {
                let key = Bytes::from(format!("{prefix}{name}"));
                match is_txn {
                    true => txn_commands(&context, &key, ts),
                    false => raw_commands(&context, &key),
                }
            };
            // Give the key "taken" a value. If the key is transactional, also leave a live lock on
            // it.
            let committed = commands("taken", cluster.timestamp().await);
            for command in &committed[..if is_txn { 2 } else { 1 }] {
                admin.execute(command).await;
            }
            cluster.timestamp().await;
            let on_taken = commands("taken", cluster.timestamp().await);
            admin.execute(&on_taken[0]).await;

            for (name, user) in &mut users {
                for is_batched in [false, true] {
                    let on_own =
                        commands(&format!("{name}{is_batched}"), cluster.timestamp().await);
                    for (own, taken) in on_own.iter().zip(&on_taken) {
                        let case =
                            format!("{name}: {} on {prefix:?}, batched: {is_batched}", own.rpc);
                        let is_allowed = match *name {
                            "admin" => true,
                            "app" => is_granted,
                            "reader" => is_granted && own.usage != Use::Write,
                            _ => false,
                        };
                        let before = cluster.data();
                        let command = if is_allowed { own } else { taken };
                        let Some(response) = user.send(command, is_batched).await else {
                            continue;
                        };
                        let is_empty_scan = own.usage == Use::Scan
                            && !matches!(*name, "idle" | "stranger")
                            && (api == V1 || own.rpc == "KvScanLock");
                        let is_refused = contains(&response, PERMISSION_DENIED);
                        assert_eq!(is_refused, !is_allowed && !is_empty_scan, "{case}");
                        if !is_allowed {
                            refusals += 1;
                            assert!(!contains(&response, SECRET), "{case}");
                            assert!(is_refused || !contains(&response, "taken"), "{case}");
                            assert!(cluster.data() == before, "{case}");
                        }
                    }
                }
            }
        }
    }
    assert!(refusals > 400, "{refusals} refusals");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_user_gets_the_same_refusal_for_valid_and_invalid_requests() {
    let cluster = Secured::start_enabled(1).await;
    let connected = User::connect(&cluster, "app").await;
    cluster.change(Change::RemoveUser("app".to_owned())).await;
    let reconnected = User::connect(&cluster, "app").await;
    let valid = cluster.context(b"a/", ApiVersion::V1).await;
    // These requests are invalid. The access check must come first, because the validation errors
    // would reveal the cluster ID, the region, or the key size limit.
    let mut invalid = [valid.clone(), valid.clone(), valid.clone()];
    (invalid[0].cluster_id, invalid[1].region_epoch) = (1, None);
    let keys = [2, 2, 20_000].map(|length| Bytes::from("a".repeat(length)));
    let commands = |context: &Context, key: &Bytes| {
        let mut commands = raw_commands(context, key);
        commands.extend(txn_commands(context, key, 1));
        commands
    };
    let reason = format!(r#"{PERMISSION_DENIED}: user "app" does not exist"#);
    for mut user in [connected, reconnected] {
        for (context, key) in invalid.iter().zip(&keys) {
            let pairs = commands(&valid, &"a/k".into()).into_iter();
            for (good, bad) in pairs.zip(commands(context, key)) {
                for is_batched in [false, true] {
                    let refusal = user.send(&good, is_batched).await;
                    assert_eq!(user.send(&bad, is_batched).await, refusal, "{}", bad.rpc);
                    let has_reason = refusal.is_none_or(|bytes| contains(&bytes, &reason));
                    assert!(has_reason, "{}", good.rpc);
                }
            }
        }
        let Reply::RawGet(response) = user.send_batched(Cmd::RawGet(Default::default())).await
        else {
            panic!("the response has another type");
        };
        let error = strata_server::internal::final_error(reason.clone());
        assert_eq!(response.region_error, Some(error));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_scan_fills_its_limit_from_all_grants_in_both_directions() {
    let cluster = Secured::start_enabled(1).await;
    cluster
        .change(Change::Grant(prefix_grant("app", "c/")))
        .await;
    let context = cluster.context(b"a", ApiVersion::V1).await;
    let mut admin = User::connect(&cluster, "admin").await;
    for key in ["0", "a/1", "a0", "b/1", "b/2", "c/1", "c/2", "d"] {
        admin.execute(&raw_commands(&context, &key.into())[0]).await;
    }
    let mut app = User::connect(&cluster, "app").await;
    for (start, reverse, limit, expected) in [
        ("", false, 9, "a/1 c/1 c/2"),
        ("", false, 2, "a/1 c/1"),
        ("a/2", false, 1, "c/1"),
        ("e", true, 9, "c/2 c/1 a/1"),
        ("c/2", true, 2, "c/1 a/1"),
        ("c0", false, 9, ""),
    ] {
        let scan = Cmd::RawScan(RawScanRequest {
            context: Some(context.clone()),
            start_key: start.into(),
            reverse,
            limit,
            ..Default::default()
        });
        let Reply::RawScan(response) = app.send_batched(scan).await else {
            panic!("the response has another type");
        };
        assert_eq!(response.region_error, None);
        let keys = Vec::from_iter(response.kvs.iter().map(|pair| &pair.key[..]));
        assert_eq!(keys.join(&b' '), expected.as_bytes(), "from {start:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_is_usable_only_by_its_owner_and_only_for_granted_keys() {
    let cluster = Secured::start_enabled(1).await;
    cluster
        .change(Change::Grant(prefix_grant("idle", "b/")))
        .await;
    let context = cluster.context(b"a", ApiVersion::V1).await;
    let mut admin = User::connect(&cluster, "admin").await;
    admin
        .execute(&raw_commands(&context, &"a/k".into())[0])
        .await;
    let context = Some(context);
    let open = async |user| {
        let mut clerk = ClerkClient::new(cluster.channel(user, 1).await);
        let context = context.clone();
        let opened = clerk
            .open_session(OpenSessionRequest {
                context,
                ..Default::default()
            })
            .await;
        opened.unwrap().into_inner()
    };
    assert!(open("reader").await.error.starts_with(PERMISSION_DENIED));
    let session_id = open("app").await.session_id;
    let owner = strata_access::find_user(&cluster.nodes[0].cluster.access(), "app")
        .unwrap()
        .id;
    let swap = async |user, key: &'static str, sequence| -> ExecuteResponse {
        let command = Some(DataCommand {
            session: Some(SessionOperation {
                session_id: session_id.clone(),
                sequence,
                owner,
                ..Default::default()
            }),
            body: Some(Body::CompareAndSwap(CompareAndSwapCommand {
                key: key.into(),
                ..Default::default()
            })),
        });
        let (context, mut clerk) = (
            context.clone(),
            ClerkClient::new(cluster.channel(user, 1).await),
        );
        let executed = clerk.execute(ExecuteRequest { context, command }).await;
        executed.unwrap().into_inner()
    };
    assert!(
        swap("app", "b/k", 1)
            .await
            .error
            .starts_with(PERMISSION_DENIED)
    );
    assert!(contains(
        &swap("app", "a/k", 1).await.encode_to_vec(),
        SECRET
    ));
    // Another user can neither read the retained response (sequence 1) nor continue the session
    // (sequence 2).
    for sequence in [1, 2] {
        let expired = execute_response::Outcome::SessionExpired(SessionExpired {});
        assert_eq!(swap("idle", "b/k", sequence).await.outcome, Some(expired));
    }
    assert!(contains(
        &swap("app", "a/k", 1).await.encode_to_vec(),
        SECRET
    ));
    cluster.stop().await;
}
