//! Moves money between two accounts in one transaction.
//!
//! Start a cluster with `strata up`, then run:
//!
//! ```console
//! $ cargo run -p strata-client --example transfer -- 127.0.0.1:2379
//! ```

use strata_client::TxnError;
use strata_client::kv::{Txn, TxnKv};

const AMOUNT: i64 = 10;
/// How often a transfer is repeated while its outcome is unknown.
const REPEATS_MAX: usize = 3;

type AnyError = Box<dyn std::error::Error>;

/// Reads a balance, which is stored as decimal text. A new account starts with 100.
async fn balance(txn: &Txn, account: &str) -> Result<i64, AnyError> {
    match txn.get(account).await? {
        Some(value) => Ok(String::from_utf8_lossy(&value).parse()?),
        None => Ok(100),
    }
}

/// Moves the money unless `receipt` exists, so repeating this transaction is safe. If an earlier
/// attempt commits late, both write the receipt, and one of them conflicts.
async fn pay(txn: &mut Txn, receipt: &str) -> Result<(i64, i64), AnyError> {
    let alice = balance(txn, "account/alice").await?;
    let bob = balance(txn, "account/bob").await?;
    if txn.get(receipt).await?.is_some() {
        return Ok((alice, bob));
    }
    if alice < AMOUNT {
        return Err("insufficient funds".into());
    }
    txn.put("account/alice", (alice - AMOUNT).to_string())
        .await?;
    txn.put("account/bob", (bob + AMOUNT).to_string()).await?;
    txn.put(receipt, "paid").await?;
    Ok((alice - AMOUNT, bob + AMOUNT))
}

/// Moves 10 from Alice to Bob, and returns their balances.
pub async fn transfer(endpoint: &str) -> Result<(i64, i64), AnyError> {
    let kv = TxnKv::connect(&[endpoint]).await?;
    // Any unique ID will do, such as an order number.
    let receipt = format!("receipt/{}", kv.client().timestamp().await?.version());
    // After a conflict, `run` calls the closure again on a new snapshot.
    let attempt = || kv.run(async |txn| pay(txn, &receipt).await);
    let mut result = attempt().await;
    for _ in 0..REPEATS_MAX {
        if let Err(error) = &result
            && let Some(TxnError::Unknown(_)) = error.downcast_ref()
        {
            // If the repetition fails too, the outcome of the first attempt is still unknown.
            result = attempt().await.or(result);
        }
    }
    kv.flush().await;
    result
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).ok_or("usage: transfer HOST:PORT")?;
    let (alice, bob) = transfer(&endpoint).await?;
    println!("alice has {alice}, bob has {bob}");
    Ok(())
}
