//! `strata txn history`: lists the versions of a key, or the commits that have changed a prefix, and
//! prints the command that undoes them.

use std::time::Duration;

use serde_json::{Value, json};
use strata_client::Timestamp;
use strata_client::internal::past::date;
use strata_client::internal::selection::Selection;
use strata_client::txn::{Commit, Commits, History, Time, Version};
use strata_keys::text::abbreviated;

use super::key_or_prefix;
use crate::args::{Global, HistoryArgs};
use crate::commands::kv::space::Space;
use crate::exit::{Failure, Outcome};
use crate::{connect, output, text};

pub async fn run(global: &Global, space: Space<'_>, args: &HistoryArgs) -> Outcome {
    let range = key_or_prefix(global, args.key.as_deref(), &args.prefix, space.hex)?;
    let is_key = args.key.is_some() && args.prefix.prefix.is_none();
    if is_key && args.min_keys > 1 {
        return Err(Failure::CommandLine(
            "--min-keys selects the commits of a prefix: add --prefix".into(),
        ));
    }
    let connection = space.connect(global).await?;
    let at = match args.at {
        Some(moment) => connect::time_of(global, moment).await?,
        None => Time::Ago(Duration::ZERO),
    };
    let (client, keys, limit) = (connection.txn(), &range.start, args.limit.into());
    let page = match is_key {
        true => client.versions(keys, at, limit).await,
        false => client.large_commits(keys, at, limit, args.min_keys).await,
    };
    let page = connection.explain(page).await?;
    let newest = page.items.first().map_or(page.begins, |first| first.ts);
    let keyspace = space.keyspace_name().map(str::to_owned);
    let report = Report {
        history: client.history(newest).await?,
        page,
        hex: space.hex,
        selection: Selection::of_history(keyspace, keys.clone(), is_key),
        flags: connect::repeated_flags(global),
    };
    output::print(global.format, &report.json(), || report.text())?;
    if report.page.items.is_empty() {
        connection.hint(range).await;
    }
    Ok(())
}

struct Report {
    page: Commits,
    history: History,
    hex: bool,
    /// The key or the prefix whose history is shown.
    selection: Selection,
    /// The connection flags, such as `--endpoints`, with which a printed undo command reaches the
    /// same cluster as this command.
    flags: String,
}

impl Report {
    /// Returns the version just before a commit, if that is still readable.
    fn before(&self, commit: Timestamp) -> Option<Version> {
        Some(self.history.version(self.page.before(commit)?))
    }

    /// Returns the command that restores the state before a commit.
    fn undo(&self, commit: Timestamp) -> Option<String> {
        Some(
            self.selection
                .undo_command(&self.flags, self.before(commit)?),
        )
    }

    /// Returns the command that reverts a commit alone.
    fn revert(&self, commit: Timestamp) -> Option<String> {
        let version = self.before(commit).map(|_| self.history.version(commit))?;
        Some(self.selection.revert_command(&self.flags, version))
    }

    fn json(&self) -> Value {
        let (page, hex) = (&self.page, self.hex);
        let entry = |ts: Timestamp, deletions: u64| {
            json!({
                "ts": ts.version(),
                "version": self.history.version(ts).to_string(),
                "before": self.before(ts).map(|before| before.to_string()),
                "date": date(ts.physical),
                "deletions": deletions,
                "revert": self.revert(ts),
                "undo": self.undo(ts),
            })
        };
        let items = page.items.iter().map(|commit| {
            let mut item = entry(commit.ts, commit.deletions);
            item["puts"] = commit.puts.into();
            item["expired"] = commit.expired.into();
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
        let detail = if self.selection.is_single_key {
            "value"
        } else {
            "first key"
        };
        let mut lines = vec![match rows.is_empty() {
            true if page.next.is_some() => "no such changes on this page".into(),
            true => "no changes".into(),
            false => output::table(&["date", "timestamp", "puts", "deletions", detail], &rows),
        }];
        let (begins, cause) = (date(page.begins.physical), page.cause.text());
        lines.push(format!("history begins at {begins}: {cause}"));
        if let Some(next) = page.next {
            lines.push(format!("for older entries, use --at {}", next.version()));
        }
        let first = page.items.first().map(|first| first.ts);
        if let Some((ts, count @ 2..)) = page.most_deletions.filter(|(ts, _)| Some(*ts) != first)
            && let Some(undo) = self.undo(ts)
        {
            lines.push(format!(
                "the largest deletion, of {count} keys, was at {}; to bring back its keys and those deleted later, run:\n  {undo} --only-deleted",
                date(ts.physical)
            ));
        }
        if let Some((revert, undo)) =
            first.and_then(|first| self.revert(first).zip(self.undo(first)))
        {
            lines.push(format!(
                "to revert only these keys of the top entry (choose another with --at TIMESTAMP), run:\n  {revert}\n\
                 to undo it and all later changes, run:\n  {undo}"
            ));
        }
        lines.join("\n")
    }

    fn row(&self, commit: &Commit) -> Vec<String> {
        let detail = match self.selection.is_single_key {
            true => commit.value.as_deref().unwrap_or_default(),
            false => &commit.key,
        };
        vec![
            date(commit.ts.physical),
            commit.ts.version().to_string(),
            commit.puts.to_string(),
            match commit.expired {
                0 => commit.deletions.to_string(),
                expired => format!("{} ({expired} expired)", commit.deletions),
            },
            shown(detail, self.hex),
        ]
    }
}

/// Returns the beginning of a key or value. The JSON output has all of it.
pub(super) fn shown(bytes: &[u8], hex: bool) -> String {
    match hex {
        true => abbreviated(hex::encode(bytes).as_bytes()),
        false => abbreviated(bytes),
    }
}
