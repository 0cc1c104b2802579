//! The versions of a key, and the commits that have changed a prefix.

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use strata_client::Timestamp;
use strata_client::txn::past::{date, undo_command};
use strata_client::txn::{Time, Version};

use super::page::limit;
use super::time::At;
use super::{Call, JSON};
use crate::Response;
use crate::document::Document;
use crate::json::{Data, Text};
use crate::problem::Result;

/// The memory that is reserved while the Rust client lists a history. It covers one response from a
/// store, the listed commits, and the number of deletions of each commit.
const READ_BYTES: usize = 4 << 20;

/// A commit, and how to return to the state before it.
#[derive(Serialize)]
struct Entry {
    version: Text<Version>,
    date: String,
    before: Option<Text<Version>>,
    undo: Option<String>,
    deletions: u64,
}

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    entry: Entry,
    puts: u64,
    key: Data,
    value: Option<Data>,
}

/// Lists the history of the call's key, or else of its prefix.
pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let (at, limit) = (At::parse(call)?, limit(&call.query)?);
    let keyspace: Option<String> = call.query.get("keyspace", "a name")?;
    let client = call.clients().await?.txn;
    let time = match at {
        Some(at) => Box::pin(at.convert(&client)).await?,
        None => Time::Ago(Duration::ZERO),
    };
    // The limit on concurrent scans does not bound this request's memory, because a long scan of a
    // prefix stops counting against that limit. So reserve the memory from the budget.
    let mut reservation = call.gateway.budget.reservation();
    reservation.resize(READ_BYTES)?;
    let keys = call.query.bytes("prefix").unwrap_or(call.key.clone());
    let read = Box::pin(async {
        match call.key.is_empty() {
            true => client.commits(&keys, time, limit).await,
            false => client.versions(&keys, time, limit).await,
        }
    });
    let page = call.gateway.scans.run(read).await??;

    let newest = page.items.first().map_or(page.begins, |first| first.ts);
    let history = client.history(newest).await?;
    let entry = |ts: Timestamp, deletions| {
        let before = page.before(ts);
        Entry {
            version: Text(history.version(ts)),
            date: date(ts.physical),
            before: before.map(|before| Text(history.version(before))),
            undo: before.map(|before| undo_command(keyspace.as_deref(), &keys, before.version())),
            deletions,
        }
    };
    // Release the memory that was reserved for reading the history, because the JSON response
    // reserves its own. The budget might never have room for both.
    drop(reservation);
    let mut output = Document::new(&call.gateway.budget);
    output.push(r#"{"items":["#)?;
    for (index, commit) in page.items.iter().enumerate() {
        output.push(if index == 0 { "" } else { "," })?;
        output.push_json(&Row {
            entry: entry(commit.ts, commit.deletions),
            puts: commit.puts,
            key: Data(commit.key.clone()),
            value: commit.value.clone().map(Data),
        })?;
    }
    output.push(r#"],"most_deletions":"#)?;
    output.push_json(&page.most_deletions.map(|(ts, count)| entry(ts, count)))?;
    output.push(r#","begins":"#)?;
    output.push_json(&json!({
        "date": date(page.begins.physical),
        "cause": page.cause.name(),
        "text": page.cause.text(),
    }))?;
    output.push(r#","next":"#)?;
    output.push_json(&page.next.map(|next| {
        let mut query = call.query.clone();
        query.set("at", history.version(next).to_string());
        Text(query)
    }))?;
    output.push("}\n")?;
    Ok(output.into_response(JSON))
}
