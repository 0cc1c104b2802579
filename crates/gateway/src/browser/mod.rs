//! The key browser: read-only web pages for folders, keys and their history.
//!
//! A page renders what the API's routes read for its viewer, so the same switch, host check, grants and
//! memory budget apply.
//!
//! Invariants
//! * The pages lie under `/api`. A proxy that publishes the status page blocks that path, and would
//!   otherwise publish the data too.
//! * A page shows nothing of the node's own state, which only administrators may see.
//! * A page has no script, makes a limited number of reads, and ends within [`PAGE_TIME`].

mod folder;
mod history;
mod key;
mod place;
mod value;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use maud::{Html, html};
use strata_client::environment::HTTP_CLIENT;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::html::{document, prose, response};
use crate::problem::{Code, Result};
use crate::route::Call;
use crate::slot::Slot;
use crate::{Gateway, Response, guards};
use place::Place;
pub use place::link;

/// The URL path of the key browser's style sheet. The status page serves the same sheet, but only
/// to administrators, whereas any user may use the key browser.
pub(crate) const STYLE_PATH: &str = "/api/browse.css";
/// How long a page may take, with all its reads.
const PAGE_TIME: Duration = Duration::from_secs(30);
/// The memory that a page reserves for the parts that it has rendered, while it reads the others.
const PARTS_BYTES: usize = 512 << 10;

pub(crate) async fn page(gateway: &Arc<Gateway>, user: Option<String>, head: Parts) -> Response {
    let parsed = axum::extract::Query::<Place>::try_from_uri(&head.uri);
    let content = match &parsed {
        Ok(place) => content(gateway, user, &head, place).await,
        Err(error) => Err(Code::Invalid.because(error.to_string())),
    };
    let place = parsed.unwrap_or_default();
    let whole = |content| {
        let body = html! { main.browser { (place.form()) (place.heading()) (content) } };
        document("Keys", STYLE_PATH, html! {}, body)
    };
    let mut buffer = gateway.budget.buffer();
    match content.and_then(|content| buffer.push(whole(content).as_bytes())) {
        Ok(()) => response(StatusCode::OK, buffer.freeze()),
        Err(problem) => response(
            problem.status(),
            whole(html! { p.problem role="alert" { (prose(&problem.detail)) } }),
        ),
    }
}

async fn content(
    gateway: &Arc<Gateway>,
    user: Option<String>,
    head: &Parts,
    place: &Place,
) -> Result<Html> {
    guards::check_page(&gateway.settings, user.is_none(), head)?;
    let (_connected, caller) = watch::channel(());
    let call = Call {
        gateway,
        slot: Slot::new(gateway.admit()?, caller),
        user,
        key: place.key.0.clone().into(),
        query: place.api_query(),
        headers: HeaderMap::new(),
        body: Bytes::new(),
    };
    let mut parts = gateway.budget.reservation();
    parts.resize(PARTS_BYTES)?;
    let host = guards::authority(head)
        .map(|host| host.to_string())
        .unwrap_or_default();
    let read = async {
        let content = if !call.key.is_empty() {
            key::show(&call, place, &host).await
        } else if place.history {
            history::of_prefix(&call, place, &host).await
        } else {
            folder::list(&call, place).await
        };
        match content {
            Err(problem) => Err(call.explain("browse", problem).await),
            content => content,
        }
    };
    let read = HTTP_CLIENT.scope(head.extensions.get().copied(), read);
    timeout(PAGE_TIME, read).await.map_err(|_| {
        Code::Unavailable.because(format!(
            "the page was not read within {PAGE_TIME:?}: try again, or run `strata why`"
        ))
    })?
}
