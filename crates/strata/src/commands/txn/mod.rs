//! `strata txn`: runs one operation, or a script from stdin, as a transaction.

mod abort;
mod history;
pub mod revert;
pub mod script;
mod show;
mod watch;

use crate::args::{Api, Global, Prefix, TxnArgs, TxnCommand};
use crate::commands::kv;
use crate::commands::kv::space::Space;
use crate::commands::kv::{export, import, range};
use crate::exit::{Context, Failure, Outcome};
use crate::{output, text};
use bytes::Bytes;
use script::Operation;
use serde_json::json;
use std::io::{IsTerminal, Read};
use std::time::Duration;
use strata_client::txn::{Add, TxnResult};
use strata_client::{Scan, Transaction, TxnError};

/// Maximum size of a script. The limit exists because a transaction is buffered in memory.
const SCRIPT_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of keys that `delete --prefix` deletes, for the same reason.
const DELETED_KEYS_MAX: usize = 100_000;

/// One result of a get, scan or add in a script.
enum Row {
    Get(Bytes, Option<Bytes>),
    Scanned(Bytes, Bytes),
    Sum(Bytes, i64),
}

/// Runs one transaction.
pub async fn run(global: &Global, args: TxnArgs) -> Outcome {
    let TxnArgs {
        hex,
        api,
        keyspace,
        command,
    } = args;
    if keyspace.is_some() && api == Some(Api::V1) {
        return Err(Failure::CommandLine(
            "--keyspace requires API v2: omit --api v1".into(),
        ));
    }
    let space = Space {
        is_txn: true,
        at: match &command {
            Some(
                TxnCommand::Get { at, .. }
                | TxnCommand::Scan { at, .. }
                | TxnCommand::List { at, .. },
            ) => at.time,
            _ => None,
        },
        api: api.unwrap_or(Api::V1),
        keyspace: keyspace.as_deref(),
        hex,
    };
    let parse_key = |word: &str| match text::key(global, word, hex)? {
        key if key.is_empty() => Err(Failure::CommandLine("the key is empty".into())),
        key => Ok(key),
    };
    let is_script = command.is_none();
    let operations = match command {
        None => read_script(hex)?,
        Some(TxnCommand::Put(put)) => {
            let key = parse_key(&put.key)?;
            let value = kv::read_value(global, put.value.as_deref(), put.file.as_deref(), hex)?;
            vec![Operation::Put(key, value, lasting(put.ttl))]
        }
        Some(TxnCommand::Ttl { key }) => return ttl(global, space, parse_key(&key)?).await,
        Some(TxnCommand::Touch { key, ttl }) => {
            vec![Operation::Touch(parse_key(&key)?, Duration::from_secs(ttl))]
        }
        Some(TxnCommand::Add {
            key,
            amount: by,
            min,
            max,
            ttl,
        }) => {
            let ttl = lasting(ttl);
            vec![Operation::Add(parse_key(&key)?, Add { by, min, max, ttl })]
        }
        Some(TxnCommand::Delete(args)) => {
            if let Some(range) = args.prefix.range(global, args.key.as_deref(), hex)? {
                range::confirm(space, &range, &args.prefix, args.yes)?;
                return delete_all(global, space, range).await;
            }
            vec![Operation::Delete(parse_key(&args.key.unwrap_or_default())?)]
        }
        Some(TxnCommand::Get { keys, raw, .. }) => {
            if let Some(range) = keys.prefix.range(global, keys.key.as_deref(), hex)? {
                return range::list(global, space, range, &keys.listing).await;
            }
            return get(
                global,
                space,
                &parse_key(&keys.key.unwrap_or_default())?,
                raw,
            )
            .await;
        }
        Some(TxnCommand::DeleteRange(args)) => {
            return range::delete_range(global, space, &args).await;
        }
        Some(TxnCommand::Scan { args, .. }) => return range::scan(global, space, &args).await,
        Some(TxnCommand::List { args, .. }) => {
            return range::list_prefix(global, space, &args).await;
        }
        Some(TxnCommand::History(args)) => return history::run(global, space, &args).await,
        Some(TxnCommand::Show(args)) => return show::run(global, space, &args).await,
        Some(TxnCommand::Watch(args)) => return watch::run(global, space, &args).await,
        Some(TxnCommand::Abort { transaction }) => {
            let is_everywhere = api.is_none() && keyspace.is_none();
            return abort::run(global, space, is_everywhere, transaction).await;
        }
        Some(TxnCommand::Import(args)) => return import::run(global, space, &args).await,
        Some(TxnCommand::Export(args)) => return export::run(global, space, &args).await,
    };
    let connection = space.connect(global).await?;
    let mut failed = None;
    let rows = connection.commit(async |txn| execute(txn, &operations, &mut failed).await);
    let rows = rows.await;
    if let Some((key, value)) = failed {
        return report_failed_check(global, &key, value.as_ref(), hex);
    }
    let rows = connection.explain(rows).await?;
    if let ([Row::Sum(_, sum)], false) = (&rows[..], is_script) {
        return output::print(global.format, &json!({ "sum": sum }), || sum.to_string());
    }
    for row in rows {
        print_row(global, &row, hex)?;
    }
    kv::done(global)?;
    if let [Operation::Delete(key)] = &operations[..] {
        connection.hint_for_key(key).await;
    }
    Ok(())
}

/// Converts a TTL in seconds, in which 0 means no expiry.
fn lasting(seconds: u64) -> Option<Duration> {
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

async fn ttl(global: &Global, space: Space<'_>, key: Bytes) -> Outcome {
    let connection = space.connect(global).await?;
    let snapshot = connection.snapshot().await?;
    let items = snapshot.items(std::slice::from_ref(&key), usize::MAX).await;
    let item = connection.explain(items).await?.pop().flatten();
    kv::print_ttl(
        global,
        &connection,
        &key,
        item.map(|item| snapshot.ttl(&item)),
    )
    .await
}

/// Returns the range of a command that takes a key or a prefix, and otherwise selects all keys.
fn key_or_prefix(
    global: &Global,
    key: Option<&str>,
    prefix: &Prefix,
    hex: bool,
) -> Result<Scan, Failure> {
    if let Some(range) = prefix.range(global, key, hex)? {
        return Ok(range);
    }
    let Some(word) = key else {
        return Ok(Scan::default());
    };
    let key = text::key(global, word, hex)?;
    if key.is_empty() {
        return Err(Failure::CommandLine("the key is empty".into()));
    }
    if key.ends_with(b"/") {
        output::note("hint: this selects one key; for all keys that start with it, add --prefix");
    }
    Ok(Scan::range(&key[..], [&key[..], b"\0"].concat()))
}

async fn get(global: &Global, space: Space<'_>, key: &[u8], raw: bool) -> Outcome {
    if raw {
        kv::check_raw_format(global)?;
    }
    let connection = space.connect(global).await?;
    let range = Scan::range(key, [key, b"\0"].concat());
    let value = connection.read(&range, async |snapshot| snapshot.get(key).await);
    let printed = match value.await? {
        Some(value) if raw => output::write_out(&value),
        value => kv::print_value(global, key, value, space.hex, "--raw"),
    };
    connection.hint_if_absent(key, printed).await
}

/// Deletes the keys of a range in one transaction.
async fn delete_all(global: &Global, space: Space<'_>, range: Scan) -> Outcome {
    let connection = space.connect(global).await?;
    let scan = Scan {
        limit: Some(DELETED_KEYS_MAX + 1),
        keys_only: true,
        ..range.clone()
    };
    let delete = async |txn: &mut Transaction| {
        let pairs = txn.scan(scan.clone()).await?;
        if pairs.len() > DELETED_KEYS_MAX {
            return Err(TxnError::InvalidArgument(format!(
                "over {DELETED_KEYS_MAX} keys have this prefix, and none was deleted: see \
                 `strata txn delete-range --help`"
            )));
        }
        for (key, _) in &pairs {
            txn.delete(key).await?;
        }
        Ok(pairs.len() as u64)
    };
    let count = connection.explain(connection.commit(delete).await).await?;
    kv::done(global)?;
    // The number of deleted keys goes to stderr, because scripts expect only `ok` on stdout.
    output::note(&format!("{} deleted", output::count(count, "key")));
    connection.hint(range).await;
    Ok(())
}

fn read_script(hex: bool) -> Result<Vec<Operation>, Failure> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return Err(Failure::CommandLine(
            "specify get, put, delete, delete-range or scan, or pipe operations to stdin; see --help".into(),
        ));
    }
    let mut input = Vec::new();
    let read = stdin.take(SCRIPT_BYTES_MAX + 1).read_to_end(&mut input);
    read.context("cannot read stdin")?;
    if input.len() as u64 > SCRIPT_BYTES_MAX {
        return Err(Failure::error(format!(
            "the input exceeds {}: split it into several transactions; nothing was written",
            output::bytes(SCRIPT_BYTES_MAX)
        )));
    }
    script::parse(&input, hex)
        .map_err(|reason| Failure::error(format!("{reason}; nothing was written")))
}

/// Runs a script. A condition that fails sets `failed` to its key and the value that it has found, and
/// returns an error, so that nothing is committed.
async fn execute(
    txn: &mut Transaction,
    operations: &[Operation],
    failed: &mut Option<(Bytes, Option<Bytes>)>,
) -> TxnResult<Vec<Row>> {
    let mut rows = Vec::new();
    let mut fail = |key: &Bytes, found| {
        *failed = Some((key.clone(), found));
        Err(TxnError::InvalidArgument("a condition has failed".into()))
    };
    for operation in operations {
        match operation {
            Operation::Get(key) => rows.push(Row::Get(key.clone(), txn.get(key).await?)),
            Operation::Put(key, value, None) => txn.put(key, value.clone()).await?,
            Operation::Put(key, value, Some(ttl)) => {
                txn.put_with_ttl(key, value.clone(), *ttl).await?
            }
            Operation::Delete(key) => txn.delete(key).await?,
            Operation::Touch(key, ttl) => {
                if !txn.touch(key, *ttl).await? {
                    return fail(key, None);
                }
            }
            Operation::Add(key, add) => match txn.add(key, *add).await {
                Err(TxnError::OutOfBounds { .. }) => return fail(key, txn.get(key).await?),
                sum => rows.push(Row::Sum(key.clone(), sum?)),
            },
            Operation::Check(key, expected) => {
                // Lock the key. After a plain read, another transaction could change it before this
                // one commits, and the check would no longer hold.
                let found = txn.get_for_update(key).await?;
                if found != *expected {
                    return fail(key, found);
                }
            }
            Operation::Scan(scan) => {
                let pairs = txn.scan(scan.clone()).await?.into_iter();
                rows.extend(pairs.map(|(key, value)| Row::Scanned(key, value)));
            }
        }
    }
    Ok(rows)
}

fn report_failed_check(global: &Global, key: &[u8], value: Option<&Bytes>, hex: bool) -> Outcome {
    let json = json!({ "ok": false, "failed": kv::value_json(key, value, hex) });
    let key = text::show(key, hex);
    let reason = match value {
        Some(value) => format!(
            "not written: the value of {key} is {}",
            text::show(value, hex)
        ),
        None => format!("not written: {key} does not exist"),
    };
    kv::answer_no(global, &json, Failure::No(reason))
}

fn print_row(global: &Global, row: &Row, hex: bool) -> Outcome {
    match row {
        Row::Scanned(key, value) => {
            output::write_out((kv::pair_line(global, key, Some(value), hex) + "\n").as_bytes())
        }
        Row::Sum(key, sum) => {
            let json = json!({ "key": text::to_json(key, hex), "sum": sum });
            output::print(global.format, &json, || {
                format!("{}\t{sum}", text::show(key, hex))
            })
        }
        Row::Get(key, value) => {
            let json = kv::value_json(key, value.as_ref(), hex);
            output::print(global.format, &json, || {
                kv::pair_text(key, value.as_ref(), hex)
            })
        }
    }
}
