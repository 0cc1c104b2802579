//! A transactional load: tellers move money between accounts, in both API versions and in every
//! commit mode.
//!
//! The balances in every snapshot must sum to zero. Each teller also has a counter key, which it
//! increments in every transfer. If a commit is lost, the counter ends up too low.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use crate::{eventually, eventually_sync};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use strata_client::txn::{ApiVersion, CommitMode, TxnOptions};
use strata_client::{RawClient, TxnClient, TxnError};
use tokio::task::JoinHandle;

/// The account keys, which are spread over the API v1 regions.
const ACCOUNTS: [&[u8]; 6] = [b"\x10a", b"\x10b", b"Aa", b"ka", b"\xa0a", b"\xf0a"];
const PAUSE: Duration = Duration::from_millis(20);
/// Number of commits per teller that [`Bank::wait_for_commits`] waits for.
const COMMITS: i64 = 3;

pub struct Bank(Vec<(Arc<Teller>, JoinHandle<()>)>);

struct Teller {
    number: u64,
    client: TxnClient,
    options: TxnOptions,
    acknowledged: AtomicI64,
    is_stopped: AtomicBool,
}

impl Bank {
    pub async fn open(client: &RawClient) -> Self {
        let mut tellers = Vec::new();
        for api in [ApiVersion::V1, ApiVersion::V2] {
            for options in [
                TxnOptions::optimistic().with_commit_mode(CommitMode::TwoPhase),
                TxnOptions::optimistic().with_commit_mode(CommitMode::Async),
                TxnOptions::pessimistic().with_commit_mode(CommitMode::OnePhase),
            ] {
                let teller = Arc::new(Teller {
                    number: tellers.len() as u64,
                    client: TxnClient::new(client.scheduler().clone()).with_api_version(api),
                    options,
                    acknowledged: AtomicI64::new(0),
                    is_stopped: AtomicBool::new(false),
                });
                tellers.push((teller.clone(), tokio::spawn(teller.run())));
            }
        }
        // Wait for the first commits, which set the API v1 mode to transactional. The raw load that
        // starts next could otherwise set the mode to raw.
        let bank = Bank(tellers);
        bank.wait_for_commits().await;
        bank
    }

    /// Waits until every teller has made further commits.
    pub async fn wait_for_commits(&self) {
        let count = |teller: &Teller| teller.acknowledged.load(Relaxed);
        let goals = Vec::from_iter(self.0.iter().map(|(teller, _)| count(teller) + COMMITS));
        for ((teller, task), goal) in self.0.iter().zip(goals) {
            eventually_sync("commits", || {
                assert!(!task.is_finished(), "teller {} has failed", teller.number);
                (count(teller) >= goal).then_some(()).ok_or(teller.number)
            })
            .await;
        }
    }

    /// Stops the tellers, which then check their counters.
    pub async fn close(self) {
        for (teller, task) in self.0 {
            teller.is_stopped.store(true, Relaxed);
            task.await.unwrap();
        }
    }
}

fn amount(value: Option<Bytes>) -> i64 {
    value.map_or(0, |value| {
        String::from_utf8_lossy(&value).trim().parse().unwrap()
    })
}

impl Teller {
    fn counter(&self) -> Vec<u8> {
        format!("teller {}", self.number).into_bytes()
    }

    async fn run(self: Arc<Self>) {
        let (mut random, mut unknown) = (ChaCha8Rng::seed_from_u64(self.number), 0);
        while !self.is_stopped.load(Relaxed) {
            let from = random.random_range(0..ACCOUNTS.len());
            let to = (from + random.random_range(1..ACCOUNTS.len())) % ACCOUNTS.len();
            match self.transfer(from, to).await {
                Ok(()) => _ = self.acknowledged.fetch_add(1, Relaxed),
                Err(TxnError::Unknown(_)) => unknown += 1,
                Err(_) => {}
            }
            // Ignore errors, because an audit's reads may fail while a node restarts. A wrong total
            // still panics.
            let _ = self.audit().await;
            tokio::time::sleep(PAUSE).await;
        }
        let counted = eventually("an audit", || self.audit()).await;
        let acknowledged = self.acknowledged.load(Relaxed);
        assert!(
            (acknowledged..=acknowledged + unknown).contains(&counted),
            "{counted} commits, of {acknowledged} acknowledged and {unknown} unknown ones"
        );
    }

    async fn transfer(&self, from: usize, to: usize) -> Result<(), TxnError> {
        let mut txn = self.client.begin_with(self.options.clone()).await?;
        for (key, change) in [
            (ACCOUNTS[from].to_vec(), -1),
            (ACCOUNTS[to].to_vec(), 1),
            (self.counter(), 1),
        ] {
            let changed = async {
                let new = amount(txn.get_for_update(&key).await?) + change;
                // Make some values too long to inline in a lock or a write record.
                let width = if new % 2 == 0 { 300 } else { 1 };
                txn.put(&key, format!("{new:width$}")).await
            };
            if let Err(error) = changed.await {
                txn.rollback().await;
                return Err(error);
            }
        }
        txn.commit().await.map(drop)
    }

    /// Checks the total, and returns the teller's counter.
    async fn audit(&self) -> Result<i64, TxnError> {
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        let mut total = 0;
        for key in ACCOUNTS {
            total += amount(snapshot.get(key).await?);
        }
        assert_eq!(total, 0, "a transfer is visible in part");
        Ok(amount(snapshot.get(&self.counter()).await?))
    }
}
