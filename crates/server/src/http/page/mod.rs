//! Read-only web pages for the cluster, a node and a region.
//!
//! The [`overview`](crate::overview) module renders the cluster page once a second, and each
//! request gets a copy of that page. The other pages are rendered on request from in-memory state.
//! A region with no local replica is looked up at the scheduler, with a timeout of one second.

mod backups;
mod bounds;
mod cluster;
mod events;
mod findings;
mod keys;
mod region;
mod scheduling;
mod search;
mod slow;
mod transactions;
mod usage;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Html, html};
use strata_diagnosis::findings::lasting;

use super::browser;
use super::plot::short;

pub(crate) use cluster::render;
pub(super) use cluster::{cluster, node};
pub(super) use region::region;
pub(super) use search::find;

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
    img-src data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Responds with a page that other sites can neither frame nor embed.
pub(super) fn response(code: StatusCode, body: impl Into<Body>) -> Response {
    let headers = [
        ("content-type", "text/html; charset=utf-8"),
        ("content-security-policy", POLICY),
        ("cross-origin-resource-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cache-control", "no-store"),
    ];
    (code, headers, body.into()).into_response()
}

pub(super) async fn style() -> Response {
    let kind = [(header::CONTENT_TYPE, "text/css; charset=utf-8")];
    (kind, include_str!("../page.css")).into_response()
}

pub(super) async fn script() -> Response {
    let kind = [(header::CONTENT_TYPE, "text/javascript; charset=utf-8")];
    (kind, include_str!("../page.js")).into_response()
}

/// Wraps `body` in the layout that the status pages and the key browser share. `tools` ends the
/// header.
pub(super) fn document(title: &str, style_path: &str, tools: Html, body: Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · StrataKV" }
                link rel="icon" href="data:,";
                link rel="stylesheet" href=(style_path);
            }
            body {
                header { a href="/" { "StrataKV" } a href=(browser::PATH) { "Keys" } (tools) }
                (body)
            }
        }
    };
    page.into_string()
}

/// Renders a status page, which refreshes itself.
fn frame(title: &str, content: Html) -> String {
    let search = html! {
        form action="/find" role="search" {
            input name="q" type="search" placeholder="key, prefix, region 2, node 1" aria-label="Key, prefix, region or node" required;
            button { "Find" }
        }
    };
    let body = html! {
        p #stale role="alert" { "This node is not responding; the data shown is out of date." }
        main { (content) }
        script src="/page.js" {}
    };
    document(title, "/page.css", search, body)
}

fn note(code: StatusCode, title: &str, text: &str) -> Response {
    let content = html! {
        h1.look { (title) }
        p { (prose(text)) }
    };
    response(code, frame(title, content))
}

/// Renders a message of the command line, whose backticks enclose commands.
pub(super) fn prose(text: &str) -> Html {
    html! {
        @for (place, part) in text.split('`').enumerate() {
            @if place % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Fills a section for which the scheduler has sent no current data.
fn unknown() -> Html {
    html! { p.quiet { "Not known: there is no current report from the scheduler." } }
}

fn ms(micros: u64) -> String {
    format!("{} ms", short(micros as f32 / 1000.0))
}

/// Renders a time as a short label, with the full date as its tooltip.
pub(super) fn when(at_ms: u64) -> Html {
    // Clamp the time, because it may come from another node and `httpdate` supports only years up
    // to 9999.
    const LAST_MS: u64 = 253_402_300_799_000;
    let at: SystemTime = UNIX_EPOCH + Duration::from_millis(at_ms.min(LAST_MS));
    // The full date has the form `Wed, 23 Dec 2026 20:57:42 GMT`.
    let whole = httpdate::fmt_http_date(at);
    let short = [whole.get(5..11), whole.get(17..25), Some("UTC")].map(Option::unwrap_or_default);
    html! { time title=(whole) { (short.join(" ")) } }
}
