//! Trace files: the events of a run as text, to compare two runs.
//!
//! The first line holds the format and version, and the second line holds the plan as JSON. Then
//! there is one line per event, and a closing line with the event count and hash. A run depends
//! only on its plan, so a binary can replay a file and compare the events. The first line that
//! differs shows where the replay diverges from the recorded run, for example on another machine. A
//! file is refused if its closing line is missing or states the wrong number of events.

use std::fmt::Write as _;

use super::{Plan, PlanError};
use crate::world::trace::Trace;

/// Version of the format. Traces of other versions are refused.
pub const TRACE_VERSION: u32 = 1;
/// Prefix of the first line.
const MARK: &str = "strata sim trace, version ";

/// Why a trace is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TraceError {
    /// The first line is not a trace header.
    #[error("this is not a trace of `strata-dev sim`")]
    Form,
    /// The trace has an unsupported version.
    #[error("the trace has version {found}; this binary supports version {TRACE_VERSION}")]
    Version {
        /// The version of the trace.
        found: String,
    },
    /// The closing line is missing.
    #[error("the trace is truncated after {events} events: its closing line is missing")]
    CutShort {
        /// Number of complete events.
        events: usize,
    },
    /// The number of events differs from the number that the closing line states.
    #[error("the trace is damaged: it holds {events} events, and its closing line says {expected}")]
    Count {
        /// Number of events.
        events: usize,
        /// The number that the closing line states.
        expected: usize,
    },
    /// The plan is refused.
    #[error("the trace's plan: {0}")]
    Plan(#[from] PlanError),
}

/// The first difference between two traces.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("event {number} is \"{found}\" here and \"{expected}\" in the file")]
pub struct Difference {
    /// The event number, starting at 1.
    pub number: usize,
    /// The line in the file, or an empty string if the file has ended.
    pub expected: String,
    /// The line of this run, or an empty string if the run has ended.
    pub found: String,
}

/// Formats a trace file. The trace must hold all events ([`Plan::run_traced`]).
#[must_use]
pub fn write(plan: &Plan, trace: &Trace) -> String {
    let mut text = format!("{MARK}{TRACE_VERSION}\n{}\n", plan.to_json());
    // Writing into a string cannot fail.
    let _ = writeln!(text, "{trace}");
    text
}

/// Returns the plan of a trace, and the lines after it: the events and the closing line.
///
/// # Errors
/// See [`TraceError`].
pub fn read(text: &str) -> Result<(Plan, Vec<&str>), TraceError> {
    let mut lines = text.lines();
    let version = lines
        .next()
        .and_then(|line| line.strip_prefix(MARK))
        .ok_or(TraceError::Form)?;
    if version != TRACE_VERSION.to_string() {
        let found = version.chars().take(20).collect();
        return Err(TraceError::Version { found });
    }
    let plan = lines.next().ok_or(TraceError::CutShort { events: 0 })?;
    let plan = Plan::from_json(plan)?;
    let lines: Vec<&str> = lines.collect();
    let events = lines.len().saturating_sub(1);
    match lines.last().and_then(|line| closing_line(line)) {
        // Count the last line as a complete event only if it ends with a line break.
        None if text.ends_with('\n') => Err(TraceError::CutShort {
            events: lines.len(),
        }),
        None => Err(TraceError::CutShort { events }),
        Some(expected) if expected != events => Err(TraceError::Count { events, expected }),
        Some(_) => Ok((plan, lines)),
    }
}

/// Parses the number of events from a closing line, as written by [`Trace`]. Returns `None` for
/// other lines.
fn closing_line(line: &str) -> Option<usize> {
    let (count, hash) = line.split_once(" events, hash ")?;
    let whole = hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    count.parse().ok().filter(|_| whole)
}

/// Compares the lines of a trace file with a run of this binary.
///
/// # Errors
/// Returns the first difference.
pub fn compare(expected: &[&str], trace: &Trace) -> Result<(), Difference> {
    let text = trace.to_string();
    let found: Vec<&str> = text.lines().collect();
    let length = expected.len().max(found.len());
    let line = |lines: &[&str], at: usize| (*lines.get(at).unwrap_or(&"")).to_owned();
    match (0..length).find(|at| expected.get(*at) != found.get(*at)) {
        None => Ok(()),
        Some(at) => Err(Difference {
            number: at + 1,
            expected: line(expected, at),
            found: line(&found, at),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_comparison_reports_the_first_differing_event() {
        let mut trace = Trace::whole();
        for number in 0..1_000 {
            trace.note(
                std::time::Duration::from_micros(number),
                "tick",
                [number, 0, 0, 0],
            );
        }
        let text = write(&Plan::draw(3), &trace);
        let (plan, events) = read(&text).expect("as written");
        assert_eq!(plan, Plan::draw(3));
        assert_eq!(events.len(), 1_001, "all events and the closing line");
        assert_eq!(compare(&events, &trace), Ok(()));
        let other = text.replacen("tick           7 ", "tock           7 ", 1);
        let (_, events) = read(&other).expect("the form is the same");
        let difference = compare(&events, &trace).expect_err("one event differs");
        assert_eq!(difference.number, 8);
    }

    #[test]
    fn trace_with_a_wrong_version_or_format_is_refused() {
        let text = write(&Plan::draw(3), &Trace::whole());
        let later = text.replacen("version 1", "version 9", 1);
        let found = "9".to_owned();
        assert_eq!(read(&later).map(|_| ()), Err(TraceError::Version { found }));
        assert_eq!(read("").map(|_| ()), Err(TraceError::Form));
        assert_eq!(read("something else").map(|_| ()), Err(TraceError::Form));
        let plan = text.lines().nth(1).unwrap_or_default();
        let cut = text.replacen(plan, &plan[..40], 1);
        assert!(matches!(read(&cut), Err(TraceError::Plan(_))));
    }

    #[test]
    fn trace_truncated_at_any_point_is_refused() {
        let mut trace = Trace::whole();
        for number in 0..20 {
            trace.note(std::time::Duration::ZERO, "tick", [number, 0, 0, 0]);
        }
        let text = write(&Plan::draw(3), &trace);
        let lines: Vec<&str> = text.lines().collect();
        // Truncate at the end of each line after the plan.
        for events in 0..=20 {
            let cut = lines[..2 + events].join("\n");
            let whole = events.saturating_sub(1);
            let refused = read(&cut).map(|_| ());
            assert_eq!(refused, Err(TraceError::CutShort { events: whole }));
        }
        let cut = [&lines[..12].join("\n"), "\n"].concat();
        let refused = read(&cut).map(|_| ());
        assert_eq!(refused, Err(TraceError::CutShort { events: 10 }));
        // Truncate within the closing line.
        for missing in 1..20 {
            let refused = read(text.trim_end().split_at(text.len() - 1 - missing).0);
            assert_eq!(
                refused.map(|_| ()),
                Err(TraceError::CutShort { events: 20 })
            );
        }
        assert_eq!(
            read(lines[0]).map(|_| ()),
            Err(TraceError::CutShort { events: 0 })
        );
        let without_one = [&lines[..7], &lines[8..]].concat().join("\n");
        assert_eq!(
            read(&without_one).map(|_| ()),
            Err(TraceError::Count {
                events: 19,
                expected: 20
            })
        );
    }
}
