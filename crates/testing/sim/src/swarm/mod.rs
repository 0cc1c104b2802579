//! Swarm testing: random clusters, workloads and faults, all drawn from one seed per run.
//!
//! * [`Plan::draw`] generates a plan from a seed. A plan holds the size of the cluster, the
//!   settings of its stores, the workload of its clients, and a list of faults. Each fault has its
//!   own time, kind and seed. A plan is plain data, so it can be saved, shrunk and replayed.
//! * [`Plan::draw_txn`] generates a plan whose clients run transactions.
//! * [`Plan::draw_feed`] adds consumers of the change feed to such a plan.
//! * [`Plan::draw_liveness`] generates a plan that ends with a lasting fault.
//! * [`Plan::draw_advice`] generates a plan in which an operator follows `strata why`.
//! * [`Plan::run`] runs a plan, heals all faults, and runs all checks
//!   ([`Cluster::finish`](crate::Cluster::finish)).
//! * Each run counts the rare situations that it has reached ([`Counters`](crate::Counters)).
//! * [`shrink`] searches for the fewest faults with which a plan still fails.
//! * [`trace_file`] writes all events of a run, and compares two runs.
//!
//! Each seed omits about half of the kinds of fault (Groce et al., "Swarm testing", 2012). With all
//! kinds enabled at once, a run would make almost no progress, and one kind would hide the effects
//! of another.
//!
//! Invariant: a run depends only on its plan.

use std::ops::RangeInclusive;

mod draw;
mod draw_advice;
mod draw_liveness;
mod draw_txn;
mod run;
mod shrink;
pub mod trace_file;

use serde::{Deserialize, Serialize};

pub use run::Failure;
pub use shrink::{Shrunk, shrink};

use crate::advice::Mishap;
use crate::clients::workload::Mix;
use crate::cluster::options::NEWEST_LEVEL;
use crate::faults::kind::{FaultKind, Strike};
use crate::liveness::LastingFault;
use crate::txn::TxnSettings;
use crate::world::link::Link;

/// Version of the plan format. Plans of other versions are refused.
pub const PLAN_VERSION: u32 = 1;

const HOUR_MS: u64 = 3_600_000;
/// Maximum number of clients, including clerks.
const CLIENTS_MAX: u64 = 64;
/// Maximum number of faults in a plan. This allows one fault per millisecond for ten seconds, or
/// thirty faults per second for five minutes.
const STRIKES_MAX: u64 = 10_000;
/// A byte or entry limit so high that no log reaches it.
const LARGE: u64 = 1 << 40;
/// How long stores keep snapshot files, in milliseconds.
const SNAPSHOT_KEEP_MS: u64 = 20_000;

/// All inputs that determine a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Version of the format.
    pub version: u32,
    /// Seed of all random choices that the other fields do not determine.
    pub seed: u64,
    /// Number of stores, 3 to 7.
    pub stores: u64,
    /// Number of user regions, 6 to 40.
    pub regions: u32,
    /// Number of replicas of a user region, 3 or 5.
    pub replicas: u32,
    /// How long the clients run and faults are injected, in simulated milliseconds.
    pub length_ms: u64,
    /// Settings of the stores.
    pub settings: Settings,
    /// The number and behavior of the clients.
    pub clients: Clients,
    /// Weights of the clients' operations.
    pub mix: Mix,
    /// The faults, sorted by time.
    pub strikes: Vec<Strike>,
    /// If set, the stores start on the release that has this cluster level, and are upgraded during
    /// the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initial_level: Option<u64>,
    /// If set, the clients run transactions instead of the operations of `mix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txn: Option<TxnSettings>,
    /// If set, this fault is injected after the cluster has recovered from `strikes`. It is never
    /// repaired, and the cluster must survive it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasting: Option<LastingFault>,
    /// The faults and mistakes that a simulated operator must repair by following `strata why`. A
    /// plan that has any runs them instead of its clients and strikes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mishaps: Vec<Mishap>,
    /// Until the faults end, store N has the Nth of these links to each store with a higher ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
}

/// Settings of the stores that differ from the defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Number of Raft shards.
    pub raft_shards: usize,
    /// Number of apply shards.
    pub apply_shards: usize,
    /// The leases tolerate up to this much drift between two monotonic clocks, in percent.
    pub max_clock_drift_percent: u32,
    /// How often a leader checks the length of its log, in milliseconds.
    pub log_gc_tick_ms: u64,
    /// Maximum number of log entries.
    pub log_gc_count_limit: u64,
    /// Maximum log size in bytes.
    pub log_gc_size_limit: u64,
    /// Minimum number of entries that a compaction deletes.
    pub log_gc_threshold: u64,
    /// Timeout for sending a snapshot, in milliseconds.
    pub snapshot_send_timeout_ms: u64,
    /// TTL of a session in milliseconds, measured by the region's replicated clock.
    pub session_ttl_ms: u64,
    /// Maximum number of sessions in a region.
    pub max_sessions_per_region: u32,
    /// Whether queues and batches are so small that they fill up at times.
    pub tight: bool,
    /// Whether reads that pass their shard may wait hundreds of milliseconds for a reader thread.
    pub slow_readers: bool,
    /// Whether leaders read under leases, instead of asking a majority.
    #[serde(default)]
    pub lease_reads: bool,
}

/// The clients of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Clients {
    /// Number of clients that use sessions only for the writes that `RawClient` lacks.
    pub plain: u64,
    /// Number of clients whose writes are executed exactly once, in sessions.
    pub clerks: u64,
    /// Maximum pause between two operations of a client, in milliseconds.
    pub pause_ms_max: u64,
    /// Number of key groups. Each group lies in one region and is shared by all clients.
    pub groups: usize,
    /// Number of keys in a group.
    pub group_keys: usize,
    /// Percentage of reads that are sent to a random replica.
    pub replica_reads_percent: u32,
    /// Percentage of operations that clients cancel within a few milliseconds.
    pub cancelled_percent: u32,
    /// Percentage of requests that have a deadline of a few milliseconds.
    pub short_deadlines_percent: u32,
    /// Maximum total number of operations of all clients. With `None`, the clients continue for the
    /// whole length of the run.
    pub operations_max: Option<u64>,
}

/// Why a plan is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The text is not a valid JSON plan.
    #[error("this is not a plan: {0}")]
    Form(String),
    /// The plan has an unsupported version.
    #[error("the plan has version {found}; this binary supports version {PLAN_VERSION}")]
    Version {
        /// The version of the plan.
        found: u64,
    },
    /// A number is out of bounds.
    #[error("invalid plan: {0}")]
    Numbers(String),
}

impl Plan {
    /// Returns the distinct kinds of fault in this plan.
    #[must_use]
    pub fn kinds(&self) -> Vec<FaultKind> {
        let mut kinds: Vec<FaultKind> = self.strikes.iter().map(|strike| strike.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds
    }

    /// Returns whether the plan includes random membership changes.
    #[must_use]
    pub fn changes_members(&self) -> bool {
        self.strikes
            .iter()
            .any(|strike| strike.kind == FaultKind::MovePeers)
    }

    /// Serializes the plan as one line of JSON.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|error| panic!("a plan is plain data: {error}"))
    }

    /// Parses a plan that [`Plan::to_json`] has written.
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn from_json(text: &str) -> Result<Self, PlanError> {
        let form = |error: serde_json::Error| PlanError::Form(error.to_string());
        let value: serde_json::Value = serde_json::from_str(text).map_err(form)?;
        let version = value.get("version").and_then(serde_json::Value::as_u64);
        match version {
            None => return Err(PlanError::Form("it has no version".to_owned())),
            Some(found) if found != u64::from(PLAN_VERSION) => {
                return Err(PlanError::Version { found });
            }
            Some(_) => {}
        }
        let plan: Plan = serde_json::from_value(value).map_err(form)?;
        plan.check().map_err(PlanError::Numbers)?;
        Ok(plan)
    }

    /// Validates the plan's numbers and their combinations.
    fn check(&self) -> Result<(), String> {
        for (name, value, bounds) in self.numbers() {
            if !bounds.contains(&value) {
                let (least, most) = bounds.into_inner();
                return Err(format!("{name} is {value}, but must be {least} to {most}"));
            }
        }
        let ascending = self.strikes.is_sorted_by_key(|strike| strike.at_ms);
        let last = self.strikes.last().map_or(0, |strike| strike.at_ms);
        let rules = [
            (
                self.links.iter().all(|link| {
                    link.round_trip_ms.max(link.buffer_ms) <= 10_000
                        && link.kbit > 0
                        && link.lost_percent <= 100
                        && (1..=32 << 20).contains(&link.frame_bytes)
                }),
                "a link needs a rate, times of at most 10 s, a percentage, and frames of 1 B to 32 MiB",
            ),
            (
                matches!(self.replicas, 3 | 5) && u64::from(self.replicas) <= self.stores,
                "replicas must be 3 or 5, and at most the number of stores",
            ),
            (
                (1..=CLIENTS_MAX).contains(&(self.clients.plain + self.clients.clerks)),
                "clients must number 1 to 64, including clerks",
            ),
            (
                self.mix.is_valid(),
                "the mix must contain operations, with weights of at most 1000",
            ),
            (
                self.txn.is_none_or(|txn| txn.v1.or(txn.v2).is_some()),
                "transactions need a workload for v1 or v2",
            ),
            (
                self.txn.is_none() || self.clients.groups * self.clients.group_keys >= 2,
                "transactions need at least two keys",
            ),
            (
                self.lasting.is_none()
                    || !self.changes_members() && !self.kinds().contains(&FaultKind::Wipe),
                "a lasting fault cannot follow move-peers or wipe",
            ),
            (
                match self.mishaps[..] {
                    [] | [_] => true,
                    [first, second] => second.kind.can_follow(first.kind),
                    _ => false,
                },
                "a plan has at most two mishaps, and the second must be able to follow the first",
            ),
            (
                self.mishaps.is_empty()
                    || self.txn.is_none() && self.lasting.is_none() && self.initial_level.is_none(),
                "mishaps cannot be combined with txn, lasting or initial_level",
            ),
            (
                ascending && last <= self.length_ms,
                "strikes must be in time order and within the length of the run",
            ),
        ];
        if let Some((_, line)) = rules.iter().find(|(holds, _)| !holds) {
            return Err((*line).to_owned());
        }
        self.store_options().check()
    }

    /// Returns the numeric fields with their bounds. Seeds, weights and fault times are not
    /// included. The bounds keep clusters small enough for one thread, and prevent overflow when
    /// times are added.
    fn numbers(&self) -> Vec<(&'static str, u64, RangeInclusive<u64>)> {
        let (settings, clients) = (&self.settings, &self.clients);
        let count = |number: usize| number as u64;
        let operations_max = clients.operations_max.unwrap_or(1);
        let mut numbers = vec![
            ("stores", self.stores, 3..=7),
            ("regions", self.regions.into(), 6..=40),
            (
                "initial_level",
                self.initial_level.unwrap_or(0),
                0..=NEWEST_LEVEL,
            ),
            ("length_ms", self.length_ms, 1..=HOUR_MS),
            ("strikes", count(self.strikes.len()), 0..=STRIKES_MAX),
            ("raft_shards", count(settings.raft_shards), 1..=16),
            ("apply_shards", count(settings.apply_shards), 1..=16),
            (
                "max_clock_drift_percent",
                settings.max_clock_drift_percent.into(),
                0..=50,
            ),
            ("log_gc_tick_ms", settings.log_gc_tick_ms, 1..=HOUR_MS),
            ("log_gc_count_limit", settings.log_gc_count_limit, 1..=LARGE),
            ("log_gc_size_limit", settings.log_gc_size_limit, 1..=LARGE),
            ("log_gc_threshold", settings.log_gc_threshold, 0..=LARGE),
            (
                "snapshot_send_timeout_ms",
                settings.snapshot_send_timeout_ms,
                1..=SNAPSHOT_KEEP_MS,
            ),
            ("session_ttl_ms", settings.session_ttl_ms, 1..=24 * HOUR_MS),
            (
                "max_sessions_per_region",
                settings.max_sessions_per_region.into(),
                1..=1_000_000,
            ),
            ("plain", clients.plain, 0..=CLIENTS_MAX),
            ("clerks", clients.clerks, 0..=CLIENTS_MAX),
            ("pause_ms_max", clients.pause_ms_max, 0..=HOUR_MS),
            ("groups", count(clients.groups), 1..=64),
            ("group_keys", count(clients.group_keys), 1..=64),
            (
                "replica_reads_percent",
                clients.replica_reads_percent.into(),
                0..=100,
            ),
            (
                "cancelled_percent",
                clients.cancelled_percent.into(),
                0..=100,
            ),
            (
                "short_deadlines_percent",
                clients.short_deadlines_percent.into(),
                0..=100,
            ),
            ("operations_max", operations_max, 1..=1_000_000),
        ];
        if let Some(txn) = &self.txn {
            numbers.extend([
                ("life_time_ms", txn.life_time_ms, 100..=10_000),
                ("lock_ttl_ms", txn.lock_ttl_ms, 1..=10_000),
                ("region_split_bytes", txn.region_split_bytes, 1_000..=LARGE),
                (
                    "pessimistic_percent",
                    txn.pessimistic_percent.into(),
                    0..=100,
                ),
                ("two_phase_percent", txn.two_phase_percent.into(), 0..=100),
                ("stopped_percent", txn.stopped_percent.into(), 0..=100),
                ("long_permille", txn.long_permille.into(), 0..=1000),
                ("lost_permille", txn.lost_permille.into(), 0..=1000),
                (
                    "stragglers_permille",
                    txn.stragglers_permille.into(),
                    0..=1000,
                ),
                (
                    "duplicated_permille",
                    txn.duplicated_permille.into(),
                    0..=1000,
                ),
                ("stalled_permille", txn.stalled_permille.into(), 0..=1000),
            ]);
        }
        numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_round_trips_through_json() {
        for seed in 0..200 {
            for plan in [
                Plan::draw,
                Plan::draw_txn,
                Plan::draw_feed,
                Plan::draw_liveness,
                Plan::draw_advice,
            ]
            .map(|draw| draw(seed))
            {
                assert_eq!(plan.check(), Ok(()), "seed {seed}");
                assert_eq!(Plan::from_json(&plan.to_json()), Ok(plan));
            }
        }
    }

    #[test]
    fn plan_with_a_wrong_version_or_format_is_refused() {
        let line = Plan::draw(1).to_json();
        let other = line.replacen("\"version\":1", "\"version\":7", 1);
        assert_eq!(
            Plan::from_json(&other),
            Err(PlanError::Version { found: 7 })
        );
        for text in ["", "[]", "{}", "{\"version\":1}"] {
            let refused = Plan::from_json(text);
            assert!(matches!(refused, Err(PlanError::Form(_))), "{refused:?}");
        }
        let wrong = line.replacen("\"replicas\":", "\"replicas\":2", 1);
        let refused = Plan::from_json(&wrong);
        assert!(matches!(refused, Err(PlanError::Numbers(_))), "{refused:?}");
    }

    #[test]
    fn bad_input_out_of_bounds_number_is_refused_with_its_field_name() {
        let plan = Plan {
            initial_level: Some(5),
            ..Plan::draw(1)
        };
        let whole: serde_json::Value = serde_json::from_str(&plan.to_json()).expect("a plan");
        let refused = |place: &str, value: serde_json::Value| {
            let mut plan = whole.clone();
            *plan.pointer_mut(place).expect("a field") = value;
            let refused = Plan::from_json(&plan.to_string()).expect_err("it is out of bounds");
            let line = refused.to_string();
            assert_eq!(line.lines().count(), 1, "{line}");
            line
        };
        let mut seen = 0;
        for part in ["", "/settings", "/clients"] {
            for (name, value) in whole
                .pointer(part)
                .and_then(|part| part.as_object())
                .expect("one")
            {
                // Skip the version, which has its own error, and the seed, which may be any number.
                if !(value.is_number() || name == "operations_max")
                    || name == "seed"
                    || name == "version"
                {
                    continue;
                }
                seen += 1;
                for large in [u64::MAX, u64::from(u32::MAX)] {
                    // Skip the size and count limits of logs, for which `u32::MAX` is valid.
                    if name.starts_with("log_gc") && name != "log_gc_tick_ms" && large < u64::MAX {
                        continue;
                    }
                    let line = refused(&format!("{part}/{name}"), large.into());
                    let of_type = line.contains(&format!("invalid value: integer `{large}`"));
                    let by_name = line.contains(&format!("{name} is {large}, but must be "));
                    assert!(of_type || by_name || name == "replicas", "{line}");
                }
            }
        }
        assert_eq!(seen, 24, "numbers of a plan");
        assert_eq!(
            refused("/settings/raft_shards", 100_000_000.into()),
            "invalid plan: raft_shards is 100000000, but must be 1 to 16"
        );
        // Without an overflow check, the sum of these two client counts would wrap around to 1,
        // which is a valid total.
        let mut plan = Plan::draw(1);
        (plan.clients.plain, plan.clients.clerks) = (u64::MAX, 2);
        assert!(plan.check().is_err());
        let strike = |at_ms| Strike {
            at_ms,
            kind: FaultKind::PowerCut,
            salt: 1,
        };
        for strikes in [vec![strike(u64::MAX)], vec![strike(5), strike(4)]] {
            let mut plan = Plan::draw(1);
            plan.strikes = strikes;
            assert!(
                plan.check()
                    .expect_err("wrong times")
                    .starts_with("strikes must be")
            );
        }
        let mut plan = Plan::draw(1);
        plan.strikes = vec![strike(1); 10_001];
        assert!(
            plan.check()
                .expect_err("too many")
                .starts_with("strikes is 10001")
        );
    }

    #[test]
    fn plans_cover_every_cluster_size_and_fault_kind() {
        let plans: Vec<Plan> = (0..10_000).map(Plan::draw).collect();
        for stores in 3..=7 {
            assert!(plans.iter().any(|plan| plan.stores == stores), "{stores}");
        }
        for regions in 6..=40 {
            assert!(
                plans.iter().any(|plan| plan.regions == regions),
                "{regions}"
            );
        }
        let further = [
            FaultKind::Wipe,
            FaultKind::MovePeers,
            FaultKind::Split,
            FaultKind::Corrupt,
            FaultKind::SetReplicas,
        ];
        for kind in FaultKind::ALL
            .into_iter()
            .chain(FaultKind::EXTENDED)
            .chain(further)
        {
            assert!(
                plans.iter().any(|plan| plan.kinds().contains(&kind)),
                "{kind:?}"
            );
        }
    }

    #[test]
    fn faults_are_never_more_than_five_seconds_apart() {
        for seed in 0..500 {
            let plan = Plan::draw(seed);
            let mut last = 0;
            for strike in &plan.strikes {
                assert!(
                    strike.at_ms >= last && strike.at_ms - last <= 5_000,
                    "{plan:?}"
                );
                last = strike.at_ms;
            }
            assert!(plan.length_ms - last <= 5_000, "{plan:?}");
        }
    }
}
