//! The key browser: read-only web pages for folders, keys and their history.
//!
//! It is a client of the HTTP API. A page learns everything from `GET` requests that carry its
//! viewer's name and host (`viewer`), so the API's switch, host check, grants and limits apply.
//!
//! Invariants
//! * The pages lie under `/api`. A proxy that publishes the status page blocks that path, and would
//!   otherwise publish the data too.
//! * A page shows nothing of the node's own state, which only administrators may see.
//! * A page has no script, and makes a limited number of reads.

mod folder;
mod history;
mod key;
mod place;
#[cfg(test)]
mod tests;
mod value;
mod viewer;

use std::sync::Arc;

use axum::extract::Query;
use axum::http::{Method, StatusCode};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use maud::{Html, html};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::page::{document, prose, response, style};
use crate::rpc::data_api::{ApiRequest, ApiResponse, DataApi};
use place::Place;
pub(super) use place::link;
use viewer::{Problem, Viewer};

pub(super) const PATH: &str = "/api/browse";
/// The URL path of the key browser's style sheet. The status page serves the same sheet, but only
/// to administrators, whereas any user may use the key browser.
const STYLE_PATH: &str = "/api/browse.css";
/// Maximum number of pages that are being rendered or sent. The API's memory budget covers their
/// reads, but not their HTML.
const PAGES_MAX: usize = 8;

/// Adds the key browser to an HTTP API.
pub(crate) struct Browser {
    api: Arc<dyn DataApi>,
    pages: Arc<Semaphore>,
}

impl Browser {
    pub(crate) fn new(api: Arc<dyn DataApi>) -> Self {
        let pages = Arc::new(Semaphore::new(PAGES_MAX));
        Self { api, pages }
    }
}

impl DataApi for Browser {
    fn serve(&self, user: Option<String>, request: ApiRequest) -> BoxFuture<'static, ApiResponse> {
        match (request.method(), request.uri().path()) {
            (&Method::GET, PATH) => {
                let viewer = Viewer::new(self.api.clone(), user, request);
                page(viewer, self.pages.clone()).boxed()
            }
            (&Method::GET, STYLE_PATH) => style().boxed(),
            _ => self.api.serve(user, request),
        }
    }

    fn watchers(&self) -> usize {
        self.api.watchers()
    }

    fn memory_used(&self) -> usize {
        self.api.memory_used()
    }
}

/// The HTML of a key browser page, with a permit that counts it against the limit on concurrent
/// pages, [`PAGES_MAX`]. The permit is released once the HTML has been sent.
struct Counted {
    html: String,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        self.html.as_bytes()
    }
}

async fn page(viewer: Viewer, pages: Arc<Semaphore>) -> ApiResponse {
    let permit = pages.try_acquire_owned().ok();
    let parsed = Query::<Place>::try_from_uri(&viewer.head.uri);
    let content = match &parsed {
        Err(error) => Err(Problem::new(StatusCode::BAD_REQUEST, error)),
        Ok(_) if viewer.is_sent_by_another_site() => Err(Problem::new(
            StatusCode::FORBIDDEN,
            "another site has sent this request: press Show to continue",
        )),
        Ok(_) if permit.is_none() => Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "the node is serving too many of these pages: try again",
        )),
        Ok(place) => content(&viewer, place).await,
    };
    let (status, content) = match content {
        Ok(content) => (StatusCode::OK, content),
        Err(problem) => (
            problem.status,
            html! { p.problem role="alert" { (prose(&problem.detail)) } },
        ),
    };
    let place = parsed.unwrap_or_default();
    let body = html! { main.browser { (place.form()) (place.heading()) (content) } };
    let page = Counted {
        html: document("Keys", STYLE_PATH, html! {}, body),
        _permit: permit,
    };
    response(status, Bytes::from_owner(page))
}

async fn content(viewer: &Viewer, place: &Place) -> Result<Html, Problem> {
    if !place.key.0.is_empty() {
        key::show(viewer, place).await
    } else if place.history {
        history::of_prefix(viewer, place).await
    } else {
        folder::list(viewer, place).await
    }
}
