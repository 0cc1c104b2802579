//! `strata txn`: runs one operation, or a script from stdin, as a transaction.

pub mod script;

use crate::args::{Api, Global, TxnArgs, TxnCommand};
use crate::exit::{Failure, Outcome};
use crate::why::locks::describe_holder;
use crate::{connect, kv, output, text};
use bytes::Bytes;
use script::Operation;
use std::io::{IsTerminal, Read};
use std::time::Duration;
use strata_client::txn::{Snapshot, TxnResult};
use strata_client::{Scan, Transaction, TxnClient, TxnError};

/// Maximum size of a script. The limit exists because a transaction is buffered in memory.
const SCRIPT_BYTES_MAX: u64 = 256 << 20;

/// One result of a get or scan in a script.
enum Row {
    Get(Bytes, Option<Bytes>),
    Scanned(Bytes, Bytes),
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
    let (api, keyspace) = (api.unwrap_or(Api::V1), keyspace.as_deref());
    let parse_key = |word: &str| match text::parse(word, hex)? {
        key if key.is_empty() => Err(Failure::CommandLine("the key is empty".into())),
        key => Ok(key),
    };
    let operations = match command {
        None => read_script(hex)?,
        Some(TxnCommand::Put { key, value, file }) => {
            let key = parse_key(&key)?;
            let value = kv::read_value(value.as_deref(), file.as_deref(), hex)?;
            vec![Operation::Put(key, value)]
        }
        Some(TxnCommand::Delete { key }) => vec![Operation::Delete(parse_key(&key)?)],
        Some(TxnCommand::DeleteRange { start, end }) => {
            let (start, end) = (text::parse(&start, hex)?, text::parse(&end, hex)?);
            kv::check_range(&start, &end)?;
            let connection = Connection::open(global, api, keyspace, hex).await?;
            connection.client.destroy_range(&start, &end).await?;
            return kv::done(global);
        }
        Some(TxnCommand::Get { key, raw }) => {
            let key = parse_key(&key)?;
            if raw {
                kv::check_raw_format(global)?;
            }
            let connection = Connection::open(global, api, keyspace, hex).await?;
            let value = connection.snapshot().await?.get(&key).await;
            return match connection.explain(value).await? {
                Some(value) if raw => output::write_out(&value),
                value => kv::print_value(global, &key, value, hex, "--raw"),
            };
        }
        Some(TxnCommand::Scan {
            start,
            end,
            limit,
            reverse,
            keys_only,
        }) => {
            let scan = Scan {
                start: text::parse(start.as_deref().unwrap_or_default(), hex)?,
                end: text::parse(end.as_deref().unwrap_or_default(), hex)?,
                limit,
                reverse,
                keys_only,
            };
            return print_scan(global, api, keyspace, scan, hex).await;
        }
    };
    let connection = Connection::open(global, api, keyspace, hex).await?;
    let client = &connection.client;
    let rows = client.run(async |txn| execute(txn, &operations).await);
    let rows = rows.await;
    // Wait until the transaction's locks are released. Locks left behind at exit would block other
    // clients until they expire.
    client.flush().await;
    for row in connection.explain(rows).await? {
        print_row(global, &row, hex)?;
    }
    kv::done(global)
}

/// A client that waits at most `--timeout` for a lock.
struct Connection {
    client: TxnClient,
    hex: bool,
}

impl Connection {
    /// Connects to the keyspace if one is named. Otherwise uses the API version `api`.
    async fn open(
        global: &Global,
        api: Api,
        keyspace: Option<&str>,
        hex: bool,
    ) -> Result<Self, Failure> {
        let raw = connect::connect(global).await?;
        let mut client = connect::transactions(raw.scheduler(), api)
            .with_lock_timeout(Duration::from_secs_f64(global.timeout));
        if let Some(name) = keyspace {
            client = client.with_keyspace(raw.scheduler().keyspace(name).await?);
        }
        Ok(Self { client, hex })
    }

    async fn snapshot(&self) -> Result<Snapshot, Failure> {
        Ok(self.client.snapshot(self.client.timestamp().await?))
    }

    /// Adds details about the lock holder to a `Locked` error.
    async fn explain<T>(&self, result: TxnResult<T>) -> Result<T, Failure> {
        let Err(TxnError::Locked { key, holder }) = result else {
            return Ok(result?);
        };
        let details = describe_holder(&self.client, &key, holder, self.hex).await;
        Err(Failure::error(format!(
            "key \"{}\" is locked by transaction {holder}{}: try again later, or raise --timeout",
            text::show(&key, self.hex),
            details.map_or(String::new(), |details| format!(" ({details})"))
        )))
    }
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
    read.map_err(|error| Failure::error(format!("cannot read stdin: {error}")))?;
    if input.len() as u64 > SCRIPT_BYTES_MAX {
        return Err(Failure::error(format!(
            "the input exceeds {}: split it into several transactions; nothing was written",
            output::bytes(SCRIPT_BYTES_MAX)
        )));
    }
    script::parse(&input, hex)
        .map_err(|reason| Failure::error(format!("{reason}; nothing was written")))
}

async fn execute(txn: &mut Transaction, operations: &[Operation]) -> TxnResult<Vec<Row>> {
    let mut rows = Vec::new();
    for operation in operations {
        match operation {
            Operation::Get(key) => rows.push(Row::Get(key.clone(), txn.get(key).await?)),
            Operation::Put(key, value) => txn.put(key, value.clone()).await?,
            Operation::Delete(key) => txn.delete(key).await?,
            Operation::Scan(scan) => {
                let pairs = txn.scan(scan.clone()).await?.into_iter();
                rows.extend(pairs.map(|(key, value)| Row::Scanned(key, value)));
            }
        }
    }
    Ok(rows)
}

fn print_row(global: &Global, row: &Row, hex: bool) -> Outcome {
    match row {
        Row::Scanned(key, value) => kv::print_pair(global, key, Some(value), hex),
        Row::Get(key, value) => {
            let json = kv::value_json(key, value.as_ref(), hex);
            output::print(global.format, &json, || {
                kv::pair_text(key, value.as_ref(), hex)
            })
        }
    }
}

async fn print_scan(
    global: &Global,
    api: Api,
    keyspace: Option<&str>,
    scan: Scan,
    hex: bool,
) -> Outcome {
    kv::check_range(&scan.start, &scan.end)?;
    let keys_only = scan.keys_only;
    let mut printed = Ok(());
    let print = |key, value| {
        if printed.is_ok() {
            printed = kv::print_pair(global, &key, (!keys_only).then_some(&value), hex);
        }
    };
    let connection = Connection::open(global, api, keyspace, hex).await?;
    let scanned = connection.snapshot().await?.scan_each(scan, print).await;
    connection.explain(scanned).await?;
    printed
}
