//! Keeps optimistic transactions that only check a key from starving one that would change it.
//!
//! Such checks commit without queueing, and each commit sends a pessimistic request back for a newer
//! `for_update_ts`. Every fenced write checks its lock in this way, so no renewal might get through.
//! A request for one key that was blocked or sent back therefore *demands* it, which briefly delays
//! the checks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::mvcc::Api;

/// How long a demand lasts unless it is met. The client needs up to three round trips.
const DEMAND_TIME: Duration = Duration::from_millis(500);
/// Maximum number of demands per store.
const DEMANDS_MAX: usize = 256;

/// When each demand ends.
#[derive(Default)]
pub(crate) struct Demands(Mutex<BTreeMap<(Api, Bytes), Duration>>);

impl Demands {
    pub(crate) fn add(&self, api: Api, key: &[u8], now: Duration) {
        let mut demands = self.0.lock();
        // Copy the key, so that it does not keep a larger buffer alive.
        demands.insert((api, Bytes::copy_from_slice(key)), now + DEMAND_TIME);
        if demands.len() > DEMANDS_MAX {
            let first = demands.values().min().map_or(now, |end| now.max(*end));
            demands.retain(|_, end| *end > first);
        }
    }

    pub(crate) fn remove(&self, api: Api, key: &Bytes) {
        self.0.lock().remove(&(api, key.clone()));
    }

    /// Returns when the key's demand ends, which may have passed.
    pub(crate) fn end(&self, api: Api, key: &Bytes) -> Option<Duration> {
        self.0.lock().get(&(api, key.clone())).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_demands_make_room() {
        let demands = Demands::default();
        for ms in 0..300 {
            demands.add(
                Api::V1,
                ms.to_string().as_bytes(),
                Duration::from_millis(ms),
            );
        }
        let ends = ["43", "44"].map(|key| demands.end(Api::V1, &key.into()));
        assert_eq!(ends, [None, Some(Duration::from_millis(544))]);
    }
}
