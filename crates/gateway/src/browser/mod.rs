//! The key browser: read-only web pages for folders, keys and their history.
//!
//! A page renders what the API's routes read for its viewer, so the same switch, host check, grants and
//! memory budget apply.
//!
//! Invariants
//! * The pages lie under `/api`, so a proxy that blocks that path publishes no data.
//! * A page shows nothing of the node's own state, which only viewers and administrators may see.
//! * A page has no script, makes a limited number of reads, and ends within [`PAGE_TIME`].

mod difference;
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
use strata_client::internal::HTTP_CLIENT;
use tokio::time::timeout;

use crate::html::{Root, document, prose, response};
use crate::problem::{Code, Problem, Result};
use crate::route::Call;
use crate::slot::Slot;
use crate::{Gateway, Response, guards};
use place::Place;
pub use place::{link, search_link};

/// The URL of the key browser's style sheet. The status page has the same sheet, but a proxy may
/// publish only `/api`.
pub(crate) const STYLE_URL: &str = "api/browse.css";
/// How long a page may take, with all its reads.
const PAGE_TIME: Duration = Duration::from_secs(30);

pub(crate) async fn page(gateway: &Arc<Gateway>, user: Option<String>, head: Parts) -> Response {
    let mut parsed = axum::extract::Query::<Place>::try_from_uri(&head.uri);
    if let Ok(place) = &mut parsed
        && place.keyspace.is_empty()
        && let Some(name) = user
            .as_deref()
            .and_then(&*gateway.settings.default_keyspace)
    {
        place.keyspace = name;
    }
    let mut keyspaces = Vec::new();
    let login = html! { @if user.is_some() { a href="login" { "Log in or out" } } };
    let content = match (
        guards::check_page(&gateway.settings, user.is_none(), &head),
        &parsed,
    ) {
        (Err(problem), _) => Err(problem),
        (_, Err(error)) => Err(Code::Invalid.because(error.to_string())),
        (Ok(()), Ok(place)) => {
            keyspaces = (gateway.settings.keyspaces)(user.clone().unwrap_or_default());
            content(gateway, user, &head, place).await
        }
    };
    let place = parsed.unwrap_or_default();
    let problem_text =
        |problem: &Problem| html! { p.problem role="alert" { (prose(&problem.detail)) } };
    let (status, content) = match content {
        Ok(content) => (StatusCode::OK, content),
        Err(problem) => (problem.status(), problem_text(&problem)),
    };
    let whole = |body| {
        document(
            Root::Above,
            &place.title(),
            STYLE_URL,
            login.clone(),
            html! { main.browser { (body) } },
        )
    };
    let mut buffer = gateway.budget.buffer();
    let body = html! { (place.form()) (place.keyspaces(&keyspaces)) (place.heading()) (content) };
    match buffer.push(whole(body).as_bytes()) {
        Ok(()) => response(status, buffer.freeze()),
        // Only a message is small enough to be sent without the budget.
        Err(exhausted) => response(exhausted.status(), whole(problem_text(&exhausted))),
    }
}

async fn content(
    gateway: &Arc<Gateway>,
    user: Option<String>,
    head: &Parts,
    place: &Place,
) -> Result<Html> {
    let mut call = Call {
        gateway,
        slot: Slot::new(gateway.admit()?, [None, None], 0),
        user,
        key: place.key.0.clone().into(),
        query: place.api_query(),
        headers: HeaderMap::new(),
        body: Bytes::new(),
    };
    let read = async {
        let content = if !call.key.is_empty() && !place.since.is_empty() {
            key::compare(&mut call, place).await
        } else if !call.key.is_empty() {
            key::show(&call, place).await
        } else if place.history {
            history::of_prefix(&call, place).await
        } else {
            folder::list(&call, place).await
        };
        match content {
            Err(problem) => Err(call.explain("browse", problem).await),
            content => content,
        }
    };
    let read = HTTP_CLIENT.scope(head.extensions.get().copied(), read);
    within(PAGE_TIME, "try again, or run `strata why`", read).await
}

/// Ends a read after `time`, with a problem that gives this advice.
async fn within<T>(
    time: Duration,
    advice: &str,
    read: impl Future<Output = Result<T>>,
) -> Result<T> {
    let late =
        |_| Code::Unavailable.because(format!("this was not read within {time:?}: {advice}"));
    timeout(time, read).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn read_that_never_ends_is_unavailable_at_its_deadline() {
        let began = tokio::time::Instant::now();
        let problem = within::<()>(PAGE_TIME, "wait", std::future::pending())
            .await
            .unwrap_err();
        assert_eq!(
            (problem.code, began.elapsed()),
            (Code::Unavailable, PAGE_TIME)
        );
    }
}
