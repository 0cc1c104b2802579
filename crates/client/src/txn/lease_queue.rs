//! Waiting for an application's lock, in the order of arrival.
//!
//! Waiters run in different processes, so their queue is stored in the cluster. Each has a *place*: a key
//! next to the lock's key, whose value is a lease with the waiter's *ticket* as its token. The ticket is the
//! timestamp of its arrival. Places expire, and are marked so that other scans omit them. Their keys are
//! reused, because a scan would otherwise pass over the deleted keys of all earlier waiters.
//!
//! The queue only decides who tries next. The lock's own key alone excludes a second holder, so a lost or
//! stale place costs order or time, but never safety. Callers that do not wait ignore the queue, as do older
//! releases. Nobody grants the lock to a waiter: it acquires the lock itself, so one that is gone never does.
//!
//! If each handover woke all waiters, emptying a queue would take quadratic work. So only the first few
//! watch the lock. Each of the others watches a place ahead of it, whose deletion moves it up. The waiters
//! ahead may all be dead, so the last one watches the lock too.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{select, try_join};
use futures::{TryStreamExt, future::ready};
use strata_proto::kvrpcpb::StrataMark;

use super::lease::{Claim, Lease, PLACE_INFIX, is_place};
use super::lease_calls::{Change, try_change};
use super::retries::Locking;
use super::{LockError, Transaction, TxnClient, TxnError, TxnResult, WatchEvent, WatchOptions};
use crate::{Scan, Timestamp};

/// Maximum number of waiters in a lock's queue. Further waiters join it when a place becomes free.
const PLACES: usize = 100;
/// A new waiter chooses among this many free places of the queue. If all took the first free one,
/// waiters that arrive together would write the same key, and conflict.
const PLACES_TRIED: usize = 16;
/// The number of waiters at the front of a queue, which watch the lock. While a further one is woken,
/// they can pass it on without a pause.
const FRONT: usize = 8;
/// How long a waiter's place in a lock's queue lasts. The waiter renews it after half of that time.
const PLACE_TTL: Duration = Duration::from_secs(60);
/// The first waiter in a lock's queue may have died. If it leaves the lock free for this long, a
/// later waiter may take the lock instead.
const PATIENCE: Duration = Duration::from_secs(1);
/// Before a waiter skips an unresponsive first waiter, it waits this much longer for each waiter
/// ahead of it, up to [`FRONT`]. Otherwise, all would try at once, and the order would be lost.
const PATIENCE_STEP: Duration = Duration::from_millis(25);
/// If a lock has changed its holder within this time, it will probably do so again soon. Its
/// waiters then poll it, which is cheaper than starting a watch.
const BUSY_TIME: Duration = Duration::from_millis(50);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(1);
/// About the shortest time in which a lock passes from one holder to the next. A waiter that polls
/// adds this to its pause for each waiter ahead of it, because its turn will hardly come sooner.
const TURN_TIME_MIN: Duration = Duration::from_millis(4);
/// If a waiter cannot watch the lock's key, it checks the lock again after this long.
const UNWATCHED_PAUSE: Duration = Duration::from_millis(500);
/// A waiter learns from its watch when an expired lock is deleted. In case the watch stalls, it also
/// checks the lock this long after the expiry, and then at this interval.
const DELETION_PAUSE: Duration = Duration::from_secs(1);
/// A waiter checks the lock at least this often, because a watch can stall and the cluster's time
/// can jump. Waiters that find the queue full check only at this interval, unless the lock is free.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The settings of [`TxnClient::acquire_lock_with`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockOptions {
    /// How long to wait for a lock that another owner holds. The default is not to wait.
    pub wait: Duration,
    /// Text that others can read while the lock is held, such as an address. Together with the owner, it
    /// may have 245 bytes. Without it, an owner that already holds the lock keeps its value.
    pub value: Option<String>,
}

impl LockOptions {
    /// Returns options with which a caller waits up to `wait` for a lock, and publishes no value
    /// with it.
    pub fn waiting(wait: Duration) -> Self {
        Self { wait, value: None }
    }

    /// Sets the text that others can read while the caller holds the lock, such as its address.
    #[must_use]
    pub fn with_value(mut self, value: impl Into<Option<String>>) -> Self {
        self.value = value.into();
        self
    }
}

impl TxnClient {
    /// Like [`Self::acquire_lock`], but can wait, and publish a value. Waiters get the lock roughly in the
    /// order of their arrival. Dropping the future ends the wait.
    ///
    /// The TTL begins during the call. To know how long it lasts after a wait, renew the lock.
    ///
    /// # Errors
    /// Same as [`Self::acquire_lock`], with [`LockError::Held`] at the end of the wait.
    pub async fn acquire_lock_with(
        &self,
        key: &[u8],
        owner: &str,
        ttl: Duration,
        options: &LockOptions,
    ) -> Result<u64, LockError> {
        let mut waiter = LockWaiter::new(self, key, owner, ttl, options)?;
        loop {
            match waiter.attempt().await {
                Err(LockError::Held { .. }) if !waiter.is_over() => {}
                result => return result,
            }
            waiter.pause(|key, since| waiter.watch(key, since)).await;
        }
    }
}

/// The steps of [`TxnClient::acquire_lock_with`], for callers that act between them. This is not a stable
/// API.
pub struct LockWaiter<'a> {
    client: &'a TxnClient,
    change: Change<'a>,
    owner: &'a str,
    deadline: Duration,
    /// Whether the latest attempt to acquire the lock began after the caller's deadline, and so was
    /// the last.
    is_over: bool,
    /// The timestamp of the waiter's arrival, which orders the queue. It is set as long as the
    /// waiter may have a place there, which it must delete when it leaves.
    ticket: Option<u64>,
    seen: Option<Sight>,
    seen_at: Duration,
    /// How long a turn took between the last two attempts, unless the queue stood still.
    turn_time: Option<Duration>,
    /// When this waiter last saw the lock's holder, or the first waiter in its queue, change.
    changed_at: Duration,
    /// The ticket of the first waiter, and when that waiter was first seen to leave the lock free.
    free_since: Option<(u64, Duration)>,
}

/// The state of the lock and its queue, as seen by an attempt that could not acquire the lock.
struct Sight {
    at: Timestamp,
    /// The record of the client that the caller must wait for: the lock's holder or, if the lock is
    /// free, the first waiter in its queue.
    blocker: Lease,
    is_free: bool,
    /// The caller's ticket, which is its time of arrival. If the same owner already had a place in
    /// the queue, this is the earlier ticket of that place.
    ticket: u64,
    /// How many waiters are ahead of the caller in the lock's queue, or `None` if the queue is
    /// full.
    rank: Option<u32>,
    /// The place to watch instead of the lock.
    predecessor: Option<Bytes>,
}

enum Step {
    Ended(Result<u64, LockError>),
    /// The caller already holds the lock, so it renews the lock instead of waiting.
    Renew,
    Wait(Sight),
}

impl<'a> LockWaiter<'a> {
    /// # Errors
    /// [`TxnError::InvalidArgument`].
    pub fn new(
        client: &'a TxnClient,
        key: &'a [u8],
        owner: &'a str,
        ttl: Duration,
        options: &'a LockOptions,
    ) -> TxnResult<Self> {
        let change = Change {
            key,
            claim: Claim::Owner(owner),
            ttl: Some(ttl),
            value: options.value.as_deref(),
        };
        change.validate()?;
        let now = client.backend().now();
        Ok(Self {
            client,
            change,
            owner,
            deadline: now.saturating_add(options.wait),
            is_over: false,
            ticket: None,
            seen: None,
            seen_at: now,
            turn_time: None,
            changed_at: now,
            free_since: None,
        })
    }

    /// Returns whether the latest attempt to acquire the lock began after the deadline, so that the
    /// caller should stop waiting.
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns whether the latest attempt to acquire the lock has found its queue of waiters full.
    pub fn is_outside(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.rank.is_none())
    }

    /// Returns whether the latest attempt has found the lock free, and left it to an earlier waiter.
    pub fn has_yielded(&self) -> bool {
        self.seen.as_ref().is_some_and(|seen| seen.is_free)
    }

    /// Acquires the lock if it is the caller's turn, and otherwise keeps its place. The last attempt takes
    /// a free lock out of turn, and gives up the place.
    ///
    /// # Errors
    /// Same as [`TxnClient::acquire_lock`].
    pub async fn attempt(&mut self) -> Result<u64, LockError> {
        let client = self.client;
        self.is_over = client.backend().now() >= self.deadline;
        let ticket = match self.ticket {
            None if self.is_over => return client.change_lease(self.change).await,
            None => *self.ticket.insert(client.timestamp().await?.version()),
            Some(ticket) => ticket,
        };
        let step = client.retry_conflicts(Locking::Never, |txn| self.try_step(txn, ticket));
        let sight = match step.await? {
            Step::Ended(result) => {
                self.ticket.take_if(|_| result.is_ok());
                return result;
            }
            Step::Renew => return client.change_lease(self.change).await,
            Step::Wait(sight) => sight,
        };
        let (now, blocker) = (client.backend().now(), sight.blocker.token);
        if (self.seen.as_ref()).is_none_or(|seen| seen.blocker.token != blocker) {
            self.changed_at = now;
        }
        if sight.is_free && self.free_since.is_none_or(|(first, _)| first != blocker) {
            self.free_since = Some((blocker, now));
        }
        let turns = (self.seen.as_ref()).and_then(|seen| seen.rank?.checked_sub(sight.rank?));
        self.turn_time =
            turns.and_then(|turns| now.saturating_sub(self.seen_at).checked_div(turns));
        self.seen_at = now;
        self.ticket = (!self.is_over).then_some(sight.ticket);
        let owner = sight.blocker.holder(sight.at).owner;
        self.seen = Some(sight);
        Err(LockError::Held { owner })
    }

    /// Returns how much longer the caller leaves a free lock to the first waiter in the queue,
    /// whose ticket is `first`, before it takes the lock itself.
    fn patience(&self, first: u64, rank: u32) -> Duration {
        let since = self.free_since.filter(|(ticket, _)| *ticket == first);
        let waited = since.map(|(_, since)| self.client.backend().now().saturating_sub(since));
        let patience = PATIENCE + PATIENCE_STEP * rank.min(FRONT as u32);
        patience.saturating_sub(waited.unwrap_or_default())
    }

    async fn try_step(&self, mut txn: Transaction, ticket: u64) -> TxnResult<Step> {
        let (at, key) = (txn.start_timestamp(), self.change.key);
        let (stored, mut queue) =
            try_join(Lease::read(&txn.snapshot, key), Queue::read(&txn, key)).await?;
        let holder = match stored {
            Ok(lease) => lease.filter(|lease| lease.is_live(at)),
            Err(error) => return Ok(Step::Ended(Err(error))),
        };
        if (holder.as_ref()).is_some_and(|lease| lease.belongs_to(self.owner)) {
            return Ok(Step::Renew);
        }
        // If this owner already has a place in the lock's queue, for example because it repeats its
        // request on another node, it keeps that place.
        let own = queue.take(self.owner);
        let ticket = ticket.min(own.as_ref().map_or(ticket, |(_, place)| place.token));
        let mut ahead = queue.live;
        let is_last = ahead.last().is_none_or(|(_, place)| place.token < ticket);
        ahead.retain(|(_, place)| place.token < ticket);
        let rank = ahead.len() as u32;
        let predecessor = ahead.len().checked_sub(FRONT).filter(|_| !is_last);
        let predecessor = predecessor.map(|index| ahead[index].0.clone());
        let is_free = holder.is_none();
        let blocker = match (holder, ahead.first()) {
            (Some(holder), _) => holder,
            (None, Some((_, first)))
                if !self.is_over && !self.patience(first.token, rank).is_zero() =>
            {
                ahead.swap_remove(0).1
            }
            // The lock is free, and the caller takes it. Any waiters ahead have missed their turn,
            // and may be dead. Delete their places, so that they do not delay the next waiter too.
            // One that is alive rejoins with its old ticket.
            //
            // The exception is the caller's last attempt, at its deadline. That attempt takes the
            // lock without giving those waiters time, so their places stay.
            (None, _) => {
                ahead.retain(|_| !self.is_over);
                let passed = ahead.into_iter().chain(own).map(|(key, _)| key);
                for place in passed.chain(queue.expired) {
                    txn.delete(&place).await?;
                }
                return Ok(Step::Ended(try_change(txn, self.change).await?));
            }
        };
        let fits = own.is_some() || queue.free.is_some();
        let place = match own {
            Some((key, _)) if self.is_over => {
                txn.delete(&key).await?;
                None
            }
            Some((key, place)) if place.expires_in(at) < PLACE_TTL / 2 => Some(key),
            None if !self.is_over => queue.free,
            _ => None,
        };
        if let Some(key) = place {
            let lease = Lease {
                owner: self.owner.to_owned(),
                token: ticket,
                expires_ms: at.physical + PLACE_TTL.as_millis() as i64,
                is_marked: false,
            };
            txn.put_stored(&key, lease.stored(StrataMark::Waiter))
                .await?;
        }
        match txn.commit().await {
            // The cluster may refuse to store the waiter's place in the queue, because of a full disk
            // or the limit on a key's length. The caller then still waits for the lock, without a
            // place.
            Ok(_) | Err(TxnError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(Step::Wait(Sight {
            at,
            blocker,
            is_free,
            ticket,
            rank: fits.then_some(rank),
            predecessor,
        }))
    }

    /// Waits until the next attempt is due. `changed` must complete once the given key has changed after
    /// the given timestamp. It may also complete earlier.
    pub async fn pause<F: Future>(&self, changed: impl FnOnce(Bytes, Timestamp) -> F) {
        let Some(seen) = &self.seen else { return };
        let backend = self.client.backend();
        let due = match seen.is_free {
            true => self.patience(seen.blocker.token, seen.rank.unwrap_or(FRONT as u32)),
            false if seen.blocker.ends_by_deletion() => {
                seen.blocker.expires_in(seen.at) + DELETION_PAUSE
            }
            false => seen.blocker.expires_in(seen.at),
        };
        let now = backend.now();
        let left = self.deadline.saturating_sub(now);
        let limit = due.clamp(POLL_PAUSE_MIN, PAUSE_MAX).min(left);
        let quiet = now.saturating_sub(self.changed_at);
        let watched = match (seen.rank, &seen.predecessor, self.turn_time) {
            (None, ..) if seen.is_free => return backend.sleep(limit).await,
            (None, ..) => return backend.sleep(PAUSE_MAX.min(left)).await,
            (Some(rank), None, _) if quiet < BUSY_TIME => {
                let pause = (quiet / 4).max(POLL_PAUSE_MIN) + TURN_TIME_MIN * rank;
                return backend.sleep(pause.min(limit)).await;
            }
            // In a fast queue, a watch for each turn would use up the rounds that a node's watches share.
            (Some(rank), Some(_), Some(turn)) if turn < BUSY_TIME => {
                let pause = (turn * rank).min(PATIENCE) / 2;
                return backend.sleep(pause.min(limit)).await;
            }
            (Some(_), None, _) => Bytes::copy_from_slice(self.change.key),
            (Some(_), Some(place), _) => place.clone(),
        };
        select(pin!(changed(watched, seen.at)), backend.sleep(limit)).await;
    }

    /// Completes once `key` has changed after `since`, or after a pause if it cannot be watched.
    pub async fn watch(&self, key: Bytes, since: Timestamp) {
        let (client, key) = (self.client, &key[..]);
        let options = WatchOptions {
            since: Some(since),
            ..WatchOptions::default()
        };
        let changed = async {
            let end = strata_keys::successor(key);
            let events = client.watch_range(key, &end, options).await?;
            let is_change = |event: &WatchEvent| ready(!matches!(event, WatchEvent::Resolved(_)));
            events.try_filter(is_change).try_next().await
        };
        if Box::pin(changed).await.is_err() {
            client.backend().sleep(UNWATCHED_PAUSE).await;
        }
    }
}

impl Drop for LockWaiter<'_> {
    /// Deletes the waiter's place in the queue, which would otherwise delay the next waiter by
    /// [`PATIENCE`].
    fn drop(&mut self) {
        if self.ticket.is_none() {
            return;
        }
        let (key, owner) = (self.change.key.to_vec(), self.owner.to_owned());
        let client = self.client.clone();
        self.client.try_clean_up(async move {
            let leave = |mut txn: Transaction| async {
                if let Some((place, _)) = Queue::read(&txn, &key).await?.take(&owner) {
                    txn.delete(&place).await?;
                }
                txn.commit().await
            };
            let _ = client.retry_conflicts(Locking::Never, leave).await;
        });
    }
}

/// The queue of the clients that wait for one lock.
struct Queue {
    /// The keys and leases of the waiters, by ticket.
    live: Vec<(Bytes, Lease)>,
    /// Unmarked places do not vanish when they expire.
    expired: Vec<Bytes>,
    /// An unused key in the lock's queue, which a new waiter can take as its place. `None` if the
    /// queue is full.
    free: Option<Bytes>,
}

impl Queue {
    async fn read(txn: &Transaction, lock: &[u8]) -> TxnResult<Self> {
        let (now, prefix) = (txn.start_timestamp(), [lock, PLACE_INFIX].concat());
        let scan = Scan {
            limit: Some(PLACES),
            ..Scan::prefix(&prefix)
        };
        let rows = txn.scan(scan).await?;
        let keys = (0..PLACES).map(|number| [&prefix, format!("{number:02}").as_bytes()].concat());
        let mut free = Vec::from_iter(
            keys.filter(|key| rows.binary_search_by(|row| row.0[..].cmp(key)).is_err())
                .take(PLACES_TRIED)
                .map(Bytes::from),
        );
        let (mut live, mut expired) = (Vec::new(), Vec::new());
        for (key, value) in rows {
            match Lease::decode(&value, false).filter(|_| is_place(&key)) {
                Some(place) if place.is_live(now) => live.push((key, place)),
                Some(_) => expired.push(key),
                None => {}
            }
        }
        live.sort_by_key(|(_, place)| place.token);
        free.extend(expired.iter().cloned());
        let choice = (now.physical + now.logical) as usize % free.len().max(1);
        Ok(Self {
            live,
            expired,
            free: free.into_iter().nth(choice),
        })
    }

    /// Removes the place of the waiter `owner` from this copy of a lock's queue, and returns it.
    fn take(&mut self, owner: &str) -> Option<(Bytes, Lease)> {
        let mut places = self.live.iter();
        let index = places.position(|(_, place)| place.owner == owner)?;
        Some(self.live.remove(index))
    }
}
