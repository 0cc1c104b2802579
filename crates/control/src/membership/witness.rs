//! Detects a store that runs on an older copy of its data directory.
//!
//! Raft assumes that a replica never forgets a vote or an entry that it has acknowledged. A node that is
//! restored from a disk snapshot has forgotten both, and nothing in its own directory shows that. If it
//! voted, a leader could be elected that lacks committed writes. Only the other stores can notice, by
//! remembering how far it had come.
//!
//! # Runs, steps and witnesses
//!
//! Each process of a store adds a *run* to a list in the Raft engine, beside the votes and entries. A run
//! has the process's boot number. While the store syncs its log, the run *advances* in numbered *steps*.
//! Handshakes and pulses announce the latest step, and the other stores, its *witnesses*, persist it.
//!
//! ```text
//! the directory when it was copied    run a: steps 1-100
//! the directory a day later           run a: steps 1-100, run b: 101-500    witnesses have seen (b, 500)
//! the copy, once it is started        run a: steps 1-100, run x: 101-...    it lacks (b, 500)
//! ```
//!
//! A step is announced only after its sync, so no crash can lose it (rule `synced-before-announced`).
//! A directory that lacks a witnessed step is therefore an older copy. It cannot catch up, even by
//! counting to 500, because a process advances only its own run.
//!
//! A witness refuses an older copy, and records nothing about it, so the newest directory is still
//! accepted if the operator puts it back. The copy marks itself as [`Reverted`], permanently.
//!
//! # The served step
//!
//! A store that was away may meet a node that it does not know. That node has either joined the store's
//! cluster meanwhile, or a copy of it. The store can tell by asking how much of its own runs the node has
//! heard of, because stores pass on what they have witnessed.
//!
//! It cannot require its very last step, since it also takes steps in a minority, which the rest of the
//! cluster never sees. It therefore records the step at which the scheduler last *served* it, by responding
//! to its report. At that step it was in contact with its cluster and knew all members. A node that joined
//! later should have heard of that step, whereas a copy that was taken earlier cannot have.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    Lineage, Pulse, RunRecord, StoreIdent, StoreRun, Testimony, WitnessedRun,
};
use strata_raftstore::Reverted;

use super::Cluster;

/// Number of runs that a store retains. If a witness has seen only a run that was dropped since, the
/// store cannot show that it had that run, and is accepted without the check.
const RUNS_KEPT: usize = 32;
/// Each start adds a run, and a node in a crash loop may start thousands of times without reaching
/// anyone. If that dropped its old runs, an older copy would look too old to be checked. Runs are
/// therefore dropped only in contact with another store. Until then, the list grows to this length,
/// and further processes add their run only once they reach one.
const RUNS_MAX: usize = 2 * RUNS_KEPT;
/// Length of a *lineage*: the earlier runs of another store that have advanced, as this store retains
/// them. A salvage compares them, to find directories that have run in different copies of a cluster.
const LINEAGE_RUNS_MAX: usize = 8;
/// A store's last steps before it stops may never reach its witnesses' disks. A real newcomer may
/// therefore know a slightly earlier step than the served one, by up to this many.
const MISSED_STEPS_MAX: u64 = 20;
/// How long a store searches for the scheduler, before it considers that its members may have changed.
const UNSERVED_TIME: Duration = Duration::from_secs(20);

/// This store's runs, and those that it has witnessed.
#[derive(Default)]
pub(super) struct Witness {
    /// Lets one thread at a time write and sync the record. `state` cannot serve for that, because
    /// network threads lock it, and must not wait for the disk.
    saving: Mutex<()>,
    pub(super) state: Mutex<Runs>,
    reverted: Reverted,
}

#[derive(Default)]
pub(super) struct Runs {
    /// The record of runs as it was last synced to disk. This store announces only the steps in
    /// this record, so that no crash can lose an announced step.
    pub(super) synced: RunRecord,
    /// The latest run that this store has seen of each other store. It may not be in `synced` yet.
    witnessed: BTreeMap<u64, WitnessedRun>,
    /// The latest runs that any witness has seen, as handshakes have passed them on.
    second_hand: BTreeMap<u64, WitnessedRun>,
    lineages: BTreeMap<u64, Lineage>,
    /// What each store presented in its last handshake that this process accepted.
    accepted: BTreeMap<u64, Testimony>,
    /// This store's run, up to the step at which the scheduler last served it.
    served: Option<StoreRun>,
    unserved_since: Option<Duration>,
    /// Whether reports have failed for [`UNSERVED_TIME`].
    pub(super) is_unserved: bool,
}

impl Cluster {
    /// Returns the evidence that this store has forgotten something that it acknowledged, if any.
    pub fn reverted(&self) -> Option<&str> {
        self.witness.reverted.evidence()
    }

    /// Returns the value behind [`Cluster::reverted`], to be shared with the store.
    pub fn reverted_flag(&self) -> Reverted {
        self.witness.reverted.clone()
    }

    /// Returns this store's last synced step.
    pub fn latest_run(&self) -> Option<StoreRun> {
        self.witness.state.lock().synced.runs.last().copied()
    }

    /// Returns whether this directory contains a run, up to the step that was `seen`. This is stricter
    /// than [`lacks`], which overlooks a missing run that never advanced.
    pub(super) fn has_run(&self, seen: StoreRun) -> bool {
        let runs = &self.witness.state.lock().synced.runs;
        (runs.iter()).any(|run| run.boot == seen.boot && run.last_step >= seen.last_step)
    }

    /// Returns whether this store records its runs. A data directory below the `floor` may return to a
    /// release that does not continue them, and they would then miss its work.
    pub(crate) fn records_runs(&self) -> bool {
        self.has_reached_floor() && self.reverted().is_none()
    }

    /// Loads the record, and adds this process's run. Blocks while that is synced.
    pub(super) fn begin_run(&self) -> Result<(), String> {
        let mut record = self.records.read_runs()?;
        if !record.reverted.is_empty() {
            self.witness.reverted.mark(record.reverted.clone());
        }
        self.book.bar(&record.barred);
        record.barred = self.barred_addresses(&record.barred);
        // A directory that has runs is from a release that continues them.
        if self.records_runs() || self.reverted().is_none() && !record.runs.is_empty() {
            record.served = Some(last_served(record.served, &record.runs));
            if record.runs.len() < RUNS_MAX {
                add_step(&mut record.runs, self.process.boot);
            }
            // The previous process may have been killed between writing this record and syncing it. This
            // one is about to announce its steps, which a power cut could then still take back. So even
            // an unchanged record is synced.
            self.records.write_runs(&record)?;
        }
        let mut state = self.witness.state.lock();
        (state.second_hand, state.lineages) = (record.second_hand.clone(), record.lineages.clone());
        state.served = record.served;
        (state.witnessed, state.synced) = (record.witnessed.clone(), record);
        Ok(())
    }

    /// Records whether the scheduler has responded to a report.
    pub fn on_report(&self, now: Duration, is_served: bool) {
        let mut state = self.witness.state.lock();
        if is_served {
            state.served = state.synced.runs.last().copied();
        }
        state.unserved_since = state.unserved_since.or(Some(now)).filter(|_| !is_served);
        state.is_unserved = (state.unserved_since).is_some_and(|at| now >= at + UNSERVED_TIME);
    }

    /// Returns whether this process has taken a step since it added its run.
    pub fn has_advanced(&self) -> bool {
        (self.latest_run()).is_some_and(|run| run.boot == self.process.boot && has_advanced(&run))
    }

    /// Persists what has changed, with a new step if `advances` is set. That requires contact with
    /// another store. Blocks while the record is synced.
    ///
    /// # Errors
    /// The engine failed.
    pub fn save_runs(&self, advances: bool) -> Result<(), String> {
        let _saving = self.witness.saving.lock();
        let known = self.decisions();
        let mut state = self.witness.state.lock();
        // The runs of removed stores are dropped below. But a store that was removed while it was away may
        // return without knowing that, and accepts only nodes that have heard of its served step. Its runs
        // therefore stay in `second_hand`.
        state.second_hand = state.known();
        state.second_hand.remove(&self.store_id);
        state.witnessed.retain(|id, _| !known.left_out.contains(id));
        state.lineages.retain(|id, _| !known.left_out.contains(id));
        let mut record = RunRecord {
            runs: state.synced.runs.clone(),
            witnessed: state.witnessed.clone(),
            second_hand: state.second_hand.clone(),
            lineages: state.lineages.clone(),
            served: state.served,
            barred: self.barred_addresses(&state.synced.barred),
            reverted: self.reverted().unwrap_or_default().to_owned(),
        };
        record.witnessed.retain(|_, seen| seen.run.is_some());
        if advances && self.records_runs() {
            add_step(&mut record.runs, self.process.boot);
            let surplus = record.runs.len().saturating_sub(RUNS_KEPT);
            record.runs.drain(..surplus);
        }
        // A store that stops for an older member leaves its directory as it was (`floor`).
        if record == state.synced || self.older_member.get().is_some() {
            return Ok(());
        }
        drop(state);
        self.records.write_runs(&record)?;
        self.witness.state.lock().synced = record;
        Ok(())
    }

    /// Returns whether another store has begun a run that this store has not persisted.
    pub(crate) fn has_unsaved_run(&self) -> bool {
        let state = self.witness.state.lock();
        let boot = |seen: &WitnessedRun| seen.run.map(|run| run.boot);
        (state.witnessed.iter())
            .any(|(id, seen)| boot(seen) != state.synced.witnessed.get(id).and_then(boot))
    }

    /// Records the step in a pulse. A step from a copy would make the original look reverted, so the
    /// pulse counts only if a handshake has accepted the process that sent it.
    pub fn witness_pulse(&self, store_id: u64, pulse: &Pulse) {
        let mut state = self.witness.state.lock();
        if state.accepted.get(&store_id).map(|other| other.boot) == Some(pulse.boot)
            && let Some(seen) = state.witnessed.get_mut(&store_id)
            && last_step(pulse.run) > last_step(seen.run)
        {
            seen.run = pulse.run;
        }
    }

    /// Adopts the steps that a member has witnessed, when it notifies this store of its removal.
    ///
    /// A store that was removed while it was away learns the members' new addresses from that notice. A
    /// copy may listen at such an address later, and what this store has witnessed itself is too old to
    /// expose it. A removed store gets no pulses, so it takes newer steps from the notice.
    pub(super) fn witness_notice(&self, sender: Option<&Testimony>) {
        let mut known = sender.map(|it| it.known.clone()).unwrap_or_default();
        // A directory may lack a run that never advanced and still be accepted (see `lacks`). Such a run
        // therefore exposes no copy, and must not replace an earlier one that does.
        known.retain(|_, seen| seen.run.as_ref().is_some_and(has_advanced));
        add_later(&mut self.witness.state.lock().witnessed, &known);
    }

    /// Builds this store's part of a handshake with another store.
    pub(super) fn testimony(&self, store_id: u64) -> Testimony {
        let state = self.witness.state.lock();
        let seen = state.witnessed.get(&store_id).copied();
        Testimony {
            boot: self.process.boot,
            runs: state.synced.runs.clone(),
            // A removed store may have followed a copy, and witnessed steps that the real members lack.
            // It therefore accuses nobody.
            seen: seen.filter(|_| !self.is_removed()),
            is_reverted: self.reverted().is_some(),
            known: state.known(),
            served: state.served,
        }
    }
}

impl Runs {
    /// Iterates over what the members' processes presented when this process accepted them.
    pub(super) fn met(&self) -> impl Iterator<Item = (&u64, &Testimony)> {
        self.accepted.iter()
    }

    /// Returns the latest run of each store that any witness has seen.
    fn known(&self) -> BTreeMap<u64, WitnessedRun> {
        let mut known = self.second_hand.clone();
        add_later(&mut known, &self.witnessed);
        known
    }

    /// Returns whether another store is reverted, or lacks a step that this store has witnessed.
    pub(super) fn is_older(&self, store_id: u64, incarnation: u64, other: &Testimony) -> bool {
        let seen = run_of(self.witnessed.get(&store_id).copied(), incarnation);
        // If the store had only just restarted when this one last saw it, `seen` never advanced, and `lacks`
        // may overlook that it is missing. So the store must also have its last run that did advance.
        let worked = seen
            .and(self.lineages.get(&store_id))
            .and_then(|lineage| lineage.runs.last().copied());
        // A pulse can overtake a handshake of the same process, which then seems to lack the pulse's step.
        // The run of the peer's current process is therefore not checked here. The peer checks it itself.
        let is_lacking =
            |run: StoreRun| run.boot != other.boot && lacks(&other.runs, other.boot, run);
        other.is_reverted || seen.into_iter().chain(worked).any(is_lacking)
    }

    /// Records the runs of a store that has passed a handshake, and what it has witnessed.
    pub(super) fn accept(&mut self, store_id: u64, incarnation: u64, other: &Testimony) {
        let seen = run_of(self.witnessed.get(&store_id).copied(), incarnation);
        let latest = other.runs.last().copied();
        let is_late =
            seen.is_some_and(|seen| seen.boot == other.boot && last_step(latest) < seen.last_step);
        let run = if is_late { seen } else { latest };
        self.witnessed
            .insert(store_id, WitnessedRun { incarnation, run });
        self.accepted.insert(store_id, other.clone());
        let earlier = other.runs.iter().rev().skip(1).copied();
        let mut runs = Vec::from_iter(earlier.filter(has_advanced).take(LINEAGE_RUNS_MAX));
        runs.reverse();
        if runs.is_empty() {
            self.lineages.remove(&store_id);
        } else {
            self.lineages.insert(store_id, Lineage { runs });
        }
        add_later(&mut self.second_hand, &other.known);
    }
}

/// Returns whether a witness has `seen` a step that this store lacks.
pub(super) fn is_accused(seen: Option<&WitnessedRun>, ident: &StoreIdent, own: &Testimony) -> bool {
    run_of(seen.copied(), ident.incarnation).is_some_and(|seen| lacks(&own.runs, own.boot, seen))
}

/// Returns whether a cluster that has `seen` this much of a store continues the history in which that
/// store was last served. It must have witnessed the served step, give or take [`MISSED_STEPS_MAX`], or a
/// later run. A copy that was taken earlier has witnessed neither.
pub(super) fn continues(seen: Option<&WitnessedRun>, store: &Testimony) -> bool {
    let seen = seen.and_then(|seen| seen.run).unwrap_or_default();
    let served = last_served(store.served, &store.runs);
    let is_later = |run: &StoreRun| run.boot == seen.boot && run.first_step > served.first_step;
    let missed = served.last_step.saturating_sub(seen.last_step);
    seen.boot == served.boot && missed <= MISSED_STEPS_MAX || store.runs.iter().any(is_later)
}

/// Returns whether the scheduler has served the store's current process.
pub(super) fn is_served_process(store: &Testimony) -> bool {
    last_served(store.served, &store.runs).boot == store.boot
}

/// Returns the run up to the last served step. Releases before 0.7.0 do not record that step, so without
/// one, the last run that advanced counts instead.
fn last_served(served: Option<StoreRun>, runs: &[StoreRun]) -> StoreRun {
    let last_work = runs.iter().copied().rfind(has_advanced);
    served.or(last_work).unwrap_or_default()
}

fn add_later(known: &mut BTreeMap<u64, WitnessedRun>, more: &BTreeMap<u64, WitnessedRun>) {
    for (id, seen) in more {
        if last_step(seen.run) > last_step(known.get(id).and_then(|known| known.run)) {
            known.insert(*id, *seen);
        }
    }
}

fn run_of(seen: Option<WitnessedRun>, incarnation: u64) -> Option<StoreRun> {
    seen.filter(|seen| seen.incarnation == incarnation)?.run
}

fn last_step(run: Option<StoreRun>) -> u64 {
    run.map_or(0, |run| run.last_step)
}

fn has_advanced(run: &StoreRun) -> bool {
    run.last_step > run.first_step
}

fn add_step(runs: &mut Vec<StoreRun>, boot: u64) {
    let step = last_step(runs.last().copied()) + 1;
    match runs.last_mut() {
        Some(run) if run.boot == boot => run.last_step = step,
        _ => runs.push(StoreRun {
            boot,
            first_step: step,
            last_step: step,
        }),
    }
}

/// Returns whether a directory with these `runs`, which process `boot` has open, lacks a step that
/// a witness has `seen`.
fn lacks(runs: &[StoreRun], boot: u64, seen: StoreRun) -> bool {
    let is_too_old = (runs.first()).is_some_and(|oldest| seen.last_step < oldest.first_step);
    let includes = |run: &StoreRun| run.boot == seen.boot && run.last_step >= seen.last_step;
    // Somebody may have started a copy briefly, and the witness has recorded the first step of its run.
    // The real directory lacks that run, but must not count as reverted because of it. A run that never
    // advanced is therefore excused, if this directory has worked up to the same step.
    let overtakes = |run: &StoreRun| {
        let reach = run.last_step.saturating_add(u64::from(run.boot == boot));
        !has_advanced(&seen) && has_advanced(run) && reach >= seen.first_step
    };
    let is_known = runs.iter().any(|run| includes(run) || overtakes(run));
    !(is_too_old || is_known || planted!(RevertNotDetected))
}
