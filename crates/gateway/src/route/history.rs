//! The versions of a key, and the commits that have changed a prefix.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use strata_client::Timestamp;
use strata_client::internal::past::date;
use strata_client::internal::selection::Selection;
use strata_client::txn::{Time, Version};

use super::page::limit;
use super::time::At;
use super::{Call, JSON};
use crate::Response;
use crate::document::Document;
use crate::json::{Data, Text};
use crate::problem::Result;
use crate::query::Query;
use crate::turns::HISTORY_BYTES;

/// One page of a history, newest first.
#[derive(Serialize)]
pub(crate) struct History {
    pub(crate) items: Vec<Commit>,
    pub(crate) most_deletions: Option<Entry>,
    pub(crate) begins: Beginning,
    /// The query of the next page.
    pub(crate) next: Option<Text<Query>>,
}

/// A commit, and how to return to the state before it.
#[derive(Serialize)]
pub(crate) struct Entry {
    pub(crate) version: Text<Version>,
    pub(crate) date: String,
    /// The version just before this commit, or `None` if that time can no longer be read.
    pub(crate) before: Option<Text<Version>>,
    /// The command that reverts this commit alone.
    pub(crate) revert: Option<Text<Undo>>,
    pub(crate) undo: Option<Text<Undo>>,
    pub(crate) deletions: u64,
}

/// The command that undoes a commit. It repeats the key, which may be long, so it is formatted only
/// when it is written.
pub(crate) struct Undo {
    /// The keys, and the flag that leads to this cluster.
    target: Arc<(Selection, String)>,
    /// The commit to revert alone, or else the version before it.
    version: Version,
    is_alone: bool,
}

impl fmt::Display for Undo {
    fn fmt(&self, output: &mut fmt::Formatter) -> fmt::Result {
        let (selection, connection) = &*self.target;
        output.write_str(&match self.is_alone {
            true => selection.revert_command(connection, self.version),
            false => selection.undo_command(connection, self.version),
        })
    }
}

#[derive(Serialize)]
pub(crate) struct Commit {
    #[serde(flatten)]
    pub(crate) entry: Entry,
    pub(crate) puts: u64,
    /// How many of the deletions are expiries.
    pub(crate) expired: u64,
    /// The first of the listed keys that the commit has changed.
    pub(crate) key: Data,
    pub(crate) value: Option<Data>,
}

/// When the history begins, and why.
#[derive(Serialize)]
pub(crate) struct Beginning {
    pub(crate) date: String,
    cause: &'static str,
    pub(crate) text: &'static str,
}

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let history = read(call, limit(&call.query)?).await?;
    let mut output = Document::new(&call.gateway.budget);
    output.push_line(&history)?;
    Ok(output.into_response(JSON))
}

/// Reads up to `limit` commits of the call's key, or else of its prefix.
///
/// The result no longer counts against the budget, because that might never have room for both it and
/// its rendering. The caller must therefore render it at once.
pub(crate) async fn read(call: &Call<'_>, limit: usize) -> Result<History> {
    let at = At::parse(call)?;
    let keyspace: Option<String> = call.query.get("keyspace", "a name")?;
    let client = call.clients().await?.txn;
    let time = match at {
        Some(at) => Box::pin(at.convert(&client)).await?,
        None => Time::Ago(Duration::ZERO),
    };
    let turns = &call.gateway.histories;
    let _prefix_turn = match call.key.is_empty() {
        true => Some(turns.prefixes.take().await?),
        false => None,
    };
    let _turn = turns.all.take().await?;
    let mut reservation = call.gateway.budget.reservation();
    reservation.resize(HISTORY_BYTES)?;
    let keys = call.query.bytes("prefix").unwrap_or(call.key.clone());
    let read = Box::pin(async {
        match call.key.is_empty() {
            true => client.commits(&keys, time, limit).await,
            false => client.versions(&keys, time, limit).await,
        }
    });
    let page = read.await?;

    let newest = page.items.first().map_or(page.begins, |first| first.ts);
    let history = client.history(newest).await?;
    // The request's host may be a proxy, or the user's own machine. An undo needs the advertised
    // addresses anyway.
    let address = shlex::try_quote(&call.gateway.settings.node.address).unwrap_or_default();
    let selection = Selection::of_history(keyspace, keys, !call.key.is_empty());
    let target = Arc::new((selection, format!(" --endpoints={address}")));
    let entry = |ts: Timestamp, deletions| {
        let before = page.before(ts).map(|before| history.version(before));
        let command = |version, is_alone| {
            Text(Undo {
                target: target.clone(),
                version,
                is_alone,
            })
        };
        Entry {
            version: Text(history.version(ts)),
            date: date(ts.physical),
            before: before.map(Text),
            revert: before.map(|_| command(history.version(ts), true)),
            undo: before.map(|before| command(before, false)),
            deletions,
        }
    };
    let items = page.items.iter().map(|commit| Commit {
        entry: entry(commit.ts, commit.deletions),
        puts: commit.puts,
        expired: commit.expired,
        key: Data(commit.key.clone()),
        value: commit.value.clone().map(Data),
    });
    Ok(History {
        items: items.collect(),
        most_deletions: page.most_deletions.map(|(ts, count)| entry(ts, count)),
        begins: Beginning {
            date: date(page.begins.physical),
            cause: page.cause.name(),
            text: page.cause.text(),
        },
        next: page.next.map(|next| {
            let mut query = call.query.clone();
            query.set("at", history.version(next).to_string());
            Text(query)
        }),
    })
}
