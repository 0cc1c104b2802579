//! The HTTP data API under `/api` (`docs/http-api.md`): `strata-client`, running inside a node.
//!
//! A request passes the `guards`, and its `body` is read within the `budget`. Its `route` then uses
//! the `clients` of its user. The key `browser` renders what the same routes read as HTML.
//!
//! Invariants
//! * Every inner call names the request's user, so stores enforce that user's grants and quotas.
//! * Of all errors, only `unknown` may have written.
//! * Bodies, responses, watch buffers and waiting callers hold their share of a budget until they are
//!   freed.

mod body;
mod browser;
mod budget;
mod clients;
mod document;
mod guards;
pub mod html;
mod json;
mod moment;
mod problem;
mod query;
mod reaper;
mod route;
mod slot;
#[cfg(test)]
mod tests;
mod turns;
mod wait_memory;
mod watch;

pub use browser::{link as browser_link, search_link as browser_search_link};
pub use moment::parse_moment;
pub use strata_client::OwnNode;

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use http::header::{
    CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Method, Request, StatusCode};
use strata_client::Security;
use strata_client::environment::HTTP_CLIENT;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use budget::MemoryBudget;
use clients::Users;
use problem::{Code, Result};
use reaper::Reaper;
use route::history::HistoryTurns;
use slot::{Slot, WAITERS_MAX};
use turns::Turns;
use watch::Watches;

/// Maximum number of HTTP requests that a node serves at a time. A request stops counting when it
/// begins to wait for a key to change or for a lock, and a watch when its stream has begun. Both
/// have limits of their own.
const REQUESTS_MAX: usize = 1024;
/// An HTTP request that waits for keys to change reads them again when it is woken. At most this
/// many of those reads run at a time. The attempts of requests that wait outside a lock's full
/// queue count too.
const WAITERS_READS_MAX: usize = 32;

type Response = http::Response<Body>;

/// What a gateway needs from its node.
pub struct Settings {
    /// The node, which the gateway calls in process.
    pub node: OwnNode,
    /// The node's certificates, if the cluster uses TLS.
    pub security: Option<Arc<Security>>,
    /// The memory for bodies and responses. That of watches is separate, and in proportion.
    pub memory_bytes: usize,
    /// The memory that waiting requests, watchers and their feeds take while nothing changes.
    pub wait_bytes: usize,
    /// The host names that a plaintext request may use, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Returns whether the cluster has enabled the API.
    pub is_enabled: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns whether the node cannot reach a majority.
    pub is_cut_off: Arc<dyn Fn() -> bool + Send + Sync>,
    /// Returns the names of the keyspaces that the user with this name may read.
    pub keyspaces: Arc<dyn Fn(String) -> Vec<String> + Send + Sync>,
    /// Becomes true when the node stops.
    pub stopping: tokio::sync::watch::Receiver<bool>,
}

/// Serves the HTTP API of one node.
pub struct Gateway {
    settings: Settings,
    users: Users,
    budget: Arc<MemoryBudget>,
    requests: Arc<Semaphore>,
    waiters: Arc<Semaphore>,
    /// Limits the reads of requests whose wait has ended. One commit may wake thousands of them,
    /// and without a limit of their own, ordinary reads would queue behind them all.
    waiters_reads: Turns,
    scans: Turns,
    /// Separate from `scans`, so that short reads do not wait for long ones.
    gets: Turns,
    histories: HistoryTurns,
    watches: Arc<Watches>,
    reaper: Arc<Reaper>,
    summaries: route::Summaries,
}

impl Gateway {
    /// Creates a gateway, which connects to the cluster at its first request.
    pub fn new(settings: Settings) -> Arc<Self> {
        let budget = MemoryBudget::new(settings.memory_bytes);
        Arc::new(Self {
            users: Users::new(&settings),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            waiters: Arc::new(Semaphore::new(WAITERS_MAX)),
            waiters_reads: Turns::new(WAITERS_READS_MAX),
            scans: Turns::within(settings.memory_bytes),
            gets: Turns::within(settings.memory_bytes),
            histories: HistoryTurns::within(settings.memory_bytes),
            watches: Watches::new(
                settings.memory_bytes / 2,
                settings.wait_bytes,
                settings.is_cut_off.clone(),
            ),
            reaper: Reaper::new(settings.memory_bytes / 8),
            summaries: route::Summaries::default(),
            budget,
            settings,
        })
    }

    /// Responds to a request of `user`, who is `None` only without TLS.
    pub async fn serve(
        self: Arc<Self>,
        user: Option<String>,
        mut request: Request<Body>,
    ) -> http::Response<Body> {
        let is_head = request.method() == Method::HEAD;
        if is_head {
            *request.method_mut() = Method::GET;
        }
        let result = match (request.method(), request.uri().path().trim_prefix('/')) {
            (&Method::GET, html::BROWSER_URL) => {
                Ok(Box::pin(browser::page(&self, user, request.into_parts().0)).await)
            }
            (&Method::GET, browser::STYLE_URL) => Ok(html::style()),
            _ => self.clone().execute(user, request).await,
        };
        let mut response = result.unwrap_or_else(|problem| problem.into_response(&self.budget));
        if is_head
            && let Some(length) = std::mem::take(response.body_mut()).size_hint().exact()
            && response.status() != StatusCode::NOT_MODIFIED
        {
            response.headers_mut().insert(CONTENT_LENGTH, length.into());
        }
        protected(response)
    }

    /// Counts a request against [`REQUESTS_MAX`].
    fn admit(&self) -> Result<OwnedSemaphorePermit> {
        self.requests.clone().try_acquire_owned().map_err(|_| {
            Code::Unavailable.because(format!(
                "the node is serving {REQUESTS_MAX} requests: try again"
            ))
        })
    }

    async fn execute(
        self: Arc<Self>,
        user: Option<String>,
        request: Request<Body>,
    ) -> Result<Response> {
        let (head, body) = request.into_parts();
        guards::check(&self.settings, user.is_none(), &head)?;
        let (body, permit) = body::read(&head, body, &self.budget, self.admit()?).await?;
        let (_connected, caller) = tokio::sync::watch::channel(());
        let slot = Slot::new(
            permit,
            caller,
            wait_memory::caller_bytes(&head, user.is_some()),
        );
        // A commit that ended with its caller's connection would leave its locks behind.
        let task = tokio::spawn(async move {
            let client = head.extensions.get().copied();
            HTTP_CLIENT
                .scope(client, route::serve(&self, slot, user, head, body))
                .await
        });
        task.await
            .unwrap_or_else(|_| Err(Code::Unknown.because("the request was interrupted")))
    }

    /// Returns the number of open watches and waiting requests.
    pub fn watchers(&self) -> usize {
        self.watches.count() + WAITERS_MAX - self.waiters.available_permits()
    }

    /// Returns how many bytes bodies, responses, waiting requests and watches use.
    pub fn memory_used(&self) -> usize {
        self.budget.used() + self.watches.memory_used()
    }
}

/// Returns the response to a connection whose user may not use the API.
pub fn denied(detail: &str) -> http::Response<Body> {
    refusal(Code::Denied, detail)
}

/// Returns the response to a connection that the node cannot serve.
pub fn unavailable(detail: &str) -> http::Response<Body> {
    refusal(Code::Unavailable, detail)
}

fn refusal(code: Code, detail: &str) -> Response {
    protected(code.because(detail).into_response(&MemoryBudget::new(0)))
}

/// Keeps browsers from running or storing a response. A page has its own policy.
fn protected(mut response: Response) -> Response {
    for (name, value) in [
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, "sandbox"),
    ] {
        (response.headers_mut().entry(name)).or_insert(HeaderValue::from_static(value));
    }
    response
}
