//! Decides when the safe points advance. A GC round has two steps:
//!
//! 1. Begin: the transaction safe point advances to the current time minus the GC life time, or to
//!    a point that a client has requested. It does not advance past a live transaction or a service
//!    safe point.
//! 2. Complete: the stores report the ranges in which they have resolved all locks up to the
//!    transaction safe point. Once these ranges cover all keys, the GC safe point advances to the
//!    transaction safe point.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_proto::stratapb::{GcReport, GcState};

use super::Coverage;
use crate::gc::GcOptions;
use crate::timestamp::{SafePoints, Timestamp};

/// Maximum time for which a transaction that sends heartbeats can keep the safe point from
/// advancing.
const HEARTBEAT_HOLD_MAX: Duration = Duration::from_secs(24 * 3600);
/// A store's report stays valid for this many report intervals. A new leader also waits this many
/// intervals before its first round, so that it learns of all live transactions.
const REPORT_INTERVALS: u32 = 5;

/// The state of garbage collection, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcProgress {
    /// The safe points. Zero until a store has reported in this term.
    pub safe_points: SafePoints,
    /// Set while a round is in progress. Holds how long the round has been open in this term, and
    /// the first key that no store has reported as resolved.
    pub open_round: Option<(Duration, Bytes)>,
    /// The error that keeps a store from resolving a region's locks, or empty if no store has
    /// reported an error.
    pub failure: String,
    /// The service or transaction that limited the safe point in the last round, or empty if there
    /// was none.
    pub held_by: String,
}

pub(super) enum Step {
    Wait,
    Complete,
    /// A new round may begin. The caller must get a timestamp, and then call
    /// [`Rounds::next_point`].
    Begin,
}

struct ReceivedGcReport {
    at: Duration,
    oldest_live: Option<Timestamp>,
    failure: String,
}

pub(super) struct Rounds {
    options: GcOptions,
    started: Duration,
    safe: SafePoints,
    /// The key ranges in which the stores have resolved all locks up to `safe.txn`, the current
    /// round's safe point.
    resolved: Coverage,
    opened: Duration,
    attempted: Option<Duration>,
    /// The safe points that clients have requested, as `(current, pending)`. `current` is in
    /// effect. `pending`, if set, holds a newer safe point and the time at which it takes effect.
    requested: (u64, Option<(u64, Duration)>),
    stores: BTreeMap<u64, ReceivedGcReport>,
    held_by: String,
}

impl Rounds {
    pub(super) fn new(options: GcOptions, now: Duration) -> Self {
        Rounds {
            options,
            started: now,
            safe: SafePoints::default(),
            resolved: Coverage::default(),
            opened: now,
            attempted: None,
            requested: (0, None),
            stores: BTreeMap::new(),
            held_by: String::new(),
        }
    }

    pub(super) fn on_report(&mut self, now: Duration, report: GcReport, state: &GcState) -> Step {
        let (interval, txn_point) = (
            self.options.report_interval(),
            Timestamp(state.txn_safe_point),
        );
        let oldest_live =
            Some(Timestamp(report.oldest_live_ts)).filter(|ts| *ts != Timestamp::ZERO);
        self.stores.insert(
            report.store_id,
            ReceivedGcReport {
                at: now,
                oldest_live,
                failure: report.failure,
            },
        );
        self.stores
            .retain(|_, latest| now < latest.at + interval * REPORT_INTERVALS);
        if txn_point < self.safe.txn {
            // `state` is stale: a concurrent report has already seen a newer safe point.
            return Step::Wait;
        }
        if txn_point > self.safe.txn {
            (self.safe.txn, self.resolved, self.opened) = (txn_point, Coverage::default(), now);
        }
        self.safe.gc = self.safe.gc.max(Timestamp(state.gc_safe_point));
        if self.safe.gc < txn_point {
            for range in report
                .resolved
                .into_iter()
                .filter(|_| report.round == txn_point.0)
            {
                self.resolved.add(range.start_key, range.end_key);
            }
            return if self.resolved.first_gap().is_none() {
                Step::Complete
            } else {
                Step::Wait
            };
        }
        self.note_request(now, state.requested);
        let pause = if self.requested.0 > txn_point.0 {
            interval
        } else {
            self.options.round_interval()
        };
        if now < self.started + interval * REPORT_INTERVALS
            || self.attempted.is_some_and(|at| now < at + pause)
        {
            return Step::Wait;
        }
        self.attempted = Some(now);
        Step::Begin
    }

    /// Records a safe point that a client has requested. The point may be very recent, so it takes
    /// effect only after a delay. The delay gives the stores time to report the transactions that
    /// were live at the time of the request.
    fn note_request(&mut self, now: Duration, point: u64) {
        let (counted, waiting) = &mut self.requested;
        if let Some((due, _)) = waiting.take_if(|(_, from)| now >= *from) {
            *counted = due;
        }
        if point > *counted {
            waiting.get_or_insert((point, now + self.options.report_interval() * 2));
        }
    }

    /// Returns the safe point for the next round, or `None` if it would not advance.
    pub(super) fn next_point(&mut self, now_ts: Timestamp, state: &GcState) -> Option<Timestamp> {
        let wanted = ago(now_ts, self.options.life_time).max(Timestamp(self.requested.0));
        let point;
        (point, self.held_by) = self.held_back(wanted, now_ts, state);
        (point.0 > state.txn_safe_point).then_some(point)
    }

    /// Returns how far the safe point can advance towards `point`. If a service or transaction
    /// prevents it from reaching `point`, also returns a description of that service or
    /// transaction.
    pub(super) fn held_back(
        &self,
        mut point: Timestamp,
        now_ts: Timestamp,
        state: &GcState,
    ) -> (Timestamp, String) {
        let mut held_by = String::new();
        let live = self.stores.values().filter_map(|latest| latest.oldest_live);
        if let Some(start_ts) = live.filter(|ts| ts.0 > state.txn_safe_point).min() {
            let hold = start_ts.previous().max(ago(now_ts, HEARTBEAT_HOLD_MAX));
            if hold < point {
                point = hold;
                held_by = format!("transaction {start_ts}, which still sends heartbeats");
            }
        }
        // Do not advance past any service safe point. Another service may register before the
        // command that begins the round is applied, so region 1's state machine repeats this check.
        for service in &state.services {
            if service.expires_ms > now_ts.physical_ms() && service.safe_point < point.0 {
                point = Timestamp(service.safe_point);
                held_by = format!(
                    "the safe point of service \"{}\"",
                    service.id.escape_ascii()
                );
            }
        }
        (point, held_by)
    }

    pub(super) fn progress(&self, now: Duration) -> GcProgress {
        let gap = self
            .resolved
            .first_gap()
            .filter(|_| self.safe.gc < self.safe.txn);
        let failed = self
            .stores
            .iter()
            .find(|(_, latest)| !latest.failure.is_empty());
        GcProgress {
            safe_points: self.safe,
            open_round: gap.map(|key| (now.saturating_sub(self.opened), key)),
            failure: failed
                .map(|(id, latest)| format!("store {id}, {}", latest.failure))
                .unwrap_or_default(),
            held_by: self.held_by.clone(),
        }
    }
}

fn ago(now_ts: Timestamp, age: Duration) -> Timestamp {
    Timestamp::compose(
        now_ts.physical_ms().saturating_sub(age.as_millis() as u64),
        0,
    )
}

#[cfg(test)]
mod tests {
    use strata_proto::kvrpcpb::KeyRange;

    use super::*;

    const OPTIONS: GcOptions = GcOptions {
        life_time: Duration::from_secs(3 * 3600),
    };

    fn state(txn_safe_point: u64, gc_safe_point: u64) -> GcState {
        GcState {
            txn_safe_point,
            gc_safe_point,
            ..GcState::default()
        }
    }

    #[test]
    fn gc_round_ignores_reports_of_other_rounds() {
        let mut rounds = Rounds::new(OPTIONS, Duration::ZERO);
        for (open, round, start, end, completes) in [
            (20, 20, "", "m", false),
            (20, 10, "m", "", false),
            (30, 30, "m", "", false),
            // This report is handled with a stale GC state, read before the round for safe point 30
            // began.
            (20, 20, "", "", false),
            (30, 30, "", "m", true),
        ] {
            let resolved = vec![KeyRange {
                start_key: start.into(),
                end_key: end.into(),
            }];
            let step = rounds.on_report(
                Duration::ZERO,
                GcReport {
                    round,
                    resolved,
                    ..GcReport::default()
                },
                &state(open, 10),
            );
            assert_eq!(
                matches!(step, Step::Complete),
                completes,
                "round {round} of {open}"
            );
        }
    }

    #[test]
    fn new_leader_waits_for_live_transaction_reports_before_a_round() {
        let (started, max_wait) = (
            Duration::from_secs(1000),
            OPTIONS.report_interval() * REPORT_INTERVALS,
        );
        let (mut rounds, state) = (
            Rounds::new(OPTIONS, started),
            GcState {
                requested: 50,
                ..state(10, 10)
            },
        );
        let report = |store_id, oldest_live_ts| GcReport {
            store_id,
            oldest_live_ts,
            ..GcReport::default()
        };
        assert!(matches!(
            rounds.on_report(started + max_wait / 2, report(1, 30), &state),
            Step::Wait
        ));
        assert!(matches!(
            rounds.on_report(started + max_wait, report(2, 0), &state),
            Step::Begin
        ));
        assert_eq!(
            rounds.next_point(Timestamp(60), &state),
            Some(Timestamp(29))
        );
        // Once a store has stopped reporting, its transactions no longer limit the safe point.
        rounds.on_report(started + 2 * max_wait, report(2, 0), &state);
        assert_eq!(
            rounds.next_point(Timestamp(60), &state),
            Some(Timestamp(50))
        );
    }
}
