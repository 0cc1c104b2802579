//! An in-memory log directory that loses unsynced data in a crash.
//!
//! Clones are handles to the same directory. Reopening the log in the same directory simulates a
//! restart after the process was killed. No write is lost in that case, because the operating
//! system still has the data. [`MemDir::crash`] returns a new directory with the state after a
//! power cut:
//!
//! * Each file keeps its synced data. For each sector, a random prefix of the unsynced changes also
//!   survives. The prefix is chosen separately for each sector, because sectors are written
//!   atomically but in any order.
//! * A file's length is one of the lengths it had since the last sync, or a sector boundary between
//!   two of those lengths.
//! * A file is durable once `create` has returned. A removed file may reappear until the next
//!   `create` syncs the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::super::files::{LogDir, LogFile};

const SECTOR_BYTES: usize = 512;
/// The file number under which the synced marker is stored.
pub const MARKER: u32 = u32::MAX;

/// A failure to inject once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The next write fails.
    Write,
    /// The next write fails because the disk is full.
    NoSpace,
    /// The next sync fails.
    Sync,
    /// The next read fails.
    Read,
}

/// An in-memory log directory.
#[derive(Clone, Default)]
pub struct MemDir {
    shared: Arc<Shared>,
}

/// A file in a `MemDir`.
pub struct MemFile {
    shared: Arc<Shared>,
    content: Arc<Mutex<Content>>,
    is_marker: bool,
    sync_failed: AtomicBool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when an operation count changes or syncs are unblocked.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    files: BTreeMap<u32, Arc<Mutex<Content>>>,
    /// Files removed since the directory was last synced.
    removed: BTreeMap<u32, Arc<Mutex<Content>>>,
    faults: BTreeSet<Fault>,
    /// Number of directory modifications that will still succeed. All later ones fail.
    left: Option<usize>,
    counts: Counts,
    /// Syncs wait while this is set.
    is_gate_shut: bool,
    /// The free space to report, unlimited by default. It is not enforced.
    free_bytes: Option<u64>,
}

/// Counts of the operations so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Operations that modify the directory: writes, syncs, truncations, creations and removals. A
    /// test can stop the node at any of them.
    pub changes: usize,
    /// Number of writes, excluding writes to the synced marker.
    pub writes: usize,
    /// Bytes written, excluding writes to the synced marker.
    pub bytes: u64,
    /// Bytes read.
    pub bytes_read: u64,
    /// Syncs started.
    pub syncs: usize,
    /// Log files created.
    pub created: usize,
    /// Number of log file generations that have been started. A generation is one use of a file. It
    /// starts when the file is created, or when the file is recycled by overwriting its header.
    pub generations: usize,
}

#[derive(Clone, Default)]
struct Content {
    data: Vec<u8>,
    /// The data as of the last sync.
    synced: Vec<u8>,
    /// The changes since the last sync.
    since: Vec<Change>,
    /// Number of changes that syncs have removed from the front of `since`.
    before: usize,
}

#[derive(Clone)]
enum Change {
    Write(usize, Vec<u8>),
    Truncate(usize),
}

impl Content {
    /// Creates contents that are already synced.
    fn of(data: Vec<u8>) -> Self {
        Self {
            synced: data.clone(),
            data,
            since: Vec::new(),
            before: 0,
        }
    }

    /// Removes and returns the unsynced changes whose number is below `until`. The result is empty
    /// if another sync has already covered those changes.
    fn take_since(&mut self, until: usize) -> Vec<Change> {
        let done = until.saturating_sub(self.before);
        self.before += done;
        self.since.drain(..done).collect()
    }

    fn write(&mut self, at: usize, data: &[u8]) {
        put(&mut self.data, at, data);
        self.since.push(Change::Write(at, data.to_vec()));
    }

    /// Returns the file's contents after a power cut.
    fn crash(&self, rng: &mut ChaCha8Rng) -> Vec<u8> {
        let count = self.since.len();
        // Three outcomes are important: all changes survive, no change survives, or all sectors
        // keep the changes up to the same point. Choosing independently for each sector would
        // rarely produce these outcomes, so choose them explicitly half of the time.
        let any = match rng.random_range(0..6) {
            0 => Some(0),
            1 => Some(count),
            2 => Some(rng.random_range(0..=count)),
            _ => None,
        };
        let reached = |rng: &mut ChaCha8Rng| any.unwrap_or_else(|| rng.random_range(0..=count));
        let lengths = reached(rng);
        let mut sectors: BTreeMap<usize, usize> = BTreeMap::new();
        let mut left = self.synced.clone();
        let mut length = self.synced.len();
        let mut next_length = length;
        for (position, change) in self.since.iter().enumerate() {
            match change {
                Change::Write(at, data) => {
                    for (at, piece) in in_sectors(*at, data) {
                        let of_sector = sectors.entry(at / SECTOR_BYTES);
                        if position < *of_sector.or_insert_with(|| reached(rng)) {
                            put(&mut left, at, piece);
                        }
                    }
                    next_length = next_length.max(at + data.len());
                }
                Change::Truncate(to) => {
                    next_length = next_length.min(*to);
                    if position < lengths {
                        left.truncate(*to);
                    }
                }
            }
            if position < lengths {
                length = next_length;
            }
        }
        if any.is_none() && length < next_length && rng.random_bool(0.5) {
            let further = rng.random_range(length..next_length);
            length = length.max(further / SECTOR_BYTES * SECTOR_BYTES);
        }
        left.resize(length, 0);
        left
    }
}

fn put(into: &mut Vec<u8>, at: usize, data: &[u8]) {
    let end = at + data.len();
    if into.len() < end {
        into.resize(end, 0);
    }
    into[at..end].copy_from_slice(data);
}

/// Splits a write at offset `at` along sector boundaries.
fn in_sectors(at: usize, data: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let from = at + done;
        let space = SECTOR_BYTES - from % SECTOR_BYTES;
        let piece = &data[done..(done + space).min(data.len())];
        done += piece.len();
        (!piece.is_empty()).then_some((from, piece))
    })
}

impl MemDir {
    /// Creates a directory of synced files.
    fn of(files: BTreeMap<u32, Vec<u8>>) -> Self {
        let dir = Self::default();
        for (number, bytes) in files {
            dir.replace(number, bytes);
        }
        dir
    }

    /// Returns the directory as the next process finds it after a power cut. `self` is unchanged.
    pub fn crash(&self, rng: &mut ChaCha8Rng) -> Self {
        let state = self.shared.state.lock();
        let mut files = BTreeMap::new();
        for (number, content) in &state.removed {
            if rng.random_bool(0.5) {
                files.insert(*number, content.lock().crash(rng));
            }
        }
        for (number, content) in &state.files {
            files.insert(*number, content.lock().crash(rng));
        }
        Self::of(files)
    }

    /// Returns a copy in which all data is synced.
    pub fn copy(&self) -> Self {
        let numbers: Vec<u32> = self.shared.state.lock().files.keys().copied().collect();
        let numbers = numbers.into_iter();
        Self::of(numbers.map(|number| (number, self.bytes(number))).collect())
    }

    /// Returns the numbers of all files except the synced marker, in ascending order.
    pub fn numbers(&self) -> Vec<u32> {
        let state = self.shared.state.lock();
        let numbers = state.files.keys().copied();
        numbers.filter(|number| *number != MARKER).collect()
    }

    /// Returns a file's contents.
    pub fn bytes(&self, number: u32) -> Vec<u8> {
        self.shared.state.lock().files[&number].lock().data.clone()
    }

    /// Creates or replaces a file with synced contents.
    pub fn replace(&self, number: u32, bytes: Vec<u8>) {
        let content = Arc::new(Mutex::new(Content::of(bytes)));
        self.shared.state.lock().files.insert(number, content);
    }

    /// Deletes a file, as an operator might by mistake.
    pub fn lose(&self, number: u32) {
        let lost = self.shared.state.lock().files.remove(&number);
        assert!(lost.is_some(), "file {number} does not exist");
    }

    /// Flips one bit, simulating disk corruption.
    pub fn flip_bit(&self, number: u32, bit: usize) {
        let mut bytes = self.bytes(number);
        bytes[bit / 8] ^= 1 << (bit % 8);
        self.replace(number, bytes);
    }

    /// Corrupts a byte in place, so that readers that already have the file open see the
    /// corruption.
    pub fn damage_in_use(&self, number: u32, byte: usize) {
        let state = self.shared.state.lock();
        state.files[&number].lock().data[byte] ^= 0x55;
    }

    /// Injects `fault` once, into the next operation that it applies to.
    pub fn fail_next(&self, fault: Fault) {
        self.shared.state.lock().faults.insert(fault);
    }

    /// Lets the next `changes` modifications of the directory succeed. All later ones fail, as if
    /// the node had stopped.
    pub fn stop_after(&self, changes: usize) {
        self.shared.state.lock().left = Some(changes);
    }

    /// Lets writes and other modifications succeed again, as if a new process had started.
    pub fn resume(&self) {
        self.shared.state.lock().left = None;
    }

    /// Returns the counts of the operations so far.
    pub fn counts(&self) -> Counts {
        self.shared.state.lock().counts
    }

    /// Sets the free space that the directory reports.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.shared.state.lock().free_bytes = Some(bytes);
    }

    /// Blocks all syncs until `open_gate` is called.
    pub fn shut_gate(&self) {
        self.shared.state.lock().is_gate_shut = true;
    }

    /// Unblocks syncs.
    pub fn open_gate(&self) {
        self.shared.state.lock().is_gate_shut = false;
        self.shared.changed.notify_all();
    }

    /// Waits until the operation counts satisfy `condition`.
    pub fn wait_until(&self, condition: impl Fn(&Counts) -> bool) {
        let mut state = self.shared.state.lock();
        while !condition(&state.counts) {
            self.shared.changed.wait(&mut state);
        }
    }

    fn handle(&self, content: Arc<Mutex<Content>>, is_marker: bool) -> MemFile {
        MemFile {
            shared: self.shared.clone(),
            content,
            is_marker,
            sync_failed: AtomicBool::new(false),
        }
    }
}

impl State {
    fn trigger(&mut self, fault: Fault) -> io::Result<()> {
        match self.faults.remove(&fault) {
            false => Ok(()),
            true if fault == Fault::NoSpace => Err(io::ErrorKind::StorageFull.into()),
            true => Err(io::Error::other("injected failure")),
        }
    }
}

impl Shared {
    /// Counts an operation that modifies the directory. Returns an error instead if the simulated
    /// node has stopped.
    fn change(&self, count: impl FnOnce(&mut State) -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.lock();
        match &mut state.left {
            Some(0) => return Err(io::Error::other("the node has stopped")),
            Some(left) => *left -= 1,
            None => {}
        }
        state.counts.changes += 1;
        let counted = count(&mut state);
        self.changed.notify_all();
        counted
    }
}

impl LogDir for MemDir {
    type File = MemFile;

    fn list(&self) -> io::Result<Vec<u32>> {
        Ok(self.numbers())
    }

    fn open(&self, number: u32, _write: bool) -> io::Result<MemFile> {
        let found = self.shared.state.lock().files.get(&number).cloned();
        let found = found.ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(found, number == MARKER))
    }

    fn create(&self, number: u32, bytes: &[u8]) -> io::Result<MemFile> {
        let content = Arc::new(Mutex::new(Content::of(bytes.to_vec())));
        self.shared.change(|state| {
            if state.files.contains_key(&number) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            state.counts.created += 1;
            state.counts.generations += 1;
            state.removed.clear();
            state.files.insert(number, content.clone());
            Ok(())
        })?;
        Ok(self.handle(content, false))
    }

    fn remove(&self, number: u32) -> io::Result<()> {
        self.shared.change(|state| {
            let removed = state.files.remove(&number);
            let removed = removed.ok_or(io::ErrorKind::NotFound)?;
            state.removed.insert(number, removed);
            Ok(())
        })
    }

    fn open_marker(&self, write: bool) -> io::Result<Option<MemFile>> {
        match self.open(MARKER, write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    fn create_marker(&self, bytes: &[u8]) -> io::Result<MemFile> {
        let content = Arc::new(Mutex::new(Content::of(bytes.to_vec())));
        self.shared.change(|state| {
            state.files.insert(MARKER, content.clone());
            Ok(())
        })?;
        Ok(self.handle(content, true))
    }

    fn free_bytes(&self) -> u64 {
        self.shared.state.lock().free_bytes.unwrap_or(u64::MAX)
    }

    fn path(&self, number: u32) -> PathBuf {
        PathBuf::from(format!("memory/{number:06}.log"))
    }

    fn marker_path(&self) -> PathBuf {
        self.path(MARKER)
    }

    fn random_number(&self) -> u64 {
        // The counter is global, because a simulated crash creates a new `MemDir`. The new
        // directory must not return the same random numbers as the old one.
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

impl LogFile for MemFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.trigger(Fault::Read)?;
        state.counts.bytes_read += into.len() as u64;
        drop(state);
        let content = self.content.lock();
        let from = usize::try_from(offset).unwrap();
        // As with a real file, an empty read succeeds at any offset.
        if into.is_empty() {
            return Ok(());
        }
        let found = content.data.get(from..from + into.len());
        into.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.shared.change(|state| {
            state.trigger(Fault::Write)?;
            state.trigger(Fault::NoSpace)?;
            let at = usize::try_from(offset).unwrap();
            self.content.lock().write(at, data);
            if !self.is_marker {
                state.counts.writes += 1;
                state.counts.generations += usize::from(offset == 0);
                state.counts.bytes += data.len() as u64;
            }
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        if self.sync_failed.load(Ordering::SeqCst) {
            return Err(io::Error::other("an earlier sync failed"));
        }
        // A sync covers only the changes that were made before it started, so count those changes
        // now.
        let until = {
            let content = self.content.lock();
            content.before + content.since.len()
        };
        let synced = self.shared.change(|state| {
            state.trigger(Fault::Sync)?;
            state.counts.syncs += 1;
            Ok(())
        });
        if let Err(error) = synced {
            self.sync_failed.store(true, Ordering::SeqCst);
            // As after a real failed sync, the data stays readable, but no later sync writes it to
            // the disk.
            self.content.lock().take_since(until);
            return Err(error);
        }
        let mut state = self.shared.state.lock();
        while state.is_gate_shut {
            self.shared.changed.wait(&mut state);
        }
        drop(state);
        let mut content = self.content.lock();
        for change in content.take_since(until) {
            match change {
                Change::Write(at, data) => put(&mut content.synced, at, &data),
                Change::Truncate(length) => content.synced.truncate(length),
            }
        }
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.content.lock().data.len() as u64)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.shared.change(|_| {
            let mut content = self.content.lock();
            let length = usize::try_from(length).unwrap();
            content.data.truncate(length);
            content.since.push(Change::Truncate(length));
            Ok(())
        })
    }
}
