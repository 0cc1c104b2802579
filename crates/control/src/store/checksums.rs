//! Computes the checksums of this store's replicas, for the comparisons that the leader of region 1
//! runs (`leader::compare`). Data is read only on request, and on a thread that may block.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::stratapb::checksum_replica_request::Step;
use strata_proto::stratapb::{ChecksumReplicaRequest, ReplicaChecksum};
use strata_raftstore::{CheckpointSlot, Request, RequestBody, RequestHeader};
use strata_storage::PartialChecksum;

use crate::calls::CallError;
use crate::context::Context;
use crate::host::within;

/// Maximum number of checksums. Each unfinished one holds an engine snapshot.
const JOBS_MAX: usize = 32;
/// A checksum is dropped if no request has continued it for this long.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// Interval between checks for a replica or its checkpoint.
const POLL: Duration = Duration::from_millis(5);

/// One replica's part in a comparison.
struct Job {
    checkpoint: Arc<CheckpointSlot>,
    /// Locked while data is read.
    sum: Mutex<PartialChecksum>,
    progress: Mutex<ReplicaChecksum>,
    used_at: Mutex<Duration>,
}

impl Job {
    fn has_ended(&self) -> bool {
        let progress = self.progress.lock();
        progress.crc64.is_some() || !progress.error.is_empty()
    }

    fn read(&self, until_bytes: u64) {
        // A request that has timed out may still be reading.
        let Some(mut sum) = self.sum.try_lock() else {
            return;
        };
        let Some(at) = self.checkpoint.lock().clone() else {
            return;
        };
        let result = sum.advance(&*at.data, &at.region, at.clock_ms, until_bytes);
        let mut progress = self.progress.lock();
        (progress.index, progress.read_bytes) = (at.index, sum.read_bytes());
        match result {
            Ok(None) => return,
            Ok(Some(whole)) => (progress.keys, progress.crc64) = (whole.keys, Some(whole.crc64)),
            Err(error) => progress.error = error.to_string(),
        }
        drop(progress);
        *self.checkpoint.lock() = None;
    }
}

/// The checksums by region and comparison. Results are kept, because a response may be lost.
#[derive(Default)]
pub(crate) struct Checksums(Arc<Mutex<BTreeMap<JobId, Arc<Job>>>>);

type JobId = (u64, u64);

impl Checksums {
    /// Executes a step of a comparison, within `time`.
    pub(crate) async fn serve(
        &self,
        context: &Context,
        request: &ChecksumReplicaRequest,
        time: Duration,
    ) -> Result<ReplicaChecksum, CallError> {
        let (host, cluster) = (&*context.host, &context.cluster);
        cluster.check_recipient(request.cluster_id, request.store_id)?;
        let (region_id, comparison_id) = (request.region_id, request.comparison_id);
        // Leave time for the response.
        let deadline = host.now() + time.min(IDLE_TIME) * 3 / 4;
        match request.step {
            None => return Err(CallError::invalid("this version does not support the step")),
            Some(Step::Prepare(_)) => {
                // The store may not have applied the split that creates the region yet.
                let local = poll(context, deadline, || context.local_region(region_id)).await;
                let local = local.ok_or_else(|| CallError::invalid("it has no replica yet"))?;
                let register = || local.view.checkpoint_readers.register(comparison_id);
                self.insert(context, (region_id, comparison_id), register);
            }
            Some(Step::Propose(epoch)) => {
                let header = RequestHeader {
                    region_id,
                    epoch: Some(epoch),
                    deadline,
                    ..RequestHeader::default()
                };
                // Nobody reads the second checkpoint. Its append carries the commit index of the
                // first, which idle followers would otherwise learn an election timeout later.
                for comparison_id in [comparison_id, 0] {
                    let (header, body) =
                        (header.clone(), RequestBody::Checkpoint { comparison_id });
                    let applied = host.execute(Request { header, body }).await;
                    applied.map_err(CallError::unavailable)?;
                }
            }
            Some(Step::ReadUntil(bytes)) => {
                let job = self.0.lock().get(&(region_id, comparison_id)).cloned();
                let job = job.ok_or_else(|| {
                    CallError::invalid("it has restarted, or has dropped the comparison")
                })?;
                *job.used_at.lock() = host.now();
                let is_ready =
                    || (job.has_ended() || job.checkpoint.lock().is_some()).then_some(());
                if poll(context, deadline, is_ready).await.is_some() {
                    let job = job.clone();
                    let read = host.run_blocking(Box::new(move || job.read(bytes)));
                    within(host, deadline, read).await;
                }
                return Ok(job.progress.lock().clone());
            }
        }
        Ok(ReplicaChecksum::default())
    }

    fn insert(&self, context: &Context, id: JobId, register: impl FnOnce() -> Arc<CheckpointSlot>) {
        let mut jobs = self.0.lock();
        if jobs.contains_key(&id) {
            return;
        }
        if jobs.len() >= JOBS_MAX {
            let oldest = jobs
                .iter()
                .min_by_key(|(_, job)| (!job.has_ended(), *job.used_at.lock()));
            let oldest = *oldest.expect("there are jobs").0;
            jobs.remove(&oldest);
        }
        let job = Job {
            checkpoint: register(),
            sum: Mutex::default(),
            progress: Mutex::default(),
            used_at: Mutex::new(context.now()),
        };
        jobs.insert(id, Arc::new(job));
        // One task drops the idle jobs, and ends with the last one.
        if jobs.len() == 1 {
            let (jobs, host) = (self.0.clone(), context.host.clone());
            context.host.spawn(Box::pin(async move {
                loop {
                    host.sleep(IDLE_TIME / 4).await;
                    let mut jobs = jobs.lock();
                    jobs.retain(|_, job| host.now() < *job.used_at.lock() + IDLE_TIME);
                    if jobs.is_empty() {
                        return;
                    }
                }
            }));
        }
    }
}

async fn poll<T>(context: &Context, deadline: Duration, find: impl Fn() -> Option<T>) -> Option<T> {
    while find().is_none() && context.now() < deadline {
        context.host.sleep(POLL).await;
    }
    find()
}
