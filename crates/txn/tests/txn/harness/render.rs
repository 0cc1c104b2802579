//! Renders responses and stored records as text. Zero and empty fields are omitted, and an error
//! starts with the name of its field.
//!
//! This module has its own decoder for the documented record formats, so the tests fail if a format
//! changes.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::*;
use strata_proto::stratapb::LockRecord;
use strata_storage::{Cf, Direction, MemEngine, ReadView};
use strata_txn::{Refusal, Response, Timestamp};

use super::language::V2_PREFIX;

/// The inverse of [`super::bytes`].
pub fn show(bytes: &[u8]) -> String {
    match (bytes, bytes.strip_prefix(V2_PREFIX)) {
        ([], _) => "''".to_owned(),
        (_, Some(rest)) => format!("~{}", show(rest)),
        ([first, ..], _) if bytes.len() > 8 && bytes.iter().all(|byte| byte == first) => {
            format!("{}*{}", first.escape_ascii(), bytes.len())
        }
        _ => bytes.escape_ascii().to_string(),
    }
}

/// The inverse of [`super::timestamp`].
fn show_ts(ts: u64) -> String {
    let physical = Timestamp(ts).physical_ms();
    match (physical, ts - Timestamp::compose(physical, 0).0) {
        (0, logical) => logical.to_string(),
        (_, 0) => format!("{physical}ms"),
        (_, logical) => format!("{physical}ms+{logical}"),
    }
}

fn field(name: &str, ts: u64) -> String {
    flag(&format!("{name}={}", show_ts(ts)), ts != 0)
}

fn flag(text: &str, is_set: bool) -> String {
    if is_set {
        format!(" {text}")
    } else {
        String::new()
    }
}

fn list(keys: &[Bytes]) -> String {
    keys.iter()
        .map(|key| show(key))
        .collect::<Vec<_>>()
        .join(",")
}

fn lock(lock: &LockInfo) -> String {
    [
        format!(
            "{} {:?} start={} primary={} ttl={}",
            show(&lock.key),
            lock.lock_type(),
            show_ts(lock.lock_version),
            show(&lock.primary_lock),
            lock.lock_ttl
        ),
        field("for_update", lock.lock_for_update_ts),
        field("min_commit", lock.min_commit_ts),
        flag("async", lock.use_async_commit),
        flag(
            &format!("secondaries={}", list(&lock.secondaries)),
            !lock.secondaries.is_empty(),
        ),
    ]
    .concat()
}

fn key_error(error: &KeyError) -> String {
    if let Some(info) = &error.locked {
        format!("locked: {}", lock(info))
    } else if let Some(it) = &error.conflict {
        assert!(
            error.retryable.contains("write conflict"),
            "applications retry on these words: {error:?}"
        );
        format!(
            "conflict: {} {:?} with start={} commit={}",
            show(&it.key),
            it.reason(),
            show_ts(it.conflict_ts),
            show_ts(it.conflict_commit_ts)
        )
    } else if let Some(it) = &error.txn_lock_not_found {
        assert!(
            error.retryable.contains("TxnLockNotFound"),
            "applications retry on this word: {error:?}"
        );
        format!("txn_lock_not_found: {}", show(&it.key))
    } else if let Some(it) = &error.already_exist {
        format!("already_exist: {}", show(&it.key))
    } else if let Some(it) = &error.deadlock {
        let chain = it
            .wait_chain
            .iter()
            .map(|wait| format!("{}-{}->{}", wait.txn, show(&wait.key), wait.wait_for_txn));
        format!(
            "deadlock: {} held by {}, blocking {}: {}",
            show(&it.lock_key),
            it.lock_ts,
            show(&it.deadlock_key),
            chain.collect::<Vec<_>>().join(" ")
        )
    } else if let Some(it) = &error.commit_ts_expired {
        format!(
            "commit_ts_expired: {} attempted={} min_commit={}",
            show(&it.key),
            show_ts(it.attempted_commit_ts),
            show_ts(it.min_commit_ts)
        )
    } else if let Some(it) = &error.txn_not_found {
        format!(
            "txn_not_found: {} start={}",
            show(&it.primary_key),
            show_ts(it.start_ts)
        )
    } else if let Some(it) = &error.assertion_failed {
        format!(
            "assertion_failed: {} {:?}{}{}",
            show(&it.key),
            it.assertion(),
            field("start", it.existing_start_ts),
            field("commit", it.existing_commit_ts)
        )
    } else if let Some(it) = &error.primary_mismatch {
        format!("primary_mismatch: {}", lock(it.lock_info.as_ref().unwrap()))
    } else {
        assert!(
            !error.abort.is_empty(),
            "an error without a known field: {error:?}"
        );
        format!("abort: {}", error.abort)
    }
}

pub fn refusal(refusal: Refusal) -> String {
    match refusal {
        Refusal::Store(error) => format!(
            "region_error: {}",
            format!("{error:?}").split([' ', '(']).next().unwrap()
        ),
        Refusal::Unavailable(why) => format!("unavailable: {why}"),
        Refusal::OverQuota(text) => text.clone(),
        Refusal::StaleRead => "region_error: DataIsNotReady".to_owned(),
        Refusal::Abort(text) => format!("abort: {text}"),
    }
}

/// Returns one line per error, or the result if there are no errors.
fn errors_or(errors: impl IntoIterator<Item = KeyError>, result: impl Into<String>) -> Vec<String> {
    let errors: Vec<String> = errors.into_iter().map(|error| key_error(&error)).collect();
    if errors.is_empty() {
        vec![result.into()]
    } else {
        errors
    }
}

fn joined(items: impl Iterator<Item = String>) -> String {
    items
        .reduce(|all, item| all + ", " + &item)
        .unwrap_or("none".to_owned())
}

fn pairs(error: Option<KeyError>, pairs: &[KvPair]) -> Vec<String> {
    if error.is_some() {
        assert_eq!(
            pairs[0].error.as_deref(),
            error.as_ref(),
            "the Rust client reads only the errors of pairs"
        );
    }
    let pair = |pair: &KvPair| match &pair.error {
        Some(error) => key_error(error),
        None => format!(
            "{}={}{}",
            show(&pair.key),
            show(&pair.value),
            field("commit", pair.commit_ts)
        ),
    };
    errors_or(error, joined(pairs.iter().map(pair)))
}

/// Renders a status, which must have one of the three forms that clients accept.
fn status(it: &CheckTxnStatusResponse) -> String {
    let form = match (it.commit_version, it.lock_ttl, &it.lock_info) {
        (0, 0, None) => "rolled back".to_owned(),
        (commit_ts, 0, None) => format!("committed at {}", show_ts(commit_ts)),
        (0, 1.., Some(info)) => format!("live: {}", lock(info)),
        _ => panic!("clients panic on {it:?}"),
    };
    form + &flag(
        &format!("({:?})", it.action()),
        it.action() != Action::NoAction,
    )
}

pub fn response(response: Response) -> Vec<String> {
    match response {
        Response::Get(it) if it.not_found => errors_or(it.error, "none"),
        Response::Get(it) => errors_or(it.error, show(&it.value) + &field("commit", it.commit_ts)),
        Response::BatchGet(it) => pairs(it.error, &it.pairs),
        Response::Scan(it) => pairs(it.error, &it.pairs),
        Response::ScanLock(it) => errors_or(it.error, joined(it.locks.iter().map(lock))),
        Response::Prewrite(it) => errors_or(
            it.errors,
            format!(
                "ok{}{}",
                field("min_commit", it.min_commit_ts),
                field("one_pc_commit", it.one_pc_commit_ts)
            ),
        ),
        Response::Commit(it) => errors_or(it.error, "ok"),
        Response::BatchRollback(it) => errors_or(it.error, "ok"),
        Response::Cleanup(it) => errors_or(
            it.error,
            format!("ok{}", field("commit", it.commit_version)),
        ),
        Response::CheckTxnStatus(it) => errors_or(it.error.clone(), status(&it)),
        Response::CheckSecondaryLocks(it) => errors_or(
            it.error,
            joined(it.locks.iter().map(lock)) + &field("commit", it.commit_ts),
        ),
        Response::TxnHeartBeat(it) => errors_or(it.error, format!("ttl={}", it.lock_ttl)),
        Response::PessimisticLock(it) => {
            let values = flag(
                &format!("values={}", list(&it.values)),
                !it.values.is_empty(),
            );
            let missing = flag(
                &format!("not_founds={:?}", it.not_founds),
                !it.not_founds.is_empty(),
            );
            errors_or(it.errors, format!("ok{values}{missing}"))
        }
        Response::PessimisticRollback(it) => errors_or(it.errors, "ok"),
        Response::ResolveLock(it) => errors_or(it.error, "ok"),
        Response::DeleteRange(it) if it.error.is_empty() => vec!["ok".to_owned()],
        Response::DeleteRange(it) => vec![format!("error: {}", it.error)],
        other => panic!("{other:?} is not transactional"),
    }
}

fn lock_record(key: Vec<u8>, stored: &[u8]) -> Option<String> {
    let it = LockRecord::decode(stored).ok()?;
    let info = LockInfo {
        key: key.into(),
        lock_type: it.kind,
        lock_version: it.start_ts,
        primary_lock: it.primary,
        lock_ttl: it.ttl_ms,
        lock_for_update_ts: it.for_update_ts,
        min_commit_ts: it.min_commit_ts,
        use_async_commit: it.use_async_commit,
        secondaries: it.secondaries,
        txn_size: it.txn_size,
    };
    let value = it
        .short_value
        .map(|value| format!(" value={}", show(&value)));
    Some(lock(&info) + &value.unwrap_or_default())
}

fn write_record(stored: &[u8]) -> Option<String> {
    let (&[kind, flags], rest) = stored.split_first_chunk()?;
    let (start_ts, rest) = rest.split_first_chunk()?;
    let kind = ["Put", "Del", "Lock", "Rollback"]
        .into_iter()
        .find(|name| name.as_bytes()[0] == kind)?;
    let (expiry, rest) = match flags & 8 {
        0 => (String::new(), rest),
        _ => (
            format!(" until={}", u64::from_be_bytes(*rest.first_chunk()?)),
            &rest[8..],
        ),
    };
    let rest = match flags & !(1 | 8) {
        0 => String::new(),
        2 => format!(" value={}", show(rest)),
        4 => format!(
            " last_change={}",
            show_ts(u64::from_be_bytes(rest.try_into().ok()?))
        ),
        _ => return None,
    };
    Some(format!(
        "{kind} start={}{expiry}{rest}{}",
        show_ts(u64::from_be_bytes(*start_ts)),
        flag("overlapped_rollback", flags & 1 != 0)
    ))
}

fn record(cf: Cf, engine_key: &[u8], stored: &[u8]) -> Option<String> {
    let (key, length) = memcomparable::decode(&engine_key[1..]).ok()?;
    let rest = match cf {
        Cf::Lock | Cf::Lock2 => return lock_record(key, stored),
        Cf::Write | Cf::Write2 => write_record(stored)?,
        Cf::Expiry | Cf::Expiry2 => u64::from_be_bytes(stored.try_into().ok()?).to_string(),
        _ => show(stored),
    };
    let ts = !u64::from_be_bytes(engine_key[1 + length..].try_into().ok()?);
    Some(format!("{}@{} {rest}", show(&key), show_ts(ts)))
}

/// Renders one line per record. A record that cannot be decoded is shown raw.
pub fn dump(engine: &MemEngine, is_raw: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for cf in [
        Cf::Lock,
        Cf::Write,
        Cf::Default,
        Cf::Lock2,
        Cf::Write2,
        Cf::Default2,
        Cf::Raw,
        Cf::Raw2,
        Cf::Expiry,
        Cf::Expiry2,
    ] {
        let mut visit = |key: &[u8], stored: &[u8]| {
            let decoded = record(cf, key, stored).filter(|_| !is_raw);
            lines.push(format!(
                "{} {}",
                cf.name(),
                decoded.unwrap_or_else(|| format!("{} {}", show(key), show(stored)))
            ));
            ControlFlow::Continue(())
        };
        engine
            .scan(cf, b"", None, Direction::Forward, &mut visit)
            .unwrap();
    }
    if lines.is_empty() {
        vec!["empty".to_owned()]
    } else {
        lines
    }
}
