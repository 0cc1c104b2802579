//! Counts the transactional keys of API v2 and their bytes, holding one page in memory at a time.
//!
//! Start a cluster with `strata up`, then run:
//!
//! ```console
//! $ cargo run -p strata-client --example count -- 127.0.0.1:2379
//! ```

use strata_client::txn::ApiVersion;
use strata_client::{Options, Scan, TxnClient};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).ok_or("usage: count HOST:PORT")?;
    let client = TxnClient::connect(&[endpoint], Options::default()).await?;
    let client = client.with_api_version(ApiVersion::V2);
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut pages = snapshot.pages(Scan::default())?;
    let (mut keys, mut bytes) = (0, 0);
    while let Some(page) = pages.next().await? {
        keys += page.len();
        bytes += page
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>();
    }
    println!("{keys} keys, {bytes} bytes");
    Ok(())
}
