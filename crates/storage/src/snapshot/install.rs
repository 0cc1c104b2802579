//! Installs a snapshot so that a crash at any point is recoverable (rule `install-repeated`).
//!
//! ```text
//! begin_install    1  kv, synced    write Applying, RaftApplyState and a copy of RaftLocalState
//!                  2  raft, synced  clear the log and write that RaftLocalState
//! Installer        3  files         verify the checksums
//!                  4  kv, synced    clear the range
//!                  5  kv            ingest each table, by link or copy
//!                  6  kv, synced    write Normal and delete the copy
//! ```
//! No other Raft engine batch of the region is written between steps 1 and 2. The snapshot's files
//! are kept until step 6 is synced.
//!
//! At startup, [`recover_install`] finds the regions in the Applying state. For each of them:
//!
//! * If the Raft engine's commit index is below the commit index that step 1 saved, step 2 is
//!   repeated. Of the two hard states, the one with the higher term provides the term and vote.
//! * Otherwise step 2 was completed. The Raft engine is left as it is, including any later appends.
//!
//! Then steps 3 to 6 are repeated. This is safe because the range is cleared before anything is
//! ingested.
//!
//! Invariants
//! * Before step 1 the replica is unchanged, and an unsuitable snapshot is refused
//!   ([`check_install`]).
//! * The replica's old range may include keys that neither the snapshot nor another replica covers.
//!   Step 1 also deletes those keys, because afterwards no record shows that they belonged to this
//!   replica.

use std::cmp::Ordering;

use strata_planted_faults::planted;
use strata_proto::eraftpb::HardState;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RaftLocalState, RegionLocalState};
use strata_proto::stratapb::{MergeStatus, RaftApplyState, SnapshotMeta};

use super::clear::{clear_data, clear_region, overlaps, uncovered};
use super::error::{MetaError, SnapshotError};
use super::reference::SnapshotRef;
use super::table::SnapshotEngine;
use crate::batch::WriteBatch;
use crate::engine::{Cf, Durability, Engine, Engines};
use crate::keys;
use crate::merge_records::live_region_state;
use crate::record::{self, RecordKind};
use crate::region_records::{
    read_apply_state, read_raft_state, read_region_state, write_apply_state, write_raft_state,
    write_region_state,
};

/// Checks that a snapshot can be installed. This is called before its Raft message is stepped, and
/// again before the installation.
///
/// `own` is the replica's current region and applied index. The region has no peers if the replica
/// was created by a Raft message and is still uninitialised. `others` lists the regions of all
/// other live replicas.
///
/// # Errors
/// `Stale`, `StaleEpoch`, `Overlapping`, `BadMeta`.
pub fn check_install<'a>(
    meta: &SnapshotMeta,
    own: Option<(&Region, u64)>,
    others: impl IntoIterator<Item = &'a Region>,
) -> Result<(), SnapshotError> {
    let region = meta.region.as_ref().ok_or(MetaError::Region)?;
    let region_id = region.id;
    if let Some((own, applied)) = own {
        if own.id != region_id {
            return Err(SnapshotError::NoSuchRegion { region_id });
        }
        let index = meta.index;
        // Planted fault: accept a snapshot that is older than the applied state.
        if index <= applied && !planted!(StaleSnapshotApplied) {
            return Err(SnapshotError::Stale {
                region_id,
                index,
                applied,
            });
        }
        let epoch = |region: &Region| {
            let epoch = region.epoch();
            (epoch.conf_ver, epoch.version)
        };
        let (found, current) = (epoch(region), epoch(own));
        // Skip the epoch check for an uninitialised replica. Its epoch was only copied from the
        // sender's message, and it has no data to lose.
        if !own.peers.is_empty() && (found.0 < current.0 || found.1 < current.1) {
            return Err(SnapshotError::StaleEpoch {
                region_id,
                found,
                current,
            });
        }
    }
    check_overlap(region, others)
}

fn check_overlap<'a>(
    region: &Region,
    others: impl IntoIterator<Item = &'a Region>,
) -> Result<(), SnapshotError> {
    let mut others = others.into_iter();
    match others.find(|other| other.id != region.id && overlaps(region, other)) {
        None => Ok(()),
        Some(other) => Err(SnapshotError::Overlapping {
            region_id: region.id,
            other: other.id,
        }),
    }
}

/// The two batches that start an installation, and the apply state that they write.
#[derive(Debug)]
pub struct BeginInstall {
    /// The data engine batch, which must be synced before `raft` is written.
    pub kv: WriteBatch,
    /// The Raft engine batch. It must be synced before the replica acknowledges anything.
    pub raft: WriteBatch,
    /// The apply state that `kv` writes.
    pub apply_state: RaftApplyState,
}

/// Builds the batches that start an installation. `own` is the replica's current region, `others`
/// lists the regions of all other live replicas, and `hard_state` comes from the Ready that
/// contains the snapshot.
///
/// # Errors
/// `TermBehind` if the hard state has not reached the snapshot's term; `BadMeta`.
pub fn begin_install<'a>(
    own: Option<&Region>,
    others: impl IntoIterator<Item = &'a Region>,
    meta: &'a SnapshotMeta,
    hard_state: &HardState,
) -> Result<BeginInstall, SnapshotError> {
    let region = meta.region.as_ref().ok_or(MetaError::Region)?;
    let region_id = region.id;
    if hard_state.term < meta.term {
        return Err(SnapshotError::TermBehind {
            region_id,
            term: hard_state.term,
            snapshot_term: meta.term,
        });
    }
    let apply_state = RaftApplyState {
        applied_index: meta.index,
        applied_term: meta.term,
        truncated_index: meta.index,
        truncated_term: meta.term,
        region_clock_ms: meta.region_clock_ms,
        is_sealed: false,
    };
    let copy = RaftLocalState {
        hard_state: Some(HardState {
            commit: meta.index,
            ..*hard_state
        }),
        last_index: meta.index,
    };
    let mut kv = WriteBatch::new();
    if let Some(own) = own.filter(|own| !own.peers.is_empty()) {
        let covered = others.into_iter().filter(|other| other.id != region_id);
        clear_data(&mut kv, &uncovered(own, covered.chain([region])));
    }
    let state = RegionLocalState {
        state: PeerState::Applying.into(),
        ..installed_state(region, meta)
    };
    write_region_state(&mut kv, &state);
    write_apply_state(&mut kv, region_id, &apply_state);
    record::put(&mut kv, Cf::Raft, keys::raft_state_copy(region_id), &copy);
    Ok(BeginInstall {
        kv,
        raft: empty_log(region_id, &copy),
        apply_state,
    })
}

/// Returns a batch that clears a region's log and writes its `RaftLocalState`.
fn empty_log(region_id: u64, state: &RaftLocalState) -> WriteBatch {
    let mut raft = WriteBatch::new();
    let (start, end) = keys::raft_log_range(region_id);
    raft.delete_range(Cf::RaftLog, start, end);
    write_raft_state(&mut raft, region_id, state);
    raft
}

/// Returns the batch that completes an installation. It must be written with a sync.
#[must_use]
pub fn finish_install(region: &Region, meta: &SnapshotMeta) -> WriteBatch {
    let mut kv = WriteBatch::new();
    write_region_state(&mut kv, &installed_state(region, meta));
    kv.delete(Cf::Raft, keys::raft_state_copy(region.id));
    kv
}

/// Returns the region state to store once a snapshot is installed.
fn installed_state(region: &Region, meta: &SnapshotMeta) -> RegionLocalState {
    let merge = MergeStatus {
        expects: meta.expects,
        ..MergeStatus::default()
    };
    live_region_state(region, &merge)
}

/// An installation that a crash interrupted.
#[derive(Debug)]
pub struct RecoverInstall {
    /// The region's metadata, as recorded in the snapshot.
    pub region: Region,
    /// Index of the snapshot.
    pub index: u64,
    /// Term of the snapshot.
    pub term: u64,
    /// The batch that clears the Raft log and writes the Raft state (step 2 in the module
    /// documentation), if that step must be repeated. The batch must be synced before the replica
    /// is opened.
    pub raft: Option<WriteBatch>,
}

/// Checks at startup whether a region's installation was interrupted, and if so, returns the steps
/// to repeat. The files come from
/// [`SnapshotManager::find_received`](super::SnapshotManager::find_received).
///
/// # Errors
/// `InstallRecord`, which is fatal, if the region is in the Applying state and one of the
/// installation's records is missing. Also engine errors and `CorruptRecord`.
pub fn recover_install<E: Engine>(
    engines: &Engines<E>,
    region_id: u64,
) -> Result<Option<RecoverInstall>, SnapshotError> {
    let Some(state) = read_region_state(&engines.kv, region_id)? else {
        return Ok(None);
    };
    if state.state() != PeerState::Applying {
        return Ok(None);
    }
    let missing = |record| SnapshotError::InstallRecord { region_id, record };
    let region = state.region.ok_or(missing("region"))?;
    let apply = read_apply_state(&engines.kv, region_id)?.ok_or(missing("RaftApplyState"))?;
    let key = keys::raft_state_copy(region_id);
    let kind = RecordKind::RaftLocalStateCopy;
    let copy: Option<RaftLocalState> = record::get(&engines.kv, Cf::Raft, kind, &key)?;
    let copy = copy.ok_or(missing("copy of RaftLocalState"))?;
    let copied = copy.hard_state.ok_or(missing("hard state"))?;
    let found = read_raft_state(&engines.raft, region_id)?.unwrap_or_default();
    let found = found.hard_state.unwrap_or_default();
    let raft = (found.commit < copied.commit).then(|| {
        let merged = RaftLocalState {
            hard_state: Some(merge_votes(&found, &copied)),
            ..copy
        };
        empty_log(region_id, &merged)
    });
    Ok(Some(RecoverInstall {
        region,
        index: apply.applied_index,
        term: apply.applied_term,
        raft,
    }))
}

/// Merges the Raft engine's hard state with the copy saved by the installation. The term and vote
/// come from the state with the higher term. The commit index comes from the copy.
fn merge_votes(found: &HardState, copied: &HardState) -> HardState {
    let voted = match found.term.cmp(&copied.term) {
        Ordering::Greater => found,
        // A replica votes only once per term, so keep the vote from whichever hard state has one.
        Ordering::Equal if found.vote != 0 => found,
        Ordering::Equal | Ordering::Less => copied,
    };
    HardState {
        commit: copied.commit,
        ..*voted
    }
}

/// The result of an installation step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Installed {
    /// There is more to do.
    Working,
    /// The installation is complete. The region's Normal state is synced, and the snapshot's files
    /// can be removed.
    Done,
}

/// The next step of an installation. `Verify` and `Ingest` hold the index of the file to process.
/// If several snapshots are installed together, their files are numbered in a single sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Verify(usize),
    Clear,
    Ingest(usize),
    Normal,
    Done,
}

/// Verifies a snapshot's files, clears the range and ingests the files, in small steps (steps 3 to
/// 6 in the module documentation). The installer runs on the same worker as the jobs that clear
/// ranges, so it never runs concurrently with such a job.
///
/// Snapshots that are installed together share the syncs of steps 4 and 6. Without a write-ahead
/// log, each of these syncs flushes the memtables of all regions.
pub struct Installer<E: SnapshotEngine> {
    kv: E,
    snapshots: Vec<SnapshotRef<E::Files>>,
    phase: Phase,
    region_id: u64,
}

impl<E: SnapshotEngine> Installer<E> {
    /// Starts installing a snapshot whose region is in the Applying state.
    #[must_use]
    pub fn new(kv: E, snapshot: SnapshotRef<E::Files>) -> Self {
        Self {
            kv,
            region_id: snapshot.region().id,
            snapshots: vec![snapshot],
            phase: Phase::Verify(0),
        }
    }

    /// Adds the snapshot of another region that is in the Applying state.
    ///
    /// # Panics
    /// If called after the first step.
    pub fn add(&mut self, snapshot: SnapshotRef<E::Files>) {
        let region_id = snapshot.region().id;
        assert_eq!(
            self.phase,
            Phase::Verify(0),
            "region {region_id} was added after the install began"
        );
        self.snapshots.push(snapshot);
    }

    /// Runs one step, which handles one file or one batch. `others` lists the current regions of
    /// all other live replicas. After an error, the next call retries the same step.
    ///
    /// # Errors
    /// `FileChecksum` or `FileLength` if a file is corrupt, or `Overlapping`. After any of these,
    /// no data has been cleared yet. Also `Table`, `File` and engine errors.
    pub fn step<'a>(
        &mut self,
        others: impl IntoIterator<Item = &'a Region>,
    ) -> Result<Installed, SnapshotError> {
        let regions = self.snapshots.iter().map(SnapshotRef::region);
        self.phase = match self.phase {
            Phase::Verify(number) => {
                let mut files = self.snapshots.iter().flat_map(|snapshot| {
                    (0..snapshot.meta().files.len() as u32).map(move |file| (snapshot, file))
                });
                match files.nth(number) {
                    Some((snapshot, file)) => {
                        self.region_id = snapshot.region().id;
                        snapshot.verify_changed_file(file)?;
                        Phase::Verify(number + 1)
                    }
                    None => Phase::Clear,
                }
            }
            Phase::Clear => {
                let others = Vec::from_iter(others);
                let mut batch = WriteBatch::new();
                for region in regions.clone() {
                    self.region_id = region.id;
                    check_overlap(region, others.iter().copied())?;
                    check_overlap(region, regions.clone())?;
                    batch.append(clear_region(region, []));
                }
                // Sync, because deletions left in memtables would hide the ingested keys.
                self.kv.write(&batch, Durability::Synced)?;
                Phase::Ingest(0)
            }
            Phase::Ingest(number) => {
                let mut tables = self.snapshots.iter().flat_map(|snapshot| {
                    (0..snapshot.tables().len()).map(move |table| (snapshot, table))
                });
                match tables.nth(number) {
                    Some((snapshot, table)) => {
                        self.region_id = snapshot.region().id;
                        let (content, name) = &snapshot.tables()[table];
                        self.kv.ingest_table(snapshot.files(), name, content.cf())?;
                        Phase::Ingest(number + 1)
                    }
                    None => Phase::Normal,
                }
            }
            Phase::Normal => {
                let mut batch = WriteBatch::new();
                for snapshot in &self.snapshots {
                    batch.append(finish_install(snapshot.region(), snapshot.meta()));
                }
                self.kv.write(&batch, Durability::Synced)?;
                Phase::Done
            }
            Phase::Done => Phase::Done,
        };
        Ok(if self.phase == Phase::Done {
            Installed::Done
        } else {
            Installed::Working
        })
    }

    /// Returns the region that the last step worked on.
    #[must_use]
    pub fn region_id(&self) -> u64 {
        self.region_id
    }

    /// Returns the snapshots that are being installed.
    #[must_use]
    pub fn snapshots(&self) -> &[SnapshotRef<E::Files>] {
        &self.snapshots
    }
}
