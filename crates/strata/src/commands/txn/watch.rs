//! `strata txn watch`: prints changes as JSON lines.

use futures::TryStreamExt;
use serde_json::json;
use strata_client::TxnError;
use strata_client::txn::{WatchEvent, WatchOptions};
use strata_proto::PERMISSION_DENIED;

use crate::args::{Global, WatchArgs};
use crate::commands::kv::space::Space;
use crate::exit::Outcome;
use crate::{output, text};

pub async fn run(global: &Global, space: Space<'_>, args: &WatchArgs) -> Outcome {
    let prefix = text::key(global, args.prefix.as_deref().unwrap_or(""), space.hex)?;
    let connection = space.connect(global).await?;
    let now = connection.txn().timestamp().await?;
    let mut options = WatchOptions::default();
    options.since = args.since.map(|time| time.resolve(now));
    options.until = args.until.map(|time| time.resolve(now));
    options.interval = args.interval;
    options.buffer_bytes = args.buffer_size as usize;
    let mut events = connection.txn().watch(&prefix, options).await?;
    let mut had_grant = false;
    // Deleting a keyspace first removes its grants.
    let explain = |error: TxnError, had_grant| match error {
        TxnError::Refused(reason) if had_grant && reason.starts_with(PERMISSION_DENIED) => {
            TxnError::Refused(format!(
                "{reason}: the grant was revoked, or the keyspace was deleted"
            ))
        }
        other => other,
    };
    while let Some(event) = events
        .try_next()
        .await
        .map_err(|error| explain(error, had_grant))?
    {
        had_grant = space.keyspace.is_some();
        let (kind, ts, fields) = match event {
            WatchEvent::Put { ts, key, value } => ("put", ts, vec![("key", key), ("value", value)]),
            WatchEvent::Delete { ts, key } => ("delete", ts, vec![("key", key)]),
            WatchEvent::Erased { ts, start, end } => {
                ("erased", ts, vec![("start", start), ("end", end)])
            }
            WatchEvent::Resolved(ts) => ("resolved", ts, Vec::new()),
            WatchEvent::Stalled(reason) => {
                output::note(&format!("waiting: {reason}; see `strata why`"));
                continue;
            }
            _ => continue,
        };
        let mut line = json!({ "type": kind, "ts": ts.version() });
        for (name, bytes) in fields {
            line[name] = text::to_json(&bytes, space.hex);
        }
        output::write_out(format!("{line}\n").as_bytes())?;
    }
    Ok(())
}
