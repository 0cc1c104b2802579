//! `strata kv`: raw operations.

mod export;
mod import;
pub mod rows;

use crate::args::{Format, Global, KvArgs, KvCommand};
use crate::connect::connect_to;
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use bytes::Bytes;
use serde_json::json;
use std::io::{IsTerminal, Read};
use std::path::Path;
use strata_client::Scan;
use strata_client::clerk::Clerk;
use strata_proto::stratapb::Version1Use;

/// Runs one operation.
pub async fn run(global: &Global, args: KvArgs) -> Outcome {
    let (hex, keyspace) = (args.hex, args.keyspace.as_deref());
    match args.command {
        KvCommand::Get { key, raw, file } => {
            let key = text::parse(&key, hex)?;
            match file {
                Some(path) if path.as_os_str() != "-" => {
                    get_bytes(global, keyspace, &key, Some(&path), hex).await
                }
                None if !raw => get(global, keyspace, &key, hex).await,
                _ => get_bytes(global, keyspace, &key, None, hex).await,
            }
        }
        KvCommand::Put {
            key,
            value,
            file,
            ttl,
        } => {
            let key = text::parse(&key, hex)?;
            let value = read_value(value.as_deref(), file.as_deref(), hex)?;
            clerk(global, keyspace)
                .await?
                .put_with_ttl(&key, value, ttl)
                .await?;
            done(global)
        }
        KvCommand::Append { key, value, file } => {
            let key = text::parse(&key, hex)?;
            let value = read_value(value.as_deref(), file.as_deref(), hex)?;
            clerk(global, keyspace).await?.append(&key, value).await?;
            done(global)
        }
        KvCommand::Delete { key } => {
            let key = text::parse(&key, hex)?;
            clerk(global, keyspace).await?.delete(&key).await?;
            done(global)
        }
        KvCommand::Scan {
            start,
            end,
            limit,
            reverse,
            keys_only,
        } => {
            let scan = Scan {
                start: text::parse(start.as_deref().unwrap_or_default(), hex)?,
                end: text::parse(end.as_deref().unwrap_or_default(), hex)?,
                limit,
                reverse,
                keys_only,
            };
            print_scan(global, keyspace, scan, hex).await
        }
        KvCommand::DeleteRange { start, end } => {
            let start = text::parse(&start, hex)?;
            let end = text::parse(&end, hex)?;
            check_range(&start, &end)?;
            delete_range(global, keyspace, &start, &end).await
        }
        KvCommand::Cas {
            key,
            old,
            absent: _,
            new,
        } => {
            let key = text::parse(&key, hex)?;
            let old = old.map(|word| text::parse(&word, hex)).transpose()?;
            let new = text::parse(&new, hex)?;
            cas(global, keyspace, &key, old, new, hex).await
        }
        KvCommand::Import(args) => import::run(global, keyspace, &args, hex).await,
        KvCommand::Export(args) => export::run(global, keyspace, &args, hex).await,
    }
}

/// Creates a `Clerk`, a client that executes each single-key write exactly once, even if the write
/// is retried.
async fn clerk(global: &Global, keyspace: Option<&str>) -> Result<Clerk, Failure> {
    Ok(Clerk::new(connect_to(global, keyspace).await?))
}

async fn delete_range(
    global: &Global,
    keyspace: Option<&str>,
    start: &[u8],
    end: &[u8],
) -> Outcome {
    let client = connect_to(global, keyspace).await?;
    client.delete_range(start, end).await?;
    done(global)?;
    if keyspace.is_some() {
        return Ok(());
    }
    // Warn if the range may also hold transactional keys. Ignore a failed status query, because the
    // deletion has already succeeded.
    let status = client.admin().status().await;
    if status.is_ok_and(|status| status.api_v1() == Version1Use::Transactional) {
        output::note(
            "only raw keys were deleted: for transactional keys, use `strata txn delete-range`",
        );
    }
    Ok(())
}

async fn get(global: &Global, keyspace: Option<&str>, key: &[u8], hex: bool) -> Outcome {
    let value = connect_to(global, keyspace).await?.get(key).await?;
    print_value(global, key, value, hex, "--raw or --file")
}

/// Formats the result of a get as JSON.
pub fn value_json(key: &[u8], value: Option<&Bytes>, hex: bool) -> serde_json::Value {
    let value = value.map(|value| text::to_json(value, hex));
    json!({ "key": text::to_json(key, hex), "found": value.is_some(), "value": value })
}

/// Prints the result of a get. For a binary value, also prints a hint to use `exact_flags`, the
/// flags that make the command print the exact bytes.
pub fn print_value(
    global: &Global,
    key: &[u8],
    value: Option<Bytes>,
    hex: bool,
    exact_flags: &str,
) -> Outcome {
    if global.format == Format::Json {
        let line = value_json(key, value.as_ref(), hex);
        output::print(global.format, &line, String::new)?;
        return if value.is_some() {
            Ok(())
        } else {
            Err(Failure::Silent(1))
        };
    }
    match value {
        Some(value) if hex => output::write_out(format!("{}\n", hex::encode(&value)).as_bytes()),
        Some(value) => {
            let mut line = value.to_vec();
            line.push(b'\n');
            output::write_out(&line)?;
            if !std::io::stdout().is_terminal() && std::str::from_utf8(&value).is_err() {
                output::note(&format!(
                    "the value is binary, and a newline was appended: use {exact_flags} for the exact bytes"
                ));
            }
            Ok(())
        }
        None => Err(absent(key, hex)),
    }
}

/// Writes the exact bytes of the value to a file or to stdout.
async fn get_bytes(
    global: &Global,
    keyspace: Option<&str>,
    key: &[u8],
    file: Option<&Path>,
    hex: bool,
) -> Outcome {
    if file.is_none() {
        check_raw_format(global)?;
    }
    let value = connect_to(global, keyspace).await?.get(key).await?;
    let value = value.ok_or_else(|| absent(key, hex))?;
    let Some(path) = file else {
        return output::write_out(&value);
    };
    export::write_whole(path, &value)?;
    let json = json!({ "bytes": value.len(), "file": path.display().to_string() });
    output::print(global.format, &json, || "ok".into())
}

/// Refuses `--raw` together with JSON output.
pub fn check_raw_format(global: &Global) -> Outcome {
    if global.format == Format::Json {
        return Err(Failure::CommandLine(
            "--raw prints only the value: omit --format json".into(),
        ));
    }
    Ok(())
}

fn absent(key: &[u8], hex: bool) -> Failure {
    Failure::No(format!("key {} not found", text::show(key, hex)))
}

async fn print_scan(global: &Global, keyspace: Option<&str>, scan: Scan, hex: bool) -> Outcome {
    check_range(&scan.start, &scan.end)?;
    let client = connect_to(global, keyspace).await?;
    let keys_only = scan.keys_only;
    let mut printed = Ok(());
    client
        .scan_each(scan, |key, value| {
            if printed.is_ok() {
                printed = print_pair(global, &key, (!keys_only).then_some(&value), hex);
            }
        })
        .await?;
    printed
}

/// Prints a row of a scan.
pub fn print_pair(global: &Global, key: &Bytes, value: Option<&Bytes>, hex: bool) -> Outcome {
    let mut row = json!({ "key": text::to_json(key, hex) });
    if let Some(value) = value {
        row["value"] = text::to_json(value, hex);
    }
    output::print(global.format, &row, || pair_text(key, value, hex))
}

/// Formats a key, followed by a tab and its value if there is one.
pub fn pair_text(key: &Bytes, value: Option<&Bytes>, hex: bool) -> String {
    match value {
        Some(value) => format!("{}\t{}", text::show(key, hex), text::show(value, hex)),
        None => text::show(key, hex),
    }
}

async fn cas(
    global: &Global,
    keyspace: Option<&str>,
    key: &[u8],
    old: Option<Bytes>,
    new: Bytes,
    hex: bool,
) -> Outcome {
    let swapped = clerk(global, keyspace)
        .await?
        .compare_and_swap(key, old, new)
        .await?;
    let previous = swapped.previous.as_ref();
    let line = json!({
        "succeeded": swapped.succeeded,
        "previous": previous.map(|value| text::to_json(value, hex)),
    });
    if swapped.succeeded {
        return output::print(global.format, &line, || "ok".into());
    }
    if global.format == Format::Json {
        output::print(global.format, &line, String::new)?;
        return Err(Failure::Silent(1));
    }
    Err(Failure::No(match previous {
        Some(value) => format!(
            "not written: the current value is {}",
            text::show(value, hex)
        ),
        None => "not written: the key does not exist".into(),
    }))
}

/// Reports a successful write.
pub fn done(global: &Global) -> Outcome {
    output::print(global.format, &json!({ "ok": true }), || "ok".into())
}

/// Rejects a range whose end precedes its start.
pub fn check_range(start: &Bytes, end: &Bytes) -> Outcome {
    if !end.is_empty() && end < start {
        return Err(Failure::error(
            "END precedes START: swap them (START is the lower bound, even with --reverse)",
        ));
    }
    Ok(())
}

/// Reads the value from the command line, from stdin (`-`) or from a file. Bytes from stdin and
/// files are not decoded.
pub fn read_value(word: Option<&str>, file: Option<&Path>, hex: bool) -> Result<Bytes, Failure> {
    if let Some(path) = file {
        let value = std::fs::read(path)
            .map_err(|error| Failure::error(format!("cannot read {}: {error}", path.display())))?;
        return Ok(value.into());
    }
    match word {
        Some("-") => {
            let mut value = Vec::new();
            std::io::stdin()
                .read_to_end(&mut value)
                .map_err(|error| Failure::error(format!("cannot read stdin: {error}")))?;
            Ok(value.into())
        }
        word => text::parse(word.unwrap_or_default(), hex),
    }
}
