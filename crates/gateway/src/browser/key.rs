//! The page of one key.

use bytes::Bytes;
use bytesize::ByteSize;
use jiff::SignedDuration;
use maud::{Html, html};

use super::difference::Comparer;
use super::place::{Place, moment, query};
use super::{history, value};
use crate::html::prose;
use crate::problem::{Code, Result};
use crate::route::{Call, kv, lock, read};

const DAY_SECONDS: u64 = 86_400;

/// What a page shows of a value.
struct Shown {
    size: ByteSize,
    text: String,
    /// Whether the text ends with white space, which a reader cannot see.
    is_padded: bool,
    /// The seconds until the key expires, or 0 for never.
    ttl: u64,
}

impl Shown {
    fn of(value: Bytes, ttl: u64) -> Self {
        let text = value::text(&value);
        Shown {
            size: ByteSize(value.len() as u64),
            is_padded: text.ends_with(char::is_whitespace),
            text,
            ttl,
        }
    }
}

async fn read_raw(call: &Call<'_>, place: &Place) -> Result<Shown> {
    if !place.at.is_empty() {
        return Err(Code::Invalid.because("raw keys have no earlier versions"));
    }
    let (value, seconds) = kv::value_with_ttl(call).await?;
    Ok(Shown::of(value, seconds))
}

pub(super) async fn show(call: &Call<'_>, place: &Place) -> Result<Html> {
    let is_raw = place.kind == "raw";
    let (route, found) = match is_raw {
        true => ("kv/", read_raw(call, place).await),
        false => (
            "txn/",
            read::value(call, |value, _, ttl| Ok(Shown::of(value, ttl)))
                .await?
                .0,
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
                @if shown.is_padded { " · ends with a line break or a space" }
                @match shown.ttl {
                    0 => " · never expires",
                    seconds => { " · expires in " (lasting(seconds)) },
                }
            }
            " · " a href={ "find?by=hex&mode=" (if is_raw { "raw" } else { "txn" }) "&" (search) } { "its region" }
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
    let versions = history::of_key(call, place).await;
    Ok(html! {
        (Html::from_already_escaped(facts))
        @if let Some(holder) = holder {
            p { "This is a lock, which " b { bdi { (holder.owner) } } " holds for another " (lasting(holder.time_left.as_secs())) "." }
        }
        h2 { "History" }
        @match versions {
            Ok(versions) => (versions),
            Err(problem) => p.problem { (prose(&problem.detail)) },
        }
    })
}

/// Renders the changes of the key's value between the page's two times.
pub(super) async fn compare(call: &mut Call<'_>, place: &Place) -> Result<Html> {
    let new = read::value(call, |value, _, _| Ok(value)).await?.0.ok();
    // This value stays in memory during the second read.
    let mut reservation = call.gateway.budget.reservation();
    reservation.resize(new.as_ref().map_or(0, Bytes::len))?;
    call.query.set("at", place.since.clone());
    let old = read::value(call, |value, _, _| Ok(value)).await?.0.ok();
    Ok(html! {
        h2 { "Compared with its value " (moment(&place.since).unwrap_or_default()) }
        @match new {
            Some(new) => (Comparer::new().render(old.as_deref(), &new)),
            None => p.state-bad { "The key does not exist." },
        }
    })
}

/// Formats seconds like `2d 23h 45m 29s`.
fn lasting(seconds: u64) -> String {
    let rest = SignedDuration::from_secs((seconds % DAY_SECONDS) as i64);
    match seconds / DAY_SECONDS {
        0 => format!("{rest:#}"),
        days => format!("{days}d {rest:#}"),
    }
}
