//! The result of a check, as text, JSON and exit code.
//!
//! The exit code reports the first of these that applies: a violation, an undecided history, or
//! replicas that could not be compared. A violation is therefore reported even if the cluster was
//! unreachable at the end.

use super::leaders::Leaders;
use super::replicas::Compared;
use crate::args::Format;
use crate::exit::{Failure, Outcome};
use crate::output;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use strata_checker::history::History;
use strata_checker::linearizability::{Checked, Fault, Violation};

/// A history with its verdict.
pub struct Report {
    pub history: History,
    pub verdict: Result<Checked, Fault>,
    /// How long the linearizability check took.
    pub took: Duration,
    /// Results from the live cluster, or `None` if the history was read from a file.
    pub live: Option<Live>,
}

/// Results that come from the live cluster rather than the history.
pub struct Live {
    pub clients: u64,
    pub seconds: u64,
    /// Number of regions that contain the check's keys.
    pub regions: usize,
    pub leaders: Leaders,
    pub compared: Compared,
    /// Whether region ranges changed during the check.
    pub ranges_changed: bool,
}

impl Report {
    /// Returns whether the violation involves several keys. Such a violation does not count if
    /// region ranges changed during the check, because a range change can make multi-key operations
    /// non-atomic. Single-key violations always count.
    pub fn depends_on_ranges(&self) -> bool {
        self.violation().is_some_and(|found| found.keys.len() > 1)
    }

    fn violation(&self) -> Option<&Violation> {
        match &self.verdict {
            Err(Fault::NotLinearizable(violation)) => Some(violation),
            _ => None,
        }
    }

    fn ranges_changed(&self) -> bool {
        self.live.as_ref().is_some_and(|live| live.ranges_changed)
    }

    fn unknown(&self) -> usize {
        let operations = self.history.operations();
        operations.filter(|o| o.returned.is_none()).count()
    }

    fn completed(&self) -> usize {
        self.history.len() - self.unknown()
    }

    /// Returns one line for each leader or replica violation.
    fn violations(&self) -> Vec<String> {
        let Some(live) = &self.live else {
            return Vec::new();
        };
        let mut lines = live.leaders.violations();
        lines.extend(live.compared.violations.iter().cloned());
        lines
    }

    fn verdict_text(&self) -> &'static str {
        match &self.verdict {
            Ok(_) => "linearizable",
            Err(Fault::NotLinearizable(_)) if !self.ranges_changed() => "not linearizable",
            Err(_) => "not decided",
        }
    }

    /// Prints the report and returns the command's result.
    pub fn finish(self, format: Format) -> Outcome {
        if self.completed() > 0 || self.live.is_none() {
            output::print(format, &self.to_json(), || self.to_text())?;
        }
        self.outcome()
    }

    fn outcome(&self) -> Outcome {
        if self.verdict_text() == "not linearizable" || !self.violations().is_empty() {
            return Err(Failure::Silent(1));
        }
        if self.ranges_changed() {
            return Err(Failure::error(
                "region ranges changed during the run, so batches and scans were not atomic; run \
                 it again",
            ));
        }
        if self.verdict.is_err() {
            return Err(Failure::error(
                "the history was not decided: use fewer clients or a shorter run",
            ));
        }
        let Some(live) = &self.live else {
            return Ok(());
        };
        if self.completed() == 0 {
            return Err(Failure::error(
                "no operation completed; see `strata status`, and run it again",
            ));
        }
        match live.compared.not_compared.first() {
            None => Ok(()),
            Some(reason) => Err(Failure::error(format!(
                "the history is linearizable, but the replicas of {} could not be compared \
                 ({reason}); see `strata status`",
                output::count(live.compared.not_compared.len() as u64, "region"),
            ))),
        }
    }

    fn to_json(&self) -> Value {
        let mut object = json!({
            "operations": self.history.len(),
            "answered": self.completed(),
            "unknown": self.unknown(),
            "keys": self.history.keys().len(),
            "verdict": self.verdict_text(),
            "checked_ms": self.took.as_millis() as u64,
        });
        if let Some(violation) = self.violation() {
            let shown = |bytes: &bytes::Bytes| bytes.escape_ascii().to_string();
            let operations = violation.operations.iter().map(ToString::to_string);
            object["violation"] = json!({
                "keys": violation.keys.iter().map(shown).collect::<Vec<_>>(),
                "operations": operations.collect::<Vec<_>>(),
                "not_explained": violation.unexplained.as_ref().map(ToString::to_string),
            });
        }
        if let Some(live) = &self.live {
            object["regions"] = live.regions.into();
            object["clients"] = live.clients.into();
            object["seconds"] = live.seconds.into();
            object["ranges_changed"] = live.ranges_changed.into();
            object["leader_terms"] = live.leaders.terms().into();
            object["replicas"] = json!({
                "regions_equal": live.compared.equal,
                "regions_equal_as_a_whole": live.compared.equal,
                "not_compared": live.compared.not_compared,
                "silent": live.compared.silent,
            });
            object["violations"] = self.violations().into();
        }
        object
    }

    fn to_text(&self) -> String {
        let mut counted = format!(
            "{} ({} completed, {} with unknown outcome) on {}",
            output::count(self.history.len() as u64, "operation"),
            self.completed(),
            self.unknown(),
            output::count(self.history.keys().len() as u64, "key"),
        );
        if let Some(live) = &self.live {
            counted += &format!(" in {}", output::count(live.regions as u64, "region"));
        }
        let mut lines = vec![counted];
        if let Some(live) = &self.live {
            lines.extend(live.lines());
        }
        lines.extend(self.violations());
        lines.push(match &self.verdict {
            Ok(checked) => format!(
                "linearizable: an order was found in {} ms ({} steps)",
                self.took.as_millis(),
                checked.steps
            ),
            Err(fault) => format!("{}: {fault}", self.verdict_text()),
        });
        lines.join("\n")
    }
}

impl Live {
    /// Returns lines that describe which leaders and replicas were checked, and which were skipped.
    fn lines(&self) -> Vec<String> {
        let compared = &self.compared;
        let mut lines = vec![
            format!(
                "leaders seen in {}",
                output::count(self.leaders.terms() as u64, "term")
            ),
            format!(
                "replicas equal in {} of {}",
                compared.equal,
                output::count(self.regions as u64, "region")
            ),
        ];
        // An unresponsive store has one entry for each of its regions. Print each distinct entry
        // only once.
        let silent = BTreeSet::from_iter(&compared.silent);
        lines.extend(silent.iter().map(|why| format!("skipped: {why}")));
        let not_compared = compared.not_compared.iter();
        lines.extend(not_compared.map(|why| format!("not compared: {why}")));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use strata_checker::history::{Action, Outcome as KeyOutcome};
    use strata_checker::linearizability;

    fn live() -> Option<Live> {
        Some(Live {
            clients: 1,
            seconds: 1,
            regions: 1,
            leaders: Leaders::default(),
            compared: Compared {
                equal: 1,
                ..Compared::default()
            },
            ranges_changed: false,
        })
    }

    /// Builds a report for an atomic put of `keys`, followed by a read that sees only the first
    /// key.
    fn report(keys: &[&'static str]) -> Report {
        let mut history = History::new();
        let all = |action: &dyn Fn() -> Action| {
            let keys = keys.iter().map(|key| (Bytes::from(*key), action()));
            keys.collect::<Vec<_>>()
        };
        let put = history.invoke_all(1, all(&|| Action::Put("1".into())), 1);
        history.complete_all(put, vec![Some(KeyOutcome::Done); keys.len()], 2);
        let get = history.invoke_all(2, all(&|| Action::Get), 3);
        let mut seen = vec![Some(KeyOutcome::Value(None)); keys.len()];
        seen[0] = Some(KeyOutcome::Value(Some("1".into())));
        history.complete_all(get, seen, 4);
        Report {
            verdict: linearizability::check(&history),
            history,
            took: Duration::ZERO,
            live: live(),
        }
    }

    fn code(outcome: Outcome) -> u8 {
        match outcome {
            Ok(()) => 0,
            Err(Failure::Silent(code)) => code,
            Err(Failure::No(_)) => 1,
            Err(Failure::CommandLine(_)) => 2,
            Err(Failure::Error(_)) => 3,
        }
    }

    fn unreachable(live: &mut Live) {
        live.compared.equal = 0;
        live.compared.not_compared = vec!["region 2: refused".into()];
    }

    #[test]
    fn violation_takes_precedence_over_an_unreachable_cluster() {
        let mut good = report(&["a"]);
        assert_eq!(code(good.outcome()), 0);
        unreachable(good.live.as_mut().expect("a live report"));
        assert_eq!(code(good.outcome()), 3);
        assert!(good.to_text().contains("not compared: region 2: refused"));
        assert!(good.to_text().ends_with("steps)"), "{}", good.to_text());

        let mut bad = report(&["a", "b"]);
        assert_eq!(code(bad.outcome()), 1);
        unreachable(bad.live.as_mut().expect("a live report"));
        assert_eq!(code(bad.outcome()), 1);
        assert_eq!(bad.to_json()["verdict"], "not linearizable");
    }

    #[test]
    fn differing_replicas_fail_the_check_despite_a_linearizable_history() {
        let mut report = report(&["a"]);
        let live = report.live.as_mut().expect("a live report");
        let line = "region 2: replicas differ: store 1 holds more";
        live.compared.violations.push(line.into());
        assert_eq!(code(report.outcome()), 1);
        assert!(report.to_text().contains(line));
        assert_eq!(report.to_json()["violations"], json!([line]));
        assert_eq!(report.to_json()["verdict"], "linearizable");
    }

    #[test]
    fn multi_key_violation_is_undecided_if_region_ranges_changed() {
        // A put of two keys is in progress, and a read sees only one of them. Each key's own
        // history is still linearizable.
        let mut history = History::new();
        let all = |action: fn() -> Action| ["a", "b"].map(|key| (Bytes::from(key), action()));
        let put = history.invoke_all(1, all(|| Action::Put("1".into())).to_vec(), 1);
        let get = history.invoke_all(2, all(|| Action::Get).to_vec(), 2);
        let seen = [Some("1"), None].map(|value| Some(KeyOutcome::Value(value.map(Bytes::from))));
        history.complete_all(get, seen.to_vec(), 3);
        history.complete_all(put, vec![Some(KeyOutcome::Done); 2], 4);
        let mut report = Report {
            verdict: linearizability::check(&history),
            history,
            took: Duration::ZERO,
            live: live(),
        };
        assert!(report.depends_on_ranges());
        assert_eq!(code(report.outcome()), 1);
        report.live.as_mut().expect("a live report").ranges_changed = true;
        assert_eq!(code(report.outcome()), 3);
        assert_eq!(report.to_json()["verdict"], "not decided");
    }

    #[test]
    fn single_key_violation_does_not_depend_on_region_ranges() {
        let mut history = History::new();
        let get = history.invoke(1, "a".into(), Action::Get, 1);
        history.complete(get, KeyOutcome::Value(Some("never written".into())), 2);
        let report = Report {
            verdict: linearizability::check(&history),
            history,
            took: Duration::ZERO,
            live: live(),
        };
        assert!(!report.depends_on_ranges());
        assert_eq!(code(report.outcome()), 1);
    }

    #[test]
    fn check_without_completed_operations_is_an_error() {
        let mut history = History::new();
        history.invoke(1, "a".into(), Action::Put("1".into()), 1);
        let report = Report {
            verdict: linearizability::check(&history),
            history,
            took: Duration::ZERO,
            live: live(),
        };
        assert_eq!(code(report.outcome()), 3);
    }
}
