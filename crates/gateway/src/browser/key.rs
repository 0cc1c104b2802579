//! The page of one key.

use bytes::Bytes;
use bytesize::ByteSize;
use maud::{Html, html};

use super::place::{Place, query};
use super::{history, value};
use crate::html::prose;
use crate::problem::{Code, Result};
use crate::route::{Call, kv, lock, read};

/// What a page shows of a value.
struct Shown {
    size: ByteSize,
    text: String,
    /// The seconds until a raw key expires, or 0 for never.
    ttl: Option<u64>,
}

impl Shown {
    fn of(value: Bytes) -> Self {
        Shown {
            size: ByteSize(value.len() as u64),
            text: value::text(&value),
            ttl: None,
        }
    }
}

async fn read_raw(call: &Call<'_>, place: &Place) -> Result<Shown> {
    if !place.at.is_empty() {
        return Err(Code::Invalid.because("raw keys have no earlier versions"));
    }
    let (value, seconds) = kv::value_with_ttl(call).await?;
    let mut shown = Shown::of(value);
    shown.ttl = Some(seconds);
    Ok(shown)
}

pub(super) async fn show(call: &Call<'_>, place: &Place, host: &str) -> Result<Html> {
    let is_raw = place.kind == "raw";
    let (route, found) = match is_raw {
        true => ("kv/", read_raw(call, place).await),
        false => (
            "txn/",
            read::value(call, |value, _| Ok(Shown::of(value))).await?.0,
        ),
    };
    let found = match found {
        Err(problem) if problem.code == Code::NotFound => Err(call.explain(route, problem).await),
        found => Ok(found?),
    };
    let search = query(&[
        ("word", &hex::encode(&call.key)),
        ("keyspace", &place.keyspace),
    ]);
    let facts = html! {
        p {
            @if is_raw { "Raw key" } @else { "Transactional key" }
            @if let Ok(shown) = &found {
                " · " (shown.size)
                @match shown.ttl {
                    Some(0) => " · never expires",
                    Some(seconds) => { " · expires in " (seconds) " s" },
                    None => {},
                }
            }
            " · " a href={ "/find?by=hex&mode=" (if is_raw { "raw" } else { "txn" }) "&" (search) } { "its region" }
        }
        @match found {
            Ok(shown) => pre.value { (shown.text) },
            Err(problem) => p.problem { (prose(&problem.detail)) },
        }
    };
    if is_raw {
        return Ok(facts);
    }
    // The rendered value stays in memory during the further reads.
    let (facts, mut reservation) = (facts.into_string(), call.gateway.budget.reservation());
    reservation.resize(facts.len())?;
    // This read fails if the key is not an application's lock. The page then shows no holder.
    let holder = match place.at.is_empty() {
        true => lock::find_holder(call).await.ok().flatten(),
        false => None,
    };
    let versions = history::of_key(call, place, host).await;
    Ok(html! {
        (Html::from_already_escaped(facts))
        @if let Some(holder) = holder {
            p { "This is a lock, which " b { bdi { (holder.owner) } } " holds for another " (holder.time_left.as_secs()) " s." }
        }
        h2 { "History" }
        @match versions {
            Ok(versions) => (versions),
            Err(problem) => p.problem { (prose(&problem.detail)) },
        }
    })
}
