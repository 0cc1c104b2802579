//! Remembers the refused processes of copies and other clusters, so that `strata why` can name them.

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
/// at its end must fit, with three mentions of the longest host name.
const REASON_CHARS_MAX: usize = 1200;

/// Each reason and its expiry, by store ID and address. The next report sets the expiry, because
/// handshakes have no clock.
pub(super) type Strangers = Mutex<BTreeMap<(u64, String), (String, Option<Duration>)>>;

impl Cluster {
    /// Records a refusal, unless other findings explain it.
    pub(super) fn report_stranger(&self, peer: &HandshakePeer, case: &Case, reason: &str) {
        let (id, address) = (peer.id, peer.address);
        let reason = match (case, self.book.listed_address(id)) {
            // Without a list, this store may be the one that has lost its data.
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
