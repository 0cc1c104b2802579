//! Runs the region splits of each store. The production code decides on each step, and this module
//! executes it.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{
    Error, MAX_SPLIT_KEYS, RegionResponse, RequestBody, RequestHeader, SYSTEM_REGION_ID,
    SplitCause, SplitProposal,
};
use strata_scheduler::{AutoSplits, IdBlock, Split, SplitStep, allocate_ids, read_response};
use strata_storage::keys;

use crate::clients::calls::{CallId, CallOptions};
use crate::clients::client::AttemptResult;
use crate::cluster::{Cluster, ProcessEvent};

/// How often a store checks whether its splits can continue.
const POLL: Duration = Duration::from_millis(2);
/// Delay before retrying an ID allocation from region 1.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How often key samples are processed, as on a real node.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The split state of a store's process.
#[derive(Default)]
pub(crate) struct StoreSplits {
    generation: u64,
    auto: AutoSplits,
    ids: IdBlock,
    running: Vec<Running>,
    is_polling: bool,
    next_samples: Duration,
    /// The API v1 mode (raw or transactional keys) that the store asks the scheduler for in its
    /// reports.
    pub(crate) requested_v1: Version1Use,
}

struct Running {
    split: Split,
    /// The cause of an automatic split, or `None` if a user requested the split.
    cause: Option<SplitCause>,
    wait: Wait,
}

enum Wait {
    /// Waits until this time on the store's clock.
    Until(Duration),
    Response(CallId),
    Ids(CallId),
}

impl Cluster {
    pub(crate) fn splits_of(&mut self, id: u64) -> &mut StoreSplits {
        let generation = self.store(id).generation;
        let splits = self.splits.entry(id).or_default();
        if splits.generation != generation {
            *splits = StoreSplits {
                generation,
                ..StoreSplits::default()
            };
        }
        splits
    }

    /// Returns the API v1 mode (raw or transactional keys) that a store has learned. A cluster
    /// without a scheduler is bootstrapped in raw mode.
    #[must_use]
    pub fn version1_use(&self, id: u64) -> Version1Use {
        match self.options.scheduler {
            true => self.scheduler.v1.get(&id).copied().unwrap_or_default(),
            false => Version1Use::Raw,
        }
    }

    /// Asks a region's leader, if there is one, to split it before each of these keys.
    pub fn split_region(&mut self, region_id: u64, keys: Vec<Bytes>) {
        let Some(leader) = self.leader_of(region_id) else {
            return;
        };
        let space = self.options.space;
        let boundary = |key: &Bytes| Bytes::from(keys::compared_form(space, key).into_owned());
        let header = RequestHeader {
            region_id,
            epoch: self.current_region(region_id).region_epoch,
            deadline: self.local_time(leader) + CallOptions::default().timeout,
            ..RequestHeader::default()
        };
        let split = Split::new(header, keys.iter().map(boundary).collect(), MAX_SPLIT_KEYS);
        self.splits_of(leader).running.push(Running {
            split,
            cause: None,
            wait: Wait::Until(Duration::ZERO),
        });
        self.poll_splits(leader);
    }

    /// Handles a store's proposal to split a region that has grown too large.
    pub(crate) fn on_split_request(&mut self, id: u64, proposal: SplitProposal) {
        self.splits_of(id).auto.propose(proposal);
        self.poll_splits(id);
    }

    /// Processes a store's key samples if the sample interval has elapsed.
    pub(crate) fn sample_load(&mut self, id: u64) {
        let (now, requests_max) = (self.local_time(id), self.options.split_load);
        if requests_max == 0 || now < self.splits_of(id).next_samples {
            return;
        }
        let Some(core) = &self.store(id).core else {
            return;
        };
        let (samples, local_regions) = (
            core.metrics().key_samples.take(),
            core.local_regions().load(),
        );
        let led = |region_id| {
            let entry = local_regions.get(region_id).filter(|entry| entry.leads())?;
            Some((*entry.region).clone())
        };
        let v1 = self.version1_use(id);
        let splits = self.splits_of(id);
        splits.next_samples = now + SAMPLE_INTERVAL;
        splits.auto.on_samples(&samples, requests_max, v1, led);
        self.poll_splits(id);
    }

    /// Returns whether all running stores have finished their splits.
    pub(crate) fn splits_are_idle(&self) -> bool {
        let is_busy = |(id, splits): (&u64, &StoreSplits)| {
            splits.is_polling && self.is_live(*id, splits.generation)
        };
        !self.splits.iter().any(is_busy)
    }

    fn local_time(&self, id: u64) -> Duration {
        self.store(id).clock.monotonic(self.queue.now())
    }

    fn poll_splits(&mut self, id: u64) {
        if self.store(id).is_up() && !std::mem::replace(&mut self.splits_of(id).is_polling, true) {
            self.schedule(id, POLL, ProcessEvent::Splits);
        }
    }

    pub(crate) fn on_splits(&mut self, id: u64) {
        let now = self.local_time(id);
        let mut running = std::mem::take(&mut self.splits_of(id).running);
        running.retain_mut(|one| self.continue_split(id, one));
        let v1 = self.version1_use(id);
        let splits = self.splits_of(id);
        if running.iter().all(|one| one.cause.is_none()) {
            running.extend(
                splits
                    .auto
                    .next_split(now, v1)
                    .map(|(split, cause)| Running {
                        split,
                        cause: Some(cause),
                        wait: Wait::Until(now),
                    }),
            );
        }
        let is_idle = running.is_empty();
        (splits.running, splits.is_polling) = (running, false);
        if !is_idle {
            self.poll_splits(id);
        }
    }

    /// Advances a split. Returns false if the split has finished.
    fn continue_split(&mut self, id: u64, running: &mut Running) -> bool {
        let now = self.local_time(id);
        if !self.finish_wait(id, running) {
            return true;
        }
        let Running { split, cause, wait } = running;
        let entry = self.store(id).entry(split.header().region_id);
        let region = entry.map(|entry| entry.region.clone()).unwrap_or_default();
        let v1 = self.version1_use(id);
        let timeout = split.header().deadline.saturating_sub(now);
        *wait = match split.step(now, &region, v1, &mut self.splits_of(id).ids) {
            SplitStep::Request(request) => Wait::Response(self.send_call(id, request, timeout)),
            SplitStep::AllocateIds(_) if timeout.is_zero() => {
                split.on_ids(None, &mut self.splits_of(id).ids);
                Wait::Until(now)
            }
            SplitStep::AllocateIds(count) => {
                let is_cut = |to| self.network.is_cut(id, to) || self.network.is_cut(to, id);
                match self.leader_of(SYSTEM_REGION_ID).filter(|to| !is_cut(*to)) {
                    Some(leader) => {
                        let body = RequestBody::SystemWrite(allocate_ids(count));
                        let options = CallOptions::default();
                        Wait::Ids(self.call(leader, SYSTEM_REGION_ID, body, &options))
                    }
                    None => Wait::Until(now + RETRY_PAUSE),
                }
            }
            SplitStep::RequestRawKeys(pause) => {
                self.splits_of(id).requested_v1 = Version1Use::Raw;
                Wait::Until(now + pause)
            }
            SplitStep::Done(result) => {
                if let (Some(cause), Ok(_)) = (cause, result) {
                    self.splits_of(id).auto.on_split(*cause);
                }
                return false;
            }
        };
        true
    }

    /// Passes the awaited result to the split. Returns false if the split must keep waiting.
    fn finish_wait(&mut self, id: u64, running: &mut Running) -> bool {
        let (now, region_id) = (self.local_time(id), running.split.header().region_id);
        match running.wait {
            Wait::Until(until) => return now >= until,
            Wait::Response(call) => running.split.on_response(match self.take_result(call) {
                None => return false,
                Some(AttemptResult::Responded(reply)) => Ok(reply),
                Some(AttemptResult::Refused(error)) => Err(error),
                Some(_) => Err(Error::Undetermined {
                    region_id,
                    leader: None,
                }),
            }),
            Wait::Ids(call) => match self.take_result(call) {
                None => return false,
                Some(AttemptResult::Responded(RegionResponse::SystemWritten(response))) => {
                    let first = read_response(response).ok().map(|ids| ids.first_id);
                    running.split.on_ids(first, &mut self.splits_of(id).ids);
                }
                Some(_) => {
                    running.wait = Wait::Until(now + RETRY_PAUSE);
                    return false;
                }
            },
        }
        true
    }
}
