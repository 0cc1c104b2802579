//! Lets the transactions that wait for a key take turns.
//!
//! When a lock is released, the woken waiter is usually *sent back*: its client must ask for the
//! lock again, because the request was streamed, or needs a newer `for_update_ts`. Another client
//! can take the lock in between, and a nearer one does so every time. But if the key were reserved
//! for the waiter after each release, it would stay idle whenever an application starts a new
//! transaction instead of asking again.
//!
//! The oldest transaction that was sent back therefore has only a *claim* on the key, which is
//! *met* when it gets the lock. The key is *reserved* for it in two cases:
//! * The previous claim was met, which shows that this key's clients do ask again. The reservation
//!   lasts for [`HEAD_START`]. If it stays unused, there is no further one of this kind until a
//!   claim is met again.
//! * The transaction is still being sent back after [`STARVATION_TIME`].
//!
//! A reservation only delays requests, so losing one with a change of leader is safe.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_proto::kvrpcpb::LockInfo;

use crate::mvcc::Api;

/// How long the client of the oldest waiter has to take a released lock. The other waiters then
/// check the lock themselves. TiKV's `wake-up-delay-duration` is the same.
pub(crate) const HEAD_START: Duration = Duration::from_millis(20);
/// How long other transactions may overtake a waiter before the key is reserved for it. This is
/// also the least time between two such reservations of a key.
const STARVATION_TIME: Duration = Duration::from_secs(1);
/// How long a key is reserved for a transaction that others have kept overtaking in the wait for
/// its lock. Its client needs up to three round trips to take the lock.
const RESERVATION_TIME: Duration = Duration::from_millis(500);
/// A claim expires if its transaction has not been sent back for this long.
const CLAIM_TIME: Duration = Duration::from_secs(3);
/// Maximum number of claims per store.
const CLAIMS_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<(Api, Bytes), Claim>>);

struct Claim {
    txn: u64,
    /// Whether the transaction that claims the next turn on this key has since got the key's lock.
    is_met: bool,
    starves_at: Duration,
    expires_at: Duration,
    /// The end of the last reservation, and the lock that was released before it.
    reservation: Option<(Duration, LockInfo)>,
}

impl Claims {
    /// Records that `txn` must ask for a key again, although `released` no longer blocks it.
    pub(crate) fn send_back(&self, api: Api, txn: u64, released: &LockInfo, now: Duration) {
        // Copy keys, so that a claim does not keep a larger buffer alive.
        let place = (api, Bytes::copy_from_slice(&released.key));
        let reserve = |time| {
            let lock = LockInfo {
                key: place.1.clone(),
                primary_lock: Bytes::copy_from_slice(&released.primary_lock),
                secondaries: Vec::new(),
                ..*released
            };
            (now + time, lock)
        };
        let mut claims = self.0.lock();
        match claims
            .get_mut(&place)
            .filter(|claim| now < claim.expires_at)
        {
            Some(claim) if !claim.is_met && claim.txn == txn => {
                claim.expires_at = now + CLAIM_TIME;
                if claim.starves_at <= now {
                    claim.reservation = Some(reserve(RESERVATION_TIME));
                    claim.starves_at = now + RESERVATION_TIME + STARVATION_TIME;
                }
            }
            Some(claim) if !claim.is_met && claim.txn < txn => {}
            previous => {
                // This transaction now claims the next turn on the key. The key is reserved for it
                // if the previous claimant came back and got the lock, which shows that clients do
                // retry. It also takes over a reservation that is still running, because waiters
                // may be told to retry in any order, and the oldest should have it.
                let is_trusted = previous.is_some_and(|claim| {
                    claim.is_met
                        || claim
                            .reservation
                            .as_ref()
                            .is_some_and(|(end, _)| now < *end)
                });
                let claim = Claim {
                    txn,
                    is_met: false,
                    starves_at: now + STARVATION_TIME,
                    expires_at: now + CLAIM_TIME,
                    reservation: is_trusted.then(|| reserve(HEAD_START)),
                };
                claims.insert(place, claim);
            }
        }
        if claims.len() > CLAIMS_MAX {
            let stalest = claims
                .iter()
                .min_by_key(|(_, claim)| (!claim.is_met, claim.expires_at));
            if let Some(place) = stalest.map(|(place, _)| place.clone()) {
                claims.remove(&place);
            }
        }
    }

    /// Checks whether one of `keys` is unlocked but reserved for an older transaction than `txn`,
    /// which was told to request the lock again. If so, returns the end of the reservation, and the
    /// key's last lock.
    ///
    /// A request that can wait only `until` an earlier time ignores the reservation. It would
    /// otherwise time out on a key that nobody has locked.
    pub(crate) fn reserved(
        &self,
        (api, keys): (Api, &[Bytes]),
        txn: u64,
        now: Duration,
        until: Duration,
    ) -> Option<(Duration, LockInfo)> {
        let claims = self.0.lock();
        keys.iter().find_map(|key| {
            let claim = claims.get(&(api, key.clone()))?;
            let (end, lock) = claim.reservation.as_ref()?;
            // A client must never be told that its own lock blocks it.
            let yields = claim.txn < txn && lock.lock_version != txn && now < *end && *end < until;
            yields.then(|| (*end, lock.clone()))
        })
    }

    /// Records that the transaction `txn` locks `keys`. They are then no longer reserved for any
    /// waiter. Where `txn` itself had claimed the next turn, that claim is marked as met.
    pub(crate) fn grant(&self, (api, keys): (Api, &[Bytes]), txn: u64) {
        let mut claims = self.0.lock();
        for key in keys {
            if let Some(claim) = claims.get_mut(&(api, key.clone())) {
                claim.is_met |= claim.txn == txn;
                claim.reservation = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_claims_are_bounded_and_do_not_displace_a_renewed_one() {
        let lock = |key: String| LockInfo {
            key: key.into(),
            ..LockInfo::default()
        };
        let (claims, hot) = (Claims::default(), lock("hot".into()));
        for ms in 0..=1000 {
            let now = Duration::from_millis(ms);
            claims.send_back(Api::V1, 20, &lock(ms.to_string()), now);
            if ms % 100 == 0 {
                claims.send_back(Api::V1, 10, &hot, now);
            }
        }
        assert_eq!(claims.0.lock().len(), CLAIMS_MAX);
        let keys = [hot.key.clone()];
        let reserved = claims.reserved((Api::V1, &keys), 30, STARVATION_TIME, Duration::MAX);
        assert_eq!(reserved, Some((STARVATION_TIME + RESERVATION_TIME, hot)));
    }
}
