//! Fetches timestamps over one stream to the scheduler's leader.
//!
//! Only the scheduler's leader (the leader of region 1) allocates timestamps, and it closes its
//! streams when it loses its lease. The client then looks up the new leader and opens a new stream.
//! Responses are matched to requests by order, so only one request is in flight at a time.

use crate::budget::RetryBudget;
use crate::channels;
use crate::environment::simulate;
use crate::rpc;
use crate::scheduler::ATTEMPT_TIMEOUT;
use crate::{Error, Result, Scheduler};
use std::time::Duration;
use strata_proto::pdpb;
use strata_proto::pdpb::pd_client::PdClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// A timestamp allocated by the scheduler. Timestamps increase strictly across the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch, according to the scheduler's clock.
    pub physical: i64,
    /// A counter that orders timestamps within one millisecond.
    pub logical: i64,
}

/// Number of low bits of a version that hold the logical part.
const LOGICAL_BITS: u32 = 18;

impl Timestamp {
    /// Returns the timestamp as the single number that transactions use.
    pub fn version(self) -> u64 {
        ((self.physical as u64) << LOGICAL_BITS).wrapping_add(self.logical as u64)
    }

    /// Converts a version to a timestamp. This is the inverse of [`Self::version`].
    pub fn from_version(version: u64) -> Self {
        Self {
            physical: (version >> LOGICAL_BITS) as i64,
            logical: (version & ((1 << LOGICAL_BITS) - 1)) as i64,
        }
    }
}

/// A stream of timestamps.
pub struct Timestamps {
    scheduler: Scheduler,
    stream: Option<Stream>,
    /// The address to which the stream was last opened.
    leader: String,
    /// The highest timestamp returned so far.
    last: Option<Timestamp>,
}

enum Stream {
    Grpc {
        requests: mpsc::Sender<pdpb::TsoRequest>,
        responses: Box<tonic::Streaming<pdpb::TsoResponse>>,
    },
    /// Each request is a call to the same node.
    Simulated,
}

impl Timestamps {
    /// Creates a timestamp stream, which is opened on first use.
    pub fn new(scheduler: &Scheduler) -> Self {
        Self {
            scheduler: scheduler.clone(),
            stream: None,
            leader: String::new(),
            last: None,
        }
    }

    /// Allocates `count` consecutive timestamps and returns the highest. All of them have the same
    /// `physical` part.
    ///
    /// # Errors
    /// [`Error::Exhausted`] if no leader responds in time, [`Error::Refused`] if access control
    /// does not know the caller or another cluster is at the leader's address, and
    /// [`Error::Malformed`] if the response does not match the request.
    pub async fn take(&mut self, count: u32) -> Result<Timestamp> {
        let mut budget = self.scheduler.budget();
        let environment = self.scheduler.environment().clone();
        loop {
            if self.stream.is_none() {
                match self.find_leader(&mut budget).await? {
                    Some(address) => self.leader = address,
                    None => continue,
                }
            }
            let longest = ATTEMPT_TIMEOUT.min(self.scheduler.options().attempt_timeout);
            let time = budget.next_attempt(longest)?;
            let reason = match environment.timeout(time, self.attempt(count)).await {
                Some(Ok(response)) => {
                    let taken = self.check(count, &response);
                    match taken {
                        Ok(timestamp) => self.last = Some(timestamp),
                        Err(_) => self.stream = None,
                    }
                    return taken;
                }
                Some(Err(status)) if let Some(denied) = rpc::denial(&status) => {
                    self.stream = None;
                    return Err(denied);
                }
                Some(Err(status)) if rpc::is_other_cluster(&status) => {
                    self.stream = None;
                    let message = format!(
                        "the scheduler on {}: {}",
                        self.leader,
                        rpc::describe(&status)
                    );
                    return Err(Error::Refused { message });
                }
                Some(Err(status)) => rpc::describe(&status),
                None => format!("no timestamp within {time:?}"),
            };
            let reason = self.scheduler.record_failure(&self.leader, reason);
            self.reset_and_back_off(&mut budget, reason).await;
        }
    }

    /// Returns the response's timestamp. Fails unless the response has the requested count and its
    /// timestamp is higher than that of the previous response.
    fn check(&self, count: u32, response: &pdpb::TsoResponse) -> Result<Timestamp> {
        if response.count != count {
            return Err(Error::Malformed(format!(
                "received {} timestamps, requested {count}",
                response.count
            )));
        }
        let Some(timestamp) = &response.timestamp else {
            return Err(Error::Malformed("a response without a timestamp".into()));
        };
        let timestamp = Timestamp {
            physical: timestamp.physical,
            logical: timestamp.logical,
        };
        match self.last {
            Some(last) if timestamp <= last => Err(Error::Malformed(format!(
                "timestamp {timestamp:?} after {last:?}"
            ))),
            _ => Ok(timestamp),
        }
    }

    async fn reset_and_back_off(&mut self, budget: &mut RetryBudget, reason: String) {
        self.stream = None;
        budget.note(reason);
        budget.pause(Duration::ZERO).await;
    }

    /// Returns the address of the scheduler's leader. Backs off and returns `None` if it is
    /// unknown.
    async fn find_leader(&mut self, budget: &mut RetryBudget) -> Result<Option<String>> {
        budget.next_attempt(Duration::ZERO)?;
        let reason = match self.scheduler.members_within(budget).await {
            Ok(members) => match leader_address(&members) {
                Some(address) => return Ok(Some(address)),
                None => "the scheduler's leader is unknown".to_owned(),
            },
            Err(error @ (Error::Exhausted { .. } | Error::Refused { .. })) => return Err(error),
            Err(error) => error.to_string(),
        };
        self.reset_and_back_off(budget, reason).await;
        Ok(None)
    }

    /// Requests timestamps on the stream, which it opens if necessary.
    async fn attempt(&mut self, count: u32) -> tonic::Result<pdpb::TsoResponse> {
        let address = &self.leader;
        if let Some(simulator) = self.scheduler.environment().simulator() {
            self.stream = Some(Stream::Simulated);
            return simulate!(simulator, address, Timestamps(count), ATTEMPT_TIMEOUT)
                .await
                .map(tonic::Response::into_inner);
        }
        let request = pdpb::TsoRequest {
            header: Some(self.scheduler.header()),
            count,
            ..Default::default()
        };
        if self.stream.is_none() {
            self.stream = Some(open(&self.scheduler, address, request).await?);
        } else if let Some(Stream::Grpc { requests, .. }) = &self.stream {
            requests.send(request).await.map_err(|_| ended())?;
        }
        let Some(Stream::Grpc { responses, .. }) = &mut self.stream else {
            return Err(ended());
        };
        let response = responses.message().await?.ok_or_else(ended)?;
        match response
            .header
            .as_ref()
            .and_then(|head| head.error.as_ref())
        {
            None => Ok(response),
            Some(error) => Err(Status::unavailable(&error.message)),
        }
    }
}

fn ended() -> Status {
    Status::unavailable("the timestamp stream ended")
}

/// Opens a stream to the leader and sends the first request.
async fn open(
    scheduler: &Scheduler,
    address: &str,
    first: pdpb::TsoRequest,
) -> tonic::Result<Stream> {
    let channel = scheduler
        .channels()
        .to(address)
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let (requests, queue) = mpsc::channel(1);
    requests.send(first).await.map_err(|_| ended())?;
    let responses = PdClient::new(channel)
        .tso(ReceiverStream::new(queue))
        .await?
        .into_inner();
    Ok(Stream::Grpc {
        requests,
        responses: Box::new(responses),
    })
}

/// Returns the `HOST:PORT` of the scheduler's leader.
pub(crate) fn leader_address(members: &pdpb::GetMembersResponse) -> Option<String> {
    let leader = members.leader.as_ref()?;
    leader
        .client_urls
        .iter()
        .find_map(|url| channels::normalize(url).ok())
}
