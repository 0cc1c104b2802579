//! `/login`: the form in which a browser trades a token for a cookie.

use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::header::{ORIGIN, SET_COOKIE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use strata_proto::stratapb::Role;
use strata_server::config::Switch;
use strata_server::token;

use super::{Root, document, prose, response};
use crate::http::{HttpState, Shared};

/// Maximum size of a submitted form, which anyone may send.
pub(in crate::http) const FORM_BYTES_MAX: usize = 1024;

/// Serves `GET /login`.
pub(in crate::http) async fn form(State(state): Shared) -> Response {
    page(&state, StatusCode::OK, "")
}

/// Serves `POST /login`. The query is the page that the browser wanted. A form without a token logs out.
pub(in crate::http) async fn submit(
    State(state): Shared,
    RawQuery(wanted): RawQuery,
    headers: HeaderMap,
    form: Bytes,
) -> Response {
    // Another site could otherwise log its visitor in as someone else, or out.
    let is_own = match headers.get("sec-fetch-site") {
        Some(site) => site == "same-origin",
        None => !headers.contains_key(ORIGIN),
    };
    if !is_own {
        let problem = "another site has sent this request";
        return page(&state, StatusCode::FORBIDDEN, problem);
    }
    if !takes_tokens(&state) {
        return page(&state, StatusCode::FORBIDDEN, "");
    }
    let Some(secret) = form.strip_prefix(b"token=") else {
        return ([(SET_COOKIE, token::log_out())], Redirect::to("login")).into_response();
    };
    // A form sends pasted spaces as `+`.
    let secret = Vec::from_iter(secret.iter().copied().filter(|byte| *byte != b'+'));
    match token::log_in(&state.cluster.access(), &secret) {
        Ok((cookie, role)) => {
            let next = match wanted.as_deref().and_then(|page| page.strip_prefix('/')) {
                None | Some("") if role == Role::Client => "api/browse",
                page => page.unwrap_or_default(),
            };
            // Whatever follows `./` stays on this host.
            ([(SET_COOKIE, cookie)], Redirect::to(&format!("./{next}"))).into_response()
        }
        Err(problem) => page(&state, StatusCode::FORBIDDEN, problem),
    }
}

/// Returns whether a token can open this node's pages, and has certainly arrived over TLS.
fn takes_tokens(state: &HttpState) -> bool {
    let security = &state.config.security;
    state.cluster.access().enabled
        && !security.ca_path.is_empty()
        && security.transition == Switch::Off
}

fn page(state: &HttpState, code: StatusCode, problem: &str) -> Response {
    let content = html! {
        h1 { "Log in" }
        @if !problem.is_empty() { p.state-bad role="alert" { (prose(problem)) } }
        @if takes_tokens(state) {
            p { (prose("Paste a token. An administrator gets one with `strata token create USER`.")) }
            form method="post" {
                input name="token" type="password" aria-label="Token" required autofocus;
                button { "Log in" }
                button form="out" { "Log out" }
            }
            form #out method="post" {}
        } @else {
            p { (prose("Logins need a node that accepts only TLS, and access control, which `strata auth enable` turns on.")) }
        }
    };
    let body = html! { main { (content) } };
    response(
        code,
        document(Root::Here, "Log in", "page.css", html! {}, body),
    )
}
