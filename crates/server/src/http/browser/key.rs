//! The page of one key.

use maud::{Html, html};
use serde::Deserialize;
use strata_diagnosis::findings::size;

use super::place::{Place, query};
use super::viewer::{Problem, Viewer};
use super::{history, value};
use crate::http::page::prose;

#[derive(Deserialize)]
struct Holder {
    owner: String,
    ttl: u64,
}

pub(super) async fn show(viewer: &Viewer, place: &Place) -> Result<Html, Problem> {
    let key = ("key", place.key.0.as_slice());
    let is_raw = place.kind == "raw";
    let (route, parameters) = match is_raw {
        true => ("kv/", &[key, ("with_ttl", b"true")][..]),
        false => ("txn/", &[key][..]),
    };
    // Read the key's value without a limit on its size. The key browser does not copy the HTTP
    // API's response, so the value stays within that API's memory budget.
    let found = match viewer.get(route, place, parameters, usize::MAX).await {
        Err(problem) if problem.code != "not-found" => return Err(problem),
        found => found,
    };
    let search = query(&[("word", &hex::encode(key.1)), ("keyspace", &place.keyspace)]);
    let facts = html! {
        p {
            @if is_raw { "Raw key" } @else { "Transactional key" }
            @if let Ok(response) = &found {
                " · " (size(response.body().len() as u64))
                @match response.headers().get("strata-ttl").and_then(|ttl| ttl.to_str().ok()) {
                    Some("0") => " · never expires",
                    Some(seconds) => { " · expires in " (seconds) " s" },
                    None => {},
                }
            }
            " · " a href={ "/find?by=hex&mode=" (if is_raw { "raw" } else { "txn" }) "&" (search) } { "its region" }
        }
        @match found {
            Ok(response) => pre.value { (value::text(response.body())) },
            Err(problem) => p.problem { (prose(&problem.detail)) },
        }
    };
    if is_raw {
        return Ok(facts);
    }
    // Ask the HTTP API who holds this key as an application's lock. The request fails if the key is
    // no such lock, or if the page is for an earlier time. The page then shows no holder.
    let holder = viewer.json::<Holder>("lock/", place, &[key]).await;
    let versions = history::of_key(viewer, place).await;
    Ok(html! {
        (facts)
        @if let Ok(holder) = holder {
            p { "This is a lock, which " b { bdi { (holder.owner) } } " holds for another " (holder.ttl) " s." }
        }
        h2 { "History" }
        @match versions {
            Ok(versions) => (versions),
            Err(problem) => p.problem { (prose(&problem.detail)) },
        }
    })
}
