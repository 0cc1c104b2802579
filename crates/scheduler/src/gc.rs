//! The GC safe points that region 1 replicates. The `txn` crate decides when they advance.
//!
//! Invariants
//! * Neither safe point decreases, and the GC safe point never exceeds the transaction safe point.
//! * The transaction safe point never passes a service safe point that has not expired.

use bytes::Bytes;
use strata_proto::stratapb::{
    GcState, ServiceSafePoint, UpdateGc, system_request::Body, update_gc::Change,
};
use strata_raftstore::{SystemView, SystemViewError};

use crate::backups;
use crate::command::request;
use crate::records::{GC_KEY, read_record};

/// Maximum number of service safe points.
const SERVICES_MAX: usize = 256;
/// Maximum length of a service ID, in bytes.
const SERVICE_ID_BYTES_MAX: usize = 256;

/// Builds a command that updates the GC state. The response contains the resulting state.
pub fn update_gc(update: UpdateGc) -> Bytes {
    request(Body::UpdateGc(update))
}

/// Reads the GC state. It may list services that have expired.
///
/// # Errors
/// The view failed, or the record is corrupt.
pub fn read_gc_state(view: &dyn SystemView) -> Result<GcState, SystemViewError> {
    Ok(read_record(view, GC_KEY, "the GC state")?.unwrap_or_default())
}

/// Returns the state after a change, or the reason why the change is refused.
pub(crate) fn apply(mut state: GcState, now_ms: u64, change: Change) -> Result<GcState, String> {
    let before = (state.txn_safe_point, state.gc_safe_point);
    match change {
        Change::BeginRound(target) => {
            state.services.retain(|service| service.expires_ms > now_ms);
            let held = state.services.iter().map(|service| service.safe_point);
            state.txn_safe_point = state.txn_safe_point.max(held.fold(target, u64::min));
        }
        Change::CompleteRound(point) => {
            state.gc_safe_point = state.gc_safe_point.max(point.min(state.txn_safe_point));
        }
        Change::Request(point) => state.requested = state.requested.max(point),
        Change::Service(service) => set_service(&mut state, now_ms, service)?,
        Change::Backup(report) => backups::record(&mut state.backups, report)?,
    }
    assert_moved_safely(before, &state, now_ms);
    Ok(state)
}

/// Panics if a change has broken the module's invariants. A safe point is checked only if it has
/// moved, because the stored state may already break the invariants. An unconditional check would
/// then make every replica panic.
fn assert_moved_safely((old_txn, old_gc): (u64, u64), state: &GcState, now_ms: u64) {
    let (txn, gc) = (state.txn_safe_point, state.gc_safe_point);
    assert!(
        gc == old_gc || (old_gc < gc && gc <= txn),
        "the GC safe point moved from {old_gc} to {gc}, with the transaction safe point at {txn}"
    );
    let is_passed =
        |service: &&ServiceSafePoint| service.expires_ms > now_ms && service.safe_point < txn;
    let passed = state.services.iter().find(is_passed);
    assert!(
        txn == old_txn || (old_txn < txn && passed.is_none()),
        "the transaction safe point moved from {old_txn} to {txn}, passing the service {passed:?}"
    );
}

fn set_service(state: &mut GcState, now_ms: u64, service: ServiceSafePoint) -> Result<(), String> {
    if service.id.is_empty() || service.id.len() > SERVICE_ID_BYTES_MAX {
        return Err(format!(
            "a service ID must have 1 to {SERVICE_ID_BYTES_MAX} bytes"
        ));
    }
    let is_removal = service.expires_ms <= now_ms;
    if !is_removal && service.safe_point < state.txn_safe_point {
        // Ignore the request, because the transaction safe point has already passed the requested
        // safe point. The caller detects this from the safe point in the response. The service
        // keeps its previous safe point.
        return Ok(());
    }
    state
        .services
        .retain(|other| other.id != service.id && other.expires_ms > now_ms);
    if is_removal {
        return Ok(());
    }
    if state.services.len() >= SERVICES_MAX {
        return Err(format!(
            "there are already {SERVICES_MAX} service safe points"
        ));
    }
    state.services.push(service);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(id: &str, safe_point: u64, expires_ms: u64) -> Change {
        let id = id.to_owned().into();
        Change::Service(ServiceSafePoint {
            id,
            safe_point,
            expires_ms,
        })
    }

    #[test]
    fn service_safe_point_blocks_gc_until_expired_or_removed() {
        let mut state = GcState::default();
        for (now_ms, change, expected) in [
            (0, service("backup", 50, 100), (0, 0, 1)),
            (0, Change::BeginRound(80), (50, 0, 1)),
            (0, Change::CompleteRound(80), (50, 50, 1)),
            (0, service("late", 49, 100), (50, 50, 1)),
            (0, service("backup", 49, 900), (50, 50, 1)),
            (0, service("copy", 70, 900), (50, 50, 2)),
            (100, Change::BeginRound(80), (70, 50, 1)),
            (100, service("copy", 0, 0), (70, 50, 0)),
            (100, Change::BeginRound(80), (80, 50, 0)),
            (100, Change::BeginRound(10), (80, 50, 0)),
            (100, Change::CompleteRound(10), (80, 50, 0)),
        ] {
            state = apply(state, now_ms, change.clone()).unwrap();
            let found = (
                state.txn_safe_point,
                state.gc_safe_point,
                state.services.len(),
            );
            assert_eq!(found, expected, "after {change:?}");
        }
    }

    #[test]
    fn bad_input_service_id_length_and_service_count_are_limited() {
        let mut state = GcState::default();
        for id in [String::new(), "x".repeat(SERVICE_ID_BYTES_MAX + 1)] {
            apply(state.clone(), 0, service(&id, 1, 1)).unwrap_err();
        }
        for id in 0..SERVICES_MAX {
            state = apply(state, 0, service(&id.to_string(), 1, 1)).unwrap();
        }
        apply(state.clone(), 0, service("one more", 1, 1)).unwrap_err();
        apply(state, 0, service("0", 2, 2)).unwrap();
    }
}
