//! `strata txn watch`: prints changes as JSON lines.

mod on_change;

use std::io::IsTerminal;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use serde_json::{Value, json};
use strata_client::internal::moment::LOCAL_CLOCK;
use strata_client::txn::{Version, WatchEvent, WatchOptions};
use strata_client::{Timestamp, TxnClient, TxnError};

use super::key_or_prefix;
use crate::args::{Format, Global, Moment, WatchArgs};
use crate::commands::kv::space::Space;
use crate::exit::{Failure, Outcome};
use crate::{output, text};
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
    if let Some(Moment::Version(version)) = args.since
        && !client.history(version.timestamp()).await?.contains(version)
    {
        return Err(Failure::error(
            "the version is from another cluster, or from a history that was reverted: start again with --snapshot",
        ));
    }
    let printer = Printer {
        client,
        hex: space.hex,
    };
    let mut lines = output::Lines::default();
    if args.snapshot {
        let snapshot = client.snapshot(now);
        let mut pages = snapshot.pages(range)?;
        while let Some(items) = connection.explain(pages.next_items().await).await? {
            for item in items {
                let fields = vec![("key", item.key), ("value", item.value)];
                lines.push(
                    &printer
                        .line("put", item.committed, fields)
                        .await?
                        .to_string(),
                )?;
            }
            lines.flush()?;
        }
        lines.push(&printer.line("resolved", now, Vec::new()).await?.to_string())?;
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
                lines.flush()?;
                events.try_next().await
            }
        };
        let Some(event) = next.map_err(|error| explain(error, had_grant))? else {
            return lines.flush();
        };
        had_grant = space.keyspace.is_some();
        let expired = matches!(event, WatchEvent::Delete { expired: true, .. });
        let (kind, ts, fields) = match event {
            WatchEvent::Put { ts, key, value } => ("put", ts, vec![("key", key), ("value", value)]),
            WatchEvent::Delete { ts, key, .. } => ("delete", ts, vec![("key", key)]),
            WatchEvent::Erased { ts, start, end } => {
                ("erased", ts, vec![("start", start), ("end", end)])
            }
            WatchEvent::Resolved(ts) if shows_resolved => ("resolved", ts, Vec::new()),
            WatchEvent::Stalled(reason) => {
                note_wait(&reason);
                continue;
            }
            _ => continue,
        };
        let mut line = printer.line(kind, ts, fields).await?;
        if expired {
            line["expired"] = true.into();
        }
        lines.push(&line.to_string())?;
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

struct Printer<'a> {
    client: &'a TxnClient,
    hex: bool,
}

impl Printer<'_> {
    async fn line(
        &self,
        kind: &str,
        ts: Timestamp,
        fields: Vec<(&str, Bytes)>,
    ) -> Result<Value, Failure> {
        let version = self.version(ts).await?.to_string();
        let mut line = json!({ "type": kind, "ts": ts.version(), "version": version });
        for (name, bytes) in fields {
            line[name] = text::to_json(&bytes, self.hex);
        }
        Ok(line)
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
