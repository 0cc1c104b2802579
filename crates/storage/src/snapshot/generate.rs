//! Generates a region's snapshot in bounded steps.
//!
//! 1. The range, membership, log position and clock are read from the same engine snapshot as the
//!    data (rule `same-snapshot`), so they are consistent despite concurrent applies.
//! 2. Each non-empty kind of content is written to a table with a temporary name.
//! 3. After each step, the new data is read back from the file to compute the checksum. This is
//!    done early so that RocksDB has not yet dropped the data from the page cache. Data that is
//!    still in the writer's buffer is read back once the table is finished.
//! 4. Once all checksums are known, the ID is computed and the tables get their final names.
//!
//! RocksDB syncs each finished table, but nothing relies on that, because startup removes all
//! generated snapshots.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use crc32fast::Hasher;
use strata_keys::successor;
use strata_planted_faults::planted;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::{SnapshotFile, SnapshotMeta};

use super::content::Content;
use super::error::SnapshotError;
use super::files::FileStore;
use super::manager::{Generating, SnapshotManager};
use super::meta::{contents, snapshot_id};
use super::name::{Origin, Role, SnapshotKey, temporary};
use super::reference::SnapshotRef;
use super::table::{SnapshotEngine, TableWriter};
use crate::engine::ReadView;
use crate::region_records::{conf_state_of, read_apply_state, read_region_state};

/// Result of a step.
#[derive(Debug)]
pub enum Generated<F: FileStore> {
    /// There is more to do.
    Working,
    /// The snapshot is complete.
    Done(SnapshotRef<F>),
}

/// A snapshot that is being generated. Dropping it aborts the generation and removes its files.
pub struct Generator<E: SnapshotEngine> {
    view: E::Snapshot,
    generating: Generating<E::Files>,
    /// The snapshot's metadata. Its `files` and `id` fields are complete only when generation has
    /// finished.
    meta: SnapshotMeta,
    /// The kinds of content whose tables have not been started yet.
    waiting: VecDeque<Content>,
    phase: Phase<E::Writer>,
    /// Total size of the finished tables.
    finished_bytes: u64,
    /// Total size of the keys and values read so far.
    read_bytes: u64,
}

enum Phase<W> {
    /// No table is being written.
    Idle,
    /// A step is in progress or has failed. If it failed, data may be missing, so the generator
    /// must not continue.
    Broken,
    /// The snapshot is finished.
    Done,
    Writing(Writing<W>),
}

struct Writing<W> {
    content: Content,
    /// The table's writer. It is created when the first key is found, so that no file is created
    /// for a kind of content that has no keys.
    writer: Option<W>,
    /// The key at which the scan continues.
    next: Vec<u8>,
    end: Vec<u8>,
    /// Size of the keys and values written so far.
    bytes: u64,
    /// Number of bytes of the file that have been read back.
    summed_bytes: u64,
    /// Checksum of the bytes that have been read back.
    hasher: Hasher,
}

impl<E: SnapshotEngine> Generator<E> {
    /// Starts generating a snapshot of a region from `view`.
    ///
    /// # Errors
    /// `NoSuchRegion`; `NotServing` if the replica is destroyed or frozen, is installing a snapshot
    /// itself or has applied nothing; or an engine error.
    pub fn begin(
        manager: &SnapshotManager<E::Files>,
        view: E::Snapshot,
        region_id: u64,
    ) -> Result<Self, SnapshotError> {
        let absent = SnapshotError::NoSuchRegion { region_id };
        let state = read_region_state(&view, region_id)?.ok_or(absent.clone())?;
        let (peer_state, region) = (state.state(), state.region.ok_or(absent)?);
        let apply = read_apply_state(&view, region_id)?.unwrap_or_default();
        // Planted fault: the snapshot does not record that the region is expecting a merge.
        let merge = state
            .strata_merge
            .filter(|_| !planted!(SnapshotWithoutExpectation));
        if peer_state != PeerState::Normal || apply.applied_index == 0 || region.peers.is_empty() {
            return Err(SnapshotError::NotServing {
                region_id,
                state: peer_state,
                applied: apply.applied_index,
            });
        }
        // Planted fault: the snapshot omits the region's sessions.
        let is_omitted =
            |content: &Content| planted!(SnapshotWithoutSessions) && *content == Content::Session;
        let has_range =
            |content: &Content| content.range(&region).is_some() && !is_omitted(content);
        Ok(Self {
            view,
            generating: manager.begin_generating(),
            waiting: Content::ALL.into_iter().filter(has_range).collect(),
            meta: SnapshotMeta {
                id: 0,
                index: apply.applied_index,
                term: apply.applied_term,
                conf_state: Some(conf_state_of(&region)),
                region: Some(region),
                region_clock_ms: apply.region_clock_ms,
                form: E::Files::FORM.into(),
                files: Vec::new(),
                expects: merge.and_then(|merge| merge.expects),
            },
            phase: Phase::Idle,
            finished_bytes: 0,
            read_bytes: 0,
        })
    }

    /// Makes the generator keep its tables in memory. Must be called before the first step.
    ///
    /// # Errors
    /// `File`.
    pub fn keep_in_memory(&self) -> Result<(), SnapshotError> {
        let Generating { manager, number } = &self.generating;
        let mut names = (self.waiting.iter()).map(|content| temporary(*number, *content));
        names.try_for_each(|name| manager.files().keep_in_memory(&name))
    }

    /// Returns the index of the last entry that the snapshot includes.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.meta.index
    }

    /// Returns the size of the keys and values read so far.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// Planted fault: reads the remaining data from a newer engine snapshot, so that the snapshot's
    /// index is older than its data.
    #[cfg(feature = "planted-faults")]
    pub fn switch_view(&mut self, view: E::Snapshot) {
        self.view = view;
    }

    /// Runs one step, which reads about `budget_bytes` of keys and values. After an error, the
    /// generator must be dropped.
    ///
    /// # Errors
    /// `SizeLimitExceeded` if the manager's size limit is exceeded, `DiskFull`, `File`, or an
    /// engine error.
    ///
    /// # Panics
    /// If it is called after an error or after completion. An incomplete snapshot must never be
    /// published.
    pub fn step(&mut self, budget_bytes: usize) -> Result<Generated<E::Files>, SnapshotError> {
        match std::mem::replace(&mut self.phase, Phase::Broken) {
            Phase::Broken | Phase::Done => panic!(
                "region {:?}: generator stepped after its end at index {}",
                self.meta.region.as_ref().map(|region| region.id),
                self.meta.index
            ),
            Phase::Idle => match self.waiting.pop_front() {
                Some(content) => self.phase = Phase::Writing(self.open(content)),
                None => {
                    let named = self.name_files()?;
                    self.phase = Phase::Done;
                    return Ok(Generated::Done(named));
                }
            },
            Phase::Writing(writing) => self.write(writing, budget_bytes)?,
        }
        Ok(Generated::Working)
    }

    fn open(&self, content: Content) -> Writing<E::Writer> {
        let region = self.meta.region.as_ref();
        let range = region.and_then(|region| content.range(region));
        let (next, end) = range.expect("only contents with a range are queued");
        Writing {
            content,
            writer: None,
            next,
            end,
            bytes: 0,
            summed_bytes: 0,
            hasher: Hasher::new(),
        }
    }

    fn write(
        &mut self,
        mut writing: Writing<E::Writer>,
        budget_bytes: usize,
    ) -> Result<(), SnapshotError> {
        let files = self.generating.manager.files();
        let name = temporary(self.generating.number, writing.content);
        let (mut read, mut resume_key, mut failed) = (0, None, None);
        let mut visit = |key: &[u8], value: &[u8]| {
            let put = match &mut writing.writer {
                Some(writer) => writer.put(key, value),
                none => E::table_writer(files, &name, writing.content.cf())
                    .and_then(|writer| none.insert(writer).put(key, value)),
            };
            if let Err(error) = put {
                failed = Some(error);
                return ControlFlow::Break(());
            }
            read += key.len() + value.len();
            if read >= budget_bytes {
                // Resume at the smallest key after this one.
                resume_key = Some(successor(key));
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        };
        let (cf, end) = (writing.content.cf(), writing.end.as_slice());
        self.view
            .scan_once(cf, &writing.next, Some(end), &mut visit)?;
        if let Some(error) = failed {
            return Err(error);
        }
        writing.bytes += read as u64;
        self.read_bytes += read as u64;
        self.generating
            .set_bytes(self.finished_bytes + writing.bytes)?;
        if let Some(next) = resume_key {
            self.sum(&mut writing, &name)?;
            writing.next = next;
            self.phase = Phase::Writing(writing);
        } else if let Some(writer) = writing.writer.take() {
            writer.finish()?;
            self.sum(&mut writing, &name)?;
            self.finished_bytes += writing.summed_bytes;
            self.meta.files.push(SnapshotFile {
                name: writing.content.name().to_owned(),
                length: writing.summed_bytes,
                crc32: writing.hasher.finalize(),
            });
            self.generating.set_bytes(self.finished_bytes)?;
            self.phase = Phase::Idle;
        } else {
            self.phase = Phase::Idle;
        }
        Ok(())
    }

    /// Updates the checksum with the data that was written since the last call. The bytes that are
    /// already in the file never change, because the table writer only appends. It neither
    /// memory-maps the file nor extends it in advance.
    fn sum(&self, writing: &mut Writing<E::Writer>, name: &str) -> Result<(), SnapshotError> {
        let files = self.generating.manager.files();
        let length = files.length(name)?.unwrap_or(0);
        let new = length.saturating_sub(writing.summed_bytes);
        files.sum(name, writing.summed_bytes, new, &mut writing.hasher)?;
        writing.summed_bytes += new;
        Ok(())
    }

    fn name_files(&mut self) -> Result<SnapshotRef<E::Files>, SnapshotError> {
        self.meta.id = snapshot_id(&self.meta);
        let key = SnapshotKey::new(Origin::Generated, &self.meta);
        let manager = &self.generating.manager;
        // If an identical snapshot already exists, do not replace it, because it may be in use.
        if let Some(same) = manager.get(&key) {
            return Ok(same);
        }
        manager.check_free(&key)?;
        let files = manager.files();
        let table = |content| key.name(Role::Table(content), E::Files::SUFFIX);
        for (named, content) in contents(&self.meta).enumerate() {
            let temporary = temporary(self.generating.number, content);
            if let Err(error) = files.rename(&temporary, &table(content)) {
                // Remove the files that were already renamed. The manager does not know about them,
                // so they would waste disk space until the next startup.
                for content in contents(&self.meta).take(named) {
                    let _ = files.remove(&table(content));
                }
                return Err(error);
            }
        }
        // From now on, the manager counts the files as a complete snapshot, so stop counting them
        // as this generator's bytes.
        let counted = manager.complete(key, &self.meta);
        self.generating.forget_bytes();
        Ok(counted)
    }
}

impl<E: SnapshotEngine> Drop for Generator<E> {
    fn drop(&mut self) {
        // Drop the writer first, so that its file is closed before it is removed.
        self.phase = Phase::Done;
        for content in Content::ALL {
            let name = temporary(self.generating.number, content);
            // Files that cannot be removed now are removed at the next startup.
            let _ = self.generating.manager.files().remove(&name);
        }
    }
}
