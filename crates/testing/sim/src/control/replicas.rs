//! Simulates a user who changes the number of replicas, or compares them.

use std::time::Duration;

use futures::channel::oneshot;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use strata_control::{Call, Origin, Reply};
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::{Comparison, VerifyRegionRequest};

use super::send_call;
use crate::cluster::Cluster;
use crate::tasks::Process;
use crate::tasks::rpc::Callee;

const ATTEMPT_TIME: Duration = Duration::from_secs(2);
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// The user abandons a comparison after this many failed calls.
const FAILURES_MAX: usize = 20;
/// Small enough that simulated regions need several steps.
const STEP_BYTES: u64 = 100;

impl Cluster {
    /// Runs `strata cluster set replicas`.
    pub fn set_replicas(&mut self, count: u32) {
        self.control.replica_counts.insert(count);
        self.change_cluster(Change::Replicas(count));
    }

    pub(crate) fn draw_replica_count(&mut self, rng: &mut ChaCha8Rng) {
        self.set_replicas(*[1, 3, 5].choose(rng).expect("a count"));
    }

    /// Returns the lowest number of replicas that has been configured during the run.
    pub(crate) fn fewest_replicas(&self) -> u32 {
        let requested = self.control.replica_counts.iter().copied();
        requested.fold(self.options.replicas, u32::min)
    }

    /// Sets how close a store's engines are to a write stall, in percent.
    pub fn set_write_pressure(&mut self, id: u64, percent: u64) {
        self.store(id).sensors.lock().write_pressure = percent;
    }

    /// Runs `strata region verify` until it ends. Returns `None` if it fails.
    pub fn verify_region(&mut self, region_id: u64) -> Option<Comparison> {
        let (port, stores) = (self.executor.port(Process::Operator), self.store_ids());
        let (done, mut result) = oneshot::channel();
        self.start_request(Process::Operator, async move {
            let mut known = Comparison {
                region_id,
                ..Comparison::default()
            };
            let mut failures = 0;
            while !known.is_done && failures < FAILURES_MAX {
                let call = Call::VerifyRegion(VerifyRegionRequest {
                    comparison: Some(known.clone()),
                    step_bytes: STEP_BYTES,
                });
                let callee = Callee::Store(stores[failures % stores.len()]);
                match send_call(&port, callee, (call, Origin::Direct), ATTEMPT_TIME).await {
                    Ok(Reply::VerifyRegion(next)) => known = next,
                    _ => failures += 1,
                }
                port.sleep(STEP_PAUSE).await;
            }
            drop(done.send(known));
        });
        loop {
            self.run_for(STEP_PAUSE);
            if let Some(known) = result.try_recv().ok()? {
                return known.is_done.then_some(known);
            }
        }
    }
}
