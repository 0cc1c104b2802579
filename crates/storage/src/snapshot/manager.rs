//! Tracks a node's snapshot files, their references and their total size.
//!
//! * Opening scans the existing files ([`scan`](super::scan)). Generated snapshots are removed,
//!   because no sender outlives the process. Received snapshots are kept, even if incomplete.
//! * A [`SnapshotRef`] keeps a snapshot's files from being removed. Each sender and installer holds
//!   one.
//! * The caller chooses which snapshots to keep ([`SnapshotManager::retain`]). Snapshots in use are
//!   always kept.
//!
//! Invariants
//! * Files in use are not removed, and an incoming snapshot has only one receiver.
//! * A snapshot is started only if the total size of all snapshots stays within `bytes_max`. The
//!   total includes complete snapshots, the bytes generated so far, and the full length of each
//!   incoming snapshot.
//!
//! The manager's state is protected by one lock, which is never held while a table is read or
//! written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use strata_proto::stratapb::SnapshotMeta;

use super::error::SnapshotError;
use super::files::{FileStamp, FileStore};
use super::meta::{check, contents, total_bytes};
use super::name::{Origin, Role, SnapshotKey};
use super::receive::{Offered, Receiver};
use super::reference::SnapshotRef;
use super::scan;

/// Manages a node's snapshot files. Clones are handles to the same manager.
#[derive(Clone)]
pub struct SnapshotManager<F: FileStore> {
    shared: Arc<Shared<F>>,
}

struct Shared<F> {
    files: F,
    bytes_max: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    complete: BTreeMap<SnapshotKey, Complete>,
    /// Partly received snapshots by region ID. A region receives one snapshot at a time.
    partial: BTreeMap<u64, Partial>,
    /// Bytes written so far by each running generator, by generator number.
    generating: BTreeMap<u64, u64>,
    /// The number to assign to the next snapshot generator.
    next: u64,
    /// Snapshots whose files are being removed. A snapshot with the same key cannot be started
    /// meanwhile, because the removal would delete its files too.
    removing: BTreeSet<SnapshotKey>,
}

struct Complete {
    /// Shared only with the snapshot's references, so that its count is the number of uses.
    meta: Arc<SnapshotMeta>,
    /// Whether the snapshot's files were found to be corrupt. If so, no new references are handed
    /// out.
    damaged: bool,
    /// The stamp (inode, length and modification time) of each file when it was verified. A file
    /// whose stamp is unchanged need not be verified again. Empty if this process has not verified
    /// the files.
    read_back: Vec<Option<FileStamp>>,
}

impl Complete {
    fn new(meta: SnapshotMeta) -> Self {
        Self {
            meta: Arc::new(meta),
            damaged: false,
            read_back: Vec::new(),
        }
    }

    /// Returns the number of references held. If it is zero, it stays zero while the manager's
    /// state is locked, because there is no reference to clone.
    fn uses(&self) -> usize {
        Arc::strong_count(&self.meta) - 1
    }
}

struct Partial {
    key: SnapshotKey,
    meta: Arc<SnapshotMeta>,
    /// Whether a receiver is currently writing this snapshot.
    active: bool,
}

/// A snapshot in the result of [`SnapshotManager::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The snapshot's key on this node.
    pub key: SnapshotKey,
    /// Total size of the snapshot's files once they are complete.
    pub bytes: u64,
    /// Number of users: senders, installers or a receiver.
    pub uses: usize,
    /// False until the snapshot has been fully received.
    pub complete: bool,
}

/// A snapshot that was unregistered, and whose files must be removed.
type Unregistered = (SnapshotKey, Arc<SnapshotMeta>);

/// While this guard exists, the snapshot's key is marked as being removed.
struct Removal<'a> {
    state: &'a Mutex<State>,
    key: SnapshotKey,
}

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.state.lock().removing.remove(&self.key);
    }
}

impl State {
    fn used_bytes(&self) -> u64 {
        let complete = self.complete.values().map(|c| total_bytes(&c.meta));
        let partial = self.partial.values().map(|p| total_bytes(&p.meta));
        let generating = self.generating.values().copied();
        complete.chain(partial).chain(generating).sum()
    }

    /// Unregisters a region's partly received snapshot if `when` returns true. The caller must
    /// remove the files.
    fn take_partial(
        &mut self,
        region_id: u64,
        when: impl Fn(&Partial) -> bool,
    ) -> Option<Unregistered> {
        self.partial
            .get(&region_id)
            .filter(|partial| when(partial))?;
        let unregistered = self.partial.remove(&region_id)?;
        self.removing.insert(unregistered.key);
        Some((unregistered.key, unregistered.meta))
    }

    /// Unregisters a complete snapshot if it is not in use. The caller must remove the files.
    fn take_complete(&mut self, key: SnapshotKey) -> Option<Unregistered> {
        self.complete.get(&key).filter(|found| found.uses() == 0)?;
        let unregistered = self.complete.remove(&key)?;
        self.removing.insert(key);
        Some((key, unregistered.meta))
    }

    fn check_space(&self, wanted: u64, bytes_max: u64) -> Result<(), SnapshotError> {
        let used = self.used_bytes();
        if used.saturating_add(wanted) <= bytes_max {
            return Ok(());
        }
        Err(SnapshotError::SizeLimitExceeded {
            used,
            wanted,
            bytes_max,
        })
    }
}

impl<F: FileStore> SnapshotManager<F> {
    /// Opens a directory and recovers the snapshots from the previous run. `bytes_max` limits the
    /// total size of all snapshot files.
    ///
    /// # Errors
    /// `File`, `SyncFailed`.
    pub fn open(files: F, bytes_max: u64) -> Result<Self, SnapshotError> {
        let found = scan::scan(&files)?;
        let mut state = State::default();
        for (key, meta) in found.complete {
            state.complete.insert(key, Complete::new(meta));
        }
        for (key, meta) in found.partial {
            let partial = Partial {
                key,
                meta: Arc::new(meta),
                active: false,
            };
            state.partial.insert(key.region_id, partial);
        }
        Ok(Self {
            shared: Arc::new(Shared {
                files,
                bytes_max,
                state: Mutex::new(state),
            }),
        })
    }

    /// Handles a snapshot offer. The metadata is validated, and any parts of a different snapshot
    /// of the region are discarded (rule `same-snapshot`).
    ///
    /// # Errors
    /// `BadMeta`, `SizeLimitExceeded` or a file error. `Busy` if this snapshot's files are being
    /// removed, or if the region already has a receiver. That receiver's parts are kept.
    pub fn receive(&self, meta: &SnapshotMeta) -> Result<Offered<F>, SnapshotError> {
        check(meta, F::FORM)?;
        let key = SnapshotKey::new(Origin::Received, meta);
        let region_id = key.region_id;
        let mut state = self.shared.state.lock();
        if let Some(complete) = self.refer(&state, &key) {
            return Ok(Offered::Complete(complete));
        }
        let taken = state.partial.get(&region_id);
        if taken.is_some_and(|partial| partial.active) || state.removing.contains(&key) {
            return Err(SnapshotError::Busy { region_id });
        }
        let other = state.take_partial(region_id, |partial| partial.key != key);
        #[cfg(feature = "planted-faults")]
        super::foreign_parts::adopt(&self.shared.files, other.as_ref(), key, meta)?;
        let space = if state.partial.contains_key(&region_id) {
            // The snapshot is partly received, so its full size already counts against the limit.
            Ok(())
        } else {
            state.check_space(total_bytes(meta), self.shared.bytes_max)
        };
        if space.is_ok() {
            let partial = Partial {
                key,
                meta: Arc::new(meta.clone()),
                active: true,
            };
            state.partial.insert(region_id, partial);
        }
        drop(state);
        // If a later step fails, the guard is dropped. Another receiver can then start for this
        // region.
        let guard = space.map(|()| PartialGuard {
            manager: self.clone(),
            key,
        });
        self.remove_files(other)?;
        Receiver::open(guard?, Arc::new(meta.clone())).map(Offered::Receive)
    }

    /// Returns how many bytes of an offered snapshot are already on disk. Blocks on file I/O.
    #[must_use]
    pub fn received_bytes(&self, meta: &SnapshotMeta) -> u64 {
        if check(meta, F::FORM).is_err() {
            return 0;
        }
        let key = SnapshotKey::new(Origin::Received, meta);
        let names = contents(meta).flat_map(|content| {
            [Role::Part(content), Role::Table(content)].map(|role| key.name(role, F::SUFFIX))
        });
        let lengths = names.filter_map(|name| self.shared.files.length(&name).ok().flatten());
        lengths.sum()
    }

    /// Returns a reference to a complete snapshot, or `None` if there is none.
    #[must_use]
    pub fn get(&self, key: &SnapshotKey) -> Option<SnapshotRef<F>> {
        self.refer(&self.shared.state.lock(), key)
    }

    fn refer(&self, state: &State, key: &SnapshotKey) -> Option<SnapshotRef<F>> {
        let complete = state.complete.get(key).filter(|found| !found.damaged)?;
        Some(SnapshotRef::new(self.clone(), *key, complete.meta.clone()))
    }

    /// Returns a reference to the locally generated snapshot with this metadata, if it still
    /// exists.
    #[must_use]
    pub fn find_generated(&self, meta: &SnapshotMeta) -> Option<SnapshotRef<F>> {
        check(meta, F::FORM).ok()?;
        self.get(&SnapshotKey::new(Origin::Generated, meta))
    }

    /// Returns a reference to the fully received snapshot with this metadata, if it exists.
    #[must_use]
    pub fn find_received_by_meta(&self, meta: &SnapshotMeta) -> Option<SnapshotRef<F>> {
        check(meta, F::FORM).ok()?;
        self.get(&SnapshotKey::new(Origin::Received, meta))
    }

    /// Returns the received snapshot needed to repeat an interrupted installation.
    ///
    /// # Errors
    /// `FilesMissing`, which is fatal, if there is no snapshot with this index and term.
    pub fn find_received(
        &self,
        region_id: u64,
        index: u64,
        term: u64,
    ) -> Result<SnapshotRef<F>, SnapshotError> {
        let matches = |key: &&SnapshotKey| {
            key.origin == Origin::Received
                && (key.region_id, key.index, key.term) == (region_id, index, term)
        };
        let found = self
            .shared
            .state
            .lock()
            .complete
            .keys()
            .find(matches)
            .copied();
        let missing = SnapshotError::FilesMissing {
            region_id,
            index,
            term,
        };
        found.and_then(|key| self.get(&key)).ok_or(missing)
    }

    /// Marks a complete snapshot as damaged, so that no new references are handed out until it is
    /// generated or received again. [`SnapshotManager::retain`] removes its files.
    pub fn mark_damaged(&self, key: &SnapshotKey) {
        if let Some(complete) = self.shared.state.lock().complete.get_mut(key) {
            complete.damaged = true;
        }
    }

    /// Lists all snapshots: first the complete ones, then the partial ones, each in key order.
    #[must_use]
    pub fn list(&self) -> Vec<SnapshotInfo> {
        let state = self.shared.state.lock();
        let complete = state.complete.iter().map(|(key, complete)| SnapshotInfo {
            key: *key,
            bytes: total_bytes(&complete.meta),
            uses: complete.uses(),
            complete: true,
        });
        let partial = state.partial.values().map(|partial| SnapshotInfo {
            key: partial.key,
            bytes: total_bytes(&partial.meta),
            uses: usize::from(partial.active),
            complete: false,
        });
        complete.chain(partial).collect()
    }

    /// Returns the bytes that currently count against the limit.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.shared.state.lock().used_bytes()
    }

    /// Removes every unused snapshot for which `keep` returns false, and returns their keys. A
    /// snapshot that is being installed must be kept until its region's Normal state is synced
    /// (rule `install-repeated`).
    ///
    /// # Errors
    /// File errors. Any remaining files are removed at the next startup.
    pub fn retain(
        &self,
        mut keep: impl FnMut(&SnapshotInfo) -> bool,
    ) -> Result<Vec<SnapshotKey>, SnapshotError> {
        let mut removed = Vec::new();
        for info in self.list() {
            if info.uses == 0 && !keep(&info) && self.remove(&info)? {
                removed.push(info.key);
            }
        }
        Ok(removed)
    }

    fn remove(&self, info: &SnapshotInfo) -> Result<bool, SnapshotError> {
        let key = info.key;
        let unregistered = {
            let mut state = self.shared.state.lock();
            if info.complete {
                state.take_complete(key)
            } else {
                let idle = |partial: &Partial| partial.key == key && !partial.active;
                state.take_partial(key.region_id, idle)
            }
        };
        let removed = unregistered.is_some();
        self.remove_files(unregistered)?;
        Ok(removed)
    }

    /// Removes all of a snapshot's files. The metadata is removed first. If a crash interrupts the
    /// removal, the next startup finds files without metadata, and removes them.
    fn remove_files(&self, unregistered: Option<Unregistered>) -> Result<(), SnapshotError> {
        let Some((key, meta)) = unregistered else {
            return Ok(());
        };
        let _done = Removal {
            state: &self.shared.state,
            key,
        };
        let files = &self.shared.files;
        for role in [Role::Meta, Role::Offer, Role::Progress] {
            files.remove(&key.name(role, F::SUFFIX))?;
        }
        for content in contents(&meta) {
            for role in [Role::Part(content), Role::Table(content)] {
                files.remove(&key.name(role, F::SUFFIX))?;
            }
        }
        Ok(())
    }

    /// Returns the directory that holds the snapshots.
    #[must_use]
    pub fn files(&self) -> &F {
        &self.shared.files
    }

    /// Registers a complete snapshot and returns a reference to it. If `key` is already registered,
    /// the existing entry is kept.
    pub(super) fn complete(&self, key: SnapshotKey, meta: &SnapshotMeta) -> SnapshotRef<F> {
        let mut state = self.shared.state.lock();
        if key.origin == Origin::Received {
            state.partial.remove(&key.region_id);
        }
        let complete = state
            .complete
            .entry(key)
            .or_insert_with(|| Complete::new(meta.clone()));
        complete.damaged = false;
        SnapshotRef::new(self.clone(), key, complete.meta.clone())
    }

    /// Records that a complete snapshot's files were read back and match its metadata. `stamps` are
    /// the files' stamps at that time.
    pub(super) fn note_read_back(&self, key: &SnapshotKey, stamps: Vec<Option<FileStamp>>) {
        if let Some(complete) = self.shared.state.lock().complete.get_mut(key) {
            complete.read_back = stamps;
        }
    }

    /// Returns the stamp that was recorded when a file was verified, or `None` if no stamp was
    /// recorded.
    pub(super) fn stamp_of(&self, key: &SnapshotKey, file: u32) -> Option<FileStamp> {
        let state = self.shared.state.lock();
        let stamps = &state.complete.get(key)?.read_back;
        stamps.get(file as usize).copied().flatten()
    }

    /// Returns `Busy` if the files of a snapshot with this key are being removed.
    pub(super) fn check_free(&self, key: &SnapshotKey) -> Result<(), SnapshotError> {
        if self.shared.state.lock().removing.contains(key) {
            return Err(SnapshotError::Busy {
                region_id: key.region_id,
            });
        }
        Ok(())
    }

    pub(super) fn begin_generating(&self) -> Generating<F> {
        let mut state = self.shared.state.lock();
        let number = state.next;
        state.next += 1;
        state.generating.insert(number, 0);
        Generating {
            manager: self.clone(),
            number,
        }
    }
}

/// A snapshot that is being generated. Its bytes count against the manager's size limit until this
/// guard is dropped.
pub(super) struct Generating<F: FileStore> {
    pub(super) manager: SnapshotManager<F>,
    /// The generator's number, used in its temporary file names.
    pub(super) number: u64,
}

impl<F: FileStore> Generating<F> {
    /// Records the bytes written so far. Fails if the total size of all snapshots exceeds the
    /// limit.
    pub(super) fn set_bytes(&self, bytes: u64) -> Result<(), SnapshotError> {
        let mut state = self.manager.shared.state.lock();
        state.generating.insert(self.number, bytes);
        state.check_space(0, self.manager.shared.bytes_max)
    }

    /// Stops counting this generator's bytes separately, because the manager now counts the
    /// complete snapshot.
    pub(super) fn forget_bytes(&self) {
        let mut state = self.manager.shared.state.lock();
        state.generating.insert(self.number, 0);
    }
}

impl<F: FileStore> Drop for Generating<F> {
    fn drop(&mut self) {
        self.manager
            .shared
            .state
            .lock()
            .generating
            .remove(&self.number);
    }
}

/// Gives its holder the exclusive right to receive a snapshot of one region.
pub(super) struct PartialGuard<F: FileStore> {
    pub(super) manager: SnapshotManager<F>,
    pub(super) key: SnapshotKey,
}

impl<F: FileStore> Drop for PartialGuard<F> {
    fn drop(&mut self) {
        let mut state = self.manager.shared.state.lock();
        match state.partial.get_mut(&self.key.region_id) {
            Some(partial) if partial.key == self.key => partial.active = false,
            // This guard's snapshot is complete and no longer in `partial`. If the region has an
            // entry, it belongs to a later snapshot and must stay unchanged.
            _ => {}
        }
    }
}

impl<F: FileStore> std::fmt::Debug for SnapshotManager<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.list()).finish()
    }
}
