//! The transactional benchmarks.

use super::plan::Plan;
use super::target::{CallResult, Target};
use crate::args::Api;
use crate::connect;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use strata_client::txn::{Snapshot, TxnResult};
use strata_client::{Scheduler, TxnClient};

/// Balance of each account before the transfers.
const OPENING_BALANCE: i64 = 1000;

/// A client for StrataKV's transactional keys. Clones share connections.
#[derive(Clone)]
pub struct Transactions {
    pub scheduler: Scheduler,
    client: TxnClient,
    /// The snapshot from which `get` reads.
    pub snapshot: Snapshot,
    /// The highest timestamp that a client has received.
    highest: Arc<AtomicU64>,
}

impl Transactions {
    pub async fn new(scheduler: &Scheduler, api: Api) -> TxnResult<Self> {
        let client = connect::transactions(scheduler, api);
        Ok(Self {
            scheduler: scheduler.clone(),
            snapshot: client.snapshot(client.timestamp().await?),
            client,
            highest: Arc::default(),
        })
    }

    /// Waits until earlier commits have released their locks, and takes a new snapshot so that
    /// `get` sees those commits.
    pub async fn settle(&mut self) -> TxnResult<()> {
        self.client.flush().await;
        self.snapshot = self.client.snapshot(self.client.timestamp().await?);
        Ok(())
    }

    /// Writes pairs in one transaction.
    pub async fn put(&self, pairs: Vec<(Bytes, Bytes)>) -> TxnResult<()> {
        let written = self.client.run(async move |txn| {
            for (key, value) in &pairs {
                txn.put(key, value.clone()).await?;
            }
            Ok(())
        });
        written.await
    }

    /// Gets a timestamp, and returns whether it is greater than every timestamp that any client had
    /// received before this call.
    pub async fn timestamp(&self) -> TxnResult<bool> {
        let before = self.highest.load(Ordering::SeqCst);
        let version = self.client.timestamp().await?.version();
        self.highest.fetch_max(version, Ordering::SeqCst);
        Ok(version > before)
    }

    /// Reads two accounts in one call and writes both atomically, retrying after a conflict. Returns
    /// false if an account has no valid balance.
    pub async fn transfer(&self, keys: [Bytes; 2]) -> TxnResult<bool> {
        let transferred = self.client.run(async move |txn| {
            let found = txn.batch_get(&keys).await?;
            let value = |key: &Bytes| found.iter().find(|pair| pair.0 == key).map(|pair| &pair.1);
            let Some(values) = after_transfer([value(&keys[0]), value(&keys[1])]) else {
                return Ok(false);
            };
            for (key, value) in keys.iter().zip(values) {
                txn.put(key, value).await?;
            }
            Ok(true)
        });
        transferred.await
    }
}

pub fn opening_balance() -> Bytes {
    OPENING_BALANCE.to_string().into()
}

fn balance(value: Option<&Bytes>) -> Option<i64> {
    std::str::from_utf8(value?).ok()?.parse().ok()
}

/// Returns the values after moving one unit from the first account to the second, or `None` if
/// either balance is invalid.
pub fn after_transfer([from, to]: [Option<&Bytes>; 2]) -> Option<[Bytes; 2]> {
    let balances = [balance(from)?.checked_sub(1)?, balance(to)?.checked_add(1)?];
    Some(balances.map(|balance| balance.to_string().into()))
}

/// Returns whether the accounts still add up to their opening total.
pub async fn is_total_unchanged(target: &impl Target, plan: &Plan) -> CallResult<bool> {
    let mut difference = 0;
    for index in 0..plan.keys() {
        let Some(balance) = balance(target.get(&plan.key(index)).await?.as_ref()) else {
            return Ok(false);
        };
        difference += i128::from(balance) - i128::from(OPENING_BALANCE);
    }
    Ok(difference == 0)
}
