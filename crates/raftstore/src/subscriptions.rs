//! Tells waiting feeds when an applied entry touches their range.
//!
//! A *subscription* has the index of the last entry of one region that changed a version or a lock in
//! one range. It outlives its requests for a while, because a region may apply many other entries
//! between two of them, and the next one must still learn that none concerned its range.
//!
//! Every replica reports what it applies, whether or not it leads. A change of leader therefore
//! needs no special handling.
//!
//! Invariants
//! * A subscription's index is at least that of every applied entry that changed its range, and of
//!   every split, merge, change of membership and snapshot of its region.
//! * That index is committed. A feed that reads the region therefore reaches it, and is not woken
//!   again and again for an entry that it cannot read.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use strata_storage::{Cf, Change};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::local_regions::LocalRegion;

/// The default limit on the memory for subscriptions and the requests that wait for them.
pub(crate) const BYTES_DEFAULT: usize = 64 << 20;
/// The estimated memory of a change feed's subscription, besides the keys that bound its range.
const SUBSCRIPTION_BYTES: usize = 256;
/// How long a subscription outlives its last request.
const LINGER_TIME: Duration = Duration::from_secs(10);

/// The key range that a subscription tracks: whether it belongs to API v2, its start, and its
/// exclusive end. Both bounds have the form in which the data engine stores keys.
type Keys = (bool, Bytes, Bytes);
/// The subscriptions of one region, each with the time of its last known use.
type OfRegion = BTreeMap<Keys, (Arc<Subscription>, Duration)>;

/// The subscriptions of a store.
#[derive(Debug)]
pub struct Subscriptions {
    regions: RwLock<BTreeMap<u64, OfRegion>>,
    memory: Arc<Semaphore>,
}

/// Tracks the last log entry that may have changed one key range in one region, so that change
/// feeds can wait for the next.
#[derive(Debug)]
pub struct Subscription {
    index: AtomicU64,
    raised: Notify,
    _memory: OwnedSemaphorePermit,
}

impl Subscription {
    /// Waits until the range may have changed after the entry `cursor`, and returns the later index.
    pub async fn changed_after(&self, cursor: u64) -> u64 {
        loop {
            let raised = self.raised.notified();
            let index = self.index.load(Ordering::SeqCst);
            if index > cursor {
                return index;
            }
            raised.await;
        }
    }
}

impl Default for Subscriptions {
    fn default() -> Self {
        Self::new(BYTES_DEFAULT)
    }
}

impl Subscriptions {
    /// Creates an empty set with a budget of `bytes`. Beyond it, further feeds must poll instead.
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            regions: RwLock::default(),
            memory: Arc::new(Semaphore::new(bytes)),
        }
    }

    /// Reserves `bytes` of the store's memory budget for subscriptions and held surveys. Returns
    /// `None` if the budget has too little left.
    pub fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let memory = self.memory.clone();
        memory.try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }

    /// Returns the subscription for a key range of a region, and creates it if necessary. Returns
    /// `None` if the memory budget for subscriptions has no room for a new one.
    pub fn subscribe(
        &self,
        local: &LocalRegion,
        keys: &Keys,
        now: Duration,
    ) -> Option<Arc<Subscription>> {
        let mut regions = self.regions.write();
        let of_region = regions.entry(local.region.id).or_default();
        let (subscription, used_at) = match of_region.entry(keys.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let subscription = Subscription {
                    // A new subscription does not know which earlier entries touched its range, so
                    // it assumes that the last committed one did. No later entry is missed, because
                    // reporting one needs the lock that is held here.
                    index: local.view.numbers().committed.into(),
                    raised: Notify::new(),
                    _memory: self.reserve(SUBSCRIPTION_BYTES + keys.1.len() + keys.2.len())?,
                };
                place.insert((Arc::new(subscription), now))
            }
        };
        *used_at = now;
        Some(subscription.clone())
    }

    /// Notifies the subscriptions whose ranges were changed by a region's entries up to `index`. If
    /// `changes` is `None`, it notifies all of the region's subscriptions.
    ///
    /// The changes need not be written yet. A feed that reads too early is woken again.
    pub(crate) fn notify(&self, region_id: u64, index: u64, changes: Option<&[Change]>) {
        let regions = self.regions.read();
        let Some(of_region) = regions.get(&region_id) else {
            return;
        };
        let keys = changes.and_then(sorted_keys);
        for ((is_v2, start, end), (subscription, _)) in of_region {
            let is_touched = keys.as_ref().is_none_or(|keys| {
                let first = keys.partition_point(|key| *key < (*is_v2, start));
                keys.get(first).is_some_and(|key| *key < (*is_v2, end))
            });
            if is_touched {
                subscription.index.fetch_max(index, Ordering::SeqCst);
                subscription.raised.notify_waiters();
            }
        }
    }

    /// Removes the subscriptions that are no longer used.
    pub(crate) fn expire(&self, now: Duration) {
        self.regions.write().retain(|_, of_region| {
            of_region.retain(|_, (subscription, used_at)| {
                if Arc::strong_count(subscription) > 1 {
                    *used_at = now;
                }
                now < *used_at + LINGER_TIME
            });
            !of_region.is_empty()
        });
    }
}

/// Returns the keys of the changed versions and locks, or `None` if a range of them is deleted.
///
/// A lock counts, because a feed must resolve it if its transaction's client dies.
fn sorted_keys(changes: &[Change]) -> Option<Vec<(bool, &Bytes)>> {
    let mut keys = Vec::new();
    for change in changes {
        let is_v2 = match change.cf() {
            Cf::Write | Cf::Lock => false,
            Cf::Write2 | Cf::Lock2 => true,
            _ => continue,
        };
        let (Change::Put { key, .. } | Change::Delete { key, .. }) = change else {
            return None;
        };
        keys.push((is_v2, key));
    }
    keys.sort_unstable();
    Some(keys)
}

#[cfg(test)]
mod tests {
    use strata_proto::metapb::{Peer, Region};
    use strata_storage::WriteBatch;

    use super::*;

    fn subscribe(all: &Subscriptions, now: Duration) -> Option<Arc<Subscription>> {
        let local = LocalRegion {
            region: Arc::new(Region {
                id: 2,
                ..Region::default()
            }),
            peer: Peer::default(),
            shard: 0,
            view: Arc::default(),
            split_off: Arc::default(),
        };
        all.subscribe(&local, &(false, "b".into(), "d".into()), now)
    }

    #[test]
    fn only_versions_and_locks_of_the_range_raise_the_index() {
        let all = Subscriptions::default();
        let subscription = subscribe(&all, Duration::ZERO).unwrap();
        let cases = [
            (2, Cf::Write, "b", true),
            (2, Cf::Lock, "c", true),
            (2, Cf::Write, "a", false),
            (2, Cf::Write, "d", false),
            (2, Cf::Write2, "c", false),
            (2, Cf::Raw, "c", false),
            (3, Cf::Write, "c", false),
        ];
        for (index, (region_id, cf, key, is_raised)) in (1..).zip(cases) {
            let mut batch = WriteBatch::new();
            batch.put(Cf::Write, b"z".to_vec(), Vec::new());
            batch.put(cf, key.as_bytes().to_vec(), Vec::new());
            all.notify(region_id, index, Some(batch.changes()));
            let found = subscription.index.load(Ordering::SeqCst);
            assert_eq!(found == index, is_raised, "case {index}");
        }
    }

    #[test]
    fn subscription_expires_only_without_requests_and_frees_its_memory() {
        let all = Subscriptions::default();
        let in_use = subscribe(&all, Duration::ZERO).unwrap();
        all.expire(10 * LINGER_TIME);
        drop(in_use);
        all.expire(10 * LINGER_TIME + LINGER_TIME / 2);
        assert!(all.reserve(BYTES_DEFAULT).is_none());
        all.expire(11 * LINGER_TIME);
        let _everything = all.reserve(BYTES_DEFAULT).unwrap();
        assert!(subscribe(&all, 11 * LINGER_TIME).is_none());
    }
}
