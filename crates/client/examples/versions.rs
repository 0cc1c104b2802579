//! Measures how much old versions slow down a read. `make bench-data` runs this example.
//!
//! ```console
//! $ cargo run --release --example versions -- 127.0.0.1:2379 PREFIX KEYS WRITES
//! ```
//!
//! Writes KEYS keys under PREFIX, WRITES times each. Then prints the median time, in microseconds,
//! of a scan over these keys, or of a get if there is only one key.

use std::error::Error;
use std::time::Instant;
use strata_client::{Options, Scan, TxnClient};

const VALUE_BYTES: usize = 64;
const READS: usize = 101;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoint, prefix, keys, writes] = &arguments[..] else {
        return Err("usage: versions HOST:PORT PREFIX KEYS WRITES".into());
    };
    let keys = (0..keys.parse::<u32>()?).map(|number| format!("{prefix}/{number:010}"));
    let keys: Vec<String> = keys.collect();
    let client = TxnClient::connect(&[endpoint], Options::default()).await?;

    let mut value = String::new();
    for round in 0..writes.parse::<u64>()? {
        value = format!("{round:0VALUE_BYTES$}");
        let written = client.run(async |txn| {
            for key in &keys {
                txn.put(key.as_bytes(), value.clone()).await?;
            }
            Ok(())
        });
        written.await?;
        client.flush().await;
    }

    let snapshot = client.snapshot(client.timestamp().await?);
    let scan = Scan {
        start: format!("{prefix}/").into(),
        end: format!("{prefix}0").into(),
        ..Scan::default()
    };
    let mut times = Vec::new();
    for _ in 0..READS {
        let started = Instant::now();
        let values = match &keys[..] {
            [key] => Vec::from_iter(snapshot.get(key.as_bytes()).await?),
            _ => Vec::from_iter(
                snapshot
                    .scan(scan.clone())
                    .await?
                    .into_iter()
                    .map(|pair| pair.1),
            ),
        };
        times.push(started.elapsed());
        if values.len() != keys.len() || values.iter().any(|found| *found != value) {
            return Err("a read did not return the last values written".into());
        }
    }
    times.sort();
    println!("{}", times[READS / 2].as_micros());
    Ok(())
}
