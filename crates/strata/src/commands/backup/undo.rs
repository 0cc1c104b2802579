//! `strata undo`: returns transactional keys to an earlier time.

use std::sync::{Arc, OnceLock};

use strata_access::DEFAULT_KEYSPACE;
use strata_backup::repository::date;
use strata_backup::{Overwritten, Selection, UndoOptions};

use super::report::{self, StageBar};
use super::{block_on, connect, on_thread, printed_version, random_id, selection};
use crate::args::{Api, Global, Moment, ScopeArgs, UndoArgs};
use crate::connect::{check_history, repeated_flags, transactions};
use crate::exit::{Failure, Outcome};
use crate::signals::{Hangup, Stop};
use crate::{confirm, output};

pub fn run(global: &Global, args: UndoArgs, to: Moment) -> Outcome {
    let bar = Arc::new(StageBar::default());
    let begun = OnceLock::new();
    let work = async {
        let mut stop = Stop::new(Hangup::Stops)?;
        tokio::select! {
            outcome = Box::pin(undo(global, args, to, &bar, &begun)) => outcome,
            () = stop.wait() => Err(Failure::error(match begun.get() {
                // An age such as `-10m` would mean a later time in the next run, so name the version.
                Some(to) => format!("interrupted: the keys may be half undone; to finish, repeat the command with --to {to}"),
                None => "interrupted: this run has changed nothing".to_owned(),
            })),
        }
    };
    block_on(None, &bar, work)
}

/// Sets `begun` to the version to which the keys return, before it changes the first of them.
async fn undo(
    global: &Global,
    args: UndoArgs,
    to: Moment,
    bar: &Arc<StageBar>,
    begun: &OnceLock<String>,
) -> Outcome {
    let asks = must_ask(&args)?;
    let selection = keys(global, &args)?;
    let options = UndoOptions {
        run_id: random_id()?,
        selection: selection.clone(),
        to,
        allow_erased: args.allow_erased,
        progress: bar.clone(),
    };
    let is_wanted = async |planned: &Overwritten| {
        if !asks || is_needless(planned) {
            return !asks && !args.dry_run;
        }
        bar.clear();
        output::note(&report::key_lines(planned).join("\n"));
        let action = format!(
            "return {} to {} ({})",
            output::count(changed(planned), "key"),
            date(planned.part.timestamp),
            kinds(planned)
        );
        on_thread(move || confirm::ask(&action))
            .await
            .unwrap_or(false)
    };
    let client = connect(global).await?;
    let txn = transactions(client.scheduler(), Api::V1);
    let confirm = async |planned: &Overwritten| {
        let to = strata_backup::printed_version(&txn, planned.part.timestamp);
        is_wanted(planned).await && begun.set(to.await).is_ok()
    };
    check_history(&txn, to).await?;
    let done = strata_backup::undo(&client, options, confirm).await?;
    bar.clear();
    if done.is_dry_run && asks && !is_needless(&done) {
        return Err(Failure::No("nothing was changed".into()));
    }
    let before = printed_version(&txn, done.undo_timestamp).await;
    let first = printed_version(&txn, done.first_timestamp).await;
    output::print(global.format, &report::overwritten_json(&done), || {
        let mut lines = if asks {
            Vec::new()
        } else {
            report::key_lines(&done)
        };
        let (keys, timestamp) = (output::count(changed(&done), "key"), done.part.timestamp);
        let time = format!(
            "{} (timestamp {timestamp}): {}",
            date(timestamp),
            kinds(&done)
        );
        lines.push(if args.dry_run {
            format!("dry run: {keys} would return to {time}")
        } else {
            format!("{keys} returned to {time}")
        });
        lines.extend(report::locks_line(&done));
        lines.extend(
            done.is_partial
                .then(|| "the erased ranges are unchanged".to_owned()),
        );
        // An undo leaves raw keys alone. On a terminal, say so only if it has changed nothing,
        // because that may be the reason. Scripts always get the line, as in earlier releases.
        if changed(&done) == 0 || !confirm::is_interactive() {
            lines.push("raw keys have no history, and are unchanged".into());
        }
        let is_half_undone = !done.is_dry_run && done.first_timestamp != done.undo_timestamp;
        if let Some(first) = first.filter(|_| is_half_undone) {
            // Scripts take the command that reverses an undo from the first backticks, or from the
            // last line. This note must therefore have no backticks, and come before that command.
            lines.push(format!(
                "taking this run back leaves the keys half undone; --to {first} instead returns to the state before the first run, and discards all writes since"
            ));
        }
        lines.extend(before.map(|before| {
            let command = selection.undo_command(&repeated_flags(global), before);
            format!("to take this back, run `{command}`")
        }));
        lines.join("\n")
    })
}

/// Returns whether the user must confirm the changes.
pub fn must_ask(args: &UndoArgs) -> Result<bool, Failure> {
    let asks = !args.yes && !args.dry_run;
    if asks && !confirm::is_interactive() {
        return Err(Failure::CommandLine(
            "add --yes to change the keys, or --dry-run to list them".into(),
        ));
    }
    Ok(asks)
}

/// Returns the keys that the flags select.
pub fn keys(global: &Global, args: &UndoArgs) -> Result<Selection, Failure> {
    let default = (args.api == Some(Api::V2)).then(|| DEFAULT_KEYSPACE.to_owned());
    let scope = ScopeArgs {
        keyspace: args.scope.keyspace.clone().or(default),
        prefix: args.key.clone().or(args.scope.prefix.clone()),
        hex: args.scope.hex,
    };
    Ok(Selection {
        is_single_key: args.key.is_some(),
        is_only_api_v1: args.api == Some(Api::V1),
        ..selection(global, scope)?
    })
}

fn is_needless(planned: &Overwritten) -> bool {
    changed(planned) == 0 && planned.first_timestamp.is_none()
}

fn changed(done: &Overwritten) -> u64 {
    report::sum(done, |found| found.total())
}

fn kinds(done: &Overwritten) -> String {
    let count = |count, noun| output::count(report::sum(done, count), noun);
    [
        count(|found| found.deleted, "deletion"),
        count(|found| found.changed, "change"),
        count(|found| found.added, "addition"),
    ]
    .join(", ")
}
