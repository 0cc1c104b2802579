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
//! * Watches and waits for keys also run in the simulator. They therefore take their clock and executor
//!   from the client's `Environment`, and each `select!` of theirs is `biased`.

mod body;
mod browser;
mod budget;
mod clients;
mod document;
mod guards;
pub mod html;
mod json;
mod listings;
mod moment;
mod packing;
mod problem;
mod query;
mod route;
mod settings;
mod slot;
mod state;
#[cfg(test)]
mod tests;
mod turns;
mod wait_memory;
mod watch;
mod weak_map;

pub use browser::{link as browser_link, search_link as browser_search_link};
pub use moment::parse_moment;
pub use settings::Settings;
pub use state::Gateway;
pub use strata_client::internal::OwnNode;

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use http::header::{
    CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, WWW_AUTHENTICATE,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Method, Request, StatusCode};
use strata_client::internal::HTTP_CLIENT;

use budget::MemoryBudget;
use document::Response;
use problem::{Code, Result};
use slot::Slot;

impl Gateway {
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

    /// Returns the refusal of a plaintext request that names an unknown host.
    pub fn refuse_unknown_host(&self, head: &http::request::Parts) -> Option<http::Response<Body>> {
        let problem = guards::check_host(&self.settings, true, head).err()?;
        Some(protected(problem.into_response(&self.budget)))
    }

    async fn execute(
        self: Arc<Self>,
        user: Option<String>,
        request: Request<Body>,
    ) -> Result<Response> {
        let (mut head, body) = request.into_parts();
        guards::check(&self.settings, user.is_none(), &head)?;
        let (body, permit) = body::read(&head, body, &self.budget, self.admit()?).await?;
        let (_connected, caller) = tokio::sync::watch::channel(());
        let slot = Slot::new(
            permit,
            [Some(caller), head.extensions.remove()],
            wait_memory::caller_bytes(&head, user.is_some()),
        );
        // A commit that ended with its caller's connection would leave its locks behind.
        let task = self.environment.clone().start(async move {
            let client = head.extensions.get().copied();
            HTTP_CLIENT
                .scope(client, route::serve(&self, slot, user, head, body))
                .await
        });
        task.await
            .unwrap_or_else(|| Err(Code::Unknown.because("the request was interrupted")))
    }
}

/// Returns the response to a connection whose user may not use the API.
pub fn denied(detail: &str) -> http::Response<Body> {
    refusal(Code::Denied, detail)
}

/// Returns the response to a request whose token is not valid.
pub fn invalid_token(detail: &str) -> http::Response<Body> {
    let mut response = refusal(Code::InvalidToken, detail);
    (response.headers_mut()).insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

/// Returns the response to a request that was ended, and may have written.
pub fn interrupted(detail: &str) -> http::Response<Body> {
    refusal(Code::Unknown, detail)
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
