//! Thread-safe access to the log.
//!
//! * A write appends one record and updates the index under the lock. A read may therefore see data
//!   that is not synced yet.
//! * A sync runs outside the lock, on one thread at a time, and covers all earlier writes. Threads
//!   that request a sync in the meantime wait and share the next one. The synced marker is written
//!   before a sync returns.
//! * A read holds the lock only to look up locations. A scan looks up its whole range at once, so
//!   that it sees a consistent state. Values are read outside the lock. A file is not recycled
//!   while it is being read.
//!
//! After the first failure, all later writes are refused (rule `failed-write-ends-the-process`).

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::files::{LogDir, LogFile};
use super::index::{IndexedValue, Item, Location};
use super::recovery::{LiveFile, Recovered, RecoveryError, recover};
use super::state::{Reclaimed, SCAN_BYTES, State};
use super::synced_marker::SyncedMarker;
use crate::batch::WriteBatch;
use crate::engine::{Cf, Direction, Durability, EngineError, EngineKind, Visitor};

/// Maximum size of one read during a scan, unless a single value is larger.
const READ_BYTES_MAX: u64 = 256 << 10;
/// Two values are fetched with one disk read only if at most this many bytes lie between them.
const GAP_BYTES_MAX: u64 = 1 << 10;

/// Number of steps in one call of `reclaim`. Together, the steps scan 1 MiB.
const RECLAIM_STEPS: u64 = (1 << 20) / SCAN_BYTES;

/// The log, shared between threads.
pub(super) struct Log<D: LogDir> {
    state: Mutex<State<D>>,
    pub dir: Arc<D>,
    /// Locked for the duration of a sync, so that only one thread syncs at a time.
    syncing: Mutex<Syncing<D::File>>,
    failure: Mutex<Option<String>>,
}

/// State that is locked for the duration of a sync.
struct Syncing<F> {
    /// `None` if the log is read-only.
    marker: Option<SyncedMarker<F>>,
    /// Sequence number of the last record that the synced marker covers.
    marked: u64,
}

impl<D: LogDir> Log<D> {
    /// Opens the log in `dir`. If `write` is set, the log is writable and its recovered contents
    /// are made durable.
    pub fn open(dir: D, file_bytes: u64, write: bool) -> Result<Self, RecoveryError> {
        let found = recover(&dir, write)?;
        Self::from_recovered(dir, file_bytes, write, found)
    }

    /// Like [`Log::open`], for files that have already been recovered.
    pub fn from_recovered(
        dir: D,
        file_bytes: u64,
        write: bool,
        found: Recovered<D::File>,
    ) -> Result<Self, RecoveryError> {
        let dir = Arc::new(dir);
        let mut state = State::new(dir.clone(), file_bytes, found);
        let marker = match write {
            true => Some(state.begin_marker()?),
            false => None,
        };
        let syncing = Syncing {
            marker,
            marked: state.synced(),
        };
        Ok(Self {
            state: Mutex::new(state),
            dir,
            syncing: Mutex::new(syncing),
            failure: Mutex::new(None),
        })
    }

    /// Implements [`Engine::write`](crate::Engine::write).
    pub fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        self.check_writable()?;
        if let Some(change) = batch
            .changes()
            .iter()
            .find(|change| change.cf() != Cf::RaftLog)
        {
            return Err(foreign(change.cf()));
        }
        if batch.is_empty() {
            return match durability {
                Durability::Unsynced => Ok(()),
                Durability::Synced => self.make_durable(),
            };
        }
        let written = {
            let mut state = self.state.lock();
            // Another thread's write may have failed while this thread waited for the lock.
            self.check_writable()?;
            state.write(batch).map_err(|error| self.fail(&error))?
        };
        match durability {
            Durability::Unsynced => Ok(()),
            Durability::Synced => self.sync_to(written),
        }
    }

    /// Implements [`Engine::make_durable`](crate::Engine::make_durable).
    pub fn make_durable(&self) -> Result<(), EngineError> {
        let last = self.state.lock().last_sequence();
        self.sync_to(last)
    }

    /// Blocks until all records up to `sequence` are synced and covered by the marker.
    pub(super) fn sync_to(&self, sequence: u64) -> Result<(), EngineError> {
        let mut syncing = self.syncing.lock();
        self.check_writable()?;
        if syncing.marked >= sequence {
            return Ok(());
        }
        let (unsynced, point) = {
            let mut state = self.state.lock();
            if state.synced() >= sequence {
                // Another thread already synced the record while rotating to a new file, so this
                // thread only has to write the synced marker.
                (None, state.synced_point())
            } else {
                let newest = state.newest().map_err(|error| self.fail(&error))?;
                (newest, state.newest_point())
            }
        };
        assert!(
            point.sequence >= sequence,
            "the marker would record {}, but record {sequence} must be synced",
            point.sequence
        );
        if let Some(newest) = unsynced {
            newest.sync().map_err(|error| self.fail(&error))?;
        }
        if let Some(marker) = &syncing.marker {
            marker.write(point).map_err(|error| self.fail(&error))?;
        }
        let mut state = self.state.lock();
        // Check for a failure again. Since the previous check, another thread may have tried to
        // sync the same file during a rotation, and failed.
        self.check_writable()?;
        state.on_synced(point.sequence);
        syncing.marked = point.sequence;
        Ok(())
    }

    /// Implements [`Engine::held_bytes`](crate::Engine::held_bytes).
    pub fn held_bytes(&self) -> u64 {
        self.state.lock().index.live_bytes()
    }

    /// Implements [`Engine::reclaim`](crate::Engine::reclaim) in small steps, so that a writer
    /// waits for at most one step.
    pub fn reclaim(&self) -> Result<bool, EngineError> {
        let (mut number, mut is_more, mut has_scanned) = (None, true, false);
        for _ in 0..RECLAIM_STEPS {
            let mut state = self.state.lock();
            self.check_writable()?;
            let step = state.reclaim().map_err(|error| self.fail(&error))?;
            MutexGuard::unlock_fair(state);
            match step {
                Reclaimed::Scanned => {
                    has_scanned = true;
                    continue;
                }
                Reclaimed::Nothing => is_more = false,
                Reclaimed::Spare(found) => number = Some(found),
            }
            break;
        }
        if has_scanned {
            // Sync the copied values here, so that they do not slow down the next writer's sync.
            self.make_durable()?;
        }
        // Remove one file at a time and outside the lock, because a removal may keep the disk busy
        // for a long time.
        if let Some(number) = number {
            let removed = self.dir.remove(number);
            removed.map_err(|error| self.fail(&error))?;
        }
        Ok(is_more)
    }

    /// Implements [`ReadView::get`](crate::ReadView::get).
    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        check_family(cf)?;
        let (location, file) = {
            let state = self.state.lock();
            match state.index.get(key) {
                None => return Ok(None),
                Some(IndexedValue::Record(value)) => return Ok(Some(value)),
                Some(IndexedValue::Entry(location)) => (location, state.file(location.file)),
            }
        };
        read_value(&*file, location).map(Some)
    }

    /// Implements [`ReadView::scan`](crate::ReadView::scan).
    pub fn scan(
        &self,
        cf: Cf,
        (start, end): (&[u8], Option<&[u8]>),
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        check_family(cf)?;
        let (items, files) = {
            let state = self.state.lock();
            let items = state.index.range(start, end);
            let mut numbers: Vec<u32> = items.iter().filter_map(file_of).collect();
            numbers.sort_unstable();
            numbers.dedup();
            let files = numbers.iter().map(|number| (*number, state.file(*number)));
            (items, files.collect::<Vec<_>>())
        };
        visit_all(items, &files, direction, visit)
    }

    /// Returns the files in use, with their numbers. They are not recycled while they are held.
    pub(super) fn live_files(&self) -> Vec<LiveFile<D::File>> {
        self.state.lock().live_files()
    }

    /// Returns the size of all files in use.
    #[cfg(test)]
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    fn check_writable(&self) -> Result<(), EngineError> {
        match &*self.failure.lock() {
            None => Ok(()),
            Some(first) => Err(EngineError::Poisoned {
                engine: EngineKind::Raft,
                first: first.clone(),
            }),
        }
    }

    /// Converts an I/O error, and records it if it is the first failure.
    fn fail(&self, error: &io::Error) -> EngineError {
        let detail = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                format!("{error}; free up space on this disk and restart the node")
            }
            _ => error.to_string(),
        };
        self.failure.lock().get_or_insert_with(|| detail.clone());
        EngineError::WriteFailed {
            engine: EngineKind::Raft,
            detail,
        }
    }
}

fn file_of(item: &Item) -> Option<u32> {
    match &item.1 {
        IndexedValue::Entry(location) => Some(location.file),
        IndexedValue::Record(_) => None,
    }
}

fn file_in<F>(files: &[(u32, Arc<F>)], number: u32) -> &F {
    let found = files.iter().find(|(found, _)| *found == number);
    &found
        .unwrap_or_else(|| panic!("file {number} is in the index but not open"))
        .1
}

fn visit_all<F: LogFile>(
    mut items: Vec<Item>,
    files: &[(u32, Arc<F>)],
    direction: Direction,
    visit: Visitor<'_>,
) -> Result<(), EngineError> {
    if direction == Direction::Backward {
        items.reverse();
    }
    let mut buffer = ReadAhead::default();
    for at in 0..items.len() {
        let (key, held) = &items[at];
        let flow = match held {
            IndexedValue::Record(value) => key.with(|key| visit(key, value)),
            IndexedValue::Entry(location) => {
                let value = buffer.value(*location, &items[at + 1..], files)?;
                key.with(|key| visit(key, value))
            }
        };
        if flow.is_break() {
            return Ok(());
        }
    }
    Ok(())
}

/// A read-ahead buffer. A log's entries are usually close together, so one read fetches several
/// entries.
#[derive(Default)]
struct ReadAhead {
    file: Option<u32>,
    start: u64,
    bytes: Vec<u8>,
    /// Size limit of the most recent disk read. The limit starts small, because many scans end
    /// early, and grows as the scan continues.
    limit: u64,
}

impl ReadAhead {
    /// Returns the value at `location`. If this needs a disk read, the same read also fetches the
    /// nearby values in `following`.
    fn value<F: LogFile>(
        &mut self,
        location: Location,
        following: &[Item],
        files: &[(u32, Arc<F>)],
    ) -> Result<&[u8], EngineError> {
        let held = self.start..self.start + self.bytes.len() as u64;
        let value = location.offset..location.offset + u64::from(location.length);
        let is_held =
            self.file == Some(location.file) && held.start <= value.start && value.end <= held.end;
        if !is_held {
            self.limit = (4 * self.limit).clamp(16 << 10, READ_BYTES_MAX);
            let mut end = value.end;
            for (_, next) in following {
                let IndexedValue::Entry(next) = next else {
                    break;
                };
                let next_end = next.offset + u64::from(next.length);
                let is_near = next.file == location.file
                    && (end..=end + GAP_BYTES_MAX).contains(&next.offset)
                    && next_end - value.start <= self.limit;
                if !is_near {
                    break;
                }
                end = next_end;
            }
            self.bytes.resize((end - value.start) as usize, 0);
            // Mark the buffer as invalid until the read succeeds.
            self.file = None;
            let file = file_in(files, location.file);
            file.read_at(value.start, &mut self.bytes)
                .map_err(|error| read_failed(&error))?;
            (self.file, self.start) = (Some(location.file), value.start);
        }
        let begin = (value.start - self.start) as usize;
        let bytes = &self.bytes[begin..begin + location.length as usize];
        check_value(bytes, location)?;
        Ok(bytes)
    }
}

fn read_value(file: &impl LogFile, location: Location) -> Result<Bytes, EngineError> {
    let mut value = vec![0; location.length as usize];
    file.read_at(location.offset, &mut value)
        .map_err(|error| read_failed(&error))?;
    check_value(&value, location)?;
    Ok(value.into())
}

fn check_value(value: &[u8], location: Location) -> Result<(), EngineError> {
    if crc32fast::hash(value) == location.checksum {
        return Ok(());
    }
    Err(EngineError::Corruption {
        engine: EngineKind::Raft,
        detail: format!(
            "{} bytes at offset {} of file {:06}.log differ from what was written",
            location.length, location.offset, location.file
        ),
    })
}

fn read_failed(error: &io::Error) -> EngineError {
    EngineError::ReadFailed {
        engine: EngineKind::Raft,
        detail: error.to_string(),
    }
}

fn check_family(cf: Cf) -> Result<(), EngineError> {
    match cf {
        Cf::RaftLog => Ok(()),
        _ => Err(foreign(cf)),
    }
}

fn foreign(cf: Cf) -> EngineError {
    EngineError::ForeignColumnFamily {
        engine: EngineKind::Raft,
        cf,
    }
}
