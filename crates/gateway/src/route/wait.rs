//! The parameters `after` and `wait`, with which a request waits for a change.

use std::sync::Arc;
use std::time::Duration;

use axum::response::IntoResponse;
use http::StatusCode;
use strata_client::Scan;
use strata_client::txn::Version;
use tokio::time::Instant;

use super::{Call, parse_etag, with_etag};
use crate::json::Integer;
use crate::problem::Result;
use crate::query::invalid;
use crate::watch::Feed;
use crate::{Response, guards};

const WAIT_SECONDS_MAX: u64 = 60;
/// How long a request waits for a change by default. This is below the usual timeouts of proxies,
/// such as Envoy's 15 s, which would otherwise end the request with an error.
const WAIT_SECONDS_DEFAULT: u64 = 10;

/// The parameters of a request that waits until its keys change after a version, or until a
/// deadline.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) after: Version,
    pub(super) deadline: Instant,
}

impl Wait {
    /// Parses a request's parameters `after` and `wait`. Returns `None` if `after` is absent or
    /// empty, which means that the request does not wait for a change. The first request of a
    /// caller's loop has no version yet, and is of that kind.
    pub(super) fn parse(call: &Call) -> Result<Option<Self>> {
        let query = &call.query;
        let seconds = query.get("wait", "a number of seconds")?;
        let deadline = deadline(
            call,
            seconds.map_or(WAIT_SECONDS_DEFAULT, |Integer(seconds)| seconds),
        )?;
        let text: String = query.get("after", "a version")?.unwrap_or_default();
        if text.is_empty() {
            return Ok(None);
        }
        if query.bytes("at").is_some() {
            return Err(invalid("after", "omitted with `at`"));
        }
        let after = parse_etag(&text).or_else(|| text.parse().ok());
        let after = after.ok_or_else(|| invalid("after", "a version"))?;
        Ok(Some(Self { after, deadline }))
    }

    /// Returns the response for a wait that has seen no change.
    pub(super) fn unchanged(self) -> Response {
        with_etag(StatusCode::NOT_MODIFIED.into_response(), self.after)
    }
}

/// Validates the number of seconds in a request's parameter `wait`, and returns the time at which
/// the request stops waiting.
pub(super) fn deadline(call: &Call, seconds: u64) -> Result<Instant> {
    if !(1..=WAIT_SECONDS_MAX).contains(&seconds) {
        let expected = format!("from 1 to {WAIT_SECONDS_MAX} seconds");
        return Err(invalid("wait", &expected));
    }
    Ok(call.gateway.environment.now() + Duration::from_secs(seconds))
}

impl Call<'_> {
    /// Runs `work`, which waits for a change or a lock, and counts this request against the limit
    /// on waiting requests. `work` is cancelled if the caller disconnects, or the node stops.
    pub(super) fn waiting<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        // An `async fn` would keep room for its argument beside this box.
        let work = Box::pin(work);
        async move {
            self.slot.begin_wait(self.gateway)?;
            let output = tokio::select! {
                biased;
                problem = self.slot.interrupted(self.gateway) => return Err(problem),
                output = work => output?,
            };
            guards::check_enabled(&self.gateway.settings)?;
            Ok(output)
        }
    }

    /// Runs a read of a waiting request in its turn. Thousands may be queued, so the read takes no
    /// memory until then.
    pub(super) async fn in_turn<F: Future>(&self, read: impl FnOnce() -> F) -> Result<F::Output> {
        let read = async { Box::pin(read()).await };
        self.gateway.waiters_reads.run(read).await
    }

    /// Starts the feed of `range`. Call this before reading the range. The feed then covers all
    /// time after that read, so a wait needs no scan for changes from before the feed began.
    ///
    /// The feed may end once the result is dropped.
    pub(super) async fn follow(&self, range: &Scan) -> Result<Arc<Feed>> {
        let clients = self.clients().await?;
        self.waiting(self.gateway.feeds.follow(&clients, range))
            .await
    }

    /// Returns true once `range` has a commit after the version, or if that cannot be known. Returns
    /// false at the deadline.
    pub(super) async fn changed(&self, range: &Scan, wait: Wait) -> Result<bool> {
        let feed = Box::pin(self.follow(range)).await?;
        self.waiting(feed.changed(wait.after, wait.deadline)).await
    }
}
