//! `strata txn show`: lists the keys of one commit, with their values before it, after it, and now.

use bytes::Bytes;
use serde_json::json;
use strata_client::internal::revert::changed_keys;
use strata_client::txn::{PastRead, Time};
use strata_client::{Scan, Timestamp};

use super::history::shown;
use crate::args::{Global, ShowArgs};
use crate::commands::kv::space::Space;
use crate::exit::{Failure, Outcome};
use crate::{connect, output, text};

/// Maximum size of the listed values at one time.
const VALUE_BYTES_MAX: usize = 256 << 20;

pub async fn run(global: &Global, space: Space<'_>, args: &ShowArgs) -> Outcome {
    let hex = space.hex;
    let range = Scan::prefix(text::key(
        global,
        args.prefix.as_deref().unwrap_or_default(),
        hex,
    )?);
    let connection = space.connect(global).await?;
    let (client, time) = (
        connection.txn(),
        connect::time_of(global, args.commit).await?,
    );
    let now = client.timestamp().await?;
    let commit = time.resolve(now);
    let before = Timestamp::from_version(commit.version().saturating_sub(1));
    let past = PastRead::begin(client, &range, Time::At(before.version())).await?;
    let changed = connection
        .explain(changed_keys(client, &range, commit, now).await)
        .await?;
    if changed.is_empty() {
        return Err(Failure::No(
            "no selected key was committed at that version: see `strata txn history`".into(),
        ));
    }
    let listed = &changed[..changed.len().min(args.limit as usize)];
    let keys = Vec::from_iter(listed.iter().map(|one| one.key.clone()));
    let mut values = vec![Vec::new(); keys.len()];
    for time in [before, commit, now] {
        let items = client.snapshot(time).items(&keys, VALUE_BYTES_MAX).await;
        for (row, item) in values.iter_mut().zip(connection.explain(items).await?) {
            row.push(item.map(|item| item.value));
        }
    }
    past.confirm().await?;
    let rows = || listed.iter().zip(&values);
    let items = rows().map(|(one, row)| {
        let value = |index: usize| row[index].as_ref().map(|value| text::to_json(value, hex));
        json!({
            "key": text::to_json(&one.key, hex),
            "before": value(0),
            "after": value(1),
            "now": value(2),
            "changed_since": one.latest > commit,
            "transaction": one.transaction.to_string(),
        })
    });
    let json = json!({ "keys": changed.len(), "items": Vec::from_iter(items) });
    output::print(global.format, &json, || {
        let cell = |value: &Option<Bytes>| {
            value
                .as_ref()
                .map_or("(none)".into(), |value| shown(value, hex))
        };
        let cells = rows().map(|(one, row)| {
            let now = if one.latest > commit {
                cell(&row[2])
            } else {
                "(unchanged)".into()
            };
            vec![
                one.transaction.to_string(),
                shown(&one.key, hex),
                cell(&row[0]),
                cell(&row[1]),
                now,
            ]
        });
        let table = output::table(
            &["transaction", "key", "before", "after", "now"],
            &Vec::from_iter(cells),
        );
        match changed.len() - listed.len() {
            0 => table,
            more => format!(
                "{table}\n{} more: raise --limit",
                output::count(more as u64, "key")
            ),
        }
    })
}
