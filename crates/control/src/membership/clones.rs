//! Keeps a *clone* out of the cluster: a second process of a running store, which was started on a
//! copy of its data directory.
//!
//! A clone has its original's IDs, and may have all its steps, so nothing in its handshake exposes
//! it. If both processes were accepted, the store could vote twice in one term. The only evidence
//! is that the original is still running.
//!
//! Before a store accepts a new process of a member, it therefore queries the member's known
//! address. If another process responds with the same incarnation, the new one is refused. The
//! original may also be slow, or unreachable only from here, so a process at a new address is
//! refused too while any store is connected to its predecessor. A node that has really moved gets
//! in once those connections have ended.
//!
//! If the store list names the other process, the clone *detaches*: until it exits, it avoids the
//! addresses that it found in its data directory. It therefore cannot take over while the original
//! restarts, or request a repair. It keeps running, because it may belong to a copy of a whole
//! cluster, whose nodes then find each other through their command lines.

use std::time::Duration;

use strata_proto::stratapb::{JoinRequest, JoinResponse, StoreIdent, Testimony};

use super::Dialer;
use crate::host::within;

/// Returns the boot number in a handshake, or 0 if it has no testimony.
#[must_use]
pub fn boot_of(testimony: &Option<Testimony>) -> u64 {
    testimony.as_ref().map_or(0, |testimony| testimony.boot)
}

/// Checks that no process of the store `ident` runs at `former`, the address that the data
/// directory has recorded for it. `own` is this node's address.
///
/// A node that cannot open its store requests a repair, which replaces that store. But a copy that
/// was taken from a running store is often damaged too, and its request would replace the healthy
/// original. The node therefore makes this check first.
///
/// # Errors
/// The node is a clone.
pub async fn check_not_running(
    dialer: &impl Dialer,
    ident: &StoreIdent,
    (former, own): (&str, &str),
    time: Duration,
) -> Result<(), String> {
    let query = JoinRequest {
        is_restart: true,
        is_query: true,
        ..JoinRequest::default()
    };
    match within(dialer, dialer.now() + time, dialer.join(former, query)).await {
        Some(Ok(found))
            if is_from(
                &found,
                (ident.cluster_id, ident.store_id, ident.incarnation),
            ) && !found.is_copy =>
        {
            Err(clone_refusal(ident.store_id, former, own))
        }
        _ => Ok(()),
    }
}

/// Compares the cluster ID, store ID and incarnation of a response's sender.
pub(super) fn is_from(response: &JoinResponse, expected: (u64, u64, u64)) -> bool {
    let sender = response.ident.as_ref();
    sender
        .is_some_and(|sender| (sender.cluster_id, sender.store_id, sender.incarnation) == expected)
}

pub(super) fn clone_refusal(store_id: u64, original: &str, clone: &str) -> String {
    format!(
        "store {store_id} is already running at {original}, so the process at {clone} is a clone on \
         a copy of its data directory; stop the clone"
    )
}
