//! Read-only web pages for the cluster, a node and a region.
//!
//! The [`overview`](crate::overview) module renders the cluster page once a second, and each
//! request gets a copy of that page. A viewer's cluster page, which has no keys, and all other pages are
//! rendered on request from in-memory state.
//! A region with no local replica is looked up at the scheduler, with a timeout of one second.

mod backups;
mod bounds;
mod cluster;
mod events;
mod findings;
mod keys;
pub(super) mod login;
mod region;
mod scheduling;
mod search;
mod slow;
mod transactions;
mod usage;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use strata_diagnosis::findings::lasting;

use strata_gateway::html::{Root, document, prose, response, when};

use super::Sight;
use super::plot::short;

pub(crate) use cluster::render;
pub(super) use cluster::{cluster, node};
pub(super) use region::region;
pub(super) use search::find;

pub(super) async fn script() -> Response {
    let kind = [(header::CONTENT_TYPE, "text/javascript; charset=utf-8")];
    (kind, include_str!("../page.js")).into_response()
}

/// Renders a status page, which refreshes itself.
fn frame(root: Root, title: &str, content: Html) -> String {
    let search = html! {
        form action="find" role="search" {
            input name="q" type="search" placeholder="key, prefix, region 2, node 1" aria-label="Key, prefix, region or node" required;
            button { "Find" }
        }
    };
    let body = html! {
        p.notice #stale role="alert" { "This node is not responding; the data shown is out of date." }
        p.notice #paused role="status" { "Updates are paused while text is selected." }
        main { (content) }
        script src="page.js" {}
    };
    document(root, title, "page.css", search, body)
}

fn note(root: Root, code: StatusCode, title: &str, text: &str) -> Response {
    let content = html! {
        h1.look { (title) }
        p { (prose(text)) }
    };
    response(code, frame(root, title, content))
}

/// Fills a section for which the scheduler has sent no current data.
fn unknown() -> Html {
    html! { p.quiet { "Not known: there is no current report from the scheduler." } }
}

/// Fills a section that a viewer may not see.
fn hidden() -> Html {
    html! { p.quiet { "This names keys, so only administrators see it." } }
}

fn ms(millis: f64) -> String {
    format!("{} ms", short(millis as f32))
}
