//! Writes the log, rotates its files and collects garbage.
//!
//! Each use of a file is a *generation*, and generations are numbered across all files. The header
//! of the newest file records the oldest generation still in use. A value is *live* while the index
//! points to it.
//!
//! * Append: a batch is written as one record at the end of the newest generation, and then
//!   indexed. A record never spans files. A record that does not fit in the newest file starts the
//!   next generation. A record that is larger than a whole file extends its file.
//! * Rotate: the newest file is fully synced first, because recovery assumes that a generation is
//!   complete once the header of the next one exists. Then a header with the next generation is
//!   written to a spare or new file and synced, which invalidates any old records in that file.
//!   Only then are records added.
//! * Collect: when the files hold more than twice the live bytes, each append also scans part of
//!   the oldest file and copies its live values to the end of the log. A file without live values
//!   becomes a *spare*, ready for reuse. Only the oldest file is collected. Collecting a newer file
//!   would drop its deletions, which could resurrect deleted values from an older file.
//! * Reclaim: garbage is collected without waiting for appends, until nothing is left to scan. If
//!   there are too many spare files, the excess is then removed. Before the first removal, a new
//!   generation is started, whose header marks the spare files as obsolete. Otherwise recovery
//!   would report them as missing.
//! * Open: all recovered data is synced before it is read. The newest header and any possibly
//!   unsynced records are rewritten first: if a sync failed in an earlier process, the page cache
//!   may hold them as clean pages although they are not on disk.
//! * Preallocate: a new file is extended with zeros before records are written there. Most of a
//!   spare file is already allocated from its earlier use. A sync then writes only data, and does
//!   not have to update the file's length or allocate blocks.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::codec::{
    FILE_HEADER_BYTES, FILE_HEADER_FIELDS_BYTES, FileHeader, RECORD_HEADER_BYTES, RecordBuilder,
    StoredChange, StoredChanges,
};
use super::files::{LogDir, LogFile};
use super::index::Index;
use super::recovery::{LiveFile, Recovered, Window};
use super::synced_marker::{SyncedMarker, SyncedPoint};
use crate::batch::WriteBatch;

/// No garbage is collected until the log's size exceeds this number times the file size.
const FILES_MIN: u64 = 4;
/// While the files hold too much garbage, the collector scans this many bytes for each byte
/// written.
const SCANNED_PER_WRITTEN: u64 = 3;
/// Number of bytes that one garbage collection step scans. A step that runs during the write of a
/// large batch may scan more.
pub(super) const SCAN_BYTES: u64 = 64 << 10;
/// A new file is preallocated in steps of this size.
const PREALLOCATE_BYTES: u64 = 256 << 10;
/// Maximum number of obsolete files kept for reuse; the rest are removed. Log entries can be
/// deleted only after the data engine has flushed, and about this many files fill up between two
/// flushes. Files are kept because recycling one is cheaper than creating one. Also, on a file
/// system that discards freed blocks, each removal delays all syncs.
pub(super) const SPARE_MAX: usize = 8;
/// `reclaim` creates a new file only if the disk has free space for at least this many files.
const FREE_FILES_MIN: u64 = 4;
/// Maximum number of spare files removed at each rotation. It is small because the writer waits for
/// the removals.
const REMOVED_MAX: usize = 4;

/// A file whose records are obsolete.
struct SpareFile<F> {
    number: u32,
    file: Arc<F>,
    /// The generation that last used this file.
    generation: u64,
}

impl<F> SpareFile<F> {
    /// Returns whether no reader is using the file.
    fn is_free(&self) -> bool {
        Arc::strong_count(&self.file) == 1
    }
}

/// The mutable state of the log: its files, index and garbage collection progress.
pub(super) struct State<D: LogDir> {
    dir: Arc<D>,
    /// Size of a file, unless a single record is larger.
    file_bytes: u64,
    pub index: Index,
    /// Files in use, in generation order. Can be empty only before the first write.
    live: VecDeque<LiveFile<D::File>>,
    /// Whether the newest generation was started after the log was opened. Records are never
    /// appended to a generation that was recovered from disk.
    writing: bool,
    spare: Vec<SpareFile<D::File>>,
    /// The oldest generation in use, as recorded in the newest file header on disk.
    oldest_on_disk: u64,
    next_generation: u64,
    next_sequence: u64,
    next_number: u32,
    /// Sequence number of the last record that is known to be on disk.
    synced: u64,
    /// Offset in the newest file of the first recovered record that may be unsynced. The records
    /// from this offset on must be rewritten before the next sync.
    unproven: Option<u64>,
    /// Offset up to which the oldest file has been scanned.
    scanned_to: u64,
    /// Bytes that garbage collection may still scan. Each write adds to this budget.
    scan_credit: u64,
    /// The generation at which the current reclaim pass ends. This limit ensures that a pass scans
    /// the log at most once.
    reclaim_to: Option<u64>,
}

/// Result of one step of reclaiming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reclaimed {
    /// There is nothing left to do.
    Nothing,
    /// Part of the oldest file was scanned, or a generation was started.
    Scanned,
    /// The caller should remove the file with this number.
    Spare(u32),
}

impl<D: LogDir> State<D> {
    /// Creates the state from the recovered log `found`. The recovered contents may not be durable
    /// until [`State::sync_newest`] is called.
    pub fn new(dir: Arc<D>, file_bytes: u64, found: Recovered<D::File>) -> Self {
        let live = found.live.iter().map(|live| live.number);
        let spare = found.spare.iter().map(|(number, ..)| *number);
        let next_number = live.chain(spare).max().map_or(1, |number| number + 1);
        let oldest = found.live.first();
        Self {
            dir,
            file_bytes,
            index: found.index,
            oldest_on_disk: oldest.map_or(found.next_generation, |oldest| oldest.generation),
            live: found.live.into(),
            writing: false,
            spare: found
                .spare
                .into_iter()
                .map(|(number, file, generation)| SpareFile {
                    number,
                    file: Arc::new(file),
                    generation,
                })
                .collect(),
            next_generation: found.next_generation,
            next_sequence: found.next_sequence,
            next_number,
            synced: 0,
            unproven: Some(found.unproven),
            scanned_to: FILE_HEADER_BYTES,
            // Start with enough scan budget to collect one old file. The first write after each
            // startup begins a new file, so without this budget, frequent restarts would accumulate
            // files.
            scan_credit: SCANNED_PER_WRITTEN * PREALLOCATE_BYTES,
            reclaim_to: None,
        }
    }

    /// Syncs the newest file, which makes all records durable. This must be called after recovery,
    /// because an earlier process may have been killed before syncing, and readers assume that
    /// recovered data is durable.
    ///
    /// # Errors
    /// If a write or sync fails. The log must not be used afterwards.
    pub fn sync_newest(&mut self) -> io::Result<()> {
        if let Some(newest) = self.newest()? {
            newest.sync()?;
            self.synced = self.last_sequence();
        }
        Ok(())
    }

    /// Syncs the log, then opens and writes the synced marker. Called when the log is opened.
    ///
    /// # Errors
    /// If a write or sync fails. The log must not be used afterwards.
    pub fn begin_marker(&mut self) -> io::Result<SyncedMarker<D::File>> {
        self.sync_newest()?;
        SyncedMarker::open(&*self.dir, self.newest_point())
    }

    /// Returns the point that may be written to the synced marker once the newest file has been
    /// synced.
    pub fn newest_point(&self) -> SyncedPoint {
        SyncedPoint {
            generation: self.next_generation - 1,
            sequence: self.last_sequence(),
        }
    }

    /// Returns the point that may be written to the synced marker now. It covers only the records
    /// that are already synced.
    pub fn synced_point(&self) -> SyncedPoint {
        SyncedPoint {
            sequence: self.synced,
            ..self.newest_point()
        }
    }

    /// Returns the sequence number of the last record.
    pub fn last_sequence(&self) -> u64 {
        self.next_sequence - 1
    }

    /// Returns the newest file. Syncing it makes all records durable.
    ///
    /// # Errors
    /// If rewriting the possibly unsynced records of an earlier process fails.
    pub fn newest(&mut self) -> io::Result<Option<Arc<D::File>>> {
        self.write_unproven()?;
        Ok(self.live.back().map(|live| live.file.clone()))
    }

    /// Rewrites the newest file's header, and the records that an earlier process may have left
    /// unsynced. If a sync failed in that process, this data may exist only in the page cache. The
    /// kernel then treats those pages as clean, so a sync alone would not write them to disk.
    fn write_unproven(&mut self) -> io::Result<()> {
        let (Some(mut at), Some(newest)) = (self.unproven.take(), self.live.back()) else {
            return Ok(());
        };
        let mut buffer = vec![0; SCAN_BYTES as usize];
        let header = &mut buffer[..FILE_HEADER_FIELDS_BYTES];
        newest.file.read_at(0, header)?;
        newest.file.write_at(0, header)?;
        while at < newest.end {
            let length = (newest.end - at).min(SCAN_BYTES) as usize;
            newest.file.read_at(at, &mut buffer[..length])?;
            newest.file.write_at(at, &buffer[..length])?;
            at += length as u64;
        }
        Ok(())
    }

    /// Returns the sequence number of the last record that is known to be on disk.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Notes that all records up to `sequence` are on disk.
    pub fn on_synced(&mut self, sequence: u64) {
        let last = self.last_sequence();
        assert!(
            sequence <= last,
            "record {sequence} is synced, the last one is {last}"
        );
        self.synced = self.synced.max(sequence);
    }

    /// Returns the file with this number.
    ///
    /// # Panics
    /// If the file is not in use.
    pub fn file(&self, number: u32) -> Arc<D::File> {
        let live = self.live.iter().find(|live| live.number == number);
        let live = live.unwrap_or_else(|| panic!("file {number} is in the index but not in use"));
        live.file.clone()
    }

    /// Returns the files in use, with the current extent of their records.
    pub fn live_files(&self) -> Vec<LiveFile<D::File>> {
        let copy = |live: &LiveFile<D::File>| LiveFile {
            file: live.file.clone(),
            ..*live
        };
        self.live.iter().map(copy).collect()
    }

    /// Returns the size of all files in use.
    #[cfg(test)]
    pub fn used_bytes(&self) -> u64 {
        self.live.iter().map(|live| live.length).sum()
    }

    /// Writes a batch as one record, and returns its sequence number. The record is durable once
    /// the newest file is synced.
    ///
    /// # Errors
    /// After an error the record may or may not exist, and nothing more may be written.
    pub fn write(&mut self, batch: &WriteBatch) -> io::Result<u64> {
        let mut builder = RecordBuilder::with_capacity(batch.approximate_bytes());
        // Add the values copied by garbage collection to the record first, so that the batch's
        // changes override them.
        self.collect(&mut builder, batch.approximate_bytes() as u64)?;
        builder.changes(batch);
        self.append(builder)
    }

    /// Writes a record and returns its sequence number.
    fn append(&mut self, mut builder: RecordBuilder) -> io::Result<u64> {
        self.reserve_space(builder.len() as u64)?;
        let sequence = self.next_sequence;
        let current = self.live.back_mut().expect("space was reserved in a file");
        let record = builder.finish(current.mark, sequence, self.synced);
        let at = current.end;
        current.file.write_at(at, record)?;
        current.end += record.len() as u64;
        preallocate(current, self.file_bytes);
        let payload = &record[RECORD_HEADER_BYTES..];
        let applied = self.index.apply_record(current.number, at, payload);
        applied.expect("a record that was just built");
        self.next_sequence += 1;
        self.scan_credit += SCANNED_PER_WRITTEN * record.len() as u64;
        Ok(sequence)
    }

    /// Starts a new generation if the newest file has no space for `bytes`.
    fn reserve_space(&mut self, bytes: u64) -> io::Result<()> {
        if self.writing
            && let Some(newest) = self.live.back()
            && (newest.end + bytes <= self.file_bytes || newest.end == FILE_HEADER_BYTES)
        {
            return Ok(());
        }
        self.begin_generation()?;
        let surplus = self.spare.len().saturating_sub(SPARE_MAX);
        for _ in 0..surplus.min(REMOVED_MAX) {
            if let Some(number) = self.take_spare() {
                self.dir.remove(number)?;
            }
        }
        Ok(())
    }

    /// Starts a new generation.
    fn begin_generation(&mut self) -> io::Result<()> {
        if let Some(newest) = self.live.back() {
            assert_eq!(
                newest.generation + 1,
                self.next_generation,
                "generation {} would follow {}",
                self.next_generation,
                newest.generation
            );
        }
        self.sync_newest()?;
        self.retire();
        let header = FileHeader {
            generation: self.next_generation,
            first_sequence: self.next_sequence,
            oldest_generation: self
                .live
                .front()
                .map_or(self.next_generation, |oldest| oldest.generation),
            mark: self.dir.random_number(),
        };
        let (number, file) = self.begin_file(&header)?;
        self.live.push_back(LiveFile {
            number,
            length: file.length()?,
            file,
            generation: header.generation,
            mark: header.mark,
            end: FILE_HEADER_BYTES,
        });
        self.next_generation += 1;
        self.oldest_on_disk = header.oldest_generation;
        self.writing = true;
        Ok(())
    }

    /// Takes a spare file that is safe to remove, if there is one. A file is safe to remove once
    /// the newest header on disk marks its generation as obsolete.
    fn take_spare(&mut self) -> Option<u32> {
        let is_removable = |spare: &SpareFile<_>| spare.generation < self.oldest_on_disk;
        let found = self.spare.iter().position(is_removable)?;
        Some(self.spare.remove(found).number)
    }

    /// Runs one bounded step of garbage collection.
    ///
    /// # Errors
    /// After an error, nothing more may be written.
    pub fn reclaim(&mut self) -> io::Result<Reclaimed> {
        let to = *self.reclaim_to.get_or_insert(self.next_generation);
        if self.is_overfull() && self.has_space() {
            let credit = self.scan_credit;
            self.scan_credit = credit.max(SCAN_BYTES);
            let mut builder = RecordBuilder::with_capacity(0);
            self.collect(&mut builder, 0)?;
            if builder.len() > RECORD_HEADER_BYTES {
                self.append(builder)?;
            }
            // Restore the scan budget. The budget is reserved for garbage collection during
            // appends, so `reclaim` must not use it up.
            self.scan_credit = credit;
            let oldest = self.live.front().map_or(to, |oldest| oldest.generation);
            // Continue only while there is an older file to free. The newest file is never removed.
            if self.live.len() > 1 && oldest < to {
                return Ok(Reclaimed::Scanned);
            }
        }
        if self.spare.len() > SPARE_MAX {
            if let Some(number) = self.take_spare() {
                return Ok(Reclaimed::Spare(number));
            }
            if self.has_free_spare() || self.has_free_disk_space() {
                self.begin_generation()?;
                return Ok(Reclaimed::Scanned);
            }
        }
        self.reclaim_to = None;
        Ok(Reclaimed::Nothing)
    }

    /// Returns whether there is space to copy the live values of one reclaim step. Without this
    /// check, a write meant to free space could fail on a full disk and stop the node.
    fn has_space(&mut self) -> bool {
        self.retire();
        let needed = (2 * SCAN_BYTES).min(self.file_bytes / 8);
        let newest = self.live.back().filter(|_| self.writing);
        self.has_free_disk_space()
            || newest.is_some_and(|newest| newest.end + needed <= newest.length)
    }

    fn has_free_spare(&self) -> bool {
        self.spare.iter().any(SpareFile::is_free)
    }

    fn has_free_disk_space(&self) -> bool {
        self.dir.free_bytes() >= FREE_FILES_MIN * self.file_bytes
    }

    /// Returns whether more than half of the files' contents is garbage.
    fn is_overfull(&self) -> bool {
        let kept = 2 * (self.index.live_bytes() + self.file_bytes);
        // Count every file as at least `file_bytes` long, so that many short files also trigger
        // garbage collection.
        let held = self
            .live
            .iter()
            .map(|live| live.length.max(self.file_bytes));
        held.sum::<u64>() > kept.max(FILES_MIN * self.file_bytes)
    }

    /// Writes `header` to a spare file that has no readers, or else to a new file, and syncs it.
    fn begin_file(&mut self, header: &FileHeader) -> io::Result<(u32, Arc<D::File>)> {
        if let Some(found) = self.spare.iter().position(SpareFile::is_free) {
            let SpareFile {
                number,
                file,
                generation,
            } = self.spare.remove(found);
            assert!(
                generation < header.oldest_generation,
                "file {number} of generation {generation} is reused, but the oldest live one is {}",
                header.oldest_generation
            );
            file.write_at(0, &header.encode())?;
            file.sync()?;
            // Shrink an oversized file only after its new header is synced. Until then, recovery
            // may still need the file's old records.
            if file.length()? > self.file_bytes {
                file.truncate(self.file_bytes)?;
            }
            return Ok((number, file));
        }
        let number = self.next_number;
        self.next_number += 1;
        let file = self.dir.create(number, &header.encode())?;
        Ok((number, Arc::new(file)))
    }

    /// Turns the oldest files into spare files, stopping at the first file that still has live
    /// values.
    fn retire(&mut self) {
        while let Some(oldest) = self.live.front() {
            let is_newest = self.live.len() == 1;
            if is_newest || self.index.live_of(oldest.number).values > 0 {
                return;
            }
            let oldest = self.live.pop_front().expect("an oldest file exists");
            self.spare.push(SpareFile {
                number: oldest.number,
                file: oldest.file,
                generation: oldest.generation,
            });
            self.scanned_to = FILE_HEADER_BYTES;
        }
    }

    /// If there is too much garbage, scans part of the oldest file and adds its live values to
    /// `builder`. `batch_bytes` is the size of the batch that will be written in the same record.
    fn collect(&mut self, builder: &mut RecordBuilder, batch_bytes: u64) -> io::Result<()> {
        if !self.is_overfull() {
            self.scan_credit = 0;
            return Ok(());
        }
        if self.scan_credit < SCAN_BYTES {
            return Ok(());
        }
        self.retire();
        if self.live.len() < 2 {
            return Ok(());
        }
        let oldest = &self.live[0];
        assert!(
            self.scanned_to < oldest.end,
            "file {} was scanned to {} of {} and still has live values",
            oldest.number,
            self.scanned_to,
            oldest.end
        );
        // Limit how much one write scans. Writing the copied values also adds to the scan budget,
        // so without a limit, the budget could grow until one write scans a whole file.
        let max = SCAN_BYTES.max(SCANNED_PER_WRITTEN * batch_bytes);
        let until = oldest.end.min(self.scanned_to + self.scan_credit.min(max));
        // Read only the bytes that this step scans, because the buffer is discarded afterwards.
        let read_bytes = (until - self.scanned_to) as usize;
        let mut window = Window::new(&*oldest.file, oldest.end, read_bytes);
        let mut at = self.scanned_to;
        while at < until {
            let Some((_, record)) = window.record(at)? else {
                let line = format!(
                    "{}: damaged record at offset {at}; restore the file, or treat the node as lost (docs/operating.md)",
                    self.dir.path(oldest.number).display()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, line));
            };
            let payload = &record[RECORD_HEADER_BYTES..];
            for change in StoredChanges::of(payload).flatten() {
                let StoredChange::Put(key, value, begin) = change else {
                    continue;
                };
                let offset = at + (RECORD_HEADER_BYTES + begin) as u64;
                let location = self.index.location_of(key);
                if location.is_some_and(|at| (at.file, at.offset) == (oldest.number, offset)) {
                    builder.put(key, value);
                }
            }
            at += record.len() as u64;
        }
        self.scan_credit = self.scan_credit.saturating_sub(at - self.scanned_to);
        self.scanned_to = at;
        Ok(())
    }
}

/// Preallocates space by writing zeros after the last record, if that record extended the file. The
/// next records then do not have to extend the file again. A failed write is ignored here: if the
/// disk is full, the write of a later record reports the error.
fn preallocate<F: LogFile>(file: &mut LiveFile<F>, file_bytes: u64) {
    if file.end <= file.length {
        return;
    }
    file.length = file.end;
    let until = file.end.next_multiple_of(PREALLOCATE_BYTES).min(file_bytes);
    if file.end < until {
        let zeros = vec![0; (until - file.end) as usize];
        if file.file.write_at(file.end, &zeros).is_ok() {
            file.length = until;
        }
    }
}
