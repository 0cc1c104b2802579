//! Writes that commit only if their checks hold.
//!
//! An attempt reads the keys that it checks, renews or adds to at its start timestamp, and locks them in
//! its commit. A write to one of them in between is therefore a conflict, after which it runs again.
//!
//! The commonest call is a put of the one key that it checks. That first leaves the check to the store,
//! and so needs no read.

use super::lease::Lease;
use super::retries::Locking;
use super::snapshot::Stored;
use super::turns::Turn;
use super::{Add, Item, Transaction, TxnClient, TxnError, TxnResult};
use crate::{Scan, Timestamp};
use bytes::Bytes;
use futures::future::{Either, select};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::{Mutation, Op};
use strata_proto::refusal::{TOO_LARGE, TOO_MANY_KEYS};

/// Maximum total size of the values that unmet conditions report.
const FOUND_BYTES_MAX: usize = 64 << 10;
/// Maximum total size of the values that one call renews, and of the keys that it finds under prefixes.
const READ_BYTES_MAX: usize = 4 << 20;
/// The memory that a key under a prefix takes, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 128;
/// Maximum number of keys that one call deletes by prefix.
const DELETED_KEYS_MAX: usize = 10_000;
/// How long a call waits for other calls of its client that update the same keys.
const TURN_TIME_MAX: Duration = Duration::from_secs(5);

/// A condition of [`TxnClient::write`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// The key has not changed.
    Version {
        /// The key.
        key: Bytes,
        /// The expected [`Item::committed`], or `None` if the key must be absent.
        committed: Option<Timestamp>,
    },
    /// The token is current when the transaction commits.
    Lock {
        /// The lock's key.
        key: Bytes,
        /// The result of [`TxnClient::acquire_lock`].
        token: u64,
    },
}

impl Check {
    fn key(&self) -> Bytes {
        let (Self::Version { key, .. } | Self::Lock { key, .. }) = self;
        key.clone()
    }

    fn holds(&self, item: Option<&Item>, now: Timestamp) -> bool {
        match self {
            Self::Version { committed, .. } => {
                item.map(|item| item.committed) == *committed
                    || (planted!(VersionNotCompared) && item.is_some() && committed.is_some())
            }
            Self::Lock { token, .. } => item
                .and_then(|item| Lease::decode(&item.value, item.is_lock))
                .is_some_and(|lease| {
                    (lease.token == *token || planted!(TokenNotCompared)) && lease.is_live(now)
                }),
        }
    }
}

/// The outcome of [`TxnClient::write_if`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conditional {
    /// The writes were committed at this timestamp.
    Committed(Timestamp),
    /// Nothing was written. These are the indexes of all failed checks.
    Failed(Vec<usize>),
}

/// A change of [`TxnClient::write`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Write {
    /// Sets a key's value, and its TTL. Without one, the key is permanent.
    Put(Bytes, Bytes, Option<Duration>),
    /// Deletes a key.
    Delete(Bytes),
    /// Deletes the keys with this prefix, except those that the call also writes. It finds at most 10,000.
    DeletePrefix(Bytes),
    /// Gives a key a new TTL, on condition that it exists.
    Touch(Bytes, Duration),
    /// Adds to a counter, on condition that the sum is within its bounds.
    Add(Bytes, Add),
}

impl Write {
    /// Returns the key, unless the write names a prefix.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Put(key, ..) | Self::Delete(key) | Self::Touch(key, _) | Self::Add(key, _) => {
                Some(key)
            }
            Self::DeletePrefix(_) => None,
        }
    }

    fn reads(&self) -> bool {
        matches!(self, Self::Touch(..) | Self::Add(..))
    }
}

/// The outcome of [`TxnClient::write`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Written {
    /// All writes were committed.
    Committed {
        /// The commit timestamp.
        ts: Timestamp,
        /// The result of each add, in order.
        sums: Vec<i64>,
        /// How many keys were deleted by prefix.
        deleted: usize,
    },
    /// Nothing was written. These are all unmet conditions, in order.
    Failed(Vec<Unmet>),
}

/// A check that has failed, a renewal of a key that does not exist, or an add beyond its bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unmet {
    /// The position among the call's checks, followed by its writes.
    pub index: usize,
    /// When the key was committed, or `None` if it does not exist.
    pub committed: Option<Timestamp>,
    /// Its value, unless that would bring the total above 64 KiB.
    pub value: Option<Bytes>,
}

impl TxnClient {
    /// Atomically applies `writes` if all conditions hold. Calls are strictly serializable over the
    /// keys that they name. A check conflicts like a write, and needs the same grant.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] without a write, for an empty key or prefix, and for two writes of
    /// one key. Otherwise the same as [`Transaction::add`] and [`Transaction::commit`], but conflicts
    /// are retried for up to 10 s.
    pub async fn write(&self, checks: &[Check], writes: &[Write]) -> TxnResult<Written> {
        self.write_within(checks, writes, READ_BYTES_MAX).await
    }

    /// Like [`Self::write`], but with another limit than 4 MiB on the values that the call renews, and
    /// the keys that it finds under prefixes.
    ///
    /// # Errors
    /// Same as [`Self::write`]. Above the limit, the refusal is [`Refusal::TooLarge`](crate::Refusal::TooLarge).
    pub async fn write_within(
        &self,
        checks: &[Check],
        writes: &[Write],
        bytes_max: usize,
    ) -> TxnResult<Written> {
        let invalid = |message: &str| Err(TxnError::InvalidArgument(message.into()));
        if writes.is_empty() {
            return invalid("a transaction needs a put or a delete");
        }
        if writes.contains(&Write::DeletePrefix(Bytes::new())) {
            return invalid("a prefix to delete is empty");
        }
        let mut written = BTreeSet::new();
        for key in writes.iter().filter_map(Write::key) {
            if !written.insert(self.api.key(key)?) {
                return invalid(&format!("key \"{}\" is written twice", key.escape_ascii()));
            }
        }
        if let ([Check::Version { key, committed }], [Write::Put(written, value, None)]) =
            (checks, writes)
            && key == written
            && let Some(ts) = self.try_replace(key, *committed, value).await?
        {
            return Ok(Written::Committed {
                ts,
                sums: Vec::new(),
                deleted: 0,
            });
        }
        let _turns = self.await_turns(writes).await?;
        // The adds of several clients could keep failing each other, so they queue for the key's lock.
        // The keys under a prefix cannot be locked before they are read.
        let locking = match writes.iter().any(Write::reads) && written.len() == writes.len() {
            true => Locking::AfterConflict,
            false => Locking::Never,
        };
        self.retry_conflicts(locking, |txn| {
            try_write(
                txn,
                checks,
                writes,
                Allowance {
                    bytes: 0,
                    bytes_max,
                },
            )
        })
        .await
    }

    /// Puts a value if the store finds the key as expected. Returns `None` if nothing was written, and
    /// only an ordinary attempt can tell why: the key may also be locked or expire, or the store be older.
    async fn try_replace(
        &self,
        key: &[u8],
        committed: Option<Timestamp>,
        value: &Bytes,
    ) -> TxnResult<Option<Timestamp>> {
        let mutation = Mutation {
            op: committed.map_or(Op::Insert, |_| Op::StrataReplace).into(),
            key: self.api.key(key)?,
            value: value.clone(),
            strata_replaced_ts: committed.map_or(0, |ts| ts.version()),
            ..Mutation::default()
        };
        let txn = self
            .clone()
            .with_lock_timeout(Duration::ZERO)
            .begin()
            .await?;
        match txn.commit_only(vec![mutation]).await {
            Err(error @ (TxnError::Unknown(_) | TxnError::Unavailable(_))) => Err(error),
            result => Ok(result.ok()),
        }
    }

    /// Waits until no other call of this client renews or adds to the same keys.
    async fn await_turns(&self, writes: &[Write]) -> TxnResult<Vec<Turn<'_>>> {
        let keys = writes
            .iter()
            .filter(|write| write.reads())
            .filter_map(Write::key);
        let (keys, mut turns) = (self.api.keys(&Vec::from_iter(keys))?, Vec::new());
        let mut timer = pin!(async { self.backend().sleep(TURN_TIME_MAX).await });
        for key in keys {
            match select(pin!(self.turns().take(key.clone())), &mut timer).await {
                Either::Left((turn, _)) => turns.push(turn),
                Either::Right(_) => {
                    let key = self.api.user_key(&key);
                    return Err(TxnError::Conflict { key });
                }
            }
        }
        Ok(turns)
    }

    /// Like [`Self::write`], with only permanent puts. A value of `None` deletes its key.
    ///
    /// # Errors
    /// Same as [`Self::write`].
    pub async fn write_if(
        &self,
        checks: &[Check],
        writes: &[(Bytes, Option<Bytes>)],
    ) -> TxnResult<Conditional> {
        let writes = writes.iter().cloned().map(|(key, value)| match value {
            Some(value) => Write::Put(key, value, None),
            None => Write::Delete(key),
        });
        Ok(match self.write(checks, &Vec::from_iter(writes)).await? {
            Written::Committed { ts, .. } => Conditional::Committed(ts),
            Written::Failed(unmet) => {
                Conditional::Failed(unmet.iter().map(|one| one.index).collect())
            }
        })
    }
}

async fn try_write(
    mut txn: Transaction,
    checks: &[Check],
    writes: &[Write],
    mut allowance: Allowance,
) -> TxnResult<Written> {
    let checked = Vec::from_iter(checks.iter().map(Check::key));
    if txn.locks.is_some() {
        let keys = checked.iter().chain(writes.iter().filter_map(Write::key));
        txn.lock_keys(&Vec::from_iter(keys)).await?;
    }
    let (stored, sums) = match judge(&mut txn, checks, writes, &mut allowance).await? {
        Ok(found) => found,
        Err(unmet) => return Ok(Written::Failed(unmet)),
    };
    if !planted!(CheckWithoutLock) {
        txn.lock_keys(&checked).await?;
    }
    let deleted = delete_prefixes(&mut txn, writes, &mut allowance).await?;
    let mut next_sum = sums.iter();
    for (write, old) in writes.iter().zip(stored) {
        match write {
            Write::Put(key, value, ttl) => {
                txn.put_until(key, value.clone(), txn.expiry_after(*ttl)?)
                    .await?;
            }
            Write::Delete(key) => txn.delete(key).await?,
            Write::DeletePrefix(_) => {}
            Write::Touch(key, ttl) => {
                let old = old.expect("the key was found");
                txn.put_again(key, old, *ttl).await?;
            }
            Write::Add(key, add) => {
                let sum = *next_sum.next().expect("each add has a sum");
                txn.put_sum(key, sum, old.as_ref(), add.ttl).await?;
            }
        }
    }
    let ts = txn.commit().await?;
    Ok(Written::Committed { ts, sums, deleted })
}

/// The value that each write has read, and the sum of each add.
type Found = (Vec<Option<Stored>>, Vec<i64>);

/// Reads the keys on which the writes depend, and decides whether all conditions hold.
async fn judge(
    txn: &mut Transaction,
    checks: &[Check],
    writes: &[Write],
    allowance: &mut Allowance,
) -> TxnResult<Result<Found, Vec<Unmet>>> {
    let snapshot =
        (txn.locks.as_ref()).map_or_else(|| txn.snapshot.clone(), |locks| locks.snapshot());
    let now = snapshot.timestamp();
    let reading = (checks.len()..)
        .zip(writes)
        .filter(|(_, write)| write.reads());
    let reading = reading.filter_map(|(index, write)| Some((index, write.key()?.clone())));
    let (indexes, keys): (Vec<_>, Vec<_>) =
        (checks.iter().map(Check::key).enumerate().chain(reading)).unzip();
    let mut holds = Vec::from_iter(checks.iter().map(|check| check.holds(None, now)));
    let mut found = vec![(None, None); checks.len() + writes.len()];
    let (mut stored, mut bytes_left) = (vec![None; writes.len()], FOUND_BYTES_MAX);
    let visit = |position: usize, item: Item| {
        let index = indexes[position];
        txn.rely_on(&item.key, item.expires_at_ms);
        if let Some(check) = checks.get(index) {
            holds[index] = check.holds(Some(&item), now);
            if holds[index] {
                return Ok(());
            }
        } else {
            allowance.take(item.value.len())?;
            let value = Bytes::copy_from_slice(&item.value);
            stored[index - checks.len()] =
                Some(Stored::new(value, item.expires_at_ms, item.is_lock));
            if matches!(writes[index - checks.len()], Write::Touch(..)) {
                return Ok(());
            }
        }
        // Without a copy, a small value could keep a whole response in memory.
        let value = (item.value.len() <= bytes_left).then(|| Bytes::copy_from_slice(&item.value));
        bytes_left -= value.as_ref().map_or(0, Bytes::len);
        found[index] = (Some(item.committed), value);
        Ok(())
    };
    snapshot.visit_items(&keys, visit).await?;
    let (mut sums, are_checks_met) = (Vec::new(), !holds.contains(&false));
    for (write, old) in writes.iter().zip(&stored) {
        holds.push(match write {
            Write::Touch(..) => old.is_some(),
            Write::Add(key, add) => match add.sum(key, old.as_ref()) {
                Ok(sum) => {
                    sums.push(sum);
                    true
                }
                Err(TxnError::OutOfBounds { .. }) => false,
                // A repeated request must learn of its receipt, whatever has become of the counter.
                Err(_) if !are_checks_met => true,
                Err(error) => return Err(error),
            },
            _ => true,
        });
    }
    let unmet = found
        .into_iter()
        .enumerate()
        .filter(|(index, _)| !holds[*index]);
    let unmet = Vec::from_iter(unmet.map(|(index, (committed, value))| Unmet {
        index,
        committed,
        value,
    }));
    Ok(if unmet.is_empty() {
        Ok((stored, sums))
    } else {
        Err(unmet)
    })
}

/// Deletes the keys under the writes' prefixes that no other write names, and returns their number.
async fn delete_prefixes(
    txn: &mut Transaction,
    writes: &[Write],
    allowance: &mut Allowance,
) -> TxnResult<usize> {
    let mut keys = BTreeSet::new();
    for write in writes {
        let Write::DeletePrefix(prefix) = write else {
            continue;
        };
        let mut pages = txn.snapshot.pages(Scan {
            keys_only: true,
            ..Scan::prefix(prefix)
        })?;
        while let Some(page) = pages.next().await? {
            for (key, _) in page {
                allowance.take(key.len() + KEY_OVERHEAD_BYTES)?;
                keys.insert(Bytes::copy_from_slice(&key));
            }
            if keys.len() > DELETED_KEYS_MAX {
                return Err(TxnError::Refused(TOO_MANY_KEYS.about(
                    DELETED_KEYS_MAX,
                    ", and none was deleted: delete longer prefixes, or use `strata txn delete --prefix`",
                )));
            }
        }
    }
    for key in writes.iter().filter_map(Write::key) {
        keys.remove(key);
    }
    for key in &keys {
        txn.delete(key).await?;
    }
    Ok(keys.len())
}

/// Limits what an attempt keeps of the stored data.
struct Allowance {
    bytes: usize,
    bytes_max: usize,
}

impl Allowance {
    fn take(&mut self, bytes: usize) -> TxnResult<()> {
        self.bytes += bytes;
        if self.bytes <= self.bytes_max {
            return Ok(());
        }
        Err(TxnError::Refused(TOO_LARGE.about(
            format_args!(
                "for renewed values and keys under prefixes, a total of {}",
                self.bytes
            ),
            format_args!("{}: use several requests", self.bytes_max),
        )))
    }
}
