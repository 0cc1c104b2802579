//! `strata txn history`: lists the versions of a key, or the commits that have changed a prefix, and
//! prints the command that undoes them.

use std::time::Duration;

use serde_json::{Value, json};
use strata_client::Timestamp;
use strata_client::txn::past::{date, undo_command};
use strata_client::txn::{Commit, Commits, Time};
use strata_keys::text::abbreviated;

use super::key_or_prefix;
use crate::args::{Global, HistoryArgs};
use crate::commands::kv::space::Space;
use crate::exit::Outcome;
use crate::{connect, output, text};

pub async fn run(global: &Global, space: Space<'_>, args: &HistoryArgs) -> Outcome {
    let range = key_or_prefix(global, args.key.as_deref(), &args.prefix, space.hex)?;
    let is_key = args.key.is_some() && args.prefix.prefix.is_none();
    let connection = space.connect(global).await?;
    let at = match args.at {
        Some(moment) => connect::time_of(global, moment).await?,
        None => Time::Ago(Duration::ZERO),
    };
    let (client, keys, limit) = (connection.txn(), &range.start, args.limit.into());
    let page = match is_key {
        true => client.versions(keys, at, limit).await,
        false => client.commits(keys, at, limit).await,
    };
    let report = Report {
        page: connection.explain(page).await?,
        space,
        keys,
        is_key,
        flags: connect::repeated_flags(global),
    };
    output::print(global.format, &report.json(), || report.text())?;
    if report.page.items.is_empty() {
        connection.hint(range).await;
    }
    Ok(())
}

struct Report<'a> {
    page: Commits,
    space: Space<'a>,
    /// The key or the prefix whose history is shown.
    keys: &'a [u8],
    is_key: bool,
    /// The connection flags, such as `--endpoints`, with which a printed undo command reaches the
    /// same cluster as this command.
    flags: String,
}

impl Report<'_> {
    /// Returns the command that restores the state before a commit, if that state is still readable.
    fn undo(&self, commit: Timestamp) -> Option<String> {
        let to = self.page.before(commit)?.version();
        Some(undo_command(self.space.keyspace_name(), self.keys, to) + &self.flags)
    }

    fn json(&self) -> Value {
        let (page, hex) = (&self.page, self.space.hex);
        let entry = |ts: Timestamp, deletions: u64| {
            let (date, undo) = (date(ts.physical), self.undo(ts));
            json!({ "ts": ts.version(), "date": date, "deletions": deletions, "undo": undo })
        };
        let items = page.items.iter().map(|commit| {
            let mut item = entry(commit.ts, commit.deletions);
            item["puts"] = commit.puts.into();
            item["key"] = text::to_json(&commit.key, hex);
            item["value"] = json!(commit.value.as_ref().map(|value| text::to_json(value, hex)));
            item
        });
        json!({
            "items": Vec::from_iter(items),
            "most_deletions": page.most_deletions.map(|(ts, count)| entry(ts, count)),
            "begins": { "date": date(page.begins.physical), "cause": page.cause.name() },
            "next": page.next.map(|next| next.version()),
        })
    }

    fn text(&self) -> String {
        let page = &self.page;
        let rows = Vec::from_iter(page.items.iter().map(|commit| self.row(commit)));
        let detail = if self.is_key { "value" } else { "first key" };
        let mut lines = vec![match rows.is_empty() {
            true => "no changes".into(),
            false => output::table(&["date", "timestamp", "puts", "deletions", detail], &rows),
        }];
        let (begins, cause) = (date(page.begins.physical), page.cause.text());
        lines.push(format!("history begins at {begins}: {cause}"));
        if let Some(next) = page.next {
            lines.push(format!("for older entries, use --at {}", next.version()));
        }
        if self.keys.is_empty() && self.space.keyspace_name().is_none() && !rows.is_empty() {
            lines.push("these commands undo the changes of all keys, also in keyspaces; to spare the others, repeat this with --prefix".into());
        }
        let first = page.items.first().map(|first| first.ts);
        if let Some((ts, count @ 2..)) = page.most_deletions.filter(|(ts, _)| Some(*ts) != first)
            && let Some(undo) = self.undo(ts)
        {
            lines.push(format!(
                "the largest deletion, of {count} keys, was at {}; to undo it and all later changes, run:\n  {undo}",
                date(ts.physical)
            ));
        }
        if let Some(undo) = first.and_then(|first| self.undo(first)) {
            // An undo selects only by prefix, so it may reach more keys than this command has listed.
            let reach = match self.is_key {
                true => " of this key, and of longer keys that start with it",
                false => "",
            };
            lines.push(format!(
                "to undo the top entry (choose another with --at TIMESTAMP) and all later changes{reach}, run:\n  {undo}"
            ));
        }
        lines.join("\n")
    }

    fn row(&self, commit: &Commit) -> Vec<String> {
        let detail = match self.is_key {
            true => commit.value.as_deref().unwrap_or_default(),
            false => &commit.key,
        };
        vec![
            date(commit.ts.physical),
            commit.ts.version().to_string(),
            commit.puts.to_string(),
            commit.deletions.to_string(),
            self.shown(detail),
        ]
    }

    /// Returns the beginning of a key or value. The JSON output has all of it.
    fn shown(&self, bytes: &[u8]) -> String {
        match self.space.hex {
            true => abbreviated(hex::encode(bytes).as_bytes()),
            false => abbreviated(bytes),
        }
    }
}
