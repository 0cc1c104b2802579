//! Keeps optimistic transactions that only check a key from starving one that would change it.
//!
//! Every fenced write checks the key of its lock, and a renewal of that lock must change the key
//! with a pessimistic request. The checks commit without queueing, and each commit forces that
//! request to retry with a newer `for_update_ts`. Under a steady load, no renewal might get
//! through, and the lock would expire. A pessimistic request for one key therefore *demands* the
//! key while it waits, which briefly delays the checks.
//!
//! But many clients treat a write conflict as final, and never retry. The checks would then wait
//! for nobody. A demand therefore outlasts its request only if the transaction was told to retry,
//! and has already retried before.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::mvcc::Api;

/// How long a demand lasts unless it is met. The client needs up to three round trips.
const DEMAND_TIME: Duration = Duration::from_millis(500);
/// Maximum number of demands per store.
const DEMANDS_MAX: usize = 256;

/// A key, and the start timestamp of the transaction that demands it.
type Place = (Api, Bytes, u64);

/// The *demands* of pessimistic lock requests: for each key and transaction, until when optimistic
/// transactions that only check the key must yield to it. Ended demands are kept, because they show
/// that a new request of the same transaction is a retry.
#[derive(Default)]
pub(crate) struct Demands(Mutex<BTreeMap<Place, Duration>>);

impl Demands {
    /// Begins to track a pessimistic lock request for `key`. The request does not yet delay the
    /// optimistic transactions that check this key.
    pub(crate) fn begin(&self, api: Api, key: &Bytes, txn: u64) -> Demand<'_> {
        let place = (api, key.clone(), txn);
        Demand {
            demands: self,
            is_repeated: self.0.lock().contains_key(&place),
            is_sent_back: false,
            place,
        }
    }

    fn set(&self, (api, key, txn): &Place, now: Duration, time: Duration) {
        let mut demands = self.0.lock();
        // Copy the key, so that it does not keep a larger buffer alive.
        demands.insert((*api, Bytes::copy_from_slice(key), *txn), now + time);
        if demands.len() > DEMANDS_MAX {
            let first = demands.values().min().map_or(now, |end| now.max(*end));
            demands.retain(|_, end| *end > first);
        }
    }

    /// Stops delaying optimistic transactions in favour of the transaction `txn`, on the keys that
    /// `matches` accepts.
    pub(crate) fn withdraw(&self, txn: u64, matches: impl Fn(&[u8]) -> bool) {
        (self.0.lock()).retain(|(_, key, of), _| *of != txn || !matches(key));
    }

    /// Returns until when waiting lock requests delay the optimistic transactions that check `key`.
    /// That time may have passed.
    pub(crate) fn end(&self, api: Api, key: &Bytes) -> Option<Duration> {
        let places = (api, key.clone(), 0)..=(api, key.clone(), u64::MAX);
        self.0.lock().range(places).map(|(_, end)| *end).max()
    }
}

/// One pessimistic lock request's *demand* for a key, which delays the optimistic transactions that
/// check that key. Dropping this ends the demand, unless the transaction was told to retry.
pub(crate) struct Demand<'a> {
    demands: &'a Demands,
    place: Place,
    is_repeated: bool,
    is_sent_back: bool,
}

impl Demand<'_> {
    /// Records that another transaction's lock blocks this lock request, so that optimistic
    /// transactions which check the key yield to it for a while.
    pub(crate) fn wait(&self, now: Duration) {
        self.demands.set(&self.place, now, DEMAND_TIME);
    }

    /// Records that this lock request's transaction is told to retry. If it has retried before,
    /// optimistic transactions that check the key keep yielding to it for a while.
    pub(crate) fn send_back(mut self, now: Duration) {
        let time = DEMAND_TIME * u32::from(self.is_repeated);
        self.demands.set(&self.place, now, time);
        self.is_sent_back = true;
    }
}

impl Drop for Demand<'_> {
    fn drop(&mut self) {
        if !self.is_sent_back {
            self.demands.0.lock().remove(&self.place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_demands_make_room() {
        let demands = Demands::default();
        for ms in 0..300 {
            let place = (Api::V1, ms.to_string().into(), 1);
            demands.set(&place, Duration::from_millis(ms), DEMAND_TIME);
        }
        let ends = ["43", "44"].map(|key| demands.end(Api::V1, &key.into()));
        assert_eq!(ends, [None, Some(Duration::from_millis(544))]);
    }
}
