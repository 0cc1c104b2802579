//! Moves money between two accounts in one transaction.
//!
//! Start a cluster with `strata up`, then run:
//!
//! ```console
//! $ cargo run --example transfer -- 127.0.0.1:2379
//! ```

use bytes::Bytes;
use strata_client::{Options, TxnClient};

/// Parses a balance, which is stored as decimal text. A new account starts with 100.
fn balance(value: Option<Bytes>) -> i64 {
    let parse = |value: Bytes| std::str::from_utf8(&value).ok()?.parse().ok();
    value.and_then(parse).unwrap_or(100)
}

/// Moves 10 from Alice to Bob, and returns their balances.
pub async fn transfer(endpoint: &str) -> Result<(i64, i64), Box<dyn std::error::Error>> {
    let client = TxnClient::connect(&[endpoint], Options::default()).await?;
    // After a conflict, the closure runs again on a new snapshot.
    let balances = client.run(async |txn| {
        let alice = balance(txn.get(b"account/alice").await?) - 10;
        let bob = balance(txn.get(b"account/bob").await?) + 10;
        txn.put(b"account/alice", alice.to_string()).await?;
        txn.put(b"account/bob", bob.to_string()).await?;
        Ok((alice, bob))
    });
    let balances = balances.await?;
    client.flush().await;
    Ok(balances)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).ok_or("usage: transfer HOST:PORT")?;
    let (alice, bob) = transfer(&endpoint).await?;
    println!("alice has {alice}, bob has {bob}");
    Ok(())
}
