//! KvPessimisticLock: locks keys before the commit, so that prewriting them later cannot conflict.
//! Such a lock holds no value and never blocks a read.

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::write_conflict::Reason;
use strata_proto::kvrpcpb::{Assertion, Op, PessimisticLockRequest, PessimisticLockResponse};

use super::ResponseSize;
use crate::error::{Error, Result, already_exists, locked, shown, write_conflict};
use crate::mvcc::{Batch, Growth, Lock, Reader};
use crate::timestamp::{SafePoints, Timestamp};

/// Locks all keys or none. If several keys are locked by others, the error names only the first.
pub(crate) fn pessimistic_lock(
    reader: &Reader<'_>,
    request: &PessimisticLockRequest,
    safe: SafePoints,
    bytes_max: usize,
) -> Result<(Batch, PessimisticLockResponse)> {
    let (start_ts, for_update_ts) = (
        Timestamp(request.start_version),
        Timestamp(request.for_update_ts),
    );
    if start_ts <= safe.txn && !planted!(LockBelowSafePoint) {
        return Err(Error::too_old(start_ts, safe.txn));
    }
    let mut batch = Batch {
        growth: Growth::Records,
        ..reader.batch()
    };
    let (mut response, mut size) = (
        PessimisticLockResponse::default(),
        ResponseSize::new(reader, bytes_max),
    );
    for mutation in &request.mutations {
        let key = &mutation.key;
        let own = check_key(reader, request, key)?;
        let must_not_exist = mutation.assertion() == Assertion::NotExist;
        let reports_existence = request.return_values || request.check_existence;
        let put = match must_not_exist || reports_existence {
            true => reader
                .last_change(key, for_update_ts)?
                .filter(|(_, write)| write.is_live(for_update_ts.physical_ms())),
            false => None,
        };
        let exists = put.is_some();
        if exists && must_not_exist {
            return Err(already_exists(key).into());
        }
        if reports_existence {
            response.not_founds.push(!exists);
        }
        if request.return_values {
            if let (Some((_, write)), []) = (&put, &response.values[..]) {
                response.strata_expires_at_ms = write.visible_expiry_ms();
                response.strata_is_lock = write.is_lease();
            }
            let value = put
                .map(|(_, write)| reader.value_of(key, write))
                .transpose()?
                .flatten()
                .unwrap_or_default();
            size.add(value.len())?;
            response.values.push(value);
        }
        let is_current = own.as_ref().is_some_and(|own| {
            own.for_update_ts > for_update_ts
                || (own.for_update_ts == for_update_ts && own.primary == request.primary_lock)
        });
        if is_current || (request.lock_only_if_exists && !exists) {
            continue;
        }
        if let Some(own) = &own {
            assert!(
                own.start_ts == start_ts
                    && own.is_pessimistic()
                    && own.for_update_ts <= for_update_ts,
                "the lock of transaction {start_ts} at {for_update_ts} would replace a {:?} lock \
                 of transaction {} at {}",
                own.kind,
                own.start_ts,
                own.for_update_ts
            );
        }
        let own = own.unwrap_or_default();
        let lock = Lock {
            kind: Op::PessimisticLock,
            primary: request.primary_lock.clone(),
            start_ts,
            ttl_ms: request.lock_ttl.max(own.ttl_ms),
            for_update_ts,
            min_commit_ts: Timestamp(request.min_commit_ts).max(own.min_commit_ts),
            ..Lock::default()
        };
        batch.put_lock(key, lock);
    }
    Ok((batch, response))
}

/// Checks a key for conflicts. Returns the lock that the transaction already holds, if any.
fn check_key(
    reader: &Reader<'_>,
    request: &PessimisticLockRequest,
    key: &Bytes,
) -> Result<Option<Lock>> {
    let start_ts = Timestamp(request.start_version);
    let too_late = |state: &str| {
        Err(Error::abort(format!(
            "transaction {start_ts} cannot lock key {}: it is already {state}",
            shown(key)
        )))
    };
    match reader.lock(key)? {
        Some(other) if other.start_ts != start_ts => {
            return Err(locked(other.into_info(key.clone())).into());
        }
        Some(own) if own.is_pessimistic() => return Ok(Some(own)),
        Some(_) => return too_late("prewritten"),
        None => {}
    }
    let history = reader.history(key)?;
    if history.newest_ts >= start_ts && reader.is_rolled_back(key, start_ts)? {
        return too_late("rolled back");
    }
    match history.last_commit {
        Some((_, write)) if write.start_ts == start_ts => too_late("committed"),
        Some((commit_ts, write)) if commit_ts.0 > request.for_update_ts => {
            let own = (start_ts, &request.primary_lock);
            Err(write_conflict(
                key,
                own,
                (write.start_ts, commit_ts),
                Reason::PessimisticRetry,
            )
            .into())
        }
        _ => Ok(None),
    }
}
