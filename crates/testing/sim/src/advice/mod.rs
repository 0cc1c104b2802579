//! Checks that `strata why` is right, and that following its advice heals the cluster.
//!
//! A run begins with one or two [`Mishap`]s, which nothing repairs by itself. An operator then repairs the
//! cluster under a [`SteadyLoad`]. That operator knows only what `strata why` prints, and which machines,
//! directories and disks are beyond repair. Each round has these steps:
//!
//! 1. Wait for [`EXPLANATION_TIME`].
//! 2. Run `strata why` with each running node as the only endpoint (`nodes`).
//! 3. Check that each finding is true of the simulated world, and that its remedy does no harm (`truth`).
//! 4. Take one of the outputs with a finding at random, and apply the first remedy that is possible (`operator`).
//!
//! The run ends when no problem is reported. Every region must then take writes, and the usual final checks
//! must find every acknowledged write. It may also end with a salvage, but only if a region has permanently
//! lost its majority. The salvage itself is not simulated.

mod mishaps;
pub(crate) mod nodes;
mod operator;
mod truth;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::seq::IndexedRandom;
use strata_diagnosis::findings::{Finding, RemedyKind};
use strata_diagnosis::pages::why::FindingEntry;

use crate::checks::violation::Violation;
use crate::clients::steady::SteadyLoad;
use crate::cluster::Cluster;

pub use mishaps::{Mishap, MishapKind};

/// How long the nodes get to notice a mishap or a remedy. After that, everything that `strata why`
/// reports must be true.
const EXPLANATION_TIME: Duration = Duration::from_secs(20);
/// Maximum number of remedies, including waits, after which the cluster must be healthy.
const ROUNDS_MAX: usize = 20;

/// What the simulator knows about the mishaps of a run.
#[derive(Default)]
pub(crate) struct World {
    /// The stores whose machine or newest data directory is permanently lost. The operator knows them.
    lost: BTreeSet<u64>,
    /// The stores on whose disk no space can be freed. The simulated operator knows this, and skips
    /// the advice to free space there.
    fixed_disks: BTreeSet<u64>,
    /// The `--cluster-token` of each store that was started with another one than the cluster's.
    tokens: BTreeMap<u64, String>,
    /// The stores whose wall clock is wrong.
    wrong_clocks: BTreeSet<u64>,
    /// The stores whose links are slow.
    slow_links: BTreeSet<u64>,
    /// When each link was last slow or cut, and when a clone last ran. `strata why` keeps reporting
    /// these problems for a while after they have ended, and the checker must allow that.
    bad_link_at: BTreeMap<(u64, u64), Duration>,
    clone_at: Option<Duration>,
    /// When a region was last seen without a leader.
    leaderless_at: Option<Duration>,
    /// The links whose last handshake was rejected, as (from, to). The simulator delivers no
    /// messages over them.
    pub rejected: BTreeSet<(u64, u64)>,
    /// What the operator has read and done, for the report of a violation.
    diary: Vec<String>,
}

/// How an operator's repair has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repaired {
    /// The kinds of the remedies that the operator has applied, in order.
    pub remedies: Vec<RemedyKind>,
}

impl Repaired {
    /// Returns whether the cluster was given up.
    #[must_use]
    pub fn is_salvaged(&self) -> bool {
        self.remedies.last() == Some(&RemedyKind::Salvage)
    }
}

impl Cluster {
    /// Causes the mishaps, and lets a simulated operator repair them. Mishaps that precede the
    /// bootstrap must come first in the list, and need a cluster that has not run yet. Returns
    /// `None` after reporting a violation.
    pub fn check_advice(&mut self, mishaps: &[Mishap]) -> Option<Repaired> {
        let load = SteadyLoad::start(self);
        let caused = mishaps.iter().try_for_each(|mishap| self.cause(*mishap));
        let result = caused.and_then(|()| self.repair());
        if result
            .as_ref()
            .is_ok_and(|repaired| !repaired.is_salvaged())
        {
            load.stop(self);
            self.retire_lost_machines();
        }
        let diary = self.world.diary.join("\n  ");
        let report = |problem| Violation::Advice(format!("{problem}, after:\n  {diary}"));
        self.checker.report_all(result.clone().err().map(report));
        result.ok()
    }

    fn repair(&mut self) -> Result<Repaired, String> {
        let mut remedies = Vec::new();
        while remedies.len() < ROUNDS_MAX {
            let stores = self.stores.len();
            self.await_explanation();
            // A damaged node rebuilds itself as a new store, at a time of its own. That changes the
            // world just as a remedy does, so the nodes get the same time to notice it.
            if self.stores.len() > stores {
                self.await_explanation();
            }
            let mut outputs = Vec::new();
            for id in self.store_ids() {
                let Some(output) = self.why(&[id]) else {
                    continue;
                };
                let found = output.findings().iter().filter_map(FindingEntry::known);
                let found = Vec::from_iter(found);
                let checked = self.check_output(&output, &found);
                checked.map_err(|problem| {
                    let kinds =
                        Vec::from_iter(found.iter().map(|one| (one.kind.name(), one.store_id)));
                    format!(
                        "{problem}; node {} says {kinds:?} through node {id}",
                        output.page.store_id
                    )
                })?;
                outputs.push((id, found));
            }
            self.check_status()?;
            // Only a removed node knows that it still runs, so the operator reads every output.
            if outputs.iter().any(|(_, found)| !found.is_empty()) {
                outputs.retain(|(_, found)| !found.is_empty());
            }
            let Some((id, found)) = outputs.choose(&mut self.rng).cloned() else {
                // No node has given a diagnosis. `strata why` then tells the operator to start a
                // node, so do that.
                remedies.push(self.start_any_node());
                if remedies.last() == Some(&RemedyKind::Salvage) {
                    if !self.has_lost_majority() {
                        return Err("no node gives a diagnosis, and none can be started".to_owned());
                    }
                    return Ok(Repaired { remedies });
                }
                continue;
            };
            let Some(first) = found.first() else {
                self.check_healthy()?;
                return Ok(Repaired { remedies });
            };
            let remedy = self.possible_remedy(first)?;
            self.note(format!("node {id}: {}", summary(first)));
            self.note(format!(
                "{:?} {:?} {:?}",
                remedy.kind, remedy.store_id, remedy.commands
            ));
            remedies.push(remedy.kind.clone());
            if remedy.kind == RemedyKind::Salvage {
                return Ok(Repaired { remedies });
            }
            self.apply(first, &remedy)?;
        }
        Err(format!(
            "the cluster is not healthy after {ROUNDS_MAX} remedies"
        ))
    }

    fn note(&mut self, line: String) {
        let seconds = self.now().as_secs_f64();
        self.world.diary.push(format!("{seconds:.1} s: {line}"));
    }
}

fn summary(finding: &Finding) -> String {
    format!("{} ({})", finding.kind.name(), finding.cause)
}
