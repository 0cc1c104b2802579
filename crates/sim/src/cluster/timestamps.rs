//! Requests timestamps from each leader of region 1, and checks the results.
//!
//! Each client keeps using its oracle until a request fails, even if the store lost its leadership
//! long ago. Safety must not depend on how soon a node notices that loss.
//!
//! No two batches may overlap, and each batch must be above all timestamps that were allocated
//! before its request began.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_raftstore::{Now, SYSTEM_REGION_ID};
use strata_scheduler::{TimestampOracle, TimestampRound, TimestampStep};

use crate::checks::violation::Violation;
use crate::clients::calls::{CallId, CallOptions};
use crate::clients::client::AttemptResult;
use crate::cluster::Cluster;

/// The setting `scheduler.timestamp-window`.
const WINDOW_MS: u64 = 1000;
/// Pause between a response and the client's next request.
const PAUSE: Duration = Duration::from_millis(150);
/// Number of timestamps per request.
const COUNT: u32 = 3;

/// The physical and logical parts of a timestamp.
type Timestamp = (i64, i64);

#[derive(Default)]
pub(crate) struct Timestamps {
    streams: Vec<Stream>,
    /// Maps the first timestamp of each batch to its last timestamp.
    batches: BTreeMap<Timestamp, Timestamp>,
}

impl Timestamps {
    fn highest(&self) -> Timestamp {
        self.batches
            .values()
            .next_back()
            .copied()
            .unwrap_or_default()
    }
}

struct Stream {
    store: u64,
    generation: u64,
    oracle: TimestampOracle,
    request: Option<Request>,
    /// Simulation time of the next request.
    next_at: Duration,
}

struct Request {
    round: TimestampRound,
    /// The highest allocated timestamp when the request arrived.
    floor: Timestamp,
    call: Option<CallId>,
}

impl Cluster {
    /// Creates the oracle of a store that has read region 1's timestamp high-water mark in a new
    /// term.
    pub(crate) fn open_timestamps(&mut self, store: u64, term: u64, reserved_until_ms: u64) {
        let oracle = TimestampOracle::new(term, WINDOW_MS, reserved_until_ms, self.now());
        if self.txn.is_some() {
            return self.open_system_term(store, oracle);
        }
        self.timestamps.streams.push(Stream {
            store,
            generation: self.store(store).generation,
            oracle,
            request: None,
            next_at: Duration::ZERO,
        });
    }

    pub(crate) fn serve_timestamps(&mut self) {
        let mut streams = std::mem::take(&mut self.timestamps.streams);
        streams.retain_mut(|stream| {
            let is_paused = self.store(stream.store).paused_until > self.now();
            self.is_live(stream.store, stream.generation)
                && (is_paused || self.serve_stream(stream))
        });
        self.timestamps.streams = streams;
    }

    /// Advances a stream. Returns false if the stream has ended.
    fn serve_stream(&mut self, stream: &mut Stream) -> bool {
        let now = self.now();
        // Start no requests once the cluster is healed, because the final checks need region 1's
        // log to stop growing.
        if stream.request.is_none() && (self.healed || now < stream.next_at) {
            return true;
        }
        let request = stream.request.get_or_insert_with(|| Request {
            round: TimestampRound::default(),
            floor: self.timestamps.highest(),
            call: None,
        });
        if let Some(call) = request.call {
            let response = match self.take_result(call) {
                None => return true,
                Some(AttemptResult::Responded(reply)) => Some(reply),
                Some(_) => None,
            };
            let entry = self.store(stream.store).entry(SYSTEM_REGION_ID);
            let term = entry.map_or(0, |entry| entry.view.term());
            if (request
                .round
                .on_response(&mut stream.oracle, response, term))
            .is_err()
            {
                return false;
            }
        }
        let wall_ms = self.store(stream.store).clock.now(now).wall_ms;
        let clocks = Now {
            monotonic: now,
            wall_ms,
        };
        let step = request.round.step(&mut stream.oracle, COUNT, clocks);
        match step.expect("the count is valid") {
            TimestampStep::Call(body) => {
                let options = CallOptions::default();
                request.call = Some(self.call(stream.store, SYSTEM_REGION_ID, body, &options));
            }
            TimestampStep::Respond(last) => {
                self.check_batch(stream.store, request.floor, (last.physical, last.logical));
                (stream.request, stream.next_at) = (None, now + PAUSE);
            }
        }
        true
    }

    fn check_batch(&mut self, store: u64, floor: Timestamp, last: Timestamp) {
        let first = (last.0, last.1 + 1 - i64::from(COUNT));
        let before = self.timestamps.batches.range(..=last).next_back();
        let bound = before.map_or(floor, |(_, end)| floor.max(*end));
        if first <= bound {
            let detail = format!("store {store} allocated {first:?} after {bound:?}");
            self.checker.report(Violation::Timestamps(detail));
        }
        self.timestamps.batches.insert(first, last);
        self.counters.timestamps += 1;
    }
}
