//! `strata undo --commit` and `--only-deleted`, which leave the application's other writes alone.

use bytes::Bytes;
use serde_json::{Value, json};
use strata_backup::printed_version;
use strata_client::internal::revert::{Revert, Reverted, bring_back, revert};
use strata_client::{Scan, Timestamp};

use crate::args::{Api, Global, UndoArgs};
use crate::commands::backup::undo::{keys, must_ask};
use crate::commands::kv::space::{Connection, Space};
use crate::exit::{Failure, Outcome};
use crate::{confirm, connect, output, text};

/// Maximum number of keys of each kind that are named in text, and in JSON.
const LISTED_MAX: usize = 50;
const LISTED_JSON_MAX: usize = 1000;

/// The number of keys of one kind, and the first of them.
#[derive(Default)]
struct Listed {
    count: u64,
    first: Vec<Bytes>,
}

impl Listed {
    fn of(keys: Vec<Bytes>) -> Self {
        let mut listed = Listed::default();
        keys.into_iter().for_each(|key| listed.push(key));
        listed
    }

    fn push(&mut self, key: Bytes) {
        self.count += 1;
        if self.first.len() < LISTED_JSON_MAX {
            self.first.push(key);
        }
    }

    fn lines(&self, words: &str, hex: bool) -> Vec<String> {
        let named = self.first.iter().take(LISTED_MAX);
        let mut lines =
            Vec::from_iter(named.map(|key| format!("{words} \"{}\"", text::show(key, hex))));
        if let more @ 1.. = self.count - lines.len() as u64 {
            lines.push(format!("{words} {more} more"));
        }
        lines
    }

    fn json(&self, hex: bool) -> Value {
        let keys = self.first.iter().map(|key| text::to_json(key, hex));
        json!({ "count": self.count, "keys": Vec::from_iter(keys) })
    }
}

/// What a run has done, or would do.
#[derive(Default)]
struct Done {
    restored: Listed,
    overwritten: Listed,
    superseded: Listed,
    locks: Listed,
    commit: Option<(Timestamp, u64)>,
}

impl Done {
    fn lines(&self, args: &UndoArgs) -> Vec<String> {
        let hex = args.scope.hex;
        [
            self.restored.lines(
                if args.only_deleted {
                    "bring back"
                } else {
                    "revert"
                },
                hex,
            ),
            self.overwritten.lines("discard the later change of", hex),
            self.superseded
                .lines("leave, because it has changed since:", hex),
            self.locks.lines("leave the lock", hex),
        ]
        .concat()
    }
}

pub async fn run(global: &Global, args: &UndoArgs) -> Outcome {
    let (asks, hex, mut selection) = (must_ask(args)?, args.scope.hex, keys(global, args)?);
    selection.is_only_api_v1 = selection.keyspace.is_none();
    let space = Space {
        is_txn: true,
        api: Api::V1,
        keyspace: selection.keyspace.as_deref(),
        hex,
        at: None,
    };
    let range = match selection.is_single_key {
        true => Scan::range(&selection.prefix, strata_keys::successor(&selection.prefix)),
        false => Scan::prefix(&selection.prefix),
    };
    let connection = space.connect(global).await?;
    let (client, moment) = (
        connection.txn(),
        args.commit.or(args.to).expect("one is required"),
    );
    let time = connect::time_of(global, moment).await?;
    // Whatever the application does after this moment stays, because the user has not seen it.
    let now = client.timestamp().await?;
    let period = (time.resolve(now), now);
    let mut done = Done::default();
    if asks || args.dry_run {
        done = change(&connection, args, &range, period, true).await?;
    }
    if !selection.prefix.is_empty() {
        output::note(
            "note: this covers only the selected keys, so it can restore part of a transaction",
        );
    }
    if asks && done.restored.count > 0 {
        output::note(&done.lines(args).join("\n"));
        confirm::require(
            false,
            &format!("restore {}", output::count(done.restored.count, "key")),
        )?;
    }
    if !args.dry_run && (!asks || done.restored.count > 0) {
        if args.only_deleted {
            // An age such as `-10m` would mean a later time in the next run.
            let version = printed_version(client, period.0.version()).await;
            output::note(&format!("to repeat or resume this, use --to {version}"));
        }
        done = change(&connection, args, &range, period, false).await?;
    }
    let mut back = None;
    if let Some((commit, transaction)) = done.commit {
        let version = printed_version(client, commit.version()).await;
        let command = selection.revert_command(&connect::repeated_flags(global), version);
        back = Some(format!("{command} --transaction {transaction}"));
    }
    let json = json!({
        "dry_run": args.dry_run,
        "restored": done.restored.json(hex),
        "overwritten": done.overwritten.json(hex),
        "changed_since": done.superseded.json(hex),
        "locks": done.locks.json(hex),
        "undo": back,
    });
    output::print(global.format, &json, || {
        let mut lines = done.lines(args);
        let (count, place) = (
            output::count(done.restored.count, "key"),
            space
                .keyspace
                .map_or("API v1".into(), |name| format!("keyspace {name}")),
        );
        lines.push(match args.dry_run {
            true => format!("dry run: {count} of {place} would be restored"),
            false => format!("{count} of {place} restored"),
        });
        if done.superseded.count > 0 && !args.overwrite {
            let left = output::count(done.superseded.count, "key");
            lines.push(format!("{left} changed since the commit: see `strata txn show`, or add --overwrite to revert all"));
        }
        lines.extend(
            back.iter()
                .map(|command| format!("to take this back, run `{command}`")),
        );
        lines.join("\n")
    })
}

async fn change(
    connection: &Connection<'_>,
    args: &UndoArgs,
    range: &Scan,
    (time, now): (Timestamp, Timestamp),
    is_dry_run: bool,
) -> Result<Done, Failure> {
    let (client, mut done) = (connection.txn(), Done::default());
    let result = async {
        if args.only_deleted {
            return bring_back(client, range, (time, now), is_dry_run, |key| {
                done.restored.push(key)
            })
            .await;
        }
        let options = Revert {
            commit: time,
            transaction: args.transaction,
            overwrites_until: if args.overwrite { now } else { time },
            is_dry_run,
        };
        let Reverted {
            keys,
            overwritten,
            superseded,
            locks,
            commit,
        } = revert(client, range, options).await?;
        let [restored, overwritten, superseded, locks] =
            [keys, overwritten, superseded, locks].map(Listed::of);
        done = Done {
            restored,
            overwritten,
            superseded,
            locks,
            commit,
        };
        Ok(())
    };
    let result = result.await;
    client.flush().await;
    if result.is_err() && !is_dry_run && done.restored.count > 0 {
        output::note(&done.lines(args).join("\n"));
    }
    connection.explain(result).await.map(|()| done)
}
