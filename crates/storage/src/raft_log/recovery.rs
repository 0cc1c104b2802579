//! Recovers the log from its files when it is opened. This module does not write.
//!
//! 1. The headers of all files are read. The newest header gives the oldest generation in use. All
//!    generations from there on must exist, including the one that the synced marker names.
//! 2. The records of each file are added to the index, oldest generation first. No record may be
//!    missing between the end of one generation and the start of the next, because a generation
//!    starts only after the previous one is fully synced.
//! 3. The newest generation ends at its first invalid record. This is treated as a torn write,
//!    unless a later record or the [`synced_marker`] shows that the record was synced (rule
//!    `damage-stops-the-node`). After a power cut, the marker may not include the last sync.
//!    Corruption in the records of that sync is then mistaken for a torn write, and only each
//!    region's startup check can detect the missing entries.
//!
//! Writing resumes in a new generation. Appending after a torn tail would be unsafe, because the
//! leftover bytes of the torn write could later be mistaken for valid records. Before writing
//! resumes, any records that may be unsynced are rewritten ([`state`](super::state)).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::codec::{FILE_HEADER_BYTES, FileHeader, RECORD_HEADER_BYTES, RecordHeader};
use super::files::{LogDir, LogFile};
use super::index::Index;
use super::synced_marker::{self, SyncedPoint};

/// Size of each read during recovery.
const READ_BYTES: usize = 1 << 20;

/// The ways in which the log can be corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// A file does not start with a valid header.
    #[error("damaged header at offset 0")]
    Header,
    /// A synced record fails its checksum.
    #[error("damaged record at offset {0}")]
    Record(u64),
    /// A record has a valid checksum but cannot be parsed. It must have been written by a different
    /// version of StrataKV.
    #[error("cannot parse the record at offset {0}")]
    Unparsable(u64),
    /// Two files have the same generation.
    #[error("another file also has generation {0}")]
    DuplicateGeneration(u64),
    /// The file of the given generation is missing. The error reports the path of the next file
    /// that exists.
    #[error("the preceding file, of generation {0}, is missing")]
    Missing(u64),
    /// The newest file is missing. The field holds the generation of that file. The error reports
    /// the path of the synced marker.
    #[error("the log was synced in generation {0}, and the file of that generation is missing")]
    NewestMissing(u64),
    /// The synced marker fails its checksum.
    #[error("damaged; it records only how far the log was synced")]
    SyncedMarker,
}

/// Corruption in one of the log's files.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {cause}", file.display())]
pub struct LogDamage {
    /// Path of the corrupt file.
    pub file: PathBuf,
    /// How the file is corrupt.
    pub cause: LogError,
}

impl LogDamage {
    /// Returns advice for the operator.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        match self.cause {
            LogError::SyncedMarker => "restore it, or remove it to start without this check",
            _ => "restore the file, or treat the node as lost (docs/operating.md)",
        }
    }
}

/// Why the log could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoveryError {
    /// The log is corrupt.
    #[error(transparent)]
    Damage(#[from] LogDamage),
    /// An I/O operation failed.
    #[error(transparent)]
    System(#[from] io::Error),
}

/// A file in use.
#[derive(Debug)]
pub(super) struct LiveFile<F> {
    pub number: u32,
    pub file: Arc<F>,
    /// The generation of the file's current contents.
    pub generation: u64,
    /// The random number that identifies the records of this generation.
    pub mark: u64,
    /// Offset at which the records end.
    pub end: u64,
    /// Length of the file, including any bytes after `end`.
    pub length: u64,
}

/// The result of scanning one file.
struct Scanned {
    end: u64,
    /// The sequence number after the last record.
    next_sequence: u64,
    /// Offset of the first record that may be unsynced. A record is known to be synced only if the
    /// header of a later record shows that it was.
    unproven: u64,
}

/// The recovered state of the log.
pub(super) struct Recovered<F> {
    pub index: Index,
    /// Files in use, in generation order.
    pub live: Vec<LiveFile<F>>,
    /// Files that are not in use, each with its generation.
    pub spare: Vec<(u32, F, u64)>,
    /// The generation after the newest one.
    pub next_generation: u64,
    /// The sequence number after the last record.
    pub next_sequence: u64,
    /// Offset in the newest file of the first record that may be unsynced. A record is known to be
    /// synced only if the header of a later record shows that it was.
    pub unproven: u64,
}

impl<F> Recovered<F> {
    fn new(spare: Vec<(u32, F, u64)>) -> Self {
        Recovered {
            index: Index::default(),
            live: Vec::new(),
            spare,
            next_generation: 1,
            next_sequence: 1,
            unproven: FILE_HEADER_BYTES,
        }
    }
}

/// Recovers the log in `dir`. If `write` is set, its files are opened for writing.
pub(super) fn recover<D: LogDir>(
    dir: &D,
    write: bool,
) -> Result<Recovered<D::File>, RecoveryError> {
    let mut by_generation: BTreeMap<u64, (u32, D::File, FileHeader)> = BTreeMap::new();
    let damage = |number, cause| LogDamage {
        file: dir.path(number),
        cause,
    };
    let mut numbers = dir.list()?;
    numbers.sort_unstable();
    for number in numbers {
        let file = dir.open(number, write)?;
        match read_header(&file)? {
            None => return Err(damage(number, LogError::Header).into()),
            Some(header) => {
                let generation = header.generation;
                if by_generation
                    .insert(generation, (number, file, header))
                    .is_some()
                {
                    return Err(damage(number, LogError::DuplicateGeneration(generation)).into());
                }
            }
        }
    }
    let marked = read_marker(dir)?;
    let (newest, oldest) = by_generation
        .last_key_value()
        .map_or((0, 0), |(generation, newest)| {
            (*generation, newest.2.oldest_generation)
        });
    if newest < marked.generation {
        let damage = LogDamage {
            file: dir.marker_path(),
            cause: LogError::NewestMissing(marked.generation),
        };
        return Err(damage.into());
    }
    let live_files = by_generation.split_off(&oldest);
    // Check for missing generations before scanning. Otherwise, if a file were missing, the scan
    // would wrongly report the preceding file as truncated.
    for (expected, (generation, (number, ..))) in (oldest..).zip(&live_files) {
        if *generation != expected {
            return Err(damage(*number, LogError::Missing(expected)).into());
        }
    }
    let old = by_generation.into_iter();
    let spare = old.map(|(generation, (number, file, _))| (number, file, generation));
    let mut found = Recovered::new(spare.collect());
    let mut files = live_files.into_iter().peekable();
    while let Some((generation, (number, file, header))) = files.next() {
        let until = files.peek().map(|(_, (_, _, next))| next.first_sequence);
        let scan = FileScan {
            dir,
            number,
            file: &file,
            header,
            length: file.length()?,
            marked: marked.sequence,
        };
        let scanned = scan.run(until, &mut found.index)?;
        found.next_generation = generation + 1;
        found.next_sequence = scanned.next_sequence;
        found.unproven = scanned.unproven;
        found.live.push(LiveFile {
            number,
            length: scan.length,
            file: Arc::new(file),
            generation,
            mark: header.mark,
            end: scanned.end,
        });
    }
    Ok(found)
}

/// Recovers the records that precede the first corrupt or missing record. The recovered log must be
/// used only for reading.
pub(super) fn recover_until_damage<D: LogDir>(dir: &D) -> io::Result<Recovered<D::File>> {
    let mut by_generation = BTreeMap::new();
    for number in dir.list()? {
        if let Ok(file) = dir.open(number, false)
            && let Ok(Some(header)) = read_header(&file)
        {
            by_generation.insert(header.generation, (number, file, header));
        }
    }
    let newest = by_generation.values().next_back();
    let oldest = newest.map_or(0, |(.., header)| header.oldest_generation);
    let (mut found, mut next_sequence) = (Recovered::new(Vec::new()), None);
    for (generation, (number, file, header)) in by_generation.split_off(&oldest) {
        if next_sequence.is_some_and(|next| next != header.first_sequence) {
            break;
        }
        let length = file.length()?;
        let scan = FileScan {
            dir,
            number,
            file: &file,
            header,
            length,
            marked: 0,
        };
        let scanned = scan.run(None, &mut found.index);
        found.live.push(LiveFile {
            number,
            length,
            file: Arc::new(file),
            generation,
            mark: header.mark,
            end: length,
        });
        let Ok(scanned) = scanned else { break };
        next_sequence = Some(scanned.next_sequence);
    }
    Ok(found)
}

/// Reads a directory's synced marker.
pub(crate) fn read_marker<D: LogDir>(dir: &D) -> Result<SyncedPoint, RecoveryError> {
    synced_marker::read(dir)?.map_err(|synced_marker::Damaged| {
        let damage = LogDamage {
            file: dir.marker_path(),
            cause: LogError::SyncedMarker,
        };
        damage.into()
    })
}

fn read_header(file: &impl LogFile) -> io::Result<Option<FileHeader>> {
    let length = file.length()?.min(FILE_HEADER_BYTES);
    let mut bytes = vec![0; length as usize];
    file.read_at(0, &mut bytes)?;
    Ok(FileHeader::decode(&bytes))
}

/// A scan of one file.
struct FileScan<'a, D: LogDir> {
    dir: &'a D,
    number: u32,
    file: &'a D::File,
    header: FileHeader,
    length: u64,
    /// The last synced sequence number according to the marker.
    marked: u64,
}

impl<D: LogDir> FileScan<'_, D> {
    /// Applies the file's records to the index. `until` is the first sequence number of the next
    /// generation, if there is one.
    fn run(&self, until: Option<u64>, index: &mut Index) -> Result<Scanned, RecoveryError> {
        let mut window = Window::new(self.file, self.length, READ_BYTES);
        let mut sequence = self.header.first_sequence;
        let mut at = FILE_HEADER_BYTES;
        // Sequence number and offset of each record that may be unsynced. A record is removed from
        // this queue when the header of a later record shows that it was synced.
        let mut unproven: VecDeque<(u64, u64)> = VecDeque::new();
        while until.is_none_or(|until| sequence < until) {
            let Some((header, record)) = window.record(at)? else {
                break;
            };
            if (header.mark, header.sequence) != (self.header.mark, sequence) {
                break;
            }
            let payload = &record[RECORD_HEADER_BYTES..];
            let applied = index.apply_record(self.number, at, payload);
            applied.map_err(|_| self.damage(LogError::Unparsable(at)))?;
            while unproven.front().is_some_and(|(of, _)| *of <= header.synced) {
                unproven.pop_front();
            }
            unproven.push_back((sequence, at));
            at += record.len() as u64;
            sequence += 1;
        }
        match until {
            Some(until) if sequence < until => {
                return Err(self.damage(LogError::Record(at)).into());
            }
            Some(_) => {}
            None if sequence <= self.marked || self.was_synced(&mut window, at, sequence)? => {
                return Err(self.damage(LogError::Record(at)).into());
            }
            None => {}
        }
        Ok(Scanned {
            end: at,
            next_sequence: sequence,
            unproven: unproven.front().map_or(at, |(_, offset)| *offset),
        })
    }

    /// Returns whether the header of any later record shows that the record numbered `sequence` was
    /// synced. The search starts at offset `at`, where the valid records end. The length field of
    /// the invalid record at `at` may be corrupt, so the search has to try every offset.
    fn was_synced(
        &self,
        window: &mut Window<'_, D::File>,
        at: u64,
        sequence: u64,
    ) -> io::Result<bool> {
        let mut from = at + 1;
        while from + RECORD_HEADER_BYTES as u64 <= self.length {
            let bytes = window.bytes(from, RECORD_HEADER_BYTES)?;
            // Find the next record header by searching for the generation's random mark, which
            // appears in no other data.
            let mark = self.header.mark.to_le_bytes();
            let Some(hit) = bytes.windows(8).skip(8).position(|found| found == mark) else {
                from += (bytes.len() - RECORD_HEADER_BYTES + 1) as u64;
                continue;
            };
            from += hit as u64;
            if let Some((header, _)) = window.record(from)?
                && header.mark == self.header.mark
                && header.sequence > sequence
                && header.synced >= sequence
            {
                return Ok(true);
            }
            from += 1;
        }
        Ok(false)
    }

    fn damage(&self, cause: LogError) -> LogDamage {
        LogDamage {
            file: self.dir.path(self.number),
            cause,
        }
    }
}

/// A buffered window that slides over a file as it is read.
pub(super) struct Window<'a, F> {
    file: &'a F,
    /// Length of the file.
    length: u64,
    /// Size of each read, unless a single record is larger.
    read_bytes: usize,
    start: u64,
    bytes: Vec<u8>,
}

impl<'a, F: LogFile> Window<'a, F> {
    /// Creates a window over a file of `length` bytes. The window reads `read_bytes` at a time.
    pub fn new(file: &'a F, length: u64, read_bytes: usize) -> Self {
        Self {
            file,
            length,
            read_bytes,
            start: 0,
            bytes: Vec::new(),
        }
    }

    /// Returns the buffered bytes from offset `at`: at least `min_bytes`, unless the file ends
    /// earlier.
    fn bytes(&mut self, at: u64, min_bytes: usize) -> io::Result<&[u8]> {
        let end = self.start + self.bytes.len() as u64;
        let needed = at.saturating_add(min_bytes as u64).min(self.length);
        if at < self.start || needed > end {
            let length = self.length.saturating_sub(at);
            let length = length.min(min_bytes.max(self.read_bytes) as u64) as usize;
            self.bytes.resize(length, 0);
            self.file.read_at(at, &mut self.bytes)?;
            self.start = at;
        }
        Ok(&self.bytes[(at - self.start) as usize..])
    }

    /// Returns the record at offset `at`, or `None` if there is no valid record.
    pub fn record(&mut self, at: u64) -> io::Result<Option<(RecordHeader, &[u8])>> {
        let Some(header) = RecordHeader::decode(self.bytes(at, RECORD_HEADER_BYTES)?) else {
            return Ok(None);
        };
        let total = RECORD_HEADER_BYTES + header.length;
        if at + total as u64 > self.length {
            return Ok(None);
        }
        let record = &self.bytes(at, total)?[..total];
        Ok(header.checksum_matches(record).then_some((header, record)))
    }
}
