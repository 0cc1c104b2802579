//! Transfers between two regions of a whole node. [`crate::server`] says what is counted.

use std::path::Path;

use anyhow::ensure;
use strata_client::{Options, Scheduler, Transaction, TxnClient};

use crate::paths::{HotPath, check_count};
use crate::server::{Node, START_MAX, config};

/// Number of pairs of accounts. A pair's locks are gone before its next turn.
const PAIRS: u64 = 32;

/// Reads two balances, and changes both with an async commit.
pub struct Transfer {
    client: TxnClient,
    node: Node,
}

/// Returns the account that pays, and the one that is paid.
fn accounts(number: u64) -> [String; 2] {
    ["a", "z"].map(|side| format!("{side}-account-{:06}", number % PAIRS))
}

async fn balance(txn: &Transaction, account: &str) -> anyhow::Result<i64> {
    Ok(match txn.get(account.as_bytes()).await? {
        Some(value) => i64::from_be_bytes(value[..].try_into()?),
        None => 0,
    })
}

impl Transfer {
    /// Starts a node with its data in `dir`.
    ///
    /// # Errors
    /// The node fails to start.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        let node = Node::start(dir, config())?;
        let options = Options {
            operation_timeout: START_MAX,
            ..Options::default()
        };
        let client = node.runtime.block_on(async {
            let scheduler = Scheduler::connect(&[&node.address], options).await?;
            let [from, to] = accounts(0);
            let from = scheduler.region(from.as_bytes()).await?.region.id;
            let to = scheduler.region(to.as_bytes()).await?.region.id;
            ensure!(from != to, "region {from} holds both accounts");
            Ok(TxnClient::new(scheduler))
        })?;
        Ok(Transfer { client, node })
    }
}

impl HotPath for Transfer {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        self.node.runtime.block_on(async {
            for number in 0..operations {
                let mut txn = self.client.begin().await?;
                for (account, change) in accounts(number).iter().zip([-1, 1]) {
                    let value = (balance(&txn, account).await? + change).to_be_bytes();
                    txn.put(account.as_bytes(), value.to_vec()).await?;
                }
                txn.commit().await?;
            }
            Ok(())
        })
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        self.node.runtime.block_on(async {
            let (txn, mut paid, mut received) = (self.client.begin().await?, 0, 0);
            for [from, to] in (0..PAIRS).map(accounts) {
                paid -= balance(&txn, &from).await?;
                received += balance(&txn, &to).await?;
            }
            check_count("paid units", paid.try_into()?, operations)?;
            check_count("received units", received.try_into()?, operations)
        })
    }
}
