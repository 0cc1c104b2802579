//! The conditions that a store can be in, and what follows from each.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::stratapb::{CutLink, StoreMeasurements, StoreVerdict};

use super::Link;

/// The state of a store, in order of increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// No problem is known.
    Up,
    /// The *observer*, which is the store that makes the verdict, cannot tell. It has just started,
    /// or is itself cut off.
    Unknown,
    /// The store's links are slow or lossy, unlike those between the other stores.
    SlowLink,
    /// A replica stays behind its leader.
    Lagging,
    /// A region has waiting requests, but applies nothing. The cause may be on another store.
    Blocked,
    /// The store cannot reach a store that others reach.
    CutLink,
    /// The free space is below the reserve.
    DiskFull,
    /// Syncs are slow.
    DiskSlow,
    /// An apply shard completes nothing.
    ApplyStuck,
    /// A sync does not complete.
    DiskHangs,
    /// A data file is corrupt or missing.
    Damaged,
    /// The node is shutting down.
    Stopping,
    /// A Raft shard does not run.
    ShardStuck,
    /// The store cannot reach a majority of the stores, which may still be serving on the other
    /// side of a partition. Only the store itself can know this.
    CutOff,
    /// The store runs on an older copy of its data.
    Reverted,
    /// The store sends pulses, but receives none.
    Unreachable,
    /// No store hears from the store.
    Silent,
}

impl Condition {
    /// Returns the name that users see.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Condition::Up => "up",
            Condition::Unknown => "unknown",
            Condition::SlowLink => "slow link",
            Condition::Lagging => "lagging",
            Condition::Blocked => "blocked",
            Condition::CutLink => "cut link",
            Condition::DiskFull => "disk full",
            Condition::DiskSlow => "disk slow",
            Condition::ApplyStuck => "apply stuck",
            Condition::ShardStuck => "shard stuck",
            Condition::DiskHangs => "disk hangs",
            Condition::Damaged => "damaged",
            Condition::Stopping => "stopping",
            Condition::CutOff => "cut off",
            Condition::Reverted => "reverted",
            Condition::Unreachable => "unreachable",
            Condition::Silent => "silent",
        }
    }

    /// Returns whether the store's replicas no longer count towards a majority.
    #[must_use]
    pub fn is_down(self) -> bool {
        self >= Condition::ShardStuck
    }

    /// Returns whether a store in this condition can still acknowledge writes, and so be a part of
    /// their majority. A store with a cut link can, for the leaders that it reaches.
    pub(super) fn can_acknowledge(self) -> bool {
        self <= Self::SlowLink || matches!(self, Self::Blocked | Self::CutLink | Self::DiskSlow)
    }

    /// Returns whether a cluster with such a store can still be called healthy.
    #[must_use]
    pub fn is_tolerable(self) -> bool {
        matches!(
            self,
            Self::Up | Self::Unknown | Self::SlowLink | Self::DiskSlow | Self::Stopping
        )
    }

    /// Returns how long the condition must last before users see it.
    ///
    /// A store that has restarted reconnects one link at a time, and then catches up. Without a
    /// grace period, every restart would be reported as a cut link and a lagging replica.
    pub(super) fn grace_period(self) -> Duration {
        match self {
            Condition::CutLink => Duration::from_secs(5),
            Condition::Lagging => Duration::from_secs(60),
            _ => Duration::ZERO,
        }
    }
}

/// One of a store's conditions, other than `Up`.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    /// The kind of problem.
    pub condition: Condition,
    /// A sentence that names the store and the evidence.
    pub reason: String,
    /// How long the observer has known of the problem.
    pub age: Duration,
}

/// The health of one store.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verdict {
    /// The store's problems, most severe first.
    pub problems: Vec<Problem>,
    /// The store's last measurements.
    pub measurements: StoreMeasurements,
    /// The state of the observer's stream to the store.
    pub link: Link,
}

impl Verdict {
    /// Returns the problem to show where there is room for only one.
    ///
    /// That is normally the most severe. But a slow disk, for example, ranks above a lagging
    /// replica, although only the lag makes the cluster unhealthy. So that it hides nothing, a
    /// tolerable problem is chosen only if there is no other kind.
    fn worst(&self) -> Option<&Problem> {
        let mut all = self.problems.iter();
        let serious = all.find(|one| !one.condition.is_tolerable());
        serious.or(self.problems.first())
    }

    /// Returns the condition of the worst problem.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.worst().map_or(Condition::Up, |worst| worst.condition)
    }

    /// Records that the store runs on an older copy of its data. Such a store sends no pulses and
    /// therefore looks silent, so the caller must have learned the real cause in another way.
    pub fn mark_reverted(&mut self, store_id: u64) {
        self.replace(Condition::Reverted, reverted_reason(store_id));
    }

    /// Replaces all problems in this verdict with a single one, which the caller knows to be their
    /// real cause.
    pub fn replace(&mut self, condition: Condition, reason: String) {
        self.problems = vec![Problem {
            condition,
            reason,
            age: self
                .problems
                .first()
                .map_or(Duration::ZERO, |worst| worst.age),
        }];
    }

    /// Returns the worst problem in the form that tools receive.
    #[must_use]
    pub fn message(&self) -> StoreVerdict {
        let worst = self.worst();
        StoreVerdict {
            condition: self.condition().name().to_owned(),
            reason: worst.map_or(String::new(), |worst| worst.reason.clone()),
            age_ms: worst.map_or(0, |worst| worst.age.as_millis() as u64),
        }
    }
}

pub(super) fn reverted_reason(store_id: u64) -> String {
    format!("node {store_id} runs on an older copy of its data")
}

/// The health of the cluster, as one store shows it to users.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Diagnosis {
    /// The verdict on each member, by store ID.
    pub stores: BTreeMap<u64, Verdict>,
    /// The failed links between running stores.
    pub cut_links: Vec<CutLink>,
}

impl Diagnosis {
    /// Iterates over all problems, each with its store's ID.
    pub fn conditions(&self) -> impl Iterator<Item = (u64, Condition)> {
        self.stores.iter().flat_map(|(id, verdict)| {
            verdict
                .problems
                .iter()
                .map(|problem| (*id, problem.condition))
        })
    }

    /// Returns whether every store is making progress.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.conditions()
            .all(|(_, condition)| condition.is_tolerable())
    }
}
