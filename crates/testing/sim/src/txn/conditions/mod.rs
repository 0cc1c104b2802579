//! Runs conditional writes and locks beside a transactional workload. `model` checks them.

mod model;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::txn::{Check, Conditional, LockError, LockOptions, TxnResult};
use strata_client::{TxnClient, TxnError};

use super::{Journal, SUPERVISOR};
use crate::cluster::Cluster;
use crate::tasks::Port;
pub(super) use model::ConditionModel;
use model::{Claim, Outcome, Request};

/// The keyspace of these clients. The workload and its history do not use it.
pub(super) const KEYSPACE: &[u8] = &strata_keys::Mode::Txn.prefix(9);
/// The keys are registers, then locks, and then the key that each lock protects.
const REGISTERS: u8 = 3;
const LOCKS: u8 = 2;
const WRITERS: usize = 3;
const CONTENDERS_PER_LOCK: u8 = 2;
/// The shortest TTL, so that locks expire within a run.
const TTL: Duration = Duration::from_secs(3);
/// The longest wait for a lock. It is chosen so that some waits outlast the holder's lock, and
/// others time out.
const WAIT_MS_MAX: u64 = 6000;
const PAUSE_MS_MAX: u64 = 120;

fn key(number: u8) -> Bytes {
    [KEYSPACE, &[number]].concat().into()
}

/// Picks a key for a split or a leader transfer.
pub(super) fn draw_key(rng: &mut ChaCha8Rng) -> Bytes {
    key(rng.random_range(0..REGISTERS + 2 * LOCKS))
}

pub(super) fn start(cluster: &mut Cluster) {
    for _ in 0..WRITERS {
        let actor = Actor::new(cluster);
        cluster.spawn(SUPERVISOR, Box::pin(actor.update_registers()));
    }
    for number in 0..LOCKS * CONTENDERS_PER_LOCK {
        let actor = Actor::new(cluster);
        cluster.spawn(
            SUPERVISOR,
            Box::pin(actor.contend(REGISTERS + number % LOCKS)),
        );
    }
}

struct Actor {
    client: TxnClient,
    port: Port,
    journal: Arc<Mutex<Journal>>,
    rng: ChaCha8Rng,
}

impl Actor {
    fn new(cluster: &mut Cluster) -> Self {
        cluster.journal().running_clients += 1;
        Actor {
            client: cluster.feed_client().0,
            port: cluster.executor.port(SUPERVISOR),
            journal: cluster.txn().journal.clone(),
            rng: ChaCha8Rng::seed_from_u64(cluster.rng.random()),
        }
    }

    /// Pauses. Once the clients should stop, returns false and counts this one as stopped.
    async fn take_turn(&mut self) -> bool {
        let pause = Duration::from_millis(self.rng.random_range(1..PAUSE_MS_MAX));
        self.port.sleep(pause).await;
        let mut journal = self.journal.lock();
        if journal.is_stopping {
            journal.running_clients -= 1;
        }
        !journal.is_stopping
    }

    fn count(&self, situation: &'static str) {
        self.journal.lock().conditions.count(situation);
    }

    /// Reads two registers, and writes the first if neither has changed.
    async fn update_registers(mut self) {
        while self.take_turn().await {
            let first = self.rng.random_range(0..REGISTERS);
            let second = (first + self.rng.random_range(1..REGISTERS)) % REGISTERS;
            let is_put = self.rng.random_ratio(5, 6);
            let Ok(mut claims) = self.read([key(first), key(second)]).await else {
                continue;
            };
            // The store itself checks a put whose only condition is on its own key.
            if second == 0 {
                claims.pop();
            }
            if self.write(claims, key(first), is_put).await == Outcome::Failed {
                self.count("failed checks");
            }
        }
    }

    async fn read(&self, keys: [Bytes; 2]) -> TxnResult<Vec<Claim>> {
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        let items = snapshot.items(&keys, 1 << 20).await?;
        let pairs = keys.into_iter().zip(items);
        Ok(pairs
            .map(|(key, item)| Claim::Version(key, item.map(|item| item.committed)))
            .collect())
    }

    /// Competes for a lock. It keeps writing with its last token, as a holder does after a freeze.
    async fn contend(mut self, number: u8) {
        let lock = key(number);
        let mut owner = self.rng.random::<u64>();
        let mut last_token = None;
        while self.take_turn().await {
            let (action, sent) = (self.rng.random_range(0..40), self.port.now());
            match (action, last_token) {
                (0..10, _) | (_, None) => {
                    if let Some(token) = self.acquire(&lock, owner).await {
                        self.rely_on(&lock, token, sent);
                        last_token = Some(token);
                    }
                }
                (10..14, Some(token)) => match self.client.renew_lock(&lock, token, TTL).await {
                    Ok(()) => {
                        self.rely_on(&lock, token, sent);
                        self.count("renewals");
                    }
                    Err(LockError::Lost) => self.count("refused renewals"),
                    Err(_) => {}
                },
                (14..22, Some(token)) => {
                    self.journal.lock().conditions.released.insert(token);
                    if self.client.release_lock(&lock, token).await.is_ok() {
                        self.count("releases");
                    }
                }
                // The process restarts, so its lock must expire.
                (22, _) => {
                    owner = self.rng.random();
                    last_token = None;
                }
                // The holder freezes until about when its lock expires.
                (23, _) => self.port.sleep(TTL + Duration::from_secs(2)).await,
                (_, Some(token)) => {
                    let claims = vec![Claim::Lock(lock.clone(), token)];
                    if self.write(claims, key(number + LOCKS), true).await == Outcome::Failed {
                        self.count("refused tokens");
                    }
                }
            }
        }
    }

    /// Notes that a holder relies on its lock from now, until the TTL since its request has passed.
    fn rely_on(&self, lock: &Bytes, token: u64, sent: Duration) {
        let (time, mut journal) = (self.port.now()..sent + TTL, self.journal.lock());
        journal.conditions.holds.push((lock.clone(), token, time));
    }

    /// Tries to acquire an application's lock. At random, the call also publishes a value or waits
    /// for the lock, and some of those waits are cancelled midway.
    async fn acquire(&mut self, lock: &[u8], owner: u64) -> Option<u64> {
        let [wait, patience] = [1, 4]
            .map(|factor| Duration::from_millis(self.rng.random_range(0..factor * WAIT_MS_MAX)));
        let waits = self.rng.random_ratio(1, 4);
        let options = LockOptions::waiting(wait * u32::from(waits))
            .with_value(self.rng.random_ratio(1, 2).then(|| "value".to_owned()));
        let owner = owner.to_string();
        let call = self.client.acquire_lock_with(lock, &owner, TTL, &options);
        match select(Box::pin(call), Box::pin(self.port.sleep(patience))).await {
            Either::Left((Ok(token), _)) => {
                if waits {
                    self.count("acquisitions with a wait");
                }
                return Some(token);
            }
            Either::Left((Err(LockError::Held { .. }), _)) => self.count("held locks"),
            Either::Left(_) => {}
            Either::Right(_) => self.count("abandoned acquisitions"),
        }
        None
    }

    /// Deletes a key, or sets it to the number of the request.
    async fn write(&self, claims: Vec<Claim>, key: Bytes, is_put: bool) -> Outcome {
        let checks = Vec::from_iter(claims.iter().cloned().map(|claim| match claim {
            Claim::Version(key, committed) => Check::Version { key, committed },
            Claim::Lock(key, token) => Check::Lock { key, token },
        }));
        let request = Request {
            claims,
            key: key.clone(),
            is_put,
            outcome: Outcome::Unknown,
        };
        let number = self.journal.lock().conditions.begin(request);
        let writes = [(key, is_put.then(|| Bytes::from(number.to_string())))];
        let outcome = match self.client.write_if(&checks, &writes).await {
            Ok(Conditional::Committed(ts)) => Outcome::Committed(ts.version()),
            Ok(Conditional::Failed(_)) => Outcome::Failed,
            Err(TxnError::Unknown(_)) => Outcome::Unknown,
            Err(_) => Outcome::Aborted,
        };
        self.journal.lock().conditions.end(number, outcome);
        outcome
    }
}

impl Cluster {
    /// Returns how often the conditional writes and locks of a finished run reached each situation.
    #[must_use]
    pub fn condition_counts(&self) -> BTreeMap<&'static str, u64> {
        self.journal().conditions.counts.clone()
    }
}
