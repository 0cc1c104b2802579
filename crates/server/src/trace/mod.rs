//! Follows each client call, and adds it to the slow log if it takes [`SLOW`] or longer.
//!
//! Nobody knows beforehand which call will be slow, so every call has a [`Trace`]. It therefore
//! takes no lock and allocates nothing until the call has turned out to be slow.

mod key;
mod stages;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use strata_proto::HTTP_SOURCE;
use strata_proto::kvrpcpb::Context;
use strata_proto::stratapb::SlowRequest;
use strata_raftstore::{SLOW, StoreHandle};

use crate::metrics::{Outcome, ServerMetrics};
use crate::security::Caller;
use crate::wall_clock::wall_clock_ms;

pub(crate) use key::FirstKey;
pub(crate) use stages::Stages;

/// What is known about a call in flight.
pub(crate) struct Trace {
    call: &'static str,
    region_id: u64,
    /// The address of the HTTP client on whose behalf a node has made this call. Any caller could
    /// claim such an address, so it is only displayed. The slow log's limits per caller still apply
    /// to the real connection.
    source: Option<SocketAddr>,
    pub(crate) key: FirstKey,
    pub(crate) stages: Stages,
}

impl Trace {
    pub(crate) fn new(call: &'static str, context: Option<&Context>) -> Self {
        Trace {
            call,
            region_id: context.map_or(0, |context| context.region_id),
            source: context.and_then(|context| {
                let address = context.request_source.strip_prefix(HTTP_SOURCE)?;
                address.parse().ok()
            }),
            key: FirstKey::NONE,
            stages: Stages::default(),
        }
    }
}

/// Records the slow calls of one caller.
#[derive(Clone, Copy)]
pub(crate) struct Tracer<'a> {
    pub(crate) metrics: &'a ServerMetrics,
    pub(crate) store: &'a StoreHandle,
    pub(crate) caller: &'a Caller,
}

impl<'a> Tracer<'a> {
    /// Begins a unary call, whose end is also recorded in the call metrics.
    pub(crate) fn unary(self, call: &'static str, context: Option<&Context>) -> TracedCall<'a> {
        let mut traced = self.streamed(call, context, Instant::now());
        traced.is_unary = true;
        traced
    }

    /// Begins a command of a stream, which records the call metrics itself.
    pub(crate) fn streamed(
        self,
        call: &'static str,
        context: Option<&Context>,
        begun: Instant,
    ) -> TracedCall<'a> {
        TracedCall {
            tracer: self,
            trace: Trace::new(call, context),
            begun,
            is_unary: false,
            outcome: Outcome::Cancelled,
        }
    }

    /// Records a call that has just ended, if it was slow.
    pub(crate) fn ended(self, trace: &Trace, outcome: Outcome, took: Duration) {
        if took >= SLOW {
            self.record(trace, outcome, took);
        }
    }

    #[cold]
    fn record(self, trace: &Trace, outcome: Outcome, took: Duration) {
        let now = self.store.now();
        if !self.caller.slow_rate.allows(now.as_secs()) {
            return;
        }
        let request = SlowRequest {
            stages: trace.stages.list(now, took),
            at_ms: wall_clock_ms().saturating_sub(took.as_millis() as u64),
            duration_us: took.as_micros() as u64,
            call: trace.call.to_owned(),
            outcome: outcome.name().to_owned(),
            region_id: trace.region_id,
            user: self.caller.name().to_owned(),
            address: trace.source.unwrap_or(self.caller.address).to_string(),
            is_forwarded: self.caller.is_forwarded && trace.source.is_none(),
            skipped_versions: trace.stages.skipped_versions,
            ..trace.key.describe()
        };
        self.metrics.slow.add(self.caller.address.ip(), request);
    }
}

/// A call in flight. If it is dropped before `finish`, it is recorded as cancelled by the client.
pub(crate) struct TracedCall<'a> {
    tracer: Tracer<'a>,
    pub(crate) trace: Trace,
    begun: Instant,
    is_unary: bool,
    outcome: Outcome,
}

impl TracedCall<'_> {
    pub(crate) fn finish(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl Drop for TracedCall<'_> {
    fn drop(&mut self) {
        let (trace, took) = (&self.trace, self.begun.elapsed());
        if self.is_unary {
            let metrics = self.tracer.metrics;
            metrics.ended(trace.call, trace.region_id, self.outcome, took);
        }
        self.tracer.ended(trace, self.outcome, took);
    }
}
