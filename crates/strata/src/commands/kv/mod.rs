//! `strata kv`: raw operations, and the code that `strata txn` shares with them.

pub mod export;
pub mod import;
pub mod range;
pub mod rows;
pub mod space;

use crate::args::{Api, Format, Global, KvArgs, KvCommand};
use crate::exit::{Context, Failure, Outcome};
use crate::{output, text};
use bytes::Bytes;
use serde_json::json;
use space::Space;
use std::io::{IsTerminal, Read};
use std::path::Path;
use strata_client::clerk::Clerk;

/// Runs one operation.
pub async fn run(global: &Global, args: KvArgs) -> Outcome {
    let hex = args.hex;
    let space = Space {
        is_txn: false,
        at: None,
        api: Api::V1,
        keyspace: args.keyspace.as_deref(),
        hex,
    };
    match args.command {
        KvCommand::Get { keys, raw, file } => {
            if let Some(range) = keys.prefix.range(global, keys.key.as_deref(), hex)? {
                return range::list(global, space, range, &keys.listing).await;
            }
            let key = text::key(global, &keys.key.unwrap_or_default(), hex)?;
            let is_exact = raw || file.is_some();
            let file = file.filter(|path| path.as_os_str() != "-");
            if is_exact && file.is_none() {
                check_raw_format(global)?;
            }
            let connection = space.connect(global).await?;
            let printed = match connection.raw.get(&key).await? {
                Some(value) if is_exact => write_exact(global, &value, file.as_deref()),
                None if is_exact => Err(absent(&key, hex)),
                value => print_value(global, &key, value, hex, "--raw or --file"),
            };
            connection.hint_if_absent(&key, printed).await
        }
        KvCommand::Ttl { key } => ttl(global, space, &text::key(global, &key, hex)?).await,
        KvCommand::Put(put) => {
            let key = text::key(global, &put.key, hex)?;
            let value = read_value(global, put.value.as_deref(), put.file.as_deref(), hex)?;
            clerk(global, space)
                .await?
                .put_with_ttl(&key, value, put.ttl)
                .await?;
            done(global)
        }
        KvCommand::Append { key, value, file } => {
            let key = text::key(global, &key, hex)?;
            let value = read_value(global, value.as_deref(), file.as_deref(), hex)?;
            clerk(global, space).await?.append(&key, value).await?;
            done(global)
        }
        KvCommand::Add { key, amount, ttl } => {
            let key = text::key(global, &key, hex)?;
            let sum = clerk(global, space).await?.add(&key, amount, ttl).await?;
            output::print(global.format, &json!({ "sum": sum }), || sum.to_string())
        }
        KvCommand::Delete(args) => {
            if let Some(range) = args.prefix.range(global, args.key.as_deref(), hex)? {
                return range::delete(global, space, range, &args.prefix, args.yes).await;
            }
            let key = text::key(global, &args.key.unwrap_or_default(), hex)?;
            let connection = space.connect(global).await?;
            Clerk::new(connection.raw.clone()).delete(&key).await?;
            done(global)?;
            connection.hint_for_key(&key).await;
            Ok(())
        }
        KvCommand::Scan(args) => range::scan(global, space, &args).await,
        KvCommand::List(args) => range::list_prefix(global, space, &args).await,
        KvCommand::DeleteRange(args) => range::delete_range(global, space, &args).await,
        KvCommand::Cas {
            key,
            old,
            absent: _,
            new,
            delete: _,
            ttl,
        } => {
            let key = text::key(global, &key, hex)?;
            let old = old
                .map(|word| text::value(global, &word, hex))
                .transpose()?;
            let new = new
                .map(|word| text::value(global, &word, hex))
                .transpose()?;
            cas(global, space, &key, old, new, ttl).await
        }
        KvCommand::Import(args) => import::run(global, space, &args).await,
        KvCommand::Export(args) => export::run(global, space, &args).await,
    }
}

/// Creates a `Clerk`, a client that executes each single-key write exactly once, even if the write
/// is retried.
async fn clerk(global: &Global, space: Space<'_>) -> Result<Clerk, Failure> {
    Ok(Clerk::new(space.connect(global).await?.raw))
}

async fn ttl(global: &Global, space: Space<'_>, key: &[u8]) -> Outcome {
    let connection = space.connect(global).await?;
    let ttl = connection.raw.ttl(key).await?;
    print_ttl(global, &connection, key, ttl).await
}

/// Prints the seconds that a key has left, where 0 means no expiry, and `None` that it does not exist.
pub async fn print_ttl(
    global: &Global,
    connection: &space::Connection<'_>,
    key: &[u8],
    ttl: Option<u64>,
) -> Outcome {
    let space = connection.space;
    let json = json!({ "key": text::to_json(key, space.hex), "found": ttl.is_some(), "ttl": ttl });
    match ttl {
        Some(0) => output::print(global.format, &json, || "no expiry".into()),
        Some(seconds) => output::print(global.format, &json, || seconds.to_string()),
        None => {
            let outcome = answer_no(global, &json, absent(key, space.hex));
            connection.hint_if_absent(key, outcome).await
        }
    }
}

/// Ends a command with a negative result. With `--format json`, prints `json` instead of `failure`'s line.
pub fn answer_no(global: &Global, json: &serde_json::Value, failure: Failure) -> Outcome {
    if global.format == Format::Text {
        return Err(failure);
    }
    output::print(global.format, json, String::new)?;
    Err(Failure::Silent(1))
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
    match value {
        Some(value) if global.format == Format::Json => output::print(
            global.format,
            &value_json(key, Some(&value), hex),
            String::new,
        ),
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
        None => answer_no(global, &value_json(key, None, hex), absent(key, hex)),
    }
}

/// Writes the exact bytes of the value to a file or to stdout.
fn write_exact(global: &Global, value: &[u8], file: Option<&Path>) -> Outcome {
    let Some(path) = file else {
        return output::write_out(value);
    };
    export::write_whole(path, value)?;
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

/// Formats a row of a scan.
pub fn pair_line(global: &Global, key: &Bytes, value: Option<&Bytes>, hex: bool) -> String {
    if global.format == Format::Text {
        return pair_text(key, value, hex);
    }
    let mut row = json!({ "key": text::to_json(key, hex) });
    if let Some(value) = value {
        row["value"] = text::to_json(value, hex);
    }
    row.to_string()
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
    space: Space<'_>,
    key: &[u8],
    old: Option<Bytes>,
    new: Option<Bytes>,
    ttl: u64,
) -> Outcome {
    let hex = space.hex;
    let swapped = clerk(global, space)
        .await?
        .compare_and_set(key, old, new, ttl)
        .await?;
    let previous = swapped.previous.as_ref();
    let line = json!({
        "succeeded": swapped.succeeded,
        "previous": previous.map(|value| text::to_json(value, hex)),
    });
    if swapped.succeeded {
        return output::print(global.format, &line, || "ok".into());
    }
    let reason = match previous {
        Some(value) => format!(
            "not written: the current value is {}",
            text::show(value, hex)
        ),
        None => "not written: the key does not exist".into(),
    };
    answer_no(global, &line, Failure::No(reason))
}

/// Reports a successful write.
pub fn done(global: &Global) -> Outcome {
    output::print(global.format, &json!({ "ok": true }), || "ok".into())
}

/// Reads the value from the command line, from stdin (`-`) or from a file. Bytes from stdin and
/// files are not decoded.
pub fn read_value(
    global: &Global,
    word: Option<&str>,
    file: Option<&Path>,
    hex: bool,
) -> Result<Bytes, Failure> {
    if let Some(path) = file {
        let value = std::fs::read(path).context(format!("cannot read {}", path.display()))?;
        return Ok(value.into());
    }
    match word {
        Some("-") => {
            let mut value = Vec::new();
            std::io::stdin()
                .read_to_end(&mut value)
                .context("cannot read stdin")?;
            Ok(value.into())
        }
        word => text::value(global, word.unwrap_or_default(), hex),
    }
}
