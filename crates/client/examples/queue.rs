//! A job queue under the prefix `job/`. The run is divided into ten equal parts, and for each part
//! the example prints the number of jobs consumed per second.
//!
//! ```console
//! $ cargo run -p strata-client --release --example queue -- 127.0.0.1:2379 pop 10000
//! ```
//!
//! `pop` deletes the head of the queue by key, and then scans from the prefix for the next job.
//! `trim` deletes the range from the prefix up to and including the head.

use std::error::Error;
use std::time::Instant;

use bytes::Bytes;
use futures::future::try_join_all;
use strata_client::{Options, RawClient, Scan};

const USAGE: &str = "usage: queue HOST:PORT pop|trim JOBS";
/// Number of jobs that are consumed concurrently.
const CONSUMERS: u64 = 50;

fn key(job: u64) -> Bytes {
    format!("job/{job:012}").into()
}

async fn consume(client: &RawClient, job: u64, trims: bool) -> strata_client::Result<()> {
    if trims {
        return client.delete_range(b"job/", &key(job + 1)).await;
    }
    client.delete(&key(job)).await?;
    let head = Scan {
        start: "job/".into(),
        end: "job0".into(),
        limit: Some(1),
        ..Scan::default()
    };
    client.scan(head).await.map(drop)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (endpoint, trims, jobs): (_, _, u64) = match &arguments[..] {
        [endpoint, mode, jobs] if mode == "pop" || mode == "trim" => {
            (endpoint, mode == "trim", jobs.parse()?)
        }
        _ => return Err(USAGE.into()),
    };
    let client = RawClient::connect(&[endpoint], Options::default()).await?;
    for tenth in 0..10 {
        let (start, end, started) = (jobs * tenth / 10, jobs * (tenth + 1) / 10, Instant::now());
        for first in (start..end).step_by(CONSUMERS as usize) {
            let batch = first..end.min(first + CONSUMERS);
            let pairs = batch.clone().map(|job| (key(job), "payload".into()));
            client.batch_put(pairs.collect(), 0).await?;
            try_join_all(batch.map(|job| consume(&client, job, trims))).await?;
        }
        println!(
            "{:.0}",
            (end - start) as f64 / started.elapsed().as_secs_f64()
        );
    }
    match client.checksum(b"job/", b"job0").await?.pairs {
        0 => Ok(()),
        left => Err(format!("{left} jobs are left in the queue").into()),
    }
}
