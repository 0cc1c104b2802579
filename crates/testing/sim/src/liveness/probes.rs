//! Probes whether the cluster is available: whether each store reaches the scheduler, and whether
//! the keys of the run can be written and read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_control::{Call, Origin};
use strata_proto::pdpb::AllocIdRequest;
use strata_raftstore::SYSTEM_REGION_ID;

use crate::clients::operation::ClientOperation;
use crate::cluster::Cluster;
use crate::control::send_call;
use crate::scenario::{spread_keys, suffixed};
use crate::tasks::Process;
use crate::tasks::rpc::Callee;
use crate::txn::Locks;

/// Time limit for one round of probes, including retries.
pub(super) const PROBE_TIME: Duration = Duration::from_secs(1);

impl Cluster {
    /// Runs one round of probes. Each store in `serving` must be able to reach the scheduler.
    pub(crate) fn probe(&mut self, serving: &[u64]) -> Result<(), String> {
        self.probe_with(serving, Locks::Shared)
    }

    /// Runs one round of probes, and ignores failures. Each probe transaction locks only keys that
    /// no other transaction uses, because a transaction that misses its time limit continues in the
    /// background. With shared keys, such transactions would block each other and later probes
    /// until their locks expired.
    pub(super) fn probe_during_recovery(&mut self, serving: &[u64]) {
        let _ = self.probe_with(serving, Locks::Private);
    }

    fn probe_with(&mut self, serving: &[u64], locks: Locks) -> Result<(), String> {
        let end = self.now() + PROBE_TIME;
        match self.txn.is_some() {
            true => self.probe_transactions(end, locks)?,
            false => self.probe_raw_keys(end)?,
        }
        for &id in serving {
            let port = self.executor.port(Process::Operator);
            let call = (Call::AllocId(AllocIdRequest::default()), Origin::Direct);
            let sent = async move { send_call(&port, Callee::Store(id), call, PROBE_TIME).await };
            match self.run_task_until(end, sent) {
                Some(Ok(_)) => {}
                result => return Err(format!("store {id} cannot use the scheduler: {result:?}")),
            }
        }
        Ok(())
    }

    /// Writes and reads a key in each region that the clients have used, and in most other regions.
    fn probe_raw_keys(&mut self, end: Duration) -> Result<(), String> {
        let spread = spread_keys(self, usize::MAX);
        let keys = (spread.iter().chain(&self.history_keys)).map(|key| suffixed(key, "probe"));
        let keys = BTreeMap::from_iter(keys.map(|key| (self.region_of(&key).id, key)));
        for (region, key) in keys {
            let value = Bytes::from(self.now().as_micros().to_string());
            let put = ClientOperation::Put(key.clone(), value);
            for operation in [put, ClientOperation::Get(key)] {
                // Send directly to the leader, because raw probes test only the servers. Looking up
                // the leader at the scheduler is tested by the transactional probes.
                let store = self.leader_of(region).unwrap_or(1);
                let (shown, left) = (format!("{operation:?}"), end.saturating_sub(self.now()));
                if self.execute_at(store, operation, left).is_none() {
                    return Err(format!("{shown} fails in region {region}"));
                }
            }
        }
        Ok(())
    }

    /// For each region that has a leader, returns the index of the leader's last log entry.
    pub(super) fn last_indexes(&self) -> BTreeMap<u64, u64> {
        let led = |id| Some((id, self.last_index(self.leader_of(id)?, id)));
        BTreeMap::from_iter(self.regions.iter().filter_map(|region| led(region.id)))
    }

    /// Returns the user regions that a round of probes writes to.
    pub(super) fn probed_regions(&mut self) -> Result<Vec<u64>, String> {
        let before = self.last_indexes();
        self.probe(&[])?;
        let mut written = self.last_indexes();
        written.retain(|id, last| *id != SYSTEM_REGION_ID && before.get(id) != Some(last));
        Ok(written.into_keys().collect())
    }

    /// Runs the simulation until a task completes, or until `end`. A task that has not completed by
    /// then continues in the background.
    pub(crate) fn run_task_until<T: Send + 'static>(
        &mut self,
        end: Duration,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let result = Arc::new(Mutex::new(None));
        let output = result.clone();
        let task = async move {
            let value = task.await;
            *output.lock() = Some(value);
        };
        self.spawn(Process::Operator, Box::pin(task));
        self.run_until(end.saturating_sub(self.now()), |_| result.lock().is_some());
        result.lock().take()
    }
}
