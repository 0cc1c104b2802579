//! Writes the log, rotates its files and collects garbage.
//!
//! Each use of a file is a *generation*; generations are numbered across all files. The header of the newest
//! file names the oldest generation that still counts. A value is *live* while the index points to it.
//!
//! Append   A batch becomes one record behind the last one of the newest generation, then enters the index.
//!          A record never spans files: one that does not fit begins the next generation, and one that is
//!          larger than a file makes its file longer.
//! Rotate   1. The newest file is synced to its end; the next generation's header implies that.
//!          2. A header with the next generation is written to a spare file, or a new one, and synced.
//!          3. Records follow.
//!          From step 2 on the records of the spare file's earlier generation no longer count.
//! Collect  When the files hold more than twice the live bytes, each append also scans a piece of the oldest
//!          file and writes its live values again. A file without live values becomes a spare one. It is
//!          always the oldest file: a deletion must outlive the puts in front of it, and behind the oldest
//!          file there are none.
//! Reclaim  The same without an append, until nothing is left to scan; then spare files above a limit are
//!          removed. Their records count on disk until a header says otherwise, so a new generation begins
//!          before the first of them is removed.
//! Open     All that was found is synced before anyone reads it. The newest header, and the records that no
//!          later record proves to be synced, are written again first: after a sync that failed under an
//!          earlier process the page cache may hold them as clean although the disk does not.
//! Fill     A new file is extended by zeros ahead of its records, and a spare one is mostly written
//!          already: a sync then changes neither length nor blocks of the file, and writes data only.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::files::{LogDir, LogFile};
use super::form::{
    FILE_HEADER_BYTES, FILE_HEADER_FIELDS_BYTES, FileHeader, RECORD_HEADER_BYTES, RecordBuilder,
    StoredChange, StoredChanges,
};
use super::index::Index;
use super::recovery::{LiveFile, Recovered, Window};
use super::synced_marker::{SyncedMarker, SyncedPoint};
use crate::batch::WriteBatch;

/// Files below which nothing is collected.
const FILES_MIN: u64 = 4;
/// Bytes that are scanned for each byte written, while too much of the files is dead.
const SCANNED_PER_WRITTEN: u64 = 3;
/// Bytes that are scanned at once, unless the batch is large.
pub(super) const SCAN_BYTES: u64 = 64 << 10;
/// Bytes by which a new file grows.
const FILL_BYTES: u64 = 256 << 10;
/// Most spare files that are kept; others are removed. As many files as fill up before the data
/// engine flushes what they hold: recycling a file is cheaper than making one, and on a file system
/// that discards free space each removal delays all syncs.
pub(super) const SPARE_MAX: usize = 8;
/// Free space, in files, below which no new file is made just to remove others.
const FREE_FILES_MIN: u64 = 4;
/// Most files removed when a generation begins, because the writer waits for that.
const REMOVED_MAX: usize = 4;

/// A file whose records are obsolete.
struct SpareFile<F> {
    number: u32,
    file: Arc<F>,
    /// Of its records.
    generation: u64,
}

impl<F> SpareFile<F> {
    /// Whether no reader uses it.
    fn is_free(&self) -> bool {
        Arc::strong_count(&self.file) == 1
    }
}

/// See the module.
pub(super) struct State<D: LogDir> {
    dir: Arc<D>,
    /// Bytes of a file, unless one record is larger.
    file_bytes: u64,
    pub index: Index,
    /// By generation; at least one once something was written.
    live: VecDeque<LiveFile<D::File>>,
    /// Whether the newest file was begun since the log was opened: only then may it grow.
    writing: bool,
    spare: Vec<SpareFile<D::File>>,
    /// The oldest generation in use according to the newest header on disk.
    oldest_on_disk: u64,
    next_generation: u64,
    next_sequence: u64,
    next_number: u32,
    /// The last record that is known to be on disk.
    synced: u64,
    /// Where in the newest file the records begin that must be written again.
    unproven: Option<u64>,
    /// How far the oldest file was scanned.
    scanned_to: u64,
    /// Bytes that may be scanned.
    scan_credit: u64,
    /// The generation at which reclaiming ends, so that it scans the log at most once.
    reclaim_to: Option<u64>,
}

/// Result of one step of reclaiming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reclaimed {
    /// There is nothing left to do.
    Nothing,
    /// A piece of the oldest file was scanned, or a generation begun.
    Scanned,
    /// The file of this number is to be removed.
    Spare(u32),
}

impl<D: LogDir> State<D> {
    /// Continues the log behind `found`. Its contents may not be durable before
    /// [`State::sync_newest`].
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
            // The first write begins a file, however little it is: that pays for an old one.
            scan_credit: SCANNED_PER_WRITTEN * FILL_BYTES,
            reclaim_to: None,
        }
    }

    /// Makes the recovered log durable: an earlier process may have written it and been killed
    /// before the sync. Readers take it for durable.
    ///
    /// # Errors
    /// The log must not be used.
    pub fn sync_newest(&mut self) -> io::Result<()> {
        if let Some(newest) = self.newest()? {
            newest.sync()?;
            self.synced = self.last_sequence();
        }
        Ok(())
    }

    /// Syncs the log when it is opened, then writes the marker.
    ///
    /// # Errors
    /// The log must not be used.
    pub fn begin_marker(&mut self) -> io::Result<SyncedMarker<D::File>> {
        self.sync_newest()?;
        SyncedMarker::open(&*self.dir, self.newest_point())
    }

    /// The marker for a sync of the newest file as it is now.
    pub fn newest_point(&self) -> SyncedPoint {
        SyncedPoint {
            generation: self.next_generation - 1,
            sequence: self.last_sequence(),
        }
    }

    /// The marker for the records that are synced now.
    pub fn synced_point(&self) -> SyncedPoint {
        SyncedPoint {
            sequence: self.synced,
            ..self.newest_point()
        }
    }

    /// Sequence of the last record.
    pub fn last_sequence(&self) -> u64 {
        self.next_sequence - 1
    }

    /// The newest file: to sync it makes all records durable.
    ///
    /// # Errors
    /// The records of an earlier process cannot be written again.
    pub fn newest(&mut self) -> io::Result<Option<Arc<D::File>>> {
        self.write_unproven()?;
        Ok(self.live.back().map(|live| live.file.clone()))
    }

    /// Writes again the header and the records of an earlier process that may be in the page cache
    /// only.
    fn write_unproven(&mut self) -> io::Result<()> {
        let (Some(mut at), Some(newest)) = (self.unproven.take(), self.live.back()) else {
            return Ok(());
        };
        let mut piece = vec![0; SCAN_BYTES as usize];
        let header = &mut piece[..FILE_HEADER_FIELDS_BYTES];
        newest.file.read_at(0, header)?;
        newest.file.write_at(0, header)?;
        while at < newest.end {
            let length = (newest.end - at).min(SCAN_BYTES) as usize;
            newest.file.read_at(at, &mut piece[..length])?;
            newest.file.write_at(at, &piece[..length])?;
            at += length as u64;
        }
        Ok(())
    }

    /// The last record that is known to be on disk.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// All records up to `sequence` are on disk.
    pub fn on_synced(&mut self, sequence: u64) {
        let last = self.last_sequence();
        assert!(
            sequence <= last,
            "record {sequence} is synced, the last one is {last}"
        );
        self.synced = self.synced.max(sequence);
    }

    /// The file of this number.
    ///
    /// # Panics
    /// If it is not in use.
    pub fn file(&self, number: u32) -> Arc<D::File> {
        let live = self.live.iter().find(|live| live.number == number);
        let live = live.unwrap_or_else(|| panic!("file {number} is in the index but not in use"));
        live.file.clone()
    }

    /// All files in use.
    pub fn files(&self) -> Vec<(u32, Arc<D::File>)> {
        let files = self
            .live
            .iter()
            .map(|live| (live.number, live.file.clone()));
        files.collect()
    }

    /// Bytes of all files in use.
    #[cfg(test)]
    pub fn used_bytes(&self) -> u64 {
        self.live.iter().map(|live| live.length).sum()
    }

    /// Writes a batch as one record, which survives a power cut when the newest file is synced.
    /// Returns its sequence.
    ///
    /// # Errors
    /// The record may be there or not: nothing may be written any more.
    pub fn write(&mut self, batch: &WriteBatch) -> io::Result<u64> {
        let mut builder = RecordBuilder::with_capacity(batch.approximate_bytes());
        // Copies of live values come first, so that the batch wins over them.
        self.collect(&mut builder, batch.approximate_bytes() as u64)?;
        builder.changes(batch);
        self.append(builder)
    }

    /// Writes a record. Returns its sequence.
    fn append(&mut self, mut builder: RecordBuilder) -> io::Result<u64> {
        self.make_room(builder.len() as u64)?;
        let sequence = self.next_sequence;
        let current = self.live.back_mut().expect("space was reserved in a file");
        let record = builder.finish(current.mark, sequence, self.synced);
        let at = current.end;
        current.file.write_at(at, record)?;
        current.end += record.len() as u64;
        fill(current, self.file_bytes);
        let payload = &record[RECORD_HEADER_BYTES..];
        let taken = self.index.take_record(current.number, at, payload);
        taken.expect("a record that was just built");
        self.next_sequence += 1;
        self.scan_credit += SCANNED_PER_WRITTEN * record.len() as u64;
        Ok(sequence)
    }

    /// Begins a new generation if the newest file cannot take `bytes`.
    fn make_room(&mut self, bytes: u64) -> io::Result<()> {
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

    /// Begins a new generation.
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

    /// Takes a spare file that the newest header on disk excludes, too: it may be removed.
    fn take_spare(&mut self) -> Option<u32> {
        let goes = |spare: &SpareFile<_>| spare.generation < self.oldest_on_disk;
        let found = self.spare.iter().position(goes)?;
        Some(self.spare.remove(found).number)
    }

    /// Runs one bounded step of garbage collection.
    ///
    /// # Errors
    /// Nothing may be written any more.
    pub fn reclaim(&mut self) -> io::Result<Reclaimed> {
        let to = *self.reclaim_to.get_or_insert(self.next_generation);
        if self.is_overfull() && self.has_room() {
            let credit = self.scan_credit;
            self.scan_credit = credit.max(SCAN_BYTES);
            let mut builder = RecordBuilder::with_capacity(0);
            self.collect(&mut builder, 0)?;
            if builder.len() > RECORD_HEADER_BYTES {
                self.append(builder)?;
            }
            // The credit of appends stays as it was.
            self.scan_credit = credit;
            let oldest = self.live.front().map_or(to, |oldest| oldest.generation);
            // A single file cannot be removed.
            if self.live.len() > 1 && oldest < to {
                return Ok(Reclaimed::Scanned);
            }
        }
        if self.spare.len() > SPARE_MAX {
            if let Some(number) = self.take_spare() {
                return Ok(Reclaimed::Spare(number));
            }
            if self.has_free_spare() || self.is_disk_roomy() {
                self.begin_generation()?;
                return Ok(Reclaimed::Scanned);
            }
        }
        self.reclaim_to = None;
        Ok(Reclaimed::Nothing)
    }

    /// Whether there is room for the live values of one step: a write that fails for a full disk would end
    /// the node, which only meant to free space.
    fn has_room(&mut self) -> bool {
        self.retire();
        let taken = (2 * SCAN_BYTES).min(self.file_bytes / 8);
        let newest = self.live.back().filter(|_| self.writing);
        self.is_disk_roomy() || newest.is_some_and(|newest| newest.end + taken <= newest.length)
    }

    fn has_free_spare(&self) -> bool {
        self.spare.iter().any(SpareFile::is_free)
    }

    fn is_disk_roomy(&self) -> bool {
        self.dir.free_bytes() >= FREE_FILES_MIN * self.file_bytes
    }

    /// Whether more than half of what the files hold is dead.
    fn is_overfull(&self) -> bool {
        let kept = 2 * (self.index.live_bytes() + self.file_bytes);
        // A file that is shorter counts with the full size: there may be many of them.
        let held = self
            .live
            .iter()
            .map(|live| live.length.max(self.file_bytes));
        held.sum::<u64>() > kept.max(FILES_MIN * self.file_bytes)
    }

    /// Writes and syncs this header to a spare file without readers, or to a new file.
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
            // Not before the sync: until then its old records were in use on disk.
            if file.length()? > self.file_bytes {
                file.cut(self.file_bytes)?;
            }
            return Ok((number, file));
        }
        let number = self.next_number;
        self.next_number += 1;
        let file = self.dir.create(number, &header.encode())?;
        Ok((number, Arc::new(file)))
    }

    /// Turns the oldest files without live values into spare ones.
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

    /// Scans a piece of the oldest file if too much is dead, and adds its live values to `builder`.
    /// `batch_bytes` is the size of the batch that goes into the same record.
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
        // Rewritten live values give credit, too; without a limit one write could scan a whole file.
        let most = SCAN_BYTES.max(SCANNED_PER_WRITTEN * batch_bytes);
        let until = oldest.end.min(self.scanned_to + self.scan_credit.min(most));
        // No more than is scanned: the next write reads again.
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
                let place = self.index.place_of(key);
                if place.is_some_and(|at| (at.file, at.offset) == (oldest.number, offset)) {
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

/// Writes zeros behind the records of a file that has just grown, so that the next records do not
/// make it grow. If there is no space for them, writing the records will fail.
fn fill<F: LogFile>(file: &mut LiveFile<F>, file_bytes: u64) {
    if file.end <= file.length {
        return;
    }
    file.length = file.end;
    let until = file.end.next_multiple_of(FILL_BYTES).min(file_bytes);
    if file.end < until {
        let zeros = vec![0; (until - file.end) as usize];
        if file.file.write_at(file.end, &zeros).is_ok() {
            file.length = until;
        }
    }
}
