//! Remembers the refused processes of copies and other clusters, so that `strata why` can name
//! them.
//!
//! Such a process is no member, so no verdict on a member's health mentions it. Without this
//! record, an operator who has started a copy by mistake would find the refusals only in the logs.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::Cluster;
use super::verdict::{Case, HandshakePeer};

/// Maximum number of refused processes that a store remembers.
const REMEMBERED_MAX: usize = 16;
/// A process is reported for this long after its last refusal.
const REPORTED_TIME: Duration = Duration::from_secs(60);
/// A reason is truncated to this many characters, because it includes the sender's address. The advice
/// at its end must fit, with two mentions of the longest host name.
const REASON_CHARS_MAX: usize = 900;

/// The reason for each refusal and its expiry, by store ID and address. A handshake has no clock,
/// so the expiry stays unset until the next call of [`Cluster::strangers()`].
pub(super) type Strangers = Mutex<BTreeMap<(u64, String), (String, Option<Duration>)>>;

impl Cluster {
    /// Records that a peer was refused, if it is a clone or belongs to a copy or another cluster.
    /// Other refusals, such as that of a wiped member at its usual address, already appear in that
    /// member's health.
    pub(super) fn report_stranger(&self, peer: &HandshakePeer, case: &Case, reason: &str) {
        let (id, address) = (peer.id, peer.address);
        let reason = match (case, self.book.listed_address(id)) {
            // A store without a store list may itself have been wiped, and the peer may be a real
            // member. It must not report that member as a stranger.
            (Case::Stranger, _) if self.decisions().stores.is_none() => return,
            (Case::Clone(_) | Case::Stranger | Case::Diverged, _) => reason,
            (Case::Emptied | Case::Older, Some(listed)) if listed != address => &format!(
                "the process at {address} claims to be store {id}, but has other data than the one at {listed}"
            ),
            _ => return,
        };
        let short = |text: &str| String::from_iter(text.chars().take(REASON_CHARS_MAX));
        let (mut refused, key) = (self.strangers.lock(), (id, short(address)));
        if refused.len() < REMEMBERED_MAX || refused.contains_key(&key) {
            refused.insert(key, (short(reason), None));
        }
    }

    /// Returns whether the process `boot` may be a stranger that was refused under this store ID.
    pub fn may_be_stranger(&self, store_id: u64, boot: u64) -> bool {
        !self.is_accepted(boot) && self.strangers.lock().keys().any(|(id, _)| *id == store_id)
    }

    /// Returns why this store has recently refused processes of copies. Call this periodically.
    pub fn strangers(&self, now: Duration) -> Vec<String> {
        let mut refused = self.strangers.lock();
        refused.retain(|_, (_, expiry)| now < *expiry.get_or_insert(now + REPORTED_TIME));
        refused.values().map(|(reason, _)| reason.clone()).collect()
    }
}
