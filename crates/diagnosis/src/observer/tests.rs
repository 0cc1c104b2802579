//! Tests of the findings and events that are derived from a series of node summaries.

use super::*;
use strata_control::{Diagnosis, Problem};
use strata_proto::stratapb::NodeFigures;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn summary(store_id: u64) -> NodeSummary {
    NodeSummary {
        store_id,
        build: "0.4.0".into(),
        figures: Some(NodeFigures {
            disk_bytes: 10 << 30,
            disk_free_bytes: 5 << 30,
            ..NodeFigures::default()
        }),
        ..NodeSummary::default()
    }
}

fn addresses() -> BTreeMap<u64, String> {
    (1..=3).map(|id| (id, format!("host-{id}:1"))).collect()
}

/// Advances the state second by second. The nodes in `sending` send summaries.
fn run(
    state: &mut Observer,
    times: std::ops::Range<u64>,
    sending: &[u64],
    conditions: &[(u64, Condition)],
) {
    for second in times.clone() {
        for id in sending {
            state.on_summary(seconds(second), second * 1000, summary(*id));
        }
        let mut diagnosis = Diagnosis::default();
        for &(id, condition) in conditions {
            let problem = Problem {
                condition,
                reason: String::new(),
                age: seconds(second - times.start),
            };
            diagnosis
                .stores
                .entry(id)
                .or_default()
                .problems
                .push(problem);
        }
        let evidence = Evidence {
            addresses: addresses(),
            diagnosis,
            ..Evidence::default()
        };
        state.evaluate(seconds(second), second * 1000, &evidence);
    }
}

fn kinds(state: &Observer) -> Vec<Kind> {
    state.findings.iter().map(|finding| finding.kind).collect()
}

#[test]
fn node_outage_and_recovery_are_recorded_as_events() {
    let mut state = Observer::new(1, Duration::ZERO, &[]);
    run(&mut state, 0..50, &[1, 2, 3], &[]);
    run(&mut state, 50..100, &[1, 2], &[(3, Condition::Silent)]);
    assert_eq!(kinds(&state), [Kind::NodeSilent]);
    assert_eq!(state.findings[0].since_ms, Some(50_000));
    run(&mut state, 100..120, &[1, 2, 3], &[]);
    assert!(state.findings.is_empty());
    let texts: Vec<_> = state.events.iter().map(|event| &event.text[..9]).collect();
    assert_eq!(texts, ["detected:", "resolved:"]);
}

#[test]
fn quick_restart_is_shown_at_once_but_raises_no_alert() {
    let mut state = Observer::new(1, Duration::ZERO, &[]);
    for second in 0..10 {
        run(
            &mut state,
            second..second + 1,
            &[1, 3],
            &[(2, Condition::Silent)],
        );
        assert_eq!(kinds(&state), [Kind::NodeSilent]);
        assert!(!state.is_present(Kind::NodeSilent, seconds(second)));
    }
    run(&mut state, 10..60, &[1, 2, 3], &[]);
    assert!(state.events.is_empty(), "{:?}", state.events);
}

#[test]
fn isolated_node_does_not_report_other_nodes_as_failed() {
    let mut state = Observer::new(1, Duration::ZERO, &[]);
    let isolated = [
        (1, Condition::CutOff),
        (2, Condition::Unknown),
        (3, Condition::Unknown),
    ];
    run(&mut state, 0..60, &[1], &isolated);
    assert_eq!(kinds(&state), [Kind::CutOff]);
    assert!(state.is_present(Kind::NoMajority, seconds(60)));
    assert!(!state.is_present(Kind::NodeSilent, seconds(60)));
}

#[test]
fn flapping_finding_is_reported_once_after_its_grace_period() {
    let mut state = Observer::new(1, Duration::ZERO, &[]);
    let stalled = |second: u64| {
        let mut summary = summary(2);
        summary.figures.as_mut().unwrap().stalled = if second % 7 < 5 { 1.0 } else { 0.0 };
        summary
    };
    for second in 0..200 {
        run(&mut state, second..second + 1, &[1, 3], &[]);
        let is_short = second < 60 && second % 30 > 2;
        let report = if is_short {
            summary(2)
        } else {
            stalled(second)
        };
        state.on_summary(seconds(second), second * 1000, report);
        let word = (second < 60).then_some(0);
        assert!(
            word.is_none_or(|none| state.findings.len() == none),
            "{second}"
        );
    }
    let began = state
        .events
        .iter()
        .filter(|event| event.text.starts_with("detected"));
    assert_eq!(began.count(), 1, "{:?}", state.events);
}
