//! Open-loop and closed-loop load generators.
//!
//! * Closed loop: each client sends its next call after the response to its previous call. This
//!   measures the server's capacity.
//! * Open loop: calls are sent on a fixed schedule, without waiting for earlier responses. This
//!   models many independent clients. Latency is measured from the scheduled time, so that a server
//!   cannot hide a stall by slowing its clients down.
//!
//! Responses are classified as acknowledged, `ServerIsBusy`, or other. No call is retried.
//!
//! `strata bench --rate` has its own open loop, which is not reused here: its client retries,
//! whereas these tests must see every `ServerIsBusy`.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use strata_proto::kvrpcpb::{Context, RawPutRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Maximum number of concurrent calls in an open loop. Calls beyond this limit are counted but not
/// sent.
pub const CALLS_IN_FLIGHT_MAX: usize = 50_000;

/// How often the schedule is checked for due calls.
const SCHEDULE_STEP: Duration = Duration::from_millis(1);

/// The outcome of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallResponse {
    /// The call succeeded.
    Acknowledged,
    /// `ServerIsBusy`: the call was not executed, and may be retried.
    Busy,
    /// Any other outcome, with its description.
    Other(String),
}

/// The responses to all calls of a load.
#[derive(Debug, Default)]
pub struct LoadResponses {
    /// Latencies of acknowledged calls.
    pub acknowledged: Vec<Duration>,
    /// Latencies of calls that were refused as busy.
    pub busy: Vec<Duration>,
    /// Counts of the calls that were neither acknowledged nor refused as busy, keyed by the
    /// description of their outcome.
    pub other: BTreeMap<String, usize>,
    /// Calls that were not sent because of [`CALLS_IN_FLIGHT_MAX`].
    pub unsent: usize,
    /// Time from the first call to the last response.
    pub time: Duration,
}

impl LoadResponses {
    fn note(&mut self, response: CallResponse, took: Duration) {
        match response {
            CallResponse::Acknowledged => self.acknowledged.push(took),
            CallResponse::Busy => self.busy.push(took),
            CallResponse::Other(description) => *self.other.entry(description).or_default() += 1,
        }
    }

    fn merge(&mut self, other: LoadResponses) {
        self.acknowledged.extend(other.acknowledged);
        self.busy.extend(other.busy);
        for (description, count) in other.other {
            *self.other.entry(description).or_default() += count;
        }
        self.unsent += other.unsent;
    }

    /// Returns the number of acknowledged calls per second.
    pub fn rate(&self) -> f64 {
        self.acknowledged.len() as f64 / self.time.as_secs_f64()
    }

    /// Returns a human-readable one-line summary.
    pub fn summary(&self) -> String {
        let share = |times: &[Duration]| {
            let of = |part| percentile(times, part).as_secs_f64() * 1000.0;
            let (median, most) = (of(0.5), of(1.0));
            let count = times.len();
            format!(
                "{count} (p50 {median:.1} ms, p99 {:.1} ms, most {most:.1} ms)",
                of(0.99)
            )
        };
        format!(
            "{:.0} acknowledged a second; acknowledged {}; busy {}; other {:?}; unsent {}",
            self.rate(),
            share(&self.acknowledged),
            share(&self.busy),
            self.other,
            self.unsent
        )
    }
}

/// Returns the latency at quantile `part` (0 to 1), or zero if `times` is empty.
pub fn percentile(times: &[Duration], part: f64) -> Duration {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let last = sorted.len().saturating_sub(1);
    let place = (last as f64 * part).round() as usize;
    sorted.get(place).copied().unwrap_or_default()
}

/// Runs `clients` clients for `time`. Each client has one call in flight at a time, and makes at
/// least one call. Each invocation of `call` gets a unique sequence number, starting at 0.
///
/// # Panics
/// If a call panics.
pub async fn closed_loop<C, F>(clients: usize, time: Duration, call: C) -> LoadResponses
where
    C: Fn(u64) -> F + Send + Sync + 'static,
    F: Future<Output = CallResponse> + Send + 'static,
{
    let (call, next) = (Arc::new(call), Arc::new(AtomicU64::new(0)));
    let begun = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..clients {
        let (call, next) = (call.clone(), next.clone());
        tasks.spawn(async move {
            let mut responses = LoadResponses::default();
            loop {
                let sent = Instant::now();
                let response = call(next.fetch_add(1, Ordering::Relaxed)).await;
                responses.note(response, sent.elapsed());
                if begun.elapsed() >= time {
                    return responses;
                }
            }
        });
    }
    let mut responses = LoadResponses::default();
    while let Some(done) = tasks.join_next().await {
        responses.merge(done.expect("a client ends by itself"));
    }
    responses.time = begun.elapsed();
    responses
}

/// Sends `rate` calls per second for `time`, and returns when all have completed. Each invocation
/// of `call` gets its sequence number, starting at 0.
///
/// # Panics
/// If a call panics.
pub async fn open_loop<C, F>(rate: f64, time: Duration, call: C) -> LoadResponses
where
    C: Fn(u64) -> F + Send + Sync + 'static,
    F: Future<Output = CallResponse> + Send + 'static,
{
    let calls = (rate * time.as_secs_f64()) as u64;
    let places = Arc::new(Semaphore::new(CALLS_IN_FLIGHT_MAX));
    let mut responses = LoadResponses::default();
    let mut tasks = JoinSet::new();
    let begun = Instant::now();
    let mut next = 0;
    while next < calls {
        tokio::time::sleep(SCHEDULE_STEP).await;
        let now = Instant::now();
        loop {
            let due = begun + Duration::from_secs_f64(next as f64 / rate);
            if next >= calls || due > now {
                break;
            }
            match places.clone().try_acquire_owned() {
                Err(_) => responses.unsent += 1,
                Ok(place) => {
                    let calling = call(next);
                    tasks.spawn(async move {
                        let response = calling.await;
                        drop(place);
                        (response, due.elapsed())
                    });
                }
            }
            next += 1;
        }
        while let Some(done) = tasks.try_join_next() {
            let (response, took) = done.expect("a call ends by itself");
            responses.note(response, took);
        }
    }
    while let Some(done) = tasks.join_next().await {
        let (response, took) = done.expect("a call ends by itself");
        responses.note(response, took);
    }
    responses.time = begun.elapsed();
    responses
}

/// Sends puts for one region directly to its leader's store.
#[derive(Debug, Clone)]
pub struct DirectPuts {
    /// Connections to the store, used round-robin.
    pub connections: Vec<TikvClient<Channel>>,
    /// The region, its epoch and its leader.
    pub context: Context,
    /// The prefix of every key.
    pub prefix: Bytes,
    /// The value of every put.
    pub value: Bytes,
    /// The deadline of a call, which is also sent to the server.
    pub deadline: Duration,
}

impl DirectPuts {
    /// Puts the key with this number.
    pub fn put(&self, number: u64) -> impl Future<Output = CallResponse> + Send + use<> {
        let place = (number % self.connections.len() as u64) as usize;
        let mut connection = self.connections[place].clone();
        let mut request = tonic::Request::new(RawPutRequest {
            context: Some(self.context.clone()),
            key: [self.prefix.as_ref(), &number.to_be_bytes()]
                .concat()
                .into(),
            value: self.value.clone(),
            ..Default::default()
        });
        request.set_timeout(self.deadline);
        async move {
            let response = match connection.raw_put(request).await {
                Ok(response) => response.into_inner(),
                Err(status) => return CallResponse::Other(format!("status {:?}", status.code())),
            };
            match response.region_error {
                None if response.error.is_empty() => CallResponse::Acknowledged,
                None => CallResponse::Other(response.error),
                Some(error) if error.server_is_busy.is_some() => CallResponse::Busy,
                Some(error) => CallResponse::Other(error.message),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn open_loop_measures_latency_from_the_scheduled_time() {
        // A server that handles calls one at a time, taking at least a millisecond for each.
        let server = Arc::new(tokio::sync::Mutex::new(()));
        let responses = open_loop(5000.0, Duration::from_millis(100), move |number| {
            let server = server.clone();
            async move {
                let _turn = server.lock().await;
                tokio::time::sleep(Duration::from_millis(1)).await;
                match number % 3 {
                    0 => CallResponse::Acknowledged,
                    1 => CallResponse::Busy,
                    _ => CallResponse::Other("other".into()),
                }
            }
        })
        .await;
        assert_eq!(
            (responses.acknowledged.len(), responses.busy.len()),
            (167, 167)
        );
        assert_eq!(responses.other, BTreeMap::from([("other".into(), 166)]));
        assert_eq!(responses.unsent, 0);
        // The last of the 500 calls was due after 100 ms, but had to wait about 400 ms for the
        // calls queued ahead of it. Its latency must include that wait.
        let most = percentile(&responses.acknowledged, 1.0);
        assert!(most >= Duration::from_millis(390), "{most:?}");
        assert!(responses.time >= Duration::from_millis(500));
    }

    #[tokio::test]
    async fn closed_loop_keeps_one_call_per_client_in_flight() {
        let (in_flight, most) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let (counted, seen) = (in_flight.clone(), most.clone());
        let responses = closed_loop(5, Duration::from_millis(50), move |_| {
            let (counted, seen) = (counted.clone(), seen.clone());
            async move {
                seen.fetch_max(counted.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(1)).await;
                counted.fetch_sub(1, Ordering::SeqCst);
                CallResponse::Acknowledged
            }
        })
        .await;
        assert!(responses.acknowledged.len() >= 5);
        assert_eq!(most.load(Ordering::SeqCst), 5);
        assert!(responses.rate() > 0.0);
    }

    #[test]
    fn percentile_handles_unsorted_and_empty_input() {
        let times: Vec<Duration> = (0..=100).rev().map(Duration::from_millis).collect();
        assert_eq!(percentile(&times, 0.99), Duration::from_millis(99));
        assert_eq!(percentile(&times, 1.0), Duration::from_millis(100));
        assert_eq!(percentile(&[], 0.5), Duration::ZERO);
    }
}
