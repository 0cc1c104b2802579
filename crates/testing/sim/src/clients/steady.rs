//! A steady client load, under which scenarios inject their faults.
//!
//! A cluster in production is rarely idle, and some of its rules depend on traffic. For example, a
//! store excuses late pulses while its own traffic may have delayed them. A rule of that kind can
//! pass every scenario on an idle cluster, and still do nothing on a busy one.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rand::RngExt;

use super::workload::{Mix, Workload};
use super::{Client, ClientId};
use crate::cluster::Cluster;
use crate::scenario::{spread_keys, suffixed};

/// Each store sends a response of this size at this interval, which is about 8 Mbit/s.
const RESPONSE_BYTES: Range<u64> = 25_000..75_000;
const RESPONSE_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between two operations of the raw client.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(250));

/// Clients that keep every store busy until [`SteadyLoad::stop`].
///
/// The large responses exist only in the stores' traffic counters, as if they went to clients on the
/// same machines. In a cluster with raw keys, a production client also reads and writes small
/// values, and the history records them.
pub struct SteadyLoad {
    /// A token that keeps the simulated responses flowing. They end when it is dropped.
    _responses: Arc<()>,
    client: Option<ClientId>,
}

impl SteadyLoad {
    /// Starts a steady background load on all stores, including those that join later.
    pub fn start(cluster: &mut Cluster) -> Self {
        let responses = Arc::new(());
        respond(cluster, Arc::downgrade(&responses));
        let client = cluster.txn.is_none().then(|| {
            let keys = spread_keys(cluster, usize::MAX);
            let groups = keys.iter().map(|key| vec![suffixed(key, "steady")]);
            let mix = Mix {
                get: 1,
                put: 1,
                ..Mix::none()
            };
            cluster.add_client(Workload {
                pause: PAUSE,
                ..Workload::new(groups.collect(), mix)
            })
        });
        SteadyLoad {
            _responses: responses,
            client,
        }
    }

    /// Ends the load. The raw client still finishes its current operation.
    ///
    /// # Panics
    /// If none of that client's operations was acknowledged.
    pub fn stop(self, cluster: &mut Cluster) {
        if let Some(id) = self.client {
            let client = Client::of(cluster, id);
            assert!(client.acknowledged > 0, "the steady load was never served");
            client.workload = None;
        }
    }
}

fn respond(cluster: &mut Cluster, load: Weak<()>) {
    if load.upgrade().is_none() {
        return;
    }
    for id in cluster.store_ids() {
        let bytes = cluster.rng.random_range(RESPONSE_BYTES);
        (cluster.network.traffic(id)).fetch_add(bytes, Ordering::Relaxed);
    }
    cluster.after(RESPONSE_INTERVAL, move |cluster| respond(cluster, load));
}
