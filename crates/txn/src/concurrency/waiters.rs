//! Pessimistic lock requests that wait for another transaction's lock.
//!
//! A waiter enqueues while it holds the key's latch, so it cannot miss the release of the lock.
//! Releasing a lock wakes its waiters one after another, oldest transaction first. Each waiter
//! retries its request, and then passes the [`Turn`] to the next. A waiter retries even if an
//! earlier waiter has taken the lock. The lock then has a new holder, and the waiter must report
//! that holder to deadlock detection.
//!
//! A client cannot withdraw a lock request, so it sends a rollback instead. The rollback first
//! marks the request as cancelled, and only then queues for the latches. The request checks for
//! that mark once it holds the latches. So either the request fails, or its lock is written before
//! the rollback looks for that lock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use parking_lot::Mutex;
use strata_proto::deadlock::WaitForEntry;

use crate::mvcc::Api;
use crate::timestamp::Timestamp;

/// Maximum number of waiters per store. Further requests do not wait, but fail immediately with an
/// error that reports the blocking lock.
const WAITERS_MAX: usize = 16 << 10;

#[derive(Clone, Default)]
pub(crate) struct Waiters(Arc<Mutex<Table>>);

/// Identifies a waiter: the API, the key, the transaction's start timestamp and the request number.
type Place = (Api, Bytes, u64, u64);

#[derive(Default)]
struct Table {
    waiters: BTreeMap<Place, Waiter>,
    /// The lock requests that are in progress and have not been cancelled, by start timestamp and
    /// request number. The map needs no size limit, because each entry belongs to a running call.
    requests: BTreeMap<(u64, u64), Wanted>,
    last_number: u64,
}

/// What a request wants to lock.
pub(crate) struct Wanted {
    pub api: Api,
    pub region_id: u64,
    pub keys: Arc<[Bytes]>,
    pub for_update_ts: Timestamp,
}

/// Registers a lock request for as long as it is in progress, so that a rollback can cancel it.
pub(crate) struct Ticket {
    table: Waiters,
    api: Api,
    id: (u64, u64),
}

struct Waiter {
    entry: WaitForEntry,
    since: Duration,
    wake: oneshot::Sender<Turn>,
}

/// A waiter's place in a key's queue. Dropping it removes the waiter from the queue.
pub(crate) struct Wait {
    table: Waiters,
    place: Place,
    pub woken: oneshot::Receiver<Turn>,
}

/// A waiter's turn to retry its lock request. Dropping it wakes the next waiter.
pub(crate) struct Turn {
    later: VecDeque<oneshot::Sender<Turn>>,
    /// Whether an earlier waiter has been sent back to its client, to ask for the lock again.
    pub is_promised: bool,
}

impl Waiters {
    pub(crate) fn register(&self, start_ts: Timestamp, wanted: Wanted) -> Ticket {
        let mut table = self.0.lock();
        table.last_number += 1;
        let (api, id) = (wanted.api, (start_ts.0, table.last_number));
        table.requests.insert(id, wanted);
        Ticket {
            table: self.clone(),
            api,
            id,
        }
    }

    /// Cancels a transaction's lock requests for which `matches` returns true, and ends their
    /// waits. Returns whether any request was cancelled.
    pub(crate) fn cancel(&self, start_ts: Timestamp, matches: impl Fn(&Wanted) -> bool) -> bool {
        let mut table = self.0.lock();
        let own = (start_ts.0, 0)..=(start_ts.0, u64::MAX);
        let cancelled = Vec::from_iter(table.requests.extract_if(own, |_, wanted| matches(wanted)));
        for ((txn, number), wanted) in &cancelled {
            for key in wanted.keys.iter() {
                table
                    .waiters
                    .remove(&(wanted.api, key.clone(), *txn, *number));
            }
        }
        !cancelled.is_empty()
    }

    /// Queues a waiter. Returns `None` if too many are waiting or the request is cancelled.
    pub(crate) fn enqueue(
        &self,
        ticket: &Ticket,
        entry: WaitForEntry,
        now: Duration,
    ) -> Option<Wait> {
        let mut table = self.0.lock();
        if table.waiters.len() >= WAITERS_MAX || !table.requests.contains_key(&ticket.id) {
            return None;
        }
        let place = (ticket.api, entry.key.clone(), ticket.id.0, ticket.id.1);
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

    /// Wakes the waiters of these keys, whose locks have been released.
    pub(crate) fn wake(&self, api: Api, keys: &[Bytes]) {
        let (mut table, mut turns) = (self.0.lock(), Vec::new());
        for key in keys {
            if table.waiters.is_empty() {
                break;
            }
            let queue = (api, key.clone(), 0, 0)..=(api, key.clone(), u64::MAX, u64::MAX);
            let woken = table.waiters.extract_if(queue, |_, _| true);
            turns.push(Turn {
                later: woken.map(|(_, waiter)| waiter.wake).collect(),
                is_promised: false,
            });
        }
        drop(table);
    }

    /// Lists all waiters in key order.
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

impl Ticket {
    pub(crate) fn is_cancelled(&self) -> bool {
        !self.table.0.lock().requests.contains_key(&self.id)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.table.0.lock().requests.remove(&self.id);
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.table.0.lock().waiters.remove(&self.place);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        while let Some(next) = self.later.pop_front() {
            let turn = Turn {
                later: std::mem::take(&mut self.later),
                is_promised: self.is_promised,
            };
            match next.send(turn) {
                Ok(()) => return,
                // The next waiter has stopped waiting, so pass the turn to the waiter after it.
                Err(mut returned) => self.later = std::mem::take(&mut returned.later),
            }
        }
    }
}
