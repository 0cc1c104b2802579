//! Keeps an abandoned raw write from overwriting the client's later writes.
//!
//! A write on a stream continues after its caller has dropped it. Resetting the stream would cancel
//! it, but the other writes on that stream would lose their responses and be executed twice. Later
//! writes to its key therefore wait for its response. They reset the stream only if that response
//! is overdue, which takes a failure of the store or the network.

use crate::budget::RetryBudget;
use crate::call::{Call, GRACE};
use crate::streams::{Pending, Response, Streams};
use bytes::Bytes;
use futures::future::{FutureExt, Shared};
use parking_lot::Mutex;
use std::sync::Arc;
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::ApiVersion;
use tokio::time::Instant;

/// The abandoned writes of one client. Each occupies a slot of its stream until it has a response,
/// which limits their number.
#[derive(Default)]
pub(crate) struct AbandonedWrites(Mutex<Vec<Write>>);

#[derive(Clone)]
struct Write {
    /// The key, in the form that is compared with region boundaries.
    position: Bytes,
    address: Arc<str>,
    /// When a working store has responded at the latest.
    due: Instant,
    response: Shared<Pending>,
}

impl Write {
    fn is_pending(&self) -> bool {
        self.response.clone().now_or_never().is_none()
    }
}

/// Records a write as abandoned if it is dropped while it still holds the pending response.
struct Guard<'a> {
    writes: &'a AbandonedWrites,
    call: &'a Call,
    key: &'a Bytes,
    sent_at: Instant,
    response: Option<Pending>,
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let Some(response) = self.response.take() else {
            return;
        };
        let position = match self.call.context.api_version() {
            ApiVersion::V2 => memcomparable::encode(self.key).into(),
            _ => self.key.clone(),
        };
        self.writes.0.lock().push(Write {
            position,
            address: self.call.address.clone(),
            due: self.sent_at + self.call.time + GRACE,
            response: response.shared(),
        });
    }
}

impl AbandonedWrites {
    /// Awaits the response to a write of `key`, and records the write if the caller stops waiting.
    pub(crate) async fn track(
        &self,
        sent: Pending,
        call: &Call,
        key: &Bytes,
    ) -> tonic::Result<Response> {
        let mut guard = Guard {
            writes: self,
            call,
            key,
            sent_at: call.environment.now(),
            response: None,
        };
        let response = guard.response.insert(sent).await;
        guard.response = None;
        response
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Waits until the writes whose position `overlaps` have ended, or until `budget` is spent.
    /// Writes that are abandoned meanwhile are concurrent with the caller's, so they do not count.
    pub(crate) async fn wait(
        &self,
        overlaps: impl Fn(&[u8]) -> bool,
        streams: &Streams,
        budget: &mut RetryBudget,
    ) {
        let earlier: Vec<Write> = {
            let mut writes = self.0.lock();
            writes.retain(Write::is_pending);
            let overlapping = writes.iter().filter(|write| overlaps(&write.position));
            overlapping.cloned().collect()
        };
        let environment = &streams.environment;
        let ended = async {
            for write in earlier {
                // Tokio's cooperative yield must not make a response that has arrived seem overdue.
                let response = tokio::task::unconstrained(write.response);
                let left = write.due.saturating_duration_since(environment.now());
                if environment.timeout(left, response).await.is_none() {
                    streams.reset(&write.address);
                }
            }
        };
        if environment.timeout(budget.left(), ended).await.is_none() {
            budget.note("an earlier, abandoned write has no response yet".into());
        }
    }
}
