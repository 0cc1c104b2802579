//! Increments the key `example/counter` from concurrent workers, without losing or repeating an
//! increment.
//!
//! Start a cluster with `strata up`, then run:
//!
//! ```console
//! $ cargo run -p strata-client --example counter -- 127.0.0.1:2379,127.0.0.1:2380
//! ```
//!
//! If the response to a plain compare-and-swap is lost, the caller cannot tell whether it was
//! executed. A [`Clerk`] retries in a session and gets the original result, even from a new leader.
//! It reports an unknown outcome only if the operation times out or the session expires.

use std::error::Error;

use bytes::Bytes;
use futures::future::try_join_all;
use strata_client::clerk::Clerk;
use strata_client::{Options, RawClient};

const KEY: &[u8] = b"example/counter";
const WORKERS: usize = 4;
const INCREMENTS_PER_WORKER: usize = 25;

/// Parses the counter, which is stored as decimal text. A missing key counts as 0.
fn parse(value: Option<&Bytes>) -> Result<u64, Box<dyn Error>> {
    match value {
        Some(value) => Ok(std::str::from_utf8(value)?.parse()?),
        None => Ok(0),
    }
}

async fn increment(clerk: &mut Clerk) -> Result<(), Box<dyn Error>> {
    let mut current = clerk.get(KEY).await?;
    loop {
        let next = parse(current.as_ref())? + 1;
        let swap = clerk
            .compare_and_swap(KEY, current, next.to_string())
            .await?;
        if swap.succeeded {
            return Ok(());
        }
        // Another worker changed the counter first. Retry from its value.
        current = swap.previous;
    }
}

/// Increments the counter repeatedly. Each worker has its own clerk, because a clerk runs one
/// operation at a time. The clerks share the client's connections.
async fn worker(client: RawClient) -> Result<(), Box<dyn Error>> {
    let mut clerk = Clerk::new(client);
    for _ in 0..INCREMENTS_PER_WORKER {
        increment(&mut clerk).await?;
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args()
        .nth(1)
        .ok_or("usage: counter HOST:PORT,...")?;
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    let client = RawClient::connect(&endpoints, Options::default()).await?;

    let before = parse(client.get(KEY).await?.as_ref())?;
    try_join_all((0..WORKERS).map(|_| worker(client.clone()))).await?;
    let after = parse(client.get(KEY).await?.as_ref())?;
    let increments = WORKERS * INCREMENTS_PER_WORKER;
    println!("{increments} increments took the counter from {before} to {after}");
    Ok(())
}
