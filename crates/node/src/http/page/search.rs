//! `GET /find`: the search for a node, a region, a key or a prefix.

use axum::extract::{Query, State as Extracted};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;
use strata_access::find_keyspace;
use strata_control::calls;
use strata_gateway::browser_search_link;
use strata_keys::text::from_hex;
use strata_keys::{Mode, memcomparable};
use strata_proto::pdpb::GetRegionRequest;
use tonic::Request;

use super::region::{invalid_id, look_up};
use super::{Root, Sight, frame, note, response};
use crate::http::{HttpState, Shared};

/// Maximum length of a search term. Keys may be up to 8 KiB.
const WORD_BYTES_MAX: usize = 32 << 10;

/// The query parameters of a search.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::http) struct Search {
    /// The text from the search field at the top of the status page. If it is present, the other
    /// query parameters are ignored.
    q: Option<String>,
    by: String,
    word: String,
    /// The kind of the key to search for: transactional if this is `txn`, and otherwise raw.
    mode: String,
    /// The keyspace of the key to search for, or empty for a key of API v1.
    keyspace: String,
}

/// Serves `GET /find` by redirecting to the matching page.
pub(in crate::http) async fn find(
    Extracted(state): Shared,
    Query(search): Query<Search>,
    sight: Sight,
) -> Response {
    let word = search.q.clone().unwrap_or(search.word);
    if word.len() > WORD_BYTES_MAX {
        return note(
            Root::Here,
            StatusCode::BAD_REQUEST,
            "The key is too long.",
            "The maximum key size is 8 KiB.",
        );
    }
    if search.q.is_some() {
        return find_anything(&state, &word, sight);
    }
    if !sight.has_keys() {
        return refuse_lookup();
    }
    let to = |id: u64| Redirect::to(&format!("regions/{id}")).into_response();
    let key = match search.by.as_str() {
        "region" => {
            return word
                .trim()
                .parse()
                .map_or_else(|_| invalid_id(Root::Here), to);
        }
        "hex" => match from_hex(&word) {
            Some(key) => key,
            None => {
                return note(
                    Root::Here,
                    StatusCode::BAD_REQUEST,
                    "Invalid hexadecimal key.",
                    "Enter two digits for each byte.",
                );
            }
        },
        _ => word.into_bytes(),
    };
    let mode = if search.mode == "txn" {
        Mode::Txn
    } else {
        Mode::Raw
    };
    let key = match (search.keyspace.trim(), mode) {
        ("", Mode::Raw) => key,
        ("", Mode::Txn) => memcomparable::encode(&key),
        (name, _) => match find_keyspace(&state.cluster.access(), name) {
            Some(keyspace) => memcomparable::encode(&mode.key(keyspace.id, &key)),
            None => {
                return note(
                    Root::Here,
                    StatusCode::NOT_FOUND,
                    "Keyspace not found.",
                    "See `strata keyspace list`.",
                );
            }
        },
    };
    if let Some(found) = state.store.local_regions().covering(&key) {
        return to(found.region.id);
    }
    let request = GetRegionRequest {
        region_key: key.into(),
        ..Default::default()
    };
    let lookup = state.pd.look_up(
        None,
        Request::new(request),
        calls::GetRegion,
        state.scheduler_time(),
    );
    match look_up(Root::Here, lookup).await {
        Ok((region, _)) => to(region.id),
        Err(page) => *page,
    }
}

/// Repeated lookups would reveal the bounds of a region, byte by byte.
fn refuse_lookup() -> Response {
    let title = "Only administrators can find a key's region.";
    let advice = "Search for a node or a region, such as `node 1` or `region 2`.";
    note(Root::Here, StatusCode::FORBIDDEN, title, advice)
}

/// Serves a search from the field at the top of the status page. Redirects to a node's or a
/// region's page if `text` names one, and otherwise treats `text` as a key or a prefix.
fn find_anything(state: &HttpState, text: &str, sight: Sight) -> Response {
    let id_after = |word| text.strip_prefix(word)?.trim().parse::<u64>().ok();
    let (known, _) = state.overview.state();
    let at_address = known.nodes.iter().find(|(_, node)| node.address == text);
    if let Some(id) = id_after("node ").or(at_address.map(|(id, _)| *id)) {
        return Redirect::to(&format!("nodes/{id}")).into_response();
    }
    if let Some(id) = id_after("region ") {
        return Redirect::to(&format!("regions/{id}")).into_response();
    }
    let has_browser = state
        .cluster
        .decisions()
        .http_api
        .is_some_and(|switch| switch.enabled);
    // A proxy may block the key browser. An empty search therefore always leads to the form below.
    if has_browser && !text.is_empty() {
        return Redirect::to(&browser_search_link(text)).into_response();
    }
    if !sight.has_keys() {
        return refuse_lookup();
    }
    let title = "Find a key's region";
    let content = html! {
        h1 { (title) }
        @if !has_browser { p { "To see values too, run " code { "strata cluster set http-api on" } "." } }
        form action="find" {
            select name="by" aria-label="Search by" {
                option value="key" { "key" }
                option value="hex" { "key in hex" }
            }
            input name="word" value=(text) aria-label="Key" required;
            select name="mode" aria-label="Kind of key" {
                option value="txn" { "transactional" }
                option value="raw" { "raw" }
            }
            input name="keyspace" placeholder="keyspace, if any" aria-label="Keyspace";
            button { "Find its region" }
        }
    };
    response(StatusCode::OK, frame(Root::Here, title, content))
}
