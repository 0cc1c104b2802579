//! `strata kv import`: rows of a file as batches of puts.
//!
//! Look       Without `--rows` the form of the rows is guessed from the first 64 KiB. A file that another
//!            form would read differently is refused (`look`).
//! Read       Rows are parsed one after the other and collected into a batch. A batch is full by rows or
//!            bytes, and never has a key twice: the parts of a batch are written concurrently, but of two
//!            rows with one key the later one must win.
//! Write      Each batch is written before the next one is read. Puts are idempotent, so a batch with
//!            unknown outcome may be repeated.
//! Note       After each batch `FILE.strata-import` records how much of the file is written, with a
//!            checksum. It is synced, then renamed, and removed when the import is complete. If it cannot
//!            be written, the import goes on without it.
//! Bad row    The rows before it are written and noted, then the error names its line. A row that the
//!            store refuses is found by writing its batch row by row.
//! Resume     The noted part of the file is skipped if its checksum still matches. Otherwise nothing is
//!            written.

mod csv;
mod input;
mod look;
mod note;
mod records;

use super::rows::{self, Row};
use crate::args::{Global, ImportArgs, Rows};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::output;
use bytes::Bytes;
use indicatif::ProgressBar;
use input::{Input, Position};
use note::{Note, Written};
use records::Records;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use strata_client::{Error, RawClient};

/// Rows in a batch.
const BATCH_ROWS_MAX: usize = 4096;
/// Bytes of keys and values after which a batch is full.
const BATCH_BYTES_MAX: usize = 2 << 20;

/// Imports a file.
pub async fn run(global: &Global, args: &ImportArgs, hex: bool) -> Outcome {
    let note = Note::beside(&args.file);
    if args.resume && note.is_none() {
        return Err(Failure::CommandLine(
            "--resume requires a file: a pipe cannot be reread".into(),
        ));
    }
    let by_name = rows::form_by_name(&args.file);
    let is_text = matches!(args.rows.or(by_name), Some(Rows::Json | Rows::Csv));
    let mut input = Input::open(&args.file, args.encoding, is_text)?;
    let mut records = open_records(&mut input, args, by_name)?;
    if args.rows == Some(Rows::Tsv) && input.is_marked() {
        output::note(&format!(
            "{}: it starts with a byte-order mark, which --rows tsv makes part of the first key",
            args.file
        ));
    }
    let resumed = match &note {
        Some(note) if args.resume => note.read()?,
        _ => Written::default(),
    };
    if resumed != Written::default() {
        input.skip_to(&resumed.upto)?;
    }
    let client = connect(global).await?;
    let mut import = Import {
        client,
        note,
        file: args.file.clone(),
        bar: input.bar(),
        written: resumed.clone(),
        batch: Batch::default(),
    };
    let result = import.all(&mut input, &mut records, hex).await;
    import.bar.finish_and_clear();
    result?;
    if let Some(note) = &import.note {
        note.remove()?;
    }
    let rows = import.written.rows - resumed.rows;
    let line = json!({ "rows": rows, "resumed_after_line": resumed.upto.lines });
    let imported = output::count(rows, "row");
    output::print(global.format, &line, || match resumed.upto.lines {
        0 => format!("{imported} imported"),
        skipped => format!("{imported} imported after line {skipped}"),
    })
}

/// Determines the form of the rows, and moves to the first one.
fn open_records(
    input: &mut Input,
    args: &ImportArgs,
    by_name: Option<Rows>,
) -> Result<Records, Failure> {
    let refused = |reason: String| Failure::error(format!("{}: {reason}", args.file));
    let is_csv_asked = args.columns.is_some() || args.separator.is_some();
    let (head, is_all) = input.head();
    let form = match args.rows {
        // Any bytes are allowed.
        Some(Rows::Tsv) => Rows::Tsv,
        Some(form) => {
            look::check_text(head, false).map_err(refused)?;
            form
        }
        None if is_csv_asked && !matches!(by_name, Some(Rows::Json | Rows::Tsv)) => Rows::Csv,
        None => {
            let (form, word) = look::guess(by_name, head, is_all).map_err(refused)?;
            if let Some(word) = word {
                output::note(&format!("{}: {word}", args.file));
            }
            form
        }
    };
    let layout = match form {
        Rows::Csv => {
            let columns = args.columns.clone().unwrap_or_default();
            Some(csv::layout(head, is_all, args.separator, &columns).map_err(refused)?)
        }
        Rows::Json | Rows::Tsv if is_csv_asked => {
            return Err(Failure::CommandLine(
                "--columns and --separator apply only to CSV; add --rows csv".into(),
            ));
        }
        Rows::Json | Rows::Tsv => None,
    };
    if args.rows != Some(Rows::Tsv) {
        input.skip_mark()?;
    }
    let is_guessed = args.rows.is_none();
    Records::open(input, form, is_guessed, layout)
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

struct Import {
    client: RawClient,
    note: Option<Note>,
    file: String,
    bar: ProgressBar,
    /// The part of the file that is written and noted.
    written: Written,
    batch: Batch,
}

impl Import {
    async fn all(&mut self, input: &mut Input, records: &mut Records, hex: bool) -> Outcome {
        // The end of the last row in the batch.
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

    /// Writes the batch, whose rows end at the position `upto`, and notes that.
    async fn write(&mut self, upto: Position) -> Outcome {
        let batch = std::mem::take(&mut self.batch);
        let mut by_ttl: BTreeMap<u64, Vec<(Bytes, Bytes)>> = BTreeMap::new();
        for (_, row) in &batch.rows {
            let pairs = by_ttl.entry(row.ttl_seconds).or_default();
            pairs.push((row.key.clone(), row.value.clone()));
        }
        for (ttl, pairs) in by_ttl {
            match self.client.batch_put(pairs, ttl).await {
                Ok(()) => {}
                Err(Error::Refused { .. } | Error::EntryTooLarge { .. }) => {
                    return self.find_refused(batch).await;
                }
                Err(error) => return Err(self.stopped(&error)),
            }
        }
        self.written.rows += batch.rows.len() as u64;
        self.written.upto = upto;
        self.bar.set_message(format!("{} rows", self.written.rows));
        self.save();
        Ok(())
    }

    /// Writes a batch row by row until the store refuses one, and returns the error with its line.
    async fn find_refused(&mut self, batch: Batch) -> Outcome {
        for (rows, (line, row)) in (self.written.rows..).zip(batch.rows) {
            let ttl_seconds = row.ttl_seconds;
            let put = self.client.put_with_ttl(&row.key, row.value, ttl_seconds);
            match put.await {
                Ok(()) => {}
                Err(error @ (Error::Refused { .. } | Error::EntryTooLarge { .. })) => {
                    return Err(self.bad_row(line, &error.to_string(), rows));
                }
                Err(error) => return Err(self.stopped(&error)),
            }
        }
        Err(Failure::error(format!(
            "{}: the store rejected a batch, but accepted each of its rows individually{}",
            self.file,
            self.way_on("run")
        )))
    }

    /// Notes the written part. If that fails, as in a read-only folder, the import goes on without a note.
    fn save(&mut self) {
        let Some(note) = &self.note else { return };
        if let Err(error) = note.write(&self.written) {
            self.bar.suspend(|| {
                output::note(&format!(
                    "{}: cannot save the import progress ({error}), so --resume will not work",
                    self.file
                ));
            });
            // An outdated note would make `--resume` repeat rows.
            let _ = note.remove();
            self.note = None;
        }
    }

    /// `rows`: number of rows before the bad one, all written.
    fn bad_row(&self, line: u64, reason: &str, rows: u64) -> Failure {
        Failure::error(format!(
            "{} line {line}: {reason}; written before it: {}{}",
            self.file,
            output::count(rows, "row"),
            self.way_on("fix the line and run")
        ))
    }

    fn stopped(&self, error: &Error) -> Failure {
        Failure::error(format!(
            "{}: {error}; the first {} lines were written, and some later ones may have been{}",
            self.file,
            self.written.upto.lines,
            self.way_on("run")
        ))
    }

    fn way_on(&self, what: &str) -> String {
        match &self.note {
            Some(_) => format!("; {what} again with --resume"),
            None => String::new(),
        }
    }
}

#[cfg(test)]
mod tests;
