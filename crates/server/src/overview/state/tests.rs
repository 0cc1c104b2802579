//! Tests of the findings and events that are derived from a series of node summaries.

use super::*;
use strata_proto::stratapb::CutLink;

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

/// Advances the state second by second. `sends` selects the nodes that send a summary in each
/// second.
fn run(state: &mut State, times: std::ops::Range<u64>, sends: impl Fn(u64, u64) -> bool) {
    for second in times {
        for id in 1..=3 {
            if sends(second, id) {
                state.on_summary(seconds(second), second * 1000, summary(id));
            }
        }
        state.tick(seconds(second), second * 1000, addresses());
    }
}

#[test]
fn node_outage_and_recovery_are_recorded_as_events() {
    let mut state = State::new(1, Duration::ZERO, Vec::new());
    run(&mut state, 0..100, |second, id| id < 3 || second < 50);
    let found = &state.findings;
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(
        (found[0].kind, found[0].store_id),
        (Kind::NodeSilent, Some(3))
    );
    assert_eq!(found[0].since_ms, Some(61_000));
    run(&mut state, 100..120, |_, _| true);
    assert!(state.findings.is_empty());
    let texts: Vec<_> = state.events.iter().map(|event| &event.text[..9]).collect();
    assert_eq!(texts, ["detected:", "resolved:"]);
    // The node's history is kept, with a gap.
    let hour = state.nodes[&3].history.hour(seconds(119));
    assert!(hour.iter().filter(|moment| !moment[0].is_nan()).count() > 6);
}

#[test]
fn quick_restart_and_cluster_startup_cause_no_findings() {
    let mut state = State::new(1, Duration::ZERO, Vec::new());
    run(&mut state, 0..200, |second, id| {
        second > 8 && !(id == 2 && (50..60).contains(&second))
    });
    assert!(state.findings.is_empty());
    assert!(state.events.is_empty(), "{:?}", state.events);
}

#[test]
fn older_node_without_summaries_counts_as_alive() {
    let mut state = State::new(1, Duration::ZERO, Vec::new());
    for second in 0..100 {
        state.on_share_result(seconds(second), 3, Ok(Shared::Unsupported));
        run(&mut state, second..second + 1, |_, id| id < 3);
    }
    let kinds = state.findings.iter().map(|finding| finding.kind);
    assert_eq!(Vec::from_iter(kinds), [Kind::BuildsDiffer]);
    assert!(state.nodes[&3].summary.is_none());
    state.on_share_result(seconds(100), 3, Err("connection refused".into()));
    run(&mut state, 100..120, |_, id| id < 3);
    assert!(state.findings[0].cause.contains("(connection refused)"));
}

#[test]
fn node_is_reported_as_an_older_version_only_if_it_rejects_summaries() {
    for (response, findings) in [(Shared::Accepted, 0), (Shared::Unsupported, 1)] {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        for second in 0..30 {
            state.on_share_result(seconds(second), 3, Ok(response));
            run(&mut state, second..second + 1, |_, id| id < 3);
        }
        assert_eq!(state.findings.len(), findings, "{:?}", state.findings);
        let is_named = |finding: &Finding| finding.cause.contains("3: an earlier version");
        assert!(state.findings.iter().all(is_named));
    }
}

/// Runs node 1 through a fault that begins at second 20. From then on, only the nodes in
/// `reachable` send summaries. Returns the kinds of findings for each second of the fault.
fn during(diagnosis: &Connectivity, reachable: &[u64], state: &mut State) -> Vec<Vec<Kind>> {
    run(state, 0..20, |second, id| id < 3 || second < 17);
    let kinds = (20..60).map(|second| {
        let mut own = summary(1);
        own.connectivity = Some(diagnosis.clone());
        state.on_summary(seconds(second), second * 1000, own);
        run(state, second..second + 1, |_, id| reachable.contains(&id));
        state.findings.iter().map(|finding| finding.kind).collect()
    });
    kinds.collect()
}

#[test]
fn isolated_node_does_not_report_other_nodes_as_failed() {
    let diagnosis = Connectivity {
        silent: vec![2, 3],
        is_cut_off: true,
        ..Connectivity::default()
    };
    let mut state = State::new(1, Duration::ZERO, Vec::new());
    let kinds = during(&diagnosis, &[], &mut state);
    assert!(kinds[..8].iter().all(Vec::is_empty), "{kinds:?}");
    assert!(
        kinds[8..].iter().all(|all| all == &[Kind::CutOff]),
        "{kinds:?}"
    );
    assert!(state.is_present(Kind::NoMajority, seconds(60)));
    assert!(!state.is_present(Kind::NodeSilent, seconds(60)));
}

#[test]
fn cut_link_is_reported_instead_of_an_unresponsive_node() {
    let diagnosis = Connectivity {
        cut_links: vec![CutLink { one: 1, other: 3 }],
        ..Connectivity::default()
    };
    let mut state = State::new(1, Duration::ZERO, Vec::new());
    let kinds = during(&diagnosis, &[2], &mut state);
    assert!(
        kinds[5..].iter().all(|all| all == &[Kind::LinkCut]),
        "{kinds:?}"
    );
    assert!(state.nodes[&3].is_responsive(seconds(60)));
}

#[test]
fn flapping_finding_is_reported_once_after_its_grace_period() {
    let mut state = State::new(1, Duration::ZERO, Vec::new());
    let stalled = |second: u64| {
        let mut summary = summary(2);
        summary.figures.as_mut().unwrap().stalled = if second % 7 < 5 { 1.0 } else { 0.0 };
        summary
    };
    for second in 0..200 {
        run(&mut state, second..second + 1, |_, id| id != 2);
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
    state.tick(seconds(200), 200_000, addresses());
    let began = state
        .events
        .iter()
        .filter(|event| event.text.starts_with("detected"));
    assert_eq!(began.count(), 1, "{:?}", state.events);
}
