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
//! In a handshake, each side first judges the other, and then itself:
//! - A witness refuses an older copy, and records nothing about it. The newest directory is
//!   therefore still accepted.
//! - The copy marks itself as [`Reverted`], permanently. It believes only a witness that it accepts,
//!   so the copy of another store cannot accuse it.
//! - Two stores that refuse each other have *diverged*: one has run in a copy of the cluster.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    Lineage, Pulse, RunRecord, StoreProcess, StoreRun, Testimony, WitnessedRun,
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

/// This store's runs, and those that it has witnessed.
#[derive(Default)]
pub(super) struct Witness {
    /// Held during a sync. `state` must not be, because network threads lock it.
    saving: Mutex<()>,
    state: Mutex<State>,
    reverted: Reverted,
}

#[derive(Default)]
struct State {
    synced: RunRecord,
    /// The latest run of each other store. It may be ahead of `synced`.
    witnessed: BTreeMap<u64, WitnessedRun>,
    second_hand: BTreeMap<u64, WitnessedRun>,
    lineages: BTreeMap<u64, Lineage>,
    /// The boot number of each store's last accepted process.
    accepted: BTreeMap<u64, u64>,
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
        if self.records_runs() {
            if record.runs.len() < RUNS_MAX {
                add_step(&mut record.runs, self.process.boot);
            }
            // Sync even an unchanged record, because its writer may have been killed before that.
            self.records.write_runs(&record)?;
        }
        let mut state = self.witness.state.lock();
        (state.second_hand, state.lineages) = (record.second_hand.clone(), record.lineages.clone());
        (state.witnessed, state.synced) = (record.witnessed.clone(), record);
        Ok(())
    }

    /// Returns whether this process has taken a step since it added its run.
    pub(crate) fn has_advanced(&self) -> bool {
        (self.latest_run()).is_some_and(|run| run.boot == self.process.boot && has_advanced(&run))
    }

    /// Persists what has changed, with a new step if `advances` is set. That requires contact with
    /// another store. Blocks while the record is synced.
    pub(crate) fn save_runs(&self, advances: bool) -> Result<(), String> {
        let _saving = self.witness.saving.lock();
        let known = self.decisions();
        let mut state = self.witness.state.lock();
        state.witnessed.retain(|id, _| !known.left_out.contains(id));
        state
            .second_hand
            .retain(|id, _| !known.left_out.contains(id));
        state.lineages.retain(|id, _| !known.left_out.contains(id));
        let mut record = RunRecord {
            runs: state.synced.runs.clone(),
            witnessed: state.witnessed.clone(),
            second_hand: state.second_hand.clone(),
            lineages: state.lineages.clone(),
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
    pub(crate) fn witness_pulse(&self, store_id: u64, pulse: &Pulse) {
        let mut state = self.witness.state.lock();
        if state.accepted.get(&store_id) == Some(&pulse.boot)
            && let Some(seen) = state.witnessed.get_mut(&store_id)
            && last_step(pulse.run) > last_step(seen.run)
        {
            seen.run = pulse.run;
        }
    }

    /// Builds this store's part of a handshake with another store.
    pub(super) fn testimony(&self, store_id: u64) -> Testimony {
        let state = self.witness.state.lock();
        Testimony {
            boot: self.process.boot,
            runs: state.synced.runs.clone(),
            seen: state.witnessed.get(&store_id).copied(),
            is_reverted: self.reverted().is_some(),
            known: (state.second_hand.iter().chain(&state.witnessed))
                .map(|(id, seen)| (*id, *seen))
                .collect(),
        }
    }

    /// Returns whether another store's cluster has seen this store's last work, and nothing that this
    /// store lacks.
    pub(super) fn is_last_work_known_to(&self, other: &Testimony) -> bool {
        let runs = &self.witness.state.lock().synced.runs;
        let last_work = runs.iter().rfind(|run| has_advanced(run));
        let Some(seen) = run_of(other.known.get(&self.store_id).copied(), self.incarnation) else {
            return last_work.is_none();
        };
        !lacks(runs, self.process.boot, seen)
            && last_work.is_none_or(|run| {
                run.first_step <= seen.first_step
                    && run.last_step.saturating_sub(seen.last_step) <= MISSED_STEPS_MAX
            })
    }

    /// Returns whether another store's cluster has seen a step that this store lacks.
    pub(super) fn is_accused_by(&self, other: &Testimony) -> bool {
        let seen = run_of(
            other.known.get(&self.store_id).copied().or(other.seen),
            self.incarnation,
        );
        seen.is_some_and(|seen| {
            lacks(
                &self.witness.state.lock().synced.runs,
                self.process.boot,
                seen,
            )
        })
    }

    /// Returns whether another store is reverted, or lacks a step that this store has witnessed.
    pub(super) fn is_older(&self, store_id: u64, incarnation: u64, other: &Testimony) -> bool {
        self.witness
            .state
            .lock()
            .is_older(store_id, incarnation, other)
    }

    /// Refuses a handshake if either store is reverted, and otherwise records the other store's
    /// run. The sender must be a member. Blocks while this store marks itself.
    pub(super) fn check_testimony(
        &self,
        sender: &StoreProcess,
        incarnation: u64,
        testimony: &Option<Testimony>,
    ) -> Result<(), String> {
        // An earlier release sends none.
        if let Some(testimony) = testimony {
            self.judge(sender, incarnation, testimony)?;
        }
        if self.reverted().is_some() {
            self.save_runs(false)?;
            return Err(refusal(self.store_id));
        }
        Ok(())
    }

    fn judge(
        &self,
        sender: &StoreProcess,
        incarnation: u64,
        other: &Testimony,
    ) -> Result<(), String> {
        let (store_id, address) = (sender.store_id, &sender.address);
        let mut state = self.witness.state.lock();
        let own = run_of(other.seen, self.incarnation);
        let is_accused = own.is_some_and(|own| lacks(&state.synced.runs, self.process.boot, own));
        if state.is_older(store_id, incarnation, other) {
            if !is_accused {
                drop(state);
                return Err(self.refuse_member(sender, refusal(store_id)));
            }
            let reason = format!(
                "store {store_id} at {address} and store {} have diverged: one of them has run in a copy of the cluster",
                self.store_id
            );
            return Err(self.strangers.refuse(sender, reason));
        }
        if is_accused {
            let evidence = format!("store {store_id} has seen a later state of this store");
            self.witness.reverted.mark(evidence);
        }
        if self.reverted().is_none() {
            state.accept(store_id, incarnation, other);
            state.second_hand.remove(&self.store_id);
        }
        Ok(())
    }
}

impl State {
    fn is_older(&self, store_id: u64, incarnation: u64, other: &Testimony) -> bool {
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

    fn accept(&mut self, store_id: u64, incarnation: u64, other: &Testimony) {
        let seen = run_of(self.witnessed.get(&store_id).copied(), incarnation);
        let latest = other.runs.last().copied();
        let is_late =
            seen.is_some_and(|seen| seen.boot == other.boot && last_step(latest) < seen.last_step);
        let run = if is_late { seen } else { latest };
        self.witnessed
            .insert(store_id, WitnessedRun { incarnation, run });
        self.accepted.insert(store_id, other.boot);
        let earlier = other.runs.iter().rev().skip(1).copied();
        let mut runs = Vec::from_iter(earlier.filter(has_advanced).take(LINEAGE_RUNS_MAX));
        runs.reverse();
        if runs.is_empty() {
            self.lineages.remove(&store_id);
        } else {
            self.lineages.insert(store_id, Lineage { runs });
        }
        for (id, seen) in &other.known {
            if last_step(seen.run) > last_step(self.second_hand.get(id).and_then(|known| known.run))
            {
                self.second_hand.insert(*id, *seen);
            }
        }
        self.second_hand
            .retain(|id, _| !self.witnessed.contains_key(id));
    }
}

fn refusal(store_id: u64) -> String {
    format!(
        "store {store_id} runs on an older copy of its data directory; `strata why` shows the repair"
    )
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
