//! A load of large values, which nodes of different versions must replicate to each other.

use std::time::Duration;

use crate::eventually;
use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use strata_client::RawClient;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;

/// Over 1 MiB, so that a value exceeds the largest fragment even on a fast link.
const VALUE_BYTES: usize = 1100 << 10;
const VALUES_PER_BURST: u8 = 4;
/// Spreads a burst over a node's restart.
const PAUSE: Duration = Duration::from_millis(200);

/// Writes in bursts, so that a slow machine does not have more data to back up and compare.
pub struct Bulk {
    bursts: UnboundedSender<()>,
    writer: JoinHandle<()>,
}

fn pair(number: u8) -> (Vec<u8>, Bytes) {
    // The first byte spreads the keys over the regions, and so over their leaders.
    let mut key = vec![b"\x10k\xa0\xf0"[usize::from(number % 4)]];
    key.extend(format!("bulk-{number}").bytes());
    let mut value = vec![0; VALUE_BYTES];
    ChaCha8Rng::seed_from_u64(number.into()).fill_bytes(&mut value);
    (key, value.into())
}

impl Bulk {
    pub fn start(client: RawClient) -> Self {
        let (bursts, mut requested) = unbounded_channel::<()>();
        let writer = tokio::spawn(async move {
            let mut written = 0;
            while requested.recv().await.is_some() {
                for number in written..written + VALUES_PER_BURST {
                    let (key, value) = pair(number);
                    eventually("a large put", || client.put(&key, value.clone())).await;
                    tokio::time::sleep(PAUSE).await;
                }
                written += VALUES_PER_BURST;
            }
            for number in 0..written {
                let (key, value) = pair(number);
                let found = eventually("a large get", || client.get(&key)).await;
                assert!(found == Some(value), "large value {number} is incorrect");
            }
        });
        Self { bursts, writer }
    }

    /// Writes further values in the background.
    pub fn burst(&self) {
        self.bursts.send(()).expect("the writer runs");
    }

    /// Waits for the remaining puts, and reads every value back.
    pub async fn verify(self) {
        drop(self.bursts);
        self.writer.await.unwrap();
    }
}
