//! Tests the protocol against scripted responses, to cover paths that a healthy cluster rarely
//! takes.

use super::backend::{Backend, BoxFuture, Failure, Position, Request, Response};
use super::keys::encode;
use super::*;
use crate::internal::with_backend;
use crate::{Options, Route, Timestamp};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use strata_proto::kvrpcpb::{self, KeyError, LockInfo, Op};
use strata_proto::metapb;
use tokio::time::Instant;

type Reply = Result<Response, Failure>;

/// The first timestamp that the backend allocates. The tests' locks with start timestamp 1 have
/// already expired at this timestamp.
const START: u64 = 1 << 40;

/// A backend with two regions, split at the key `m`. Each request gets the next scripted reply.
struct Script {
    replies: Mutex<VecDeque<Reply>>,
    requests: Mutex<Vec<Request>>,
    next_timestamp: AtomicU64,
    origin: Instant,
}

impl Backend for Script {
    fn timestamp(&self, _: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        Box::pin(async { Ok(self.next_timestamp.fetch_add(10, Ordering::Relaxed)) })
    }

    fn locate(&self, at: Position, _: Duration) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        let mut region = metapb::Region::default();
        match at {
            Position::At(key) if key < encode(b"m") => region.end_key = encode(b"m"),
            _ => region.start_key = encode(b"m"),
        }
        let leader = metapb::Peer::default();
        Box::pin(async move { Ok(Arc::new(Route { region, leader })) })
    }

    fn send(&self, _: Arc<Route>, request: Request, _: Duration) -> BoxFuture<'_, Reply> {
        self.requests.lock().push(request);
        let reply = self.replies.lock().pop_front();
        Box::pin(async { reply.unwrap_or(Err(Failure::Fatal("the script has ended".into()))) })
    }

    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }
}

fn scripted(replies: Vec<Reply>) -> (TxnClient, Arc<Script>) {
    let script = Arc::new(Script {
        replies: Mutex::new(replies.into()),
        requests: Mutex::default(),
        next_timestamp: AtomicU64::new(START),
        origin: Instant::now(),
    });
    let options = Options {
        seed: 1,
        ..Options::default()
    };
    let client = with_backend(script.clone(), options);
    (client, script)
}

/// Returns a summary of each request so far. Timestamps of `START` or later are shown relative to
/// `START`.
fn sent(script: &Script) -> Vec<String> {
    let text = |keys: &[Bytes]| keys.concat().escape_ascii().to_string();
    let short = |version: u64| version.checked_sub(START).unwrap_or(version);
    let describe = |request: &Request| match request {
        Request::Get(r) => format!("get {:?}", r.context.as_ref().unwrap().resolved_locks),
        Request::Prewrite(r) => {
            let keys = Vec::from_iter(r.mutations.iter().map(|mutation| mutation.key.clone()));
            format!("prewrite {}", text(&keys))
        }
        Request::Commit(r) => format!("commit {} {}", text(&r.keys), short(r.commit_version)),
        Request::BatchRollback(r) => format!("rollback {}", text(&r.keys)),
        Request::CheckTxnStatus(r) if r.force_sync_commit => "status, forced".into(),
        Request::CheckTxnStatus(_) => "status".into(),
        Request::CheckSecondaryLocks(r) => format!("secondaries {}", text(&r.keys)),
        Request::ResolveLock(r) => format!("resolve {} {}", text(&r.keys), r.commit_version),
        Request::PessimisticLock(r) => format!("lock {}", short(r.for_update_ts)),
        Request::PessimisticRollback(r) => format!("release {}", text(&r.keys)),
        Request::TxnHeartBeat(r) => format!("heartbeat {}", r.advise_lock_ttl),
        other => format!("{other:?}"),
    };
    script.requests.lock().iter().map(describe).collect()
}

/// Builds a reply of the given kind with the given fields.
macro_rules! reply {
    ($variant:ident $type:ident $(, $field:ident: $value:expr)*) => {
        Ok(Response::$variant(kvrpcpb::$type { $($field: $value,)* ..Default::default() }))
    };
}

macro_rules! key_error {
    ($field:ident: $value:expr) => {
        KeyError {
            $field: $value,
            ..Default::default()
        }
    };
}

// These modules are declared after the macros, because they use them.
mod conditional;
mod kv;
mod lock_timeout;
mod scan;

fn lost() -> Reply {
    Err(Failure::Unknown("lost".into()))
}

fn prewritten(min_commit_ts: u64) -> Reply {
    reply!(Prewrite PrewriteResponse, min_commit_ts: min_commit_ts)
}

fn prewrite_aborted() -> Reply {
    reply!(Prewrite PrewriteResponse, errors: vec![key_error!(abort: "collected".into())])
}

fn committed() -> Reply {
    reply!(Commit CommitResponse)
}

/// Commits a write to `a` and `z`, which are in different regions. Returns the commit timestamp
/// relative to `START`, and the requests that were sent.
async fn commit(mode: CommitMode, replies: Vec<Reply>) -> (TxnResult<u64>, Vec<String>) {
    let (client, script) = scripted(replies);
    let options = TxnOptions::optimistic().with_commit_mode(mode);
    let mut txn = client.begin_with(options).await.unwrap();
    txn.put(b"a", "1").await.unwrap();
    txn.put(b"z", "1").await.unwrap();
    let result = txn.commit().await;
    client.flush().await;
    (result.map(|at| at.version() - START), sent(&script))
}

#[tokio::test(start_paused = true)]
async fn commit_outcome_stays_unknown_after_a_lost_response() {
    let unknown = Err(TxnError::Unknown("lost".into()));
    let aborted = reply!(Commit CommitResponse, error: Some(key_error!(abort: "collected".into())));
    let replies = vec![prewritten(0), prewritten(0), lost(), aborted];
    let (result, sent) = commit(CommitMode::TwoPhase, replies).await;
    assert_eq!(result, unknown);
    assert_eq!(sent[2..], ["commit a 10", "commit a 10"]);

    let replies = vec![prewritten(START + 1), lost(), prewrite_aborted()];
    let (result, sent) = commit(CommitMode::Async, replies).await;
    assert_eq!(result, unknown);
    assert_eq!(sent, ["prewrite a", "prewrite z", "prewrite z"]);
}

#[tokio::test(start_paused = true)]
async fn failed_commit_rolls_back_keys_that_may_be_locked() {
    let refused = Err(TxnError::Refused("collected".into()));
    let replies = vec![prewritten(0), lost(), prewrite_aborted()];
    let (result, sent) = commit(CommitMode::TwoPhase, replies).await;
    assert_eq!(result, refused);
    assert_eq!(sent[3..], ["rollback a", "rollback z"]);

    // Key `z` was never locked, so the commit has failed regardless of the outcome for `a`.
    let replies = vec![lost(), prewrite_aborted(), prewrite_aborted()];
    let (result, sent) = commit(CommitMode::Async, replies).await;
    assert_eq!(result, refused);
    assert_eq!(sent[2..], ["prewrite z", "rollback a"]);
}

#[tokio::test(start_paused = true)]
async fn async_commit_uses_the_highest_min_commit_ts_or_falls_back_to_two_phases() {
    let replies = vec![prewritten(START + 7), prewritten(START + 3)];
    let (result, sent) = commit(CommitMode::Async, replies).await;
    assert_eq!(result, Ok(7));
    assert_eq!(sent[2..], ["commit a 7", "commit z 7"]);

    let expired = key_error!(commit_ts_expired: Some(Default::default()));
    let expired = reply!(Commit CommitResponse, error: Some(expired));
    let replies = vec![prewritten(START + 7), prewritten(0), expired, committed()];
    let (result, sent) = commit(CommitMode::Async, replies).await;
    assert_eq!(result, Ok(20));
    assert_eq!(sent[2..], ["commit a 10", "commit a 20", "commit z 20"]);
}

/// Returns a lock of transaction 1, whose primary is `a`.
fn lock(key: &'static str, use_async_commit: bool, min_commit_ts: u64) -> LockInfo {
    LockInfo {
        primary_lock: "a".into(),
        lock_version: 1,
        key: key.into(),
        lock_ttl: 1,
        use_async_commit,
        min_commit_ts,
        secondaries: Vec::from_iter((key == "a").then(|| "z".into())),
        ..Default::default()
    }
}

/// Reads `z`. The first attempt encounters a lock, and later requests get `replies`. Returns the
/// requests that were sent after the first attempt.
async fn read_past_lock(replies: Vec<Reply>) -> Vec<String> {
    let locked = key_error!(locked: Some(lock("z", true, 5)));
    let first = reply!(Get GetResponse, error: Some(locked));
    let (client, script) = scripted([vec![first], replies, vec![reply!(Get GetResponse)]].concat());
    let snapshot = client.snapshot(Timestamp::from_version(START));
    snapshot.get(b"z").await.unwrap();
    sent(&script).split_off(1)
}

#[tokio::test(start_paused = true)]
async fn expired_async_commit_is_decided_by_its_secondaries() {
    let primary = lock("a", true, 9);
    let status =
        reply!(CheckTxnStatus CheckTxnStatusResponse, lock_ttl: 1, lock_info: Some(primary));
    let resolved = reply!(ResolveLock ResolveLockResponse);
    let secondaries = |locks, commit_ts| reply!(CheckSecondaryLocks CheckSecondaryLocksResponse, locks: locks, commit_ts: commit_ts);
    for (reply, outcome) in [
        (secondaries(vec![lock("z", true, 5)], 0), 9),
        (secondaries(vec![lock("z", true, 11)], 0), 11),
        (secondaries(vec![], 12), 12),
        (secondaries(vec![], 0), 0),
    ] {
        let replies = vec![status.clone(), reply, resolved.clone(), resolved.clone()];
        let expected = ["a", "z"].map(|key| format!("resolve {key} {outcome}"));
        assert_eq!(read_past_lock(replies).await[2..4], expected);
    }
    let fell_back = secondaries(vec![lock("z", false, 5)], 0);
    let rolled_back = reply!(CheckTxnStatus CheckTxnStatusResponse);
    let sent = read_past_lock(vec![status, fell_back, rolled_back, resolved]).await;
    assert_eq!(sent[2..], ["status, forced", "resolve z 0", "get []"]);
}

#[tokio::test(start_paused = true)]
async fn async_commit_is_recovered_although_gc_has_deleted_one_commit_record() {
    let primary = LockInfo {
        secondaries: vec!["b".into(), "z".into()],
        ..lock("a", true, 9)
    };
    let status =
        reply!(CheckTxnStatus CheckTxnStatusResponse, lock_ttl: 1, lock_info: Some(primary));
    let unlocked = |ts| reply!(CheckSecondaryLocks CheckSecondaryLocksResponse, commit_ts: ts);
    for records in [[12, 0], [0, 12]] {
        let mut replies = vec![status.clone()];
        replies.extend(records.map(unlocked));
        replies.extend(vec![reply!(ResolveLock ResolveLockResponse); 2]);
        let sent = read_past_lock(replies).await;
        assert_eq!(sent[1..3], ["secondaries b", "secondaries z"]);
        assert_eq!(sent[3..5], ["resolve ab 12", "resolve z 12"]);
    }
}

#[tokio::test(start_paused = true)]
async fn reader_pushes_the_min_commit_ts_of_a_lock_and_then_ignores_the_lock() {
    let pushed = reply!(CheckTxnStatus CheckTxnStatusResponse,
        lock_ttl: 1,
        lock_info: Some(lock("a", false, START + 1)),
        action: kvrpcpb::Action::MinCommitTsPushed.into());
    assert_eq!(read_past_lock(vec![pushed]).await, ["status", "get [1]"]);
}

#[tokio::test(start_paused = true)]
async fn pessimistic_transaction_replaces_a_leftover_lock() {
    let mut leftover = lock("z", false, 0);
    leftover.set_lock_type(Op::PessimisticLock);
    let lock_info = Some(lock("a", false, 0));
    let mismatch = key_error!(primary_mismatch: Some(kvrpcpb::PrimaryMismatch { lock_info }));
    let (client, script) = scripted(vec![
        reply!(PessimisticLock PessimisticLockResponse, errors: vec![key_error!(locked: Some(leftover))]),
        reply!(CheckTxnStatus CheckTxnStatusResponse, error: Some(mismatch)),
        reply!(PessimisticRollback PessimisticRollbackResponse),
        reply!(PessimisticLock PessimisticLockResponse),
    ]);
    let mut txn = client.begin_with(TxnOptions::pessimistic()).await.unwrap();
    txn.put(b"z", "1").await.unwrap();
    tokio::time::sleep(Duration::from_millis(2500)).await;
    drop(txn);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let sent = sent(&script);
    assert_eq!(sent[..4], ["lock 0", "status", "release z", "lock 20"]);
    assert_eq!(sent[4..], ["heartbeat 4000", "heartbeat 5000", "release z"]);
}

#[tokio::test(start_paused = true)]
async fn batches_of_short_keys_stay_within_what_a_store_latches_key_by_key() {
    let keys = Vec::from_iter((0..2500).map(|number| Bytes::from(format!("{number:04}"))));
    let batches = scripted(Vec::new()).0.batches(&keys).await.unwrap();
    let lengths = Vec::from_iter(batches.iter().map(|batch| batch.len()));
    assert_eq!(lengths, [1024, 1024, 452]);
}

#[tokio::test(start_paused = true)]
async fn read_only_transaction_commits_without_a_request() {
    let (client, script) = scripted(Vec::new());
    let txn = client.begin_with(TxnOptions::pessimistic()).await.unwrap();
    assert_eq!(txn.commit().await.unwrap().version(), START);
    assert_eq!(sent(&script), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn lock_request_of_a_rolled_back_transaction_fails_with_a_conflict() {
    let abort = r#"transaction 1 cannot lock key "a": it is already rolled back"#;
    let errors = vec![key_error!(abort: abort.into())];
    let (client, _script) = scripted(vec![
        reply!(PessimisticLock PessimisticLockResponse, errors: errors),
    ]);
    let mut txn = client.begin_with(TxnOptions::pessimistic()).await.unwrap();
    assert_eq!(txn.put(b"a", "1").await, Err(TxnError::RolledBack));
}

#[tokio::test(start_paused = true)]
async fn transaction_is_retried_after_losing_a_pessimistic_lock() {
    let lost_lock = key_error!(abort: "PessimisticLockNotFound: transaction 1 has lost".into());
    let (client, script) = scripted(vec![
        reply!(PessimisticLock PessimisticLockResponse),
        reply!(Prewrite PrewriteResponse, errors: vec![lost_lock]),
        reply!(BatchRollback BatchRollbackResponse),
        reply!(PessimisticLock PessimisticLockResponse),
        reply!(Prewrite PrewriteResponse, one_pc_commit_ts: START + 11),
    ]);
    let put = async |txn: &mut Transaction| txn.put(b"a", "1").await;
    assert_eq!(
        client.run_with(TxnOptions::pessimistic(), put).await,
        Ok(())
    );
    let expected = [
        "lock 0",
        "prewrite a",
        "rollback a",
        "lock 10",
        "prewrite a",
    ];
    assert_eq!(sent(&script), expected);
}

#[tokio::test(start_paused = true)]
async fn denied_commit_has_an_unknown_outcome_only_if_an_earlier_response_was_lost() {
    const DENIED: &str = "permission denied: no grant";
    let denied = || reply!(Commit CommitResponse, error: Some(key_error!(abort: DENIED.into())));
    let replies = vec![prewritten(0), prewritten(0), denied()];
    let (result, _) = commit(CommitMode::TwoPhase, replies).await;
    assert_eq!(result, Err(TxnError::Refused(DENIED.into())));

    let replies = vec![prewritten(0), prewritten(0), lost(), denied()];
    let (result, sent) = commit(CommitMode::TwoPhase, replies).await;
    assert_eq!(result, Err(TxnError::Unknown("lost".into())));
    assert_eq!(sent.len(), 4, "{sent:?}");
}
