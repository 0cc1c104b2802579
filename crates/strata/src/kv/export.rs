//! `strata kv export`: pages of a scan, with times to live, as rows.
//!
//! Scans return no times to live, so these are read key by key, some at a time. Keys that have expired or
//! were deleted by then are left out. A page is consistent within each region, the export as a whole is not.
//! A file is written under another name, synced, and renamed when it is complete, so that an interrupted
//! export is never taken for a whole one. Devices and pipes are written directly.

use super::check_range;
use super::import::sync_folder_of;
use super::progress;
use super::rows::{self, Row};
use crate::args::{ExportArgs, Format, Global, Rows};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use bytes::Bytes;
use serde_json::json;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use strata_client::{RawClient, Scan};
use tokio::task::JoinSet;

/// Rows in the first page, when the size of rows is not known yet.
const PAGE_ROWS_FIRST: usize = 64;
/// Most rows in a page.
const PAGE_ROWS_MAX: usize = 1024;
/// Intended bytes of a page. Its number of rows follows from the page before.
const PAGE_BYTES: usize = 4 << 20;
/// Concurrent requests for times to live.
const TTL_REQUESTS_MAX: usize = 64;

/// Exports a range.
pub async fn run(global: &Global, args: &ExportArgs, hex: bool) -> Outcome {
    let start = text::parse(args.start.as_deref().unwrap_or_default(), hex)?;
    let end = text::parse(args.end.as_deref().unwrap_or_default(), hex)?;
    check_range(&start, &end)?;
    let form = match (args.rows, rows::form_by_name(&args.file)) {
        (Some(form), _) => form,
        // CSV cannot hold all values: it must be asked for.
        (None, Some(Rows::Csv)) => {
            output::note(&format!(
                "{}: rows are written as JSON unless you specify --rows csv",
                args.file
            ));
            Rows::Json
        }
        (None, by_name) => by_name.unwrap_or(Rows::Json),
    };
    let client = connect(global).await?;
    let mut target = Target::open(&args.file)?;
    target.write(rows::header(form).as_bytes())?;
    let bar = progress::bar(None);
    let (mut next, mut count) = (start, 0u64);
    let mut limit = PAGE_ROWS_FIRST;
    loop {
        let scan = Scan {
            start: next.clone(),
            end: end.clone(),
            limit: Some(limit),
            ..Scan::default()
        };
        let page = client.scan(scan).await?;
        let full = page.len() == limit;
        limit = page_rows(&page);
        if let Some((last, _)) = page.last() {
            next = [last, &b"\0"[..]].concat().into();
        }
        let ttls = if args.without_ttl {
            page.iter().map(|_| Some(0)).collect()
        } else {
            times_to_live(&client, &page).await?
        };
        let mut lines = String::new();
        for ((key, value), ttl) in page.into_iter().zip(ttls) {
            let Some(ttl_seconds) = ttl else { continue };
            let row = Row {
                key,
                value,
                ttl_seconds,
            };
            lines.push_str(&rows::write(&row, form, hex).map_err(Failure::error)?);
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
    if target.finish()? {
        let line = json!({ "rows": count, "file": args.file });
        return output::print(global.format, &line, || {
            format!("{} exported to {}", output::count(count, "row"), args.file)
        });
    }
    // Stdout has the rows, so the summary goes to stderr.
    if global.format == Format::Text {
        output::note(&format!("{} exported", output::count(count, "row")));
    }
    Ok(())
}

/// Rows of the page behind this one.
fn page_rows(page: &[(Bytes, Bytes)]) -> usize {
    let bytes: usize = page
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    let row_bytes = (bytes / page.len().max(1)).max(1);
    (PAGE_BYTES / row_bytes).clamp(1, PAGE_ROWS_MAX)
}

/// The time to live of each key of a page, in seconds. 0: unlimited; `None`: the key is gone.
async fn times_to_live(
    client: &RawClient,
    page: &[(Bytes, Bytes)],
) -> Result<Vec<Option<u64>>, Failure> {
    let mut found = vec![None; page.len()];
    let mut running = JoinSet::new();
    let mut waiting = page.iter().enumerate();
    loop {
        while running.len() < TTL_REQUESTS_MAX {
            let Some((place, (key, _))) = waiting.next() else {
                break;
            };
            let (client, key) = (client.clone(), key.clone());
            running.spawn(async move { (place, client.ttl(&key).await) });
        }
        match running.join_next().await {
            None => return Ok(found),
            Some(Ok((place, ttl))) => found[place] = ttl?,
            Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

/// Where the rows go.
enum Target {
    Stdout,
    /// A device or a pipe, which is written directly.
    Device {
        path: PathBuf,
        file: BufWriter<File>,
    },
    File {
        path: PathBuf,
        part: Part,
        file: BufWriter<File>,
    },
}

/// An incomplete file. Dropping it removes it, unless it was renamed.
struct Part(PathBuf);

impl Drop for Part {
    fn drop(&mut self) {
        // After the renaming there is no such file.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Writes a file, which appears under its name only when it is complete; a device or a pipe directly.
pub fn write_whole(path: &Path, bytes: &[u8]) -> Outcome {
    let mut target = Target::open(path)?;
    target.write(bytes)?;
    target.finish().map(drop)
}

impl Target {
    fn open(name: impl AsRef<Path>) -> Result<Self, Failure> {
        let path = name.as_ref().to_owned();
        if path.as_os_str() == "-" {
            return Ok(Target::Stdout);
        }
        if std::fs::metadata(&path).is_ok_and(|there| !there.is_file()) {
            // This fails for a folder.
            let file = File::options().write(true).open(&path);
            let file = BufWriter::new(file.map_err(|error| cannot_write(&path, &error))?);
            return Ok(Target::Device { path, file });
        }
        let mut part = path.clone().into_os_string();
        part.push(".part");
        let part = PathBuf::from(part);
        let file = File::create(&part).map_err(|error| cannot_write(&part, &error))?;
        Ok(Target::File {
            path,
            part: Part(part),
            file: BufWriter::new(file),
        })
    }

    fn write(&mut self, bytes: &[u8]) -> Outcome {
        let (path, file) = match self {
            Target::Stdout => return output::write_out(bytes),
            Target::Device { path, file } => (&*path, file),
            Target::File { part, file, .. } => (&part.0, file),
        };
        let written = file.write_all(bytes);
        written.map_err(|error| cannot_write(path, &error))
    }

    /// Completes the target and renames a file. False for stdout.
    fn finish(self) -> Result<bool, Failure> {
        match self {
            Target::Stdout => Ok(false),
            Target::Device { path, mut file } => {
                let finished = file.flush();
                finished.map_err(|error| cannot_write(&path, &error))?;
                Ok(true)
            }
            Target::File { path, part, file } => {
                let finished = file
                    .into_inner()
                    .map_err(std::io::IntoInnerError::into_error)
                    .and_then(|file| file.sync_all())
                    .and_then(|()| std::fs::rename(&part.0, &path))
                    .and_then(|()| sync_folder_of(&path));
                finished.map_err(|error| cannot_write(&path, &error))?;
                Ok(true)
            }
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
    fn a_file_gets_its_name_when_it_is_complete() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("rows.tsv");
        let name = path.to_str().unwrap();
        let files = || std::fs::read_dir(folder.path()).unwrap().count();
        let mut cut = Target::open(name).unwrap();
        cut.write(b"a\t1\n").unwrap();
        assert!(!path.exists());
        assert_eq!(files(), 1);
        drop(cut);
        assert_eq!(files(), 0, "the part is left behind");
        let mut whole = Target::open(name).unwrap();
        whole.write(b"a\t1\n").unwrap();
        assert!(whole.finish().unwrap());
        assert_eq!(std::fs::read(&path).unwrap(), b"a\t1\n");
        assert_eq!(files(), 1);
        assert!(Target::open(folder.path().to_str().unwrap()).is_err());
        assert_eq!(files(), 1);
    }

    /// Behind a link, so that a test that goes wrong replaces the link only.
    #[test]
    fn a_device_stays_a_device() {
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("null");
        std::os::unix::fs::symlink("/dev/null", &link).unwrap();
        let mut target = Target::open(link.to_str().unwrap()).unwrap();
        target.write(b"a\t1\n").unwrap();
        assert!(target.finish().unwrap());
        assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn pages_hold_fewer_rows_the_larger_these_are() {
        let page = |bytes: usize| vec![(Bytes::from_static(b"k"), vec![0; bytes].into()); 4];
        assert_eq!(page_rows(&page(100)), PAGE_ROWS_MAX);
        assert_eq!(page_rows(&page((1 << 20) - 1)), 4);
        assert_eq!(page_rows(&page(PAGE_BYTES * 2)), 1);
        assert_eq!(page_rows(&[]), PAGE_ROWS_MAX);
    }
}
