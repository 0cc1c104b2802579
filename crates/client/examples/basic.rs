//! Writes, reads, scans and deletes keys under the prefix `example/fruit/`.
//!
//! Start a cluster with `strata up`, then run:
//!
//! ```console
//! $ cargo run -p strata-client --example basic -- 127.0.0.1:2379,127.0.0.1:2380
//! ```

use std::error::Error;

use strata_client::{Options, RawClient, Scan};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args()
        .nth(1)
        .ok_or("usage: basic HOST:PORT,...")?;
    // One reachable node is enough: the client discovers the others.
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    let client = RawClient::connect(&endpoints, Options::default()).await?;

    client.put(b"example/fruit/apple", "red").await?;
    client.put(b"example/fruit/banana", "yellow").await?;
    // This key expires after 60 seconds.
    client
        .put_with_ttl(b"example/fruit/lime", "green", 60)
        .await?;

    match client.get(b"example/fruit/apple").await? {
        Some(value) => println!("the apple is {}", value.escape_ascii()),
        None => println!("there is no apple"),
    }

    client.delete(b"example/fruit/banana").await?;

    // The end key is exclusive. To scan a prefix, increment its last byte: `0` follows `/`.
    let prefix = Scan {
        start: "example/fruit/".into(),
        end: "example/fruit0".into(),
        limit: Some(100),
        ..Scan::default()
    };
    for (key, value) in client.scan(prefix).await? {
        println!("{} = {}", key.escape_ascii(), value.escape_ascii());
    }
    Ok(())
}
