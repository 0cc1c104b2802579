//! A StrataKV cluster as the target of a load. Each call compares the whole response with the
//! expected pairs.

use super::kind::Kind;
use super::plan::{Plan, SPREAD_PREFIX};
use super::target::{CallResult, Target};
use super::txn::Transactions;
use crate::args::{Global, LoadArgs};
use crate::exit::Failure;
use crate::{connect, spread};
use bytes::Bytes;
use strata_client::{Options, RawClient, Scan, Scheduler};
use strata_keys::prefix_end;

/// Number of keys per batch when loading data.
const BATCH: usize = 4096;

/// A cluster under load; clones share connections.
#[derive(Clone)]
pub enum Server {
    /// The load uses raw keys.
    Raw(RawClient),
    /// The load uses transactional keys.
    Txn(Transactions),
}

impl Server {
    /// Connects to the endpoints given on the command line.
    ///
    /// # Errors
    /// Same as [`connect::connect_with`].
    pub(super) async fn connect(
        global: &Global,
        kind: Kind,
        args: &LoadArgs,
    ) -> Result<Self, Failure> {
        let options = Options {
            connections_per_store: args.connections as usize,
            ..connect::options(global)
        };
        let client = connect::connect_with(global, options).await?;
        Ok(match kind.api() {
            Some(api) => Server::Txn(Transactions::new(client.scheduler(), api).await?),
            None => Server::Raw(client),
        })
    }

    /// Returns whether the load's key space holds any key that no benchmark has spread there.
    ///
    /// Keys under the prefix of a confined load count too. Later loads therefore stay under it, and
    /// `--loaded` never finds outdated keys there.
    pub(super) async fn holds_other_keys(&self) -> Result<bool, Failure> {
        const NAME: &[u8] = SPREAD_PREFIX.as_bytes();
        let mut scan = spread::first_key();
        loop {
            let mut found = match self {
                Server::Raw(client) => client.scan(scan.clone()).await?,
                Server::Txn(txn) => txn.snapshot.scan(scan.clone()).await?,
            };
            let Some((key, _)) = found.pop() else {
                return Ok(false);
            };
            let Some(at) = key.windows(NAME.len()).position(|part| part == NAME) else {
                return Ok(true);
            };
            // Skip all keys that a benchmark has written behind the same region boundary.
            scan.start = prefix_end(&key[..at + NAME.len()]).into();
        }
    }
}

impl Target for Server {
    async fn load(&self, pairs: impl Iterator<Item = (Bytes, Bytes)>) -> CallResult<()> {
        let mut pairs = pairs.peekable();
        while pairs.peek().is_some() {
            let batch = pairs.by_ref().take(BATCH).collect();
            match self {
                Server::Raw(client) => client.batch_put(batch, 0).await?,
                Server::Txn(txn) => txn.put(batch).await?,
            }
        }
        Ok(())
    }

    // The large futures are boxed. Otherwise they would enlarge this function's own future, which
    // is created for every kind of call.
    async fn call(&self, kind: Kind, plan: &Plan, chosen: &[u64]) -> CallResult<bool> {
        let first = chosen[0];
        let key = |index: &u64| plan.key(*index);
        let pair = |index: &u64| (plan.key(*index), plan.value(*index));
        match (self, kind) {
            (_, Kind::Get | Kind::TxnGet(_)) => {
                let value = self.get(&plan.key(first)).await?;
                return Ok(value.is_some_and(|value| plan.is_value(first, &value)));
            }
            (Server::Raw(client), Kind::Put) => {
                client.put(&plan.key(first), plan.value(first)).await?;
            }
            (Server::Raw(client), Kind::BatchPut { .. }) => {
                Box::pin(client.batch_put(chosen.iter().map(pair).collect(), 0)).await?;
            }
            (Server::Raw(client), Kind::BatchGet { .. }) => {
                let found = Box::pin(client.batch_get(chosen.iter().map(key).collect())).await?;
                return Ok(are_pairs(plan, chosen, &found));
            }
            (Server::Raw(client), Kind::Scan { .. }) => {
                let scan = Scan {
                    start: plan.key(first),
                    limit: Some(chosen.len()),
                    ..Scan::default()
                };
                let found = Box::pin(client.scan(scan)).await?;
                return Ok(are_pairs(plan, chosen, &found));
            }
            (Server::Txn(txn), Kind::TxnPut(_)) => Box::pin(txn.put(vec![pair(&first)])).await?,
            (Server::Txn(txn), Kind::Transfer(_)) => {
                let keys = [plan.key(first), plan.key(chosen[1])];
                return Ok(Box::pin(txn.transfer(keys)).await?);
            }
            (Server::Txn(txn), Kind::Timestamp) => return Ok(Box::pin(txn.timestamp()).await?),
            _ => unreachable!("`connect` chooses the client for the kind"),
        }
        Ok(true)
    }

    async fn settle(&mut self) -> CallResult<()> {
        if let Server::Txn(txn) = self {
            txn.settle().await?;
        }
        Ok(())
    }

    async fn get(&self, key: &Bytes) -> CallResult<Option<Bytes>> {
        Ok(match self {
            Server::Raw(client) => client.get(key).await?,
            Server::Txn(txn) => Box::pin(txn.snapshot.get(key)).await?,
        })
    }

    fn scheduler(&self) -> Option<&Scheduler> {
        Some(match self {
            Server::Raw(client) => client.scheduler(),
            Server::Txn(txn) => &txn.scheduler,
        })
    }
}

/// Returns whether `found` holds exactly the expected pairs for the chosen keys, in order.
fn are_pairs(plan: &Plan, chosen: &[u64], found: &[(Bytes, Bytes)]) -> bool {
    let mut pairs = chosen.iter().zip(found);
    chosen.len() == found.len() && pairs.all(|(index, pair)| plan.is_pair(*index, pair))
}
