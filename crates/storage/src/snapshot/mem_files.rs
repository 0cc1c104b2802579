//! Snapshot files in memory, for the simulator and for tests.
//!
//! As on a disk, names are separate from contents: a name maps to a file number. Name changes are
//! pending until the directory is synced, and each file records its synced length. A crash keeps a
//! random subset of the pending name changes, because a disk may write them in any order. Each file
//! keeps its synced bytes and a random prefix of its unsynced bytes. That prefix may be replaced by
//! zeros. Handles from before the crash then return `Crashed`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use strata_proto::stratapb::SnapshotForm;

use super::error::SnapshotError;
use super::files::FileStore;

/// A fault to inject once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileFault {
    /// The next append fails because the disk is full.
    DiskFull,
    /// The next sync of a file or of the directory fails.
    Sync,
    /// The next read fails.
    Read,
    /// The next rename fails.
    Rename,
}

/// An in-memory directory of snapshot files. Clones are handles to the same directory.
#[derive(Clone, Default)]
pub struct MemFiles {
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Default)]
struct State {
    files: BTreeMap<u64, MemFile>,
    names: Names,
    durable_names: Names,
    /// File creations, renames and removals that become durable at the next directory sync.
    unsynced: Vec<Rename>,
    next: u64,
    /// The names of the files that take no space on the simulated disk.
    in_memory: BTreeSet<String>,
    /// The space that the simulated disk has for these files. `None` means no limit.
    capacity: Option<u64>,
    faults: BTreeSet<FileFault>,
    /// Number of operations that succeed before the node crashes.
    stop_after: Option<usize>,
    crashed: bool,
}

type Names = BTreeMap<String, u64>;

#[derive(Clone, Default)]
struct MemFile {
    data: Vec<u8>,
    /// Number of bytes that survive a power cut. Invariant: at most the length of `data`.
    synced: usize,
}

/// A name change: removes a name, maps a name to a file, or both.
#[derive(Clone)]
struct Rename {
    removed: Option<String>,
    added: Option<(String, u64)>,
}

impl Rename {
    fn act(&self, names: &mut Names) {
        if let Some(removed) = &self.removed {
            names.remove(removed);
        }
        if let Some((name, file)) = &self.added {
            names.insert(name.clone(), *file);
        }
    }
}

impl State {
    fn change_names(&mut self, removed: Option<String>, added: Option<(String, u64)>) {
        if removed
            .as_ref()
            .is_some_and(|name| self.in_memory.remove(name))
        {
            self.in_memory.extend(added.clone().map(|(name, _)| name));
        }
        let change = Rename { removed, added };
        change.act(&mut self.names);
        self.unsynced.push(change);
    }

    /// Drops the files that no longer have a name.
    fn sweep(&mut self) {
        let State {
            files,
            names,
            durable_names,
            unsynced,
            ..
        } = self;
        let listed = |number| {
            let added = |change: &Rename| change.added.as_ref().is_some_and(|(_, n)| *n == number);
            unsynced.iter().any(added)
        };
        files.retain(|number, _| {
            names.values().any(|n| n == number)
                || durable_names.values().any(|n| n == number)
                || listed(*number)
        });
    }

    /// Returns the total size of the files that are in memory, or of those on the disk.
    fn bytes(&self, in_memory: bool) -> u64 {
        let named = self.names.iter();
        let chosen = named.filter(|(name, _)| self.in_memory.contains(*name) == in_memory);
        let files = chosen.filter_map(|(_, number)| self.files.get(number));
        files.map(|file| file.data.len() as u64).sum()
    }

    fn take_fault(&mut self, fault: FileFault) -> bool {
        self.faults.remove(&fault)
    }

    fn file(&mut self, name: &str) -> Result<&mut MemFile, SnapshotError> {
        let absent = SnapshotError::File {
            path: name.to_owned(),
            action: "open",
            detail: "no such file".to_owned(),
        };
        let number = *self.names.get(name).ok_or_else(|| absent.clone())?;
        self.files.get_mut(&number).ok_or(absent)
    }
}

impl MemFiles {
    /// Creates an empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the space from which [`FileStore::free_bytes`] subtracts the files on the disk.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = Some(bytes);
    }

    /// Injects `fault` once, into the next operation that it applies to.
    pub fn fail_next(&self, fault: FileFault) {
        self.state.lock().faults.insert(fault);
    }

    /// Cancels the faults that have not been triggered yet.
    pub fn forget_faults(&self) {
        self.state.lock().faults.clear();
    }

    /// Allows `operations` more operations. All later operations return `Crashed`, as if the node
    /// had stopped. [`MemFiles::crash`] then returns the surviving state.
    pub fn stop_after(&self, operations: usize) {
        self.state.lock().stop_after = Some(operations);
    }

    /// Flips one bit of a file, simulating disk corruption.
    ///
    /// # Panics
    /// If there is no such file or bit.
    pub fn flip_bit(&self, name: &str, bit: u64) {
        let mut state = self.state.lock();
        let file = state.file(name).expect("a bit is flipped in a file");
        file.data[(bit / 8) as usize] ^= 1 << (bit % 8);
    }

    /// Simulates a power cut, and returns the files that the restarted node finds.
    #[must_use]
    pub fn crash(&self, rng: &mut impl RngExt) -> Self {
        let mut state = self.take();
        for change in std::mem::take(&mut state.unsynced) {
            if rng.random_bool(0.5) {
                change.act(&mut state.durable_names);
            }
        }
        for file in state.files.values_mut() {
            let length = rng.random_range(file.synced..=file.data.len());
            file.data.truncate(length);
            if rng.random_bool(0.5) {
                file.data[file.synced..].fill(0);
            }
        }
        state.names = state.durable_names.clone();
        Self::restarted(state)
    }

    /// Simulates a power cut that loses all unsynced changes.
    #[must_use]
    pub fn crash_hard(&self) -> Self {
        let mut state = self.take();
        for file in state.files.values_mut() {
            file.data.truncate(file.synced);
        }
        state.names = state.durable_names.clone();
        Self::restarted(state)
    }

    /// Simulates killing the process. Nothing is lost, because the operating system still writes
    /// the unsynced data.
    #[must_use]
    pub fn kill(&self) -> Self {
        Self::restarted(self.take())
    }

    /// Returns an independent copy of the files.
    #[must_use]
    pub fn copy(&self) -> Self {
        Self::restarted(self.state.lock().clone())
    }

    fn take(&self) -> State {
        let mut state = self.state.lock();
        let old = std::mem::take(&mut *state);
        state.crashed = true;
        old
    }

    /// Returns the directory that a restarted node finds. Everything in `state` is marked as
    /// durable.
    fn restarted(mut state: State) -> Self {
        state.unsynced.clear();
        state.faults.clear();
        state.in_memory.clear();
        (state.stop_after, state.crashed) = (None, false);
        state.durable_names = state.names.clone();
        for file in state.files.values_mut() {
            file.synced = file.data.len();
        }
        state.sweep();
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn live<T>(
        &self,
        act: impl FnOnce(&mut State) -> Result<T, SnapshotError>,
    ) -> Result<T, SnapshotError> {
        let mut state = self.state.lock();
        match &mut state.stop_after {
            Some(0) => state.crashed = true,
            Some(left) => *left -= 1,
            None => {}
        }
        if state.crashed {
            return Err(SnapshotError::Crashed);
        }
        act(&mut state)
    }
}

fn injected(name: &str, action: &'static str) -> SnapshotError {
    SnapshotError::File {
        path: name.to_owned(),
        action,
        detail: "injected failure".to_owned(),
    }
}

fn sync_injected(path: &str) -> SnapshotError {
    SnapshotError::SyncFailed {
        path: path.to_owned(),
        detail: "injected failure".to_owned(),
    }
}

impl FileStore for MemFiles {
    const FORM: SnapshotForm = SnapshotForm::Memory;
    const SUFFIX: &'static str = ".mem";

    fn create(&self, name: &str) -> Result<(), SnapshotError> {
        self.live(|state| {
            let number = state.next;
            state.next += 1;
            state.files.insert(number, MemFile::default());
            state.change_names(None, Some((name.to_owned(), number)));
            Ok(())
        })
    }

    fn keep_in_memory(&self, name: &str) -> Result<(), SnapshotError> {
        self.state.lock().in_memory.insert(name.to_owned());
        Ok(())
    }

    fn memory_bytes(&self) -> u64 {
        self.state.lock().bytes(true)
    }

    fn free_bytes(&self) -> u64 {
        let state = self.state.lock();
        (state.capacity).map_or(u64::MAX, |bytes| bytes.saturating_sub(state.bytes(false)))
    }

    fn append(&self, name: &str, offset: u64, data: &[u8]) -> Result<(), SnapshotError> {
        self.live(|state| {
            let full = state.take_fault(FileFault::DiskFull);
            let file = state.file(name)?;
            if file.data.len() as u64 != offset {
                return Err(SnapshotError::FileLength {
                    path: name.to_owned(),
                    found: file.data.len() as u64,
                    expected: offset,
                });
            }
            if full {
                return Err(SnapshotError::DiskFull {
                    path: name.to_owned(),
                    detail: "injected failure".to_owned(),
                });
            }
            file.data.extend_from_slice(data);
            Ok(())
        })
    }

    fn truncate(&self, name: &str, length: u64) -> Result<(), SnapshotError> {
        self.live(|state| {
            let file = state.file(name)?;
            file.data
                .truncate(usize::try_from(length).unwrap_or(usize::MAX));
            file.synced = file.synced.min(file.data.len());
            Ok(())
        })
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Bytes, SnapshotError> {
        self.live(|state| {
            if state.take_fault(FileFault::Read) {
                return Err(injected(name, "read"));
            }
            let data = &state.file(name)?.data;
            let short = SnapshotError::FileLength {
                path: name.to_owned(),
                found: data.len() as u64,
                expected: offset.saturating_add(length as u64),
            };
            let start = usize::try_from(offset).map_err(|_| short.clone())?;
            let end = start.checked_add(length).ok_or_else(|| short.clone())?;
            let found = data.get(start..end).ok_or(short)?;
            Ok(Bytes::copy_from_slice(found))
        })
    }

    fn length(&self, name: &str) -> Result<Option<u64>, SnapshotError> {
        self.live(|state| {
            let number = state.names.get(name);
            let file = number.and_then(|number| state.files.get(number));
            Ok(file.map(|file| file.data.len() as u64))
        })
    }

    fn sync(&self, name: &str) -> Result<(), SnapshotError> {
        self.live(|state| {
            if state.take_fault(FileFault::Sync) {
                return Err(sync_injected(name));
            }
            let file = state.file(name)?;
            file.synced = file.data.len();
            Ok(())
        })
    }

    fn sync_dir(&self) -> Result<(), SnapshotError> {
        self.live(|state| {
            if state.take_fault(FileFault::Sync) {
                return Err(sync_injected("directory"));
            }
            state.durable_names = state.names.clone();
            state.unsynced.clear();
            state.sweep();
            Ok(())
        })
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), SnapshotError> {
        self.live(|state| {
            if state.take_fault(FileFault::Rename) {
                return Err(injected(from, "rename"));
            }
            state.file(from)?;
            let number = state.names[from];
            state.change_names(Some(from.to_owned()), Some((to.to_owned(), number)));
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> Result<(), SnapshotError> {
        self.live(|state| {
            if state.names.contains_key(name) {
                state.change_names(Some(name.to_owned()), None);
            }
            Ok(())
        })
    }

    fn list(&self) -> Result<Vec<(String, u64)>, SnapshotError> {
        self.live(|state| {
            let length = |number| {
                let file: Option<&MemFile> = state.files.get(number);
                file.map_or(0, |file| file.data.len() as u64)
            };
            let named = state.names.iter();
            Ok(named.map(|(name, n)| (name.clone(), length(n))).collect())
        })
    }

    fn display(&self, name: &str) -> String {
        format!("memory:{name}")
    }
}

impl std::fmt::Debug for MemFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state.lock();
        write!(f, "MemFiles({} names)", state.names.len())
    }
}
