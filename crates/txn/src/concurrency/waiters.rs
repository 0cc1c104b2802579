//! Pessimistic lock requests that wait for another transaction's lock.
//!
//! A waiter enqueues while it holds the key's latch, so it cannot miss the release. A release takes the whole queue,
//! oldest transaction first, and the waiters retry one after the other: each passes the [`Turn`] on when it has tried.
//! All of them retry, because those that lose wait for a new holder, which deadlock detection must learn.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use parking_lot::Mutex;
use strata_proto::deadlock::WaitForEntry;

use crate::mvcc::Api;

/// Most waiters of a store. Further requests get the lock as an error at once.
const WAITERS_MAX: usize = 16 << 10;

#[derive(Clone, Default)]
pub(crate) struct Waiters(Arc<Mutex<Table>>);

/// The API, the key, the waiting transaction, and a number that makes the entry unique.
type Place = (Api, Bytes, u64, u64);

#[derive(Default)]
struct Table {
    waiters: BTreeMap<Place, Waiter>,
    last_number: u64,
}

struct Waiter {
    entry: WaitForEntry,
    since: Duration,
    wake: oneshot::Sender<Turn>,
}

/// A place in a queue. Dropping it leaves the queue.
pub(crate) struct Wait {
    table: Waiters,
    place: Place,
    pub woken: oneshot::Receiver<Turn>,
}

/// The right to retry. Dropping it wakes the next waiter.
pub(crate) struct Turn(VecDeque<oneshot::Sender<Turn>>);

impl Waiters {
    /// `None`: too many are waiting.
    pub(crate) fn enqueue(&self, api: Api, entry: WaitForEntry, now: Duration) -> Option<Wait> {
        let mut table = self.0.lock();
        if table.waiters.len() >= WAITERS_MAX {
            return None;
        }
        table.last_number += 1;
        let place = (api, entry.key.clone(), entry.txn, table.last_number);
        let (wake, woken) = oneshot::channel();
        table.waiters.insert(
            place.clone(),
            Waiter {
                entry,
                since: now,
                wake,
            },
        );
        Some(Wait {
            table: self.clone(),
            place,
            woken,
        })
    }

    /// The locks of these keys are gone.
    pub(crate) fn wake(&self, api: Api, keys: &[Bytes]) {
        let (mut table, mut turns) = (self.0.lock(), Vec::new());
        for key in keys {
            if table.waiters.is_empty() {
                break;
            }
            let queue = table
                .waiters
                .range((api, key.clone(), 0, 0)..=(api, key.clone(), u64::MAX, u64::MAX));
            let places: Vec<Place> = queue.map(|(place, _)| place.clone()).collect();
            let woken = places
                .iter()
                .filter_map(|place| table.waiters.remove(place));
            turns.push(Turn(woken.map(|waiter| waiter.wake).collect()));
        }
        drop(table);
    }

    /// All waiters, by key.
    pub(crate) fn list(&self, now: Duration) -> Vec<WaitForEntry> {
        let entry = |waiter: &Waiter| WaitForEntry {
            wait_time: now.saturating_sub(waiter.since).as_millis() as u64,
            ..waiter.entry.clone()
        };
        self.0.lock().waiters.values().map(entry).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().waiters.len()
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.table.0.lock().waiters.remove(&self.place);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        while let Some(next) = self.0.pop_front() {
            match next.send(Turn(std::mem::take(&mut self.0))) {
                Ok(()) => return,
                // That waiter has given up.
                Err(mut returned) => self.0 = std::mem::take(&mut returned.0),
            }
        }
    }
}
