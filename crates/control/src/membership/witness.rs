//! Detects a store that runs on an older copy of its data directory.
//!
//! Each process of a store adds a *run* to a list in the Raft engine, beside the votes and entries.
//! While the store syncs its log, the run advances in numbered steps. Handshakes and pulses announce
//! the latest step, and the other stores, its *witnesses*, persist it.
//!
//! A step is announced only after its sync, so no crash can lose it (rule `synced-before-announced`).
//! A directory that lacks a witnessed step is therefore an older copy. It cannot catch up, because
//! a process advances only its own run.
//!
//! A witness refuses an older copy, and records nothing about it, so the newest directory is still
//! accepted. The copy marks itself as [`Reverted`], permanently.
//!
//! A store also records the step at which the scheduler last *served* it, by responding to its report.
//! It then knew all members, so a later member's cluster must have witnessed that step. Steps alone do
//! not show this, because stores also take them in a minority.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    Lineage, Pulse, RunRecord, StoreIdent, StoreRun, Testimony, WitnessedRun,
};
use strata_raftstore::{Reverted, WITNESS_LEVEL};

use super::Cluster;

/// Number of runs that a store retains. A witness of an earlier run cannot judge the store.
const RUNS_KEPT: usize = 32;
/// With this many runs, a process adds its own only once it reaches another store. Restarts in
/// isolation thus neither grow the list, nor displace the runs that expose an older copy.
const RUNS_MAX: usize = 2 * RUNS_KEPT;
/// Number of earlier runs with work that a store retains of each other store, so that a salvage can compare them.
const LINEAGE_RUNS_MAX: usize = 8;
/// How many steps the witnesses may have missed when they lost contact with a store.
const MISSED_STEPS_MAX: u64 = 20;
/// How long a store searches for the scheduler, before it considers that its members may have changed.
const UNSERVED_TIME: Duration = Duration::from_secs(20);

/// This store's runs, and those that it has witnessed.
#[derive(Default)]
pub(super) struct Witness {
    /// Held during a sync. `state` must not be, because network threads lock it.
    saving: Mutex<()>,
    pub(super) state: Mutex<Runs>,
    reverted: Reverted,
}

#[derive(Default)]
pub(super) struct Runs {
    pub(super) synced: RunRecord,
    /// The latest run of each other store. It may be ahead of `synced`.
    witnessed: BTreeMap<u64, WitnessedRun>,
    second_hand: BTreeMap<u64, WitnessedRun>,
    lineages: BTreeMap<u64, Lineage>,
    /// The last accepted process of each store.
    accepted: BTreeMap<u64, Testimony>,
    served: Option<StoreRun>,
    pub(super) served_seeds: Option<String>,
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

    /// Returns whether a run was this directory's. Unlike an accusation, this excuses no run without work.
    pub(super) fn has_run(&self, seen: StoreRun) -> bool {
        let runs = &self.witness.state.lock().synced.runs;
        (runs.iter()).any(|run| run.boot == seen.boot && run.last_step >= seen.last_step)
    }

    /// Returns whether this store records its runs. An earlier release would not continue them, so
    /// they begin when a rollback is no longer possible.
    pub(crate) fn records_runs(&self) -> bool {
        self.level_in_use().get() >= WITNESS_LEVEL && self.reverted().is_none()
    }

    /// Loads the record, and adds this process's run. Blocks while that is synced.
    pub(super) fn begin_run(&self) -> Result<(), String> {
        let mut record = self.records.read_runs()?;
        if !record.reverted.is_empty() {
            self.witness.reverted.mark(record.reverted.clone());
        }
        self.book.bar(&record.barred);
        record.barred = self.barred_addresses(&record.barred);
        if self.records_runs() {
            record.served = Some(last_served(record.served, &record.runs));
            if record.runs.len() < RUNS_MAX {
                add_step(&mut record.runs, self.process.boot);
            }
            // Sync even an unchanged record, because its writer may have been killed before that.
            self.records.write_runs(&record)?;
        }
        let mut state = self.witness.state.lock();
        (state.second_hand, state.lineages) = (record.second_hand.clone(), record.lineages.clone());
        (state.served, state.served_seeds) = (record.served, record.served_seeds.clone());
        (state.witnessed, state.synced) = (record.witnessed.clone(), record);
        Ok(())
    }

    /// Records whether the scheduler has responded to a report.
    pub fn on_report(&self, now: Duration, is_served: bool) {
        let mut state = self.witness.state.lock();
        if is_served {
            state.served = state.synced.runs.last().copied();
            state.served_seeds = Some(self.seeds.lock().join(","));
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
        // A removed store may return without knowing that, and is then judged by these runs.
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
            served_seeds: state.served.and(state.served_seeds.clone()),
            barred: self.barred_addresses(&state.synced.barred),
            reverted: self.reverted().unwrap_or_default().to_owned(),
        };
        record.witnessed.retain(|_, seen| seen.run.is_some());
        if advances && self.records_runs() {
            add_step(&mut record.runs, self.process.boot);
            let surplus = record.runs.len().saturating_sub(RUNS_KEPT);
            record.runs.drain(..surplus);
        }
        if record == state.synced {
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

    /// Records the step in a pulse, if a handshake has accepted the process that sent it.
    pub fn witness_pulse(&self, store_id: u64, pulse: &Pulse) {
        let mut state = self.witness.state.lock();
        if state.accepted.get(&store_id).map(|other| other.boot) == Some(pulse.boot)
            && let Some(seen) = state.witnessed.get_mut(&store_id)
            && last_step(pulse.run) > last_step(seen.run)
        {
            seen.run = pulse.run;
        }
    }

    /// Adopts the steps in the notice of this store's removal. The notice also brings the members' new
    /// addresses, and only these steps tell a member there from its copy.
    pub(super) fn witness_notice(&self, sender: Option<&Testimony>) {
        let mut known = sender.map(|it| it.known.clone()).unwrap_or_default();
        // A run that has only just begun exposes no copy, and must not replace one that does.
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
            // An earlier release would believe a removed store, which may have adopted a copy's steps.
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
        // A run that has only just begun proves little, so the last one that worked counts too.
        let worked = seen
            .and(self.lineages.get(&store_id))
            .and_then(|lineage| lineage.runs.last().copied());
        // A process may advance while its handshake is in flight, so only it can judge its own run.
        let is_lacking =
            |run: StoreRun| run.boot != other.boot && lacks(&other.runs, other.boot, run);
        other.is_reverted || seen.into_iter().chain(worked).any(is_lacking)
    }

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

/// Returns whether a cluster that has `seen` this much of a store has witnessed its last served step.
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

/// An earlier release records no served step, so its last work counts as one.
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
    // The witness may have met a copy that started while this directory was in use, or from an
    // earlier state. If that run never advanced, the directory that did is the newest.
    let overtakes = |run: &StoreRun| {
        let reach = run.last_step.saturating_add(u64::from(run.boot == boot));
        !has_advanced(&seen) && has_advanced(run) && reach >= seen.first_step
    };
    let is_known = runs.iter().any(|run| includes(run) || overtakes(run));
    !(is_too_old || is_known || planted!(RevertNotDetected))
}
