//! `strata kv export`: scans a range page by page, and writes each pair with its TTL as a row.
//!
//! A page is consistent within each region, but the export as a whole is not. The output file appears
//! only when it is complete (`output_file`).
//!
//! `strata txn export` reads all pages from one snapshot.

use super::range;
use super::rows::{self, Row};
use super::space::{Connection, Space};
use crate::args::{ExportArgs, Format, Global, Prefix, Rows};
use crate::exit::{Failure, Outcome};
use crate::output_file::{Access, OutputFile, Stream};
use crate::signals::until_stopped;
use crate::{output, progress};
use bytes::Bytes;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strata_backup::Space::{RawV2, TxnV1, TxnV2};
use strata_client::txn::{Snapshot, TxnResult};
use strata_client::{RawClient, Scan};

/// Row limit for the first page, when the row size is not known yet.
const PAGE_ROWS_FIRST: usize = 64;
/// Maximum number of rows in a page.
const PAGE_ROWS_MAX: usize = 1024;
/// Target size of a scanned page, in bytes. The row limit for each page is estimated from the row
/// sizes in the previous page.
const PAGE_BYTES: usize = 4 << 20;

/// Exports a range.
pub async fn run(global: &Global, space: Space<'_>, args: &ExportArgs) -> Outcome {
    let export = export(global, space, args);
    // Keep the default signal handling if the output is a pipe. A blocked write to the pipe would
    // prevent a custom handler from running. Such a handler is also unnecessary, because there is
    // no temporary file to remove.
    match args.file == "-" || std::fs::metadata(&args.file).is_ok_and(|found| !found.is_file()) {
        true => export.await,
        false => until_stopped("interrupted", export).await,
    }
}

async fn export(global: &Global, space: Space<'_>, args: &ExportArgs) -> Outcome {
    let hex = space.hex;
    let prefix = Prefix {
        prefix: args.prefix.clone().map(Some),
    };
    let (start, end) = (args.start.as_deref(), args.end.as_deref());
    let range = range::parse(global, &prefix, start, end, hex)?;
    let row_format = args.rows.or(rows::format_by_extension(&args.file));
    let row_format = row_format.unwrap_or(Rows::Json);
    if args.escape_formulas && row_format != Rows::Csv {
        return Err(Failure::CommandLine(
            "--escape-formulas applies only to CSV; add --rows csv".into(),
        ));
    }
    let connection = space.connect(global).await?;
    if !space.is_txn {
        return write_rows(global, &connection, None, (range, row_format), args).await;
    }
    let timestamp = connection.txn().timestamp().await?;
    let snapshot = Some(connection.txn().snapshot(timestamp));
    let write = Box::pin(write_rows(
        global,
        &connection,
        snapshot,
        (range, row_format),
        args,
    ));
    strata_backup::while_holding(connection.raw.scheduler(), timestamp, write).await
}

async fn write_rows(
    global: &Global,
    connection: &Connection<'_>,
    snapshot: Option<Snapshot>,
    (range, row_format): (Scan, Rows),
    args: &ExportArgs,
) -> Outcome {
    let (space, hex) = (connection.space, connection.space.hex);
    let mut target = Target::open(&args.file)?;
    target.write(rows::header(row_format).as_bytes())?;
    let bar = progress::bar(None);
    let (mut next, mut count, mut formulas) = (range.start.clone(), 0u64, 0u64);
    let mut limit = PAGE_ROWS_FIRST;
    loop {
        let scan = Scan {
            start: next.clone(),
            end: range.end.clone(),
            limit: Some(limit),
            ..Scan::default()
        };
        let permanent =
            |pairs: Vec<_>| Vec::from_iter(pairs.into_iter().map(|(key, value)| (key, value, 0)));
        let mut locks = BTreeSet::new();
        let page = match &snapshot {
            Some(snapshot) => {
                let rows = scan_items(snapshot, scan, args.without_ttl, &mut locks);
                connection.explain(rows.await).await?
            }
            None if args.without_ttl => permanent(connection.raw.scan(scan).await?),
            None => connection.raw.scan_with_ttls(scan).await?,
        };
        let full = page.len() == limit;
        limit = page_rows(&page);
        if let Some((last, ..)) = page.last() {
            next = [last, &b"\0"[..]].concat().into();
        }
        let mut lines = String::new();
        for (key, value, ttl_seconds) in page.into_iter().filter(|row| !locks.contains(&row.0)) {
            let mut row = Row {
                key,
                value,
                ttl_seconds,
            };
            for cell in [&mut row.key, &mut row.value] {
                match row_format == Rows::Csv && !hex && rows::is_formula(cell) {
                    true if args.escape_formulas => *cell = [b"'", &cell[..]].concat().into(),
                    is_formula => formulas += u64::from(is_formula),
                }
            }
            lines.push_str(&rows::write(&row, row_format, hex).map_err(Failure::error)?);
            count += 1;
        }
        target.write(lines.as_bytes())?;
        bar.inc(lines.len() as u64);
        bar.set_message(format!("{count} rows"));
        if !full {
            break;
        }
    }
    bar.finish_and_clear();
    let is_file = target.finish()?;
    if formulas > 0 {
        output::note(&format!(
            "warning: a spreadsheet would run {} as formulas; --escape-formulas prevents that",
            output::count(formulas, "cell")
        ));
    }
    if !space.is_txn && space.keyspace.is_none() {
        warn_of_other_data(global, &connection.raw).await;
    } else if count == 0 {
        connection.hint(range).await;
    }
    if is_file {
        let line = json!({ "rows": count, "file": args.file });
        return output::print(global.format, &line, || {
            format!("{} exported to {}", output::count(count, "row"), args.file)
        });
    }
    // The rows went to stdout, so the summary goes to stderr.
    if global.format == Format::Text {
        output::note(&format!("{} exported", output::count(count, "row")));
    }
    Ok(())
}

/// Returns transactional rows, and adds the keys of those that are locks to `locks`. An export omits
/// them, because an import would give a lock back to an earlier holder.
async fn scan_items(
    snapshot: &Snapshot,
    scan: Scan,
    without_ttl: bool,
    locks: &mut BTreeSet<Bytes>,
) -> TxnResult<Vec<(Bytes, Bytes, u64)>> {
    let (mut pages, mut rows) = (snapshot.pages(scan)?, Vec::new());
    while let Some(items) = pages.next_items().await? {
        for item in items {
            let ttl = if without_ttl { 0 } else { snapshot.ttl(&item) };
            locks.extend(item.is_lock.then(|| item.key.clone()));
            rows.push((item.key, item.value, ttl));
        }
    }
    Ok(rows)
}

async fn warn_of_other_data(global: &Global, client: &RawClient) {
    let others = strata_backup::spaces_with_data(client, &[TxnV1, TxnV2, RawV2]);
    let found = tokio::time::timeout(Duration::from_secs_f64(global.timeout), others).await;
    let omitted = match found {
        Ok(Ok(spaces)) if spaces.is_empty() => return,
        Ok(Ok(spaces)) => format!(
            "the cluster's {}",
            Vec::from_iter(spaces.iter().map(ToString::to_string)).join(" and ")
        ),
        _ => "any API v2 and transactional".to_owned(),
    };
    output::note(&format!(
        "warning: the export omits {omitted} data; `strata backup create` includes it"
    ));
}

/// Returns the row limit for the next page, estimated from the size of the rows in `page`.
fn page_rows(page: &[(Bytes, Bytes, u64)]) -> usize {
    let bytes: usize = page
        .iter()
        .map(|(key, value, _)| key.len() + value.len())
        .sum();
    let row_bytes = (bytes / page.len().max(1)).max(1);
    (PAGE_BYTES / row_bytes).clamp(1, PAGE_ROWS_MAX)
}

/// The destination of the rows.
enum Target {
    Stdout,
    File(PathBuf, OutputFile),
}

/// Writes a file that appears under its name only when it is complete. A device or pipe is written
/// directly.
pub fn write_whole(path: &Path, bytes: &[u8]) -> Outcome {
    let mut target = Target::open(path)?;
    target.write(bytes)?;
    target.finish().map(drop)
}

impl Target {
    fn open(name: impl AsRef<Path>) -> Result<Self, Failure> {
        let path = name.as_ref().to_owned();
        if path.as_os_str() == "-" || Stream::Stdout.is_at(&path) {
            Stream::Stdout
                .reserve()
                .map_err(|error| cannot_write(&path, &error))?;
            return Ok(Target::Stdout);
        }
        let file =
            OutputFile::create(&path, Access::Kept).map_err(|error| cannot_write(&path, &error))?;
        Ok(Target::File(path, file))
    }

    fn write(&mut self, bytes: &[u8]) -> Outcome {
        match self {
            Target::Stdout => output::write_out(bytes),
            Target::File(path, output) => output
                .file
                .write_all(bytes)
                .map_err(|error| cannot_write(path, &error)),
        }
    }

    /// Finishes writing. Returns false if the target is stdout.
    fn finish(self) -> Result<bool, Failure> {
        match self {
            Target::Stdout => Ok(false),
            Target::File(path, output) => output
                .finish()
                .map(|()| true)
                .map_err(|error| cannot_write(&path, &error)),
        }
    }
}

fn cannot_write(path: &Path, error: &std::io::Error) -> Failure {
    Failure::error(format!(
        "cannot write {}: {error}; choose another file, or - for stdout",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_file_appears_only_when_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rows.tsv");
        let name = path.to_str().unwrap();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        let mut cut = Target::open(name).unwrap();
        cut.write(b"a\t1\n").unwrap();
        assert!(!path.exists());
        assert_eq!(files(), 1);
        drop(cut);
        assert_eq!(files(), 0, "the temporary file was not removed");
        let mut whole = Target::open(name).unwrap();
        whole.write(b"a\t1\n").unwrap();
        assert!(whole.finish().unwrap());
        assert_eq!(std::fs::read(&path).unwrap(), b"a\t1\n");
        assert_eq!(files(), 1);
        assert!(Target::open(dir.path().to_str().unwrap()).is_err());
        assert_eq!(files(), 1);
    }

    /// The test uses a pipe instead of a device, so that a bug in `export` cannot replace a real
    /// device.
    #[test]
    fn export_to_a_device_does_not_replace_it() {
        use std::os::unix::fs::FileTypeExt as _;
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let path = pipe.clone();
        let reader = std::thread::spawn(move || std::fs::read(path).unwrap());
        let mut target = Target::open(pipe.to_str().unwrap()).unwrap();
        target.write(b"a\t1\n").unwrap();
        assert!(target.finish().unwrap());
        assert!(std::fs::metadata(&pipe).unwrap().file_type().is_fifo());
        assert_eq!(reader.join().unwrap(), b"a\t1\n");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn larger_rows_reduce_the_page_row_limit() {
        let page = |bytes: usize| vec![(Bytes::from_static(b"k"), vec![0; bytes].into(), 0); 4];
        assert_eq!(page_rows(&page(100)), PAGE_ROWS_MAX);
        assert_eq!(page_rows(&page((1 << 20) - 1)), 4);
        assert_eq!(page_rows(&page(PAGE_BYTES * 2)), 1);
        assert_eq!(page_rows(&[]), PAGE_ROWS_MAX);
    }
}
