//! `strata kv import` and `strata txn import`: write the rows of a file as batches of puts.
//!
//! 1. Without `--rows`, the format is detected from the first 64 KiB. The file is rejected if
//!    its format (`detect`) or the meaning of its first rows (`suspects`) is ambiguous. CSV and TSV
//!    share one reader (`table`).
//! 2. Rows are parsed in order and collected into a batch, up to a row and size limit. The parts of
//!    a batch are written concurrently, in no fixed order. A repeated key therefore starts a new
//!    batch, which ensures that the later row wins.
//! 3. Each batch is written before the next is read. Puts are idempotent, so a batch with an
//!    unknown outcome may be retried.
//! 4. After each batch, the checkpoint file `FILE.strata-import` records how much of the input has
//!    been written, with a checksum. The checkpoint is synced and then renamed into place. It is
//!    removed when the import completes. If the checkpoint cannot be written, the import continues
//!    without checkpoints.
//!
//! At an invalid row, the preceding rows are written and checkpointed, and the error names the
//! line. If the store refuses a batch, the batch is retried row by row to find the offending row.
//!
//! `--resume` skips the part of the file that the checkpoint covers. If that part no longer matches
//! the checkpoint's checksum, the import fails without writing anything.

mod checkpoint;
mod csv;
mod detect;
mod foreign;
mod input;
mod layout;
mod lines;
mod locks;
mod records;
mod suspects;
mod table;
mod tsv;

use super::rows::{self, Row};
use super::space::{Connection, Space};
use crate::args::{Dialect, Global, ImportArgs, Rows};
use crate::exit::{Failure, Outcome};
use crate::{output, signals};
use bytes::Bytes;
use checkpoint::{Checkpoint, Written};
use indicatif::ProgressBar;
use input::{Input, Position};
use nix::sys::signal::Signal;
use records::Records;
use serde_json::json;
use std::collections::BTreeSet;
use strata_client::{Error, TxnError};
use table::Table;

/// Maximum number of rows in a batch.
const BATCH_ROWS_MAX: usize = 4096;
/// A batch is full once its keys and values reach this many bytes.
const BATCH_BYTES_MAX: usize = 2 << 20;

/// Imports a file.
pub async fn run(global: &Global, space: Space<'_>, args: &ImportArgs) -> Outcome {
    let keyspace = space.keyspace_name();
    let checkpoint = Checkpoint::beside(&args.file);
    if args.resume && checkpoint.is_none() {
        return Err(Failure::CommandLine(
            "--resume requires a file: a pipe cannot be reread".into(),
        ));
    }
    let mut input = Input::open(&args.file, args.encoding)?;
    let mut records = open_records(&mut input, args, space.hex)?;
    let resumed = match &checkpoint {
        Some(checkpoint) if args.resume => checkpoint.read()?,
        _ => Written::default(),
    };
    if resumed.upto != Position::default() {
        if resumed.keyspace.as_deref() != keyspace || resumed.is_txn != space.is_txn {
            let command = if resumed.is_txn { "txn" } else { "kv" };
            let flag = match &resumed.keyspace {
                Some(name) => format!("with --keyspace {name}"),
                None => "without --keyspace".to_owned(),
            };
            return Err(Failure::error(format!(
                "{}: the import began {flag}, in `strata {command}`; resume it that way, or \
                 import without --resume",
                args.file
            )));
        }
        input.skip_to(&resumed.upto)?;
    }
    let mut import = Import {
        connection: space.connect(global).await?,
        checkpoint,
        file: args.file.clone(),
        bar: input.bar(),
        written: Written {
            keyspace: keyspace.map(str::to_owned),
            is_txn: space.is_txn,
            ..resumed.clone()
        },
        batch: Batch::default(),
    };
    // Catch Ctrl-C only if the import has a checkpoint, which requires a file as its input. A read
    // from a pipe blocks this thread, which could then not react to a signal that it catches.
    let catches = import.checkpoint.is_some() && !signals::is_ignored(Signal::SIGINT);
    let result = tokio::select! {
        // Poll the branches in order, so that the handler for Ctrl-C is installed before the import
        // writes its first key.
        biased;
        Ok(()) = tokio::signal::ctrl_c(), if catches => {
            import.bar.finish_and_clear();
            records.skipped(&args.file).iter().for_each(|note| output::note(note));
            output::alert(&import.stop_line("interrupted"));
            signals::die_of(Signal::SIGINT)
        }
        result = import.all(&mut input, &mut records) => result,
    };
    import.bar.finish_and_clear();
    // A resumed import does not read the skipped rows again, so they are reported after an error too.
    if let Some(note) = records.skipped(&args.file) {
        output::note(&note);
    }
    result?;
    if let Records::Table(table) = &records {
        for note in table.notes(&args.file) {
            output::note(&note);
        }
    }
    if let Some(checkpoint) = &import.checkpoint {
        checkpoint.remove()?;
    }
    let rows = import.written.rows - resumed.rows;
    let line = json!({ "rows": rows, "resumed_after_line": resumed.upto.lines });
    let imported = output::count(rows, "row");
    output::print(global.format, &line, || match resumed.upto.lines {
        0 => format!("{imported} imported"),
        skipped => format!("{imported} imported after line {skipped}"),
    })
}

/// Determines the row format, and advances to the first row.
fn open_records(input: &mut Input, args: &ImportArgs, hex: bool) -> Result<Records, Failure> {
    let refused = |reason: String| Failure::error(format!("{}: {reason}", args.file));
    let by_extension = rows::format_by_extension(&args.file);
    let has_csv_flags = args.columns.is_some() || args.separator.is_some();
    let specified = args.rows.or(match args.dialect {
        Some(Dialect::Postgres | Dialect::Mysql) => Some(Rows::Tsv),
        Some(Dialect::Etcd | Dialect::Consul) => Some(Rows::Json),
        Some(Dialect::Redis) | None => None,
    });
    let row_format = specified.unwrap_or_else(|| match by_extension {
        None | Some(Rows::Csv) if has_csv_flags => Rows::Csv,
        _ => detect::guess(by_extension, input),
    });
    check_flags(args, row_format, hex)?;
    // With `--rows tsv`, the file may contain any bytes.
    if specified != Some(Rows::Tsv) {
        detect::check_text(input.head(), row_format == Rows::Tsv).map_err(refused)?;
    }
    let table = match row_format {
        Rows::Json => return Records::json(input, args.dialect),
        Rows::Tsv => Table::tsv(input, args, hex),
        Rows::Csv => Table::csv(input, args),
    };
    Ok(Records::Table(Box::new(table.map_err(refused)?)))
}

fn check_flags(args: &ImportArgs, row_format: Rows, hex: bool) -> Outcome {
    let is_sql = matches!(args.dialect, Some(Dialect::Postgres | Dialect::Mysql));
    let is_base64 = matches!(args.dialect, Some(Dialect::Etcd | Dialect::Consul));
    let reason = match row_format {
        Rows::Json | Rows::Csv if is_sql => "this --dialect applies only to TSV",
        _ if is_base64 && (hex || row_format != Rows::Json) => {
            "this --dialect is JSON with base64, so omit --rows and --hex"
        }
        Rows::Tsv if args.dialect == Some(Dialect::Redis) => {
            "--dialect redis reads JSON, or CSV with a header; for tabs, add --rows csv"
        }
        Rows::Json if args.columns.is_some() => "--columns applies only to CSV and TSV",
        Rows::Json | Rows::Tsv if args.separator.is_some() => {
            "--separator needs --rows csv, which removes quotes and keeps backslashes"
        }
        _ => return Ok(()),
    };
    Err(Failure::CommandLine(reason.into()))
}

/// Rows to be written together.
#[derive(Default)]
struct Batch {
    rows: Vec<(u64, Row)>,
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl Batch {
    fn is_full_for(&self, row: &Row) -> bool {
        self.rows.len() >= BATCH_ROWS_MAX
            || self.bytes >= BATCH_BYTES_MAX
            || self.keys.contains(&row.key)
    }

    fn push(&mut self, line: u64, row: Row) {
        self.bytes += row.key.len() + row.value.len();
        self.keys.insert(row.key.clone());
        self.rows.push((line, row));
    }
}

/// Why rows were not written.
enum WriteError {
    /// Repeating the write cannot help.
    Refused(String),
    /// The write may succeed later, or may have succeeded.
    Stopped(String),
}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused { .. } | Error::EntryTooLarge { .. } => Self::Refused(error.to_string()),
            _ => Self::Stopped(error.to_string()),
        }
    }
}

impl From<TxnError> for WriteError {
    fn from(error: TxnError) -> Self {
        match error {
            TxnError::Refused(_) | TxnError::TooLarge | TxnError::InvalidArgument(_) => {
                Self::Refused(error.to_string())
            }
            _ => Self::Stopped(error.to_string()),
        }
    }
}

struct Import<'a> {
    connection: Connection<'a>,
    checkpoint: Option<Checkpoint>,
    file: String,
    bar: ProgressBar,
    /// The part of the file that has been written and checkpointed.
    written: Written,
    batch: Batch,
}

impl Import<'_> {
    async fn all(&mut self, input: &mut Input, records: &mut Records) -> Outcome {
        let hex = self.connection.space.hex;
        // The input position just after the last row that was added to the batch.
        let mut before = input.position();
        while let Some((line, row)) = records.next(input, hex)? {
            let row = match row {
                Ok(row) => row,
                Err(reason) => {
                    self.write(before).await?;
                    return Err(self.bad_row(line, &reason, self.written.rows));
                }
            };
            if self.batch.is_full_for(&row) {
                self.write(before).await?;
            }
            self.batch.push(line, row);
            before = input.position();
        }
        self.write(before).await
    }

    /// Writes the batch, whose rows end at position `upto`, and saves a checkpoint.
    async fn write(&mut self, upto: Position) -> Outcome {
        let batch = std::mem::take(&mut self.batch);
        match self.put(&batch.rows).await {
            Ok(count) => self.written.rows += count,
            Err(WriteError::Refused(_)) => return self.find_refused(batch).await,
            Err(WriteError::Stopped(error)) => return Err(self.stopped(&error)),
        }
        self.written.upto = upto;
        self.bar.set_message(format!("{} rows", self.written.rows));
        self.save();
        Ok(())
    }

    /// Writes rows, and returns how many were not skipped.
    async fn put(&self, rows: &[(u64, Row)]) -> Result<u64, WriteError> {
        let triple = |(_, row): &(u64, Row)| (row.key.clone(), row.value.clone(), row.ttl_seconds);
        if !self.connection.space.is_txn {
            let raw = &self.connection.raw;
            raw.batch_put_with_ttls(rows.iter().map(triple).collect())
                .await?;
            return Ok(rows.len() as u64);
        }
        let client = self.connection.txn();
        let spared = locks::spared(client, rows).await?;
        let written = rows.iter().filter(|(_, row)| !spared.contains(&row.key));
        client.load_with_ttls(written.map(triple).collect()).await?;
        if let Some(warning) = locks::warning(&spared) {
            self.bar.suspend(|| output::note(&warning));
        }
        Ok((rows.len() - spared.len()) as u64)
    }

    /// Writes a batch row by row until the store refuses a row. The returned error names that row's
    /// line.
    async fn find_refused(&mut self, batch: Batch) -> Outcome {
        for (rows, (line, row)) in (self.written.rows..).zip(batch.rows) {
            match self.put(&[(line, row)]).await {
                Ok(_) => {}
                Err(WriteError::Refused(error)) => return Err(self.bad_row(line, &error, rows)),
                Err(WriteError::Stopped(error)) => return Err(self.stopped(&error)),
            }
        }
        Err(Failure::error(format!(
            "{}: the store rejected a batch, but accepted each of its rows individually{}",
            self.file,
            self.resume_hint("run")
        )))
    }

    /// Saves a checkpoint. If that fails, for example in a read-only directory, the import
    /// continues without checkpoints.
    fn save(&mut self) {
        let Some(checkpoint) = &self.checkpoint else {
            return;
        };
        if let Err(error) = checkpoint.write(&self.written) {
            self.bar.suspend(|| {
                output::note(&format!(
                    "{}: cannot save the import progress ({error}), so --resume will not work",
                    self.file
                ));
            });
            // Remove the previous checkpoint, which is now stale. Otherwise `--resume` would import
            // some rows again.
            let _ = checkpoint.remove();
            self.checkpoint = None;
        }
    }

    /// Builds the error for an invalid row. `rows` is the number of rows before it, all of which
    /// were written.
    fn bad_row(&self, line: u64, reason: &str, rows: u64) -> Failure {
        Failure::error(format!(
            "{} line {line}: {reason}; written before it: {}{}",
            self.file,
            output::count(rows, "row"),
            self.resume_hint("fix the line and run")
        ))
    }

    fn stopped(&self, error: &str) -> Failure {
        Failure::error(self.stop_line(error))
    }

    fn stop_line(&self, error: &str) -> String {
        format!(
            "{}: {error}; the first {} lines were written, and some later ones may have been{}",
            self.file,
            self.written.upto.lines,
            self.resume_hint("run")
        )
    }

    fn resume_hint(&self, what: &str) -> String {
        match &self.checkpoint {
            Some(_) => format!("; {what} again with --resume"),
            None => String::new(),
        }
    }
}

#[cfg(test)]
mod tests;
