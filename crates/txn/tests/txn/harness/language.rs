//! Requests as text: a verb, timestamps, keys, and options that set the request's other fields.
//!
//! ```text
//! get TS KEY, batch_get TS KEY...   --commit-ts
//! scan TS                           --start= --end= --limit= --reverse --key-only --sample-step= --commit-ts
//! scan_lock TS                      --start= --end= --limit=
//! prewrite START MUTATION...        --primary= --ttl= --async --secondaries= --1pc --min-commit= --max-commit=
//!                                   --for-update= --actions= --locked-at= --assert= --skip-check
//! commit START COMMIT KEY...
//! rollback START KEY...
//! cleanup START KEY                 --current=
//! status START PRIMARY              --caller= --current= --rollback-missing --force-sync --pessimistic --verify
//! secondaries START KEY...
//! heartbeat START PRIMARY           --ttl=
//! lock START KEY...                 --primary= --ttl= --for-update= --min-commit= --wait= --first --values
//!                                   --existence --only-if-exists --assert= --wake-up-mode= --op=
//! unlock START KEY...               --for-update=
//! resolve START COMMIT KEY...       --txns=START:COMMIT,...
//! delete_range, destroy_range       --start= --end=; the former also --notify-only
//! any of these                      --region=KEY --store= --timeout= --api= --isolation= --stale --resolved=
//!                                   --committed= --streamed --read=PREFIX,... --write=PREFIX,... (grants)
//!
//! write START COMMIT MUTATION...    prewrites and commits each key
//! advance MILLISECONDS              moves the clock
//! split KEY, elect KEY STORE        store 0: the region has no leader
//! safe_points TXN GC                sets them, and starts new terms so that the leaders learn them
//! dump [--raw]                      all column families with data
//! ```
//! A mutation is `KEY=VALUE`, `del:KEY`, `lock:KEY`, `insert:KEY=VALUE`, `absent:KEY`,
//! `rollback:KEY`, or `untilMILLISECONDS:KEY=VALUE` for a put that expires. The latter may follow
//! `hold:`, `renew:` or `wait:`, for the marks of an application's lock. `replaceTS:KEY=VALUE`
//! requires the key's value to have been committed at `TS`.
//! By default, a request's first key is its primary key, and also selects its
//! region. A timestamp is a number, `max`, or `MILLISECONDSms+LOGICAL`. In keys and values, `''` is
//! the empty string, `v*300` is the byte `v` repeated 300 times, and a leading `~` stands for the
//! prefix of API v2.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_access::Grants;
use strata_proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use strata_proto::kvrpcpb::*;
use strata_raftstore::KeyRanges;
use strata_txn::{Request, Timestamp};

use super::Cluster;

pub const V2_PREFIX: &[u8] = b"x\0\0\0";
/// Default lock TTL. Stores accept timestamps up to one second ahead of region 1's clock, and this
/// TTL is shorter than a second. A test can therefore expire a lock by sending a future timestamp,
/// without advancing the clock.
const TTL_MS: u64 = 100;

pub fn bytes(text: &str) -> Bytes {
    match (text.strip_prefix('~'), text.split_once('*')) {
        _ if text == "''" => Bytes::new(),
        (Some(rest), _) => [V2_PREFIX, &bytes(rest)].concat().into(),
        (None, Some((unit, count))) => unit.repeat(count.parse().unwrap()).into(),
        (None, None) => text.to_owned().into(),
    }
}

pub fn timestamp(text: &str) -> u64 {
    match text.split_once("ms") {
        None if text == "max" => u64::MAX,
        None => text
            .parse()
            .unwrap_or_else(|_| panic!("{text} is not a timestamp")),
        Some((physical, "")) => Timestamp::compose(physical.parse().unwrap(), 0).0,
        Some((physical, logical)) => {
            Timestamp::compose(physical.parse().unwrap(), logical.parse().unwrap()).0
        }
    }
}

pub fn mutation(text: &str) -> Mutation {
    if let Some((time, put)) = text
        .strip_prefix("until")
        .and_then(|rest| rest.split_once(':'))
    {
        return Mutation {
            op: Op::StrataExpiringPut.into(),
            strata_expires_at_ms: time.parse().unwrap(),
            ..mutation(put)
        };
    }
    if let Some((time, put)) = text
        .strip_prefix("replace")
        .and_then(|rest| rest.split_once(':'))
    {
        return Mutation {
            op: Op::StrataReplace.into(),
            strata_replaced_ts: timestamp(time),
            ..mutation(put)
        };
    }
    let marked = |mark: StrataMark, put| Mutation {
        op: Op::Put.into(),
        strata_mark: mark.into(),
        ..mutation(put)
    };
    let (op, rest) = match text.split_once(':') {
        Some(("hold", put)) => return marked(StrataMark::Lock, put),
        Some(("renew", put)) => return marked(StrataMark::Renewal, put),
        Some(("wait", put)) => return marked(StrataMark::Waiter, put),
        None => (Op::Put, text),
        Some(("del", rest)) => (Op::Del, rest),
        Some(("lock", rest)) => (Op::Lock, rest),
        Some(("insert", rest)) => (Op::Insert, rest),
        Some(("absent", rest)) => (Op::CheckNotExists, rest),
        Some(("rollback", rest)) => (Op::Rollback, rest),
        Some((other, _)) => panic!("unknown operation {other}"),
    };
    let (key, value) = rest.split_once('=').unwrap_or((rest, ""));
    Mutation {
        op: op.into(),
        key: bytes(key),
        value: bytes(value),
        ..Mutation::default()
    }
}

/// A parsed command, whose options are consumed one by one.
pub struct Line<'a> {
    pub verb: &'a str,
    timestamps: Vec<u64>,
    mutations: Vec<Mutation>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    pub fn parse(text: &'a str) -> Self {
        let (options, words): (Vec<_>, Vec<_>) = text
            .split_whitespace()
            .partition(|word| word.starts_with("--"));
        let count = match words[0] {
            "delete_range" | "destroy_range" => 0,
            "commit" | "resolve" => 2,
            _ => 1,
        };
        let option = |word: &'a str| word[2..].split_once('=').unwrap_or((&word[2..], ""));
        Line {
            verb: words[0],
            timestamps: words[1..=count].iter().copied().map(timestamp).collect(),
            mutations: words[count + 1..].iter().copied().map(mutation).collect(),
            options: options.into_iter().map(option).collect(),
        }
    }

    pub fn number(&mut self, name: &str) -> Option<u64> {
        self.options.remove(name).map(timestamp)
    }

    pub fn key(&mut self, name: &str) -> Bytes {
        self.options.remove(name).map(bytes).unwrap_or_default()
    }

    fn ts(&mut self, name: &str) -> u64 {
        self.number(name).unwrap_or(0)
    }

    pub fn flag(&mut self, name: &str) -> bool {
        self.options.remove(name).is_some()
    }

    /// Returns the caller's grants from `--read` and `--write`. Each prefix must be a single
    /// letter.
    pub fn grants(&mut self) -> Option<Grants> {
        let range = |prefix: &str| (bytes(prefix), Bytes::from(vec![prefix.as_bytes()[0] + 1]));
        let (read, write) = (self.list("read", range), self.list("write", range));
        (read.len() + write.len() > 0).then(|| Grants {
            readable: KeyRanges::new([read, write.clone()].concat()),
            writable: KeyRanges::new(write),
        })
    }

    fn list<T>(&mut self, name: &str, item: impl Fn(&str) -> T) -> Vec<T> {
        let items = self
            .options
            .remove(name)
            .into_iter()
            .flat_map(|list| list.split(','));
        items.map(item).collect()
    }

    fn first_key(&self) -> Bytes {
        self.mutations
            .first()
            .map(|first| first.key.clone())
            .unwrap_or_default()
    }

    fn primary(&mut self) -> Bytes {
        self.options
            .remove("primary")
            .map_or(self.first_key(), bytes)
    }

    fn asserted_mutations(&mut self) -> Vec<Mutation> {
        let assertion = match self.options.remove("assert") {
            None => Assertion::None,
            Some("exist") => Assertion::Exist,
            Some("not-exist") => Assertion::NotExist,
            Some(other) => panic!("unknown assertion {other}"),
        };
        let asserted = |mutation: &Mutation| Mutation {
            assertion: assertion.into(),
            ..mutation.clone()
        };
        self.mutations.iter().map(asserted).collect()
    }

    pub fn finish(self) {
        assert!(
            self.options.is_empty(),
            "{} has no options {:?}",
            self.verb,
            self.options
        );
    }

    pub fn context(&mut self, cluster: &Cluster) -> Context {
        let key = self
            .options
            .remove("region")
            .or(self.options.get("start").copied());
        let mut context = cluster.context(&key.map_or(self.first_key(), bytes));
        if let Some(store_id) = self.number("store") {
            context.peer.as_mut().unwrap().store_id = store_id;
        }
        Context {
            api_version: match self.number("api") {
                None | Some(1) => ApiVersion::V1.into(),
                Some(other) => other as i32,
            },
            isolation_level: self.ts("isolation") as i32,
            stale_read: self.flag("stale"),
            resolved_locks: self.list("resolved", timestamp),
            committed_locks: self.list("committed", timestamp),
            ..context
        }
    }

    pub fn request(mut self, context: Context) -> Request {
        let (context, key) = (Some(context), self.first_key());
        let keys = self.mutations.iter().map(|one| one.key.clone()).collect();
        let ts = self.timestamps.first().copied().unwrap_or(0);
        let request = match self.verb {
            "get" => Request::Get(GetRequest {
                context,
                key,
                version: ts,
                need_commit_ts: self.flag("commit-ts"),
            }),
            "batch_get" => Request::BatchGet(BatchGetRequest {
                context,
                keys,
                version: ts,
                need_commit_ts: self.flag("commit-ts"),
                ..BatchGetRequest::default()
            }),
            "scan" => Request::Scan(ScanRequest {
                context,
                start_key: self.key("start"),
                end_key: self.key("end"),
                limit: self.number("limit").map_or(u32::MAX, |limit| limit as u32),
                version: ts,
                key_only: self.flag("key-only"),
                strata_need_commit_ts: self.flag("commit-ts"),
                reverse: self.flag("reverse"),
                sample_step: self.ts("sample-step") as u32,
                ..ScanRequest::default()
            }),
            "scan_lock" => Request::ScanLock(ScanLockRequest {
                context,
                max_version: ts,
                start_key: self.key("start"),
                end_key: self.key("end"),
                limit: self.ts("limit") as u32,
            }),
            "prewrite" => Request::Prewrite(self.prewrite(context, ts)),
            "commit" => Request::Commit(CommitRequest {
                context,
                start_version: ts,
                keys,
                commit_version: self.timestamps[1],
            }),
            "rollback" => Request::BatchRollback(BatchRollbackRequest {
                context,
                start_version: ts,
                keys,
            }),
            "cleanup" => Request::Cleanup(CleanupRequest {
                context,
                key,
                start_version: ts,
                current_ts: self.ts("current"),
            }),
            "status" => Request::CheckTxnStatus(CheckTxnStatusRequest {
                context,
                primary_key: key,
                lock_ts: ts,
                caller_start_ts: self.ts("caller"),
                current_ts: self.ts("current"),
                rollback_if_not_exist: self.flag("rollback-missing"),
                force_sync_commit: self.flag("force-sync"),
                resolving_pessimistic_lock: self.flag("pessimistic"),
                verify_is_primary: self.flag("verify"),
                strata_settles: false,
            }),
            "secondaries" => Request::CheckSecondaryLocks(CheckSecondaryLocksRequest {
                context,
                keys,
                start_version: ts,
            }),
            "heartbeat" => Request::TxnHeartBeat(TxnHeartBeatRequest {
                context,
                primary_lock: key,
                start_version: ts,
                advise_lock_ttl: self.ts("ttl"),
            }),
            "lock" => Request::PessimisticLock(self.lock(context, ts)),
            "unlock" => Request::PessimisticRollback(PessimisticRollbackRequest {
                context,
                start_version: ts,
                for_update_ts: self.number("for-update").unwrap_or(ts),
                keys,
            }),
            "resolve" => Request::ResolveLock(ResolveLockRequest {
                context,
                start_version: ts,
                commit_version: self.timestamps[1],
                txn_infos: self.list("txns", |pair| {
                    let (txn, status) = pair.split_once(':').unwrap();
                    TxnInfo {
                        txn: timestamp(txn),
                        status: timestamp(status),
                    }
                }),
                keys,
            }),
            "delete_range" => Request::DeleteRange(DeleteRangeRequest {
                context,
                start_key: self.key("start"),
                end_key: self.key("end"),
                notify_only: self.flag("notify-only"),
            }),
            other => panic!("unknown command {other}"),
        };
        self.finish();
        request
    }

    fn prewrite(&mut self, context: Option<Context>, start_version: u64) -> PrewriteRequest {
        let action = |name: &str| match name {
            "skip" => PessimisticAction::SkipPessimisticCheck.into(),
            "check" => PessimisticAction::DoPessimisticCheck.into(),
            "constraint" => PessimisticAction::DoConstraintCheck.into(),
            other => panic!("unknown action {other}"),
        };
        let constraint = |ts: &str| ForUpdateTsConstraint {
            index: 0,
            expected_for_update_ts: timestamp(ts),
        };
        PrewriteRequest {
            strata_restores: false,
            context,
            mutations: self.asserted_mutations(),
            primary_lock: self.primary(),
            start_version,
            lock_ttl: self.number("ttl").unwrap_or(TTL_MS),
            skip_constraint_check: self.flag("skip-check"),
            pessimistic_actions: self.list("actions", action),
            txn_size: u64::MAX,
            for_update_ts: self.ts("for-update"),
            min_commit_ts: self.ts("min-commit"),
            use_async_commit: self.flag("async"),
            secondaries: self.list("secondaries", bytes),
            try_one_pc: self.flag("1pc"),
            max_commit_ts: self.ts("max-commit"),
            assertion_level: AssertionLevel::Strict.into(),
            for_update_ts_constraints: self.list("locked-at", constraint),
        }
    }

    fn lock(&mut self, context: Option<Context>, start_version: u64) -> PessimisticLockRequest {
        let op = self
            .number("op")
            .map_or(Op::PessimisticLock.into(), |op| op as i32);
        let locking = |mutation| Mutation { op, ..mutation };
        PessimisticLockRequest {
            context,
            mutations: self.asserted_mutations().into_iter().map(locking).collect(),
            primary_lock: self.primary(),
            start_version,
            lock_ttl: self.number("ttl").unwrap_or(TTL_MS),
            for_update_ts: self.number("for-update").unwrap_or(start_version),
            is_first_lock: self.flag("first"),
            // A request waits only if `--wait` is given. In the real protocol, waiting is the
            // default.
            wait_timeout: self.number("wait").map_or(-1, |wait_ms| wait_ms as i64),
            return_values: self.flag("values"),
            min_commit_ts: self.ts("min-commit"),
            check_existence: self.flag("existence"),
            lock_only_if_exists: self.flag("only-if-exists"),
            wake_up_mode: self.ts("wake-up-mode") as i32,
        }
    }
}
