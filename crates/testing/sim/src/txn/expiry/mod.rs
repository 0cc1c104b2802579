//! Runs logins that expire, a rate limit and transfers by `add` beside a transactional workload.
//! `model` checks them.

mod model;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::txn::{Add, CommitMode, TxnResult, Write, Written};
use strata_client::{Scan, TxnClient, TxnOptions};

use super::{Journal, SUPERVISOR};
use crate::cluster::Cluster;
use crate::tasks::Port;
pub(super) use model::ExpiryModel;

/// The keyspace of these clients. The workload and its history do not use it.
pub(super) const KEYSPACE: &[u8] = &strata_keys::Mode::Txn.prefix(10);
/// The keys are logins, then a rate limit, and then two accounts.
const LOGINS: u8 = 6;
const RATE: u8 = LOGINS;
const ACCOUNTS: [u8; 2] = [RATE + 1, RATE + 2];
/// No counter may leave the range from `-BOUND` to `BOUND`.
const BOUND: i64 = 2;
const CLIENTS: usize = 5;
/// TTLs are about as long as a few commits, so that renewals often race with expiry.
const TTL_MS_MAX: u64 = 400;
const PAUSE_MS_MAX: u64 = 60;

fn key(number: u8) -> Bytes {
    [KEYSPACE, &[number]].concat().into()
}

/// Picks a key for a split or a leader transfer.
pub(super) fn draw_key(rng: &mut ChaCha8Rng) -> Bytes {
    key(rng.random_range(0..=ACCOUNTS[1]))
}

pub(super) fn start(cluster: &mut Cluster) {
    for _ in 0..CLIENTS {
        cluster.journal().running_clients += 1;
        let actor = Actor {
            client: cluster.feed_client().0,
            port: cluster.executor.port(SUPERVISOR),
            journal: cluster.txn().journal.clone(),
            rng: ChaCha8Rng::seed_from_u64(cluster.rng.random()),
        };
        cluster.spawn(SUPERVISOR, Box::pin(actor.run()));
    }
}

struct Actor {
    client: TxnClient,
    port: Port,
    journal: Arc<Mutex<Journal>>,
    rng: ChaCha8Rng,
}

impl Actor {
    async fn run(mut self) {
        while !self.journal.lock().is_stopping {
            // The model learns of commits from the stores, so errors need no record.
            let _ = self.act().await;
            let pause = Duration::from_millis(self.rng.random_range(1..PAUSE_MS_MAX));
            self.port.sleep(pause).await;
        }
        self.journal.lock().running_clients -= 1;
    }

    async fn act(&mut self) -> TxnResult<()> {
        let login = key(self.rng.random_range(0..LOGINS));
        let ttl = Duration::from_millis(self.rng.random_range(1..TTL_MS_MAX));
        let add = |number, by, ttl| {
            let (min, max) = (Some(-BOUND), Some(BOUND));
            Write::Add(key(number), Add { by, min, max, ttl })
        };
        let writes = match self.rng.random_range(0..12) {
            0..3 => return self.read().await,
            3 => return self.renew(&login, ttl).await,
            4..7 => vec![Write::Put(
                login,
                self.rng.random::<u64>().to_string().into(),
                Some(ttl),
            )],
            7..9 => vec![Write::Touch(login, ttl)],
            9 => vec![add(RATE, 1, Some(ttl))],
            _ => {
                let by = if self.rng.random() { 1 } else { -1 };
                vec![add(ACCOUNTS[0], by, None), add(ACCOUNTS[1], -by, None)]
            }
        };
        let written = self.client.write(&[], &writes).await?;
        let model = &mut self.journal.lock().expiry;
        match written {
            Written::Committed { ts, sums, .. } => {
                for (key, sum) in writes.iter().filter_map(Write::key).zip(sums) {
                    model.sums.push((key.clone(), ts.version(), sum));
                }
            }
            Written::Failed(_) if matches!(writes[0], Write::Touch(..)) => {
                model.count("refused renewals")
            }
            Written::Failed(_) => model.count("violated bounds"),
        }
        Ok(())
    }

    /// Renews a login in a transaction of any kind, which takes its time.
    async fn renew(&mut self, login: &[u8], ttl: Duration) -> TxnResult<()> {
        let mut options = TxnOptions::default();
        options.pessimistic = self.rng.random();
        if self.rng.random() {
            options.commit_mode = CommitMode::TwoPhase;
        }
        let mut txn = self.client.begin_with(options).await?;
        txn.touch(login, ttl).await?;
        self.port.sleep(ttl / 2).await;
        txn.commit().await.map(drop)
    }

    async fn read(&mut self) -> TxnResult<()> {
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        let keys = Vec::from_iter((0..=ACCOUNTS[1]).map(key));
        let mut found = BTreeMap::from_iter(match self.rng.random() {
            true => snapshot.scan(Scan::prefix(KEYSPACE)).await?,
            false => snapshot.batch_get(&keys).await?,
        });
        for key in keys {
            let value = found.remove(&key);
            (self.journal.lock().expiry).on_read(key, snapshot.timestamp().version(), value);
        }
        Ok(())
    }
}

impl Cluster {
    /// Returns how often the expiring keys and counters of a finished run reached each situation.
    #[must_use]
    pub fn expiry_counts(&self) -> BTreeMap<&'static str, u64> {
        self.journal().expiry.counts.clone()
    }
}
