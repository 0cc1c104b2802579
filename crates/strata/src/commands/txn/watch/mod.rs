//! `strata txn watch`: prints changes as JSON lines.

mod on_change;

use std::io::IsTerminal;

use futures::{FutureExt, TryStreamExt};
use serde::Serialize;
use strata_client::internal::moment::LOCAL_CLOCK;
use strata_client::txn::{Version, WatchEvent, WatchOptions};
use strata_client::{Timestamp, TxnClient, TxnError};

use super::key_or_prefix;
use crate::args::{Format, Global, Moment, WatchArgs};
use crate::commands::kv::space::Space;
use crate::exit::{Failure, Outcome};
use crate::output;
use crate::text::Json;
use on_change::{OnChange, note_wait};

pub async fn run(global: &Global, space: Space<'_>, args: &WatchArgs) -> Outcome {
    let (key, command) = key_and_command(args)?;
    let range = key_or_prefix(global, key, &args.prefix, space.hex)?;
    let connection = space.connect(global).await?;
    let client = connection.txn();
    let now = client.timestamp().await?;
    let mut options = WatchOptions::default();
    options.since = match args.since {
        // Unconverted, a time is never too late, so the watch omits no change.
        Some(moment) => Some(moment.literal().resolve(now)),
        None => args.snapshot.then_some(now),
    };
    if let Some(moment) = args.until {
        options.until = Some(moment.convert(client, LOCAL_CLOCK).await?.resolve(now));
    }
    options.interval = args.interval;
    options.buffer_bytes = args.buffer_size as usize;
    let mut events = client
        .watch_range(&range.start, &range.end, options)
        .await?;
    if !command.is_empty() {
        let on_change = OnChange {
            client,
            range,
            hex: space.hex,
            command: command.iter().map(Into::into).collect(),
        };
        return on_change.follow(events).await;
    }
    // The watch itself detects a fork after this check.
    for moment in [args.since, args.until] {
        if let Some(Moment::Version(version)) = moment
            && !client.history(version.timestamp()).await?.contains(version)
        {
            return Err(Failure::error(
                "the version is from another cluster, or from a history that was reverted: start again with --snapshot",
            ));
        }
    }
    let mut printer = Printer {
        client,
        hex: space.hex,
        lines: output::Lines::default(),
        latest: Default::default(),
    };
    if args.snapshot {
        let snapshot = client.snapshot(now);
        let mut pages = snapshot.pages(range)?;
        while let Some(items) = connection.explain(pages.next_items().await).await? {
            for item in items {
                let (ts, key, value) = (item.committed, item.key, item.value);
                printer.print(&WatchEvent::Put { ts, key, value }).await?;
            }
            printer.lines.flush()?;
        }
        printer.print(&WatchEvent::Resolved(now)).await?;
    }
    // Only a script resumes from `resolved` lines. On a terminal, they would push the changes away.
    let shows_resolved = global.format == Format::Json || !std::io::stdout().is_terminal();
    let mut had_grant = false;
    // Deleting a keyspace first removes its grants.
    let explain = |error: TxnError, had_grant| match (error.refusal(), error) {
        (Some(strata_client::Refusal::Denied), TxnError::Refused(reason)) if had_grant => {
            TxnError::Refused(format!(
                "{reason}: the grant was revoked, or the keyspace was deleted"
            ))
        }
        (_, other) => other,
    };
    loop {
        let next = match events.try_next().now_or_never() {
            Some(next) => next,
            None => {
                printer.lines.flush()?;
                events.try_next().await
            }
        };
        let Some(event) = next.map_err(|error| explain(error, had_grant))? else {
            return printer.lines.flush();
        };
        had_grant = space.keyspace.is_some();
        if shows_resolved || !matches!(event, WatchEvent::Resolved(_)) {
            printer.print(&event).await?;
        }
    }
}

/// Returns the key to watch, and the command to run on changes. The words after `--` are normally
/// that command. But if no key or prefix precedes them, a single word is the key, which is how a
/// key can begin with a hyphen.
fn key_and_command(args: &WatchArgs) -> Result<(Option<&str>, &[String]), Failure> {
    let invalid = |text: &str| Err(Failure::CommandLine(text.into()));
    let has_keys = args.key.is_some() || matches!(args.prefix.prefix, Some(Some(_)));
    match &args.command[..] {
        [key] if !has_keys => {
            if key.starts_with("./") {
                output::note("watching this key; to run it, name a key or a prefix before `--`");
            }
            Ok((Some(key), &[]))
        }
        [_, ..] if !has_keys => invalid("a command needs a key or a prefix before `--`"),
        [_, ..] if args.snapshot || args.since.or(args.until).is_some() => {
            invalid("a command gets the current pairs: omit --snapshot, --since and --until")
        }
        command => Ok((args.key.as_deref(), command)),
    }
}

/// An event, as it is printed.
#[derive(Default, Serialize)]
struct Line<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<Json<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    expired: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Json<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<Json<'a>>,
    ts: u64,
    r#type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Json<'a>>,
    version: &'a str,
}

struct Printer<'a> {
    client: &'a TxnClient,
    hex: bool,
    lines: output::Lines,
    /// The timestamp of the last line, and the text of its version.
    latest: (Option<Timestamp>, String),
}

impl Printer<'_> {
    async fn print(&mut self, event: &WatchEvent) -> Outcome {
        let (mut line, json) = (Line::default(), |bytes| Some(Json::new(bytes, self.hex)));
        let (kind, ts) = match event {
            WatchEvent::Put { ts, key, value } => {
                (line.key, line.value) = (json(key), json(value));
                ("put", ts)
            }
            WatchEvent::Delete { ts, key, expired } => {
                (line.key, line.expired) = (json(key), *expired);
                ("delete", ts)
            }
            WatchEvent::Erased { ts, start, end } => {
                (line.start, line.end) = (json(start), json(end));
                ("erased", ts)
            }
            WatchEvent::Resolved(ts) => ("resolved", ts),
            WatchEvent::Stalled(reason) => {
                note_wait(reason);
                return Ok(());
            }
            _ => return Ok(()),
        };
        (line.r#type, line.ts) = (kind, ts.version());
        // The events of a commit are adjacent.
        if self.latest.0 != Some(*ts) {
            self.latest = (Some(*ts), self.version(*ts).await?.to_string());
        }
        line.version = &self.latest.1;
        self.lines
            .push(&serde_json::to_string(&line).expect("an event is valid JSON"))
    }

    /// Waits out outages, as the watch does. Each call retries for `--timeout`.
    async fn version(&self, ts: Timestamp) -> Result<Version, TxnError> {
        loop {
            match self.client.history(ts).await {
                Err(TxnError::Unavailable(reason)) => note_wait(&reason),
                result => return Ok(result?.version(ts)),
            }
        }
    }
}
