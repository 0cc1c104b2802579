//! The cluster page and the node page. The cluster page shows the most urgent information first.

use std::time::Duration;

use axum::extract::{Path, State as Extracted};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, html};
use strata_diagnosis::findings::{Condition, Finding, size};
use strata_diagnosis::observer::KnownNode;
use strata_proto::stratapb::{NodeFigures, NodeSummary};
use strata_raftstore::SYSTEM_REGION_ID;

use super::keys::busy_keys;
use super::{
    Root, backups, events, findings, frame, lasting, note, response, scheduling, slow,
    transactions, unknown, usage, when,
};
use crate::http::Shared;
use crate::http::plot::{latency, plot, short};
use crate::overview::{DAY_STEP, HOUR_STEP, Moment, PLOTS, State, combine};
use strata_server::wall_clock_ms;

/// Maximum number of nodes in the table. Nodes with findings come first.
const NODES_SHOWN: usize = 100;
/// Minimum number of points in a plot. In the plot of the last hour, this many points cover five
/// minutes.
const MOMENTS_MIN: usize = 30;

/// Serves `GET /`.
pub(in crate::http) async fn cluster(Extracted(state): Shared) -> Response {
    state.overview.refresh(&state.control, render).await;
    let page = state.overview.page();
    match page.is_empty() {
        false => response(StatusCode::OK, page.to_string()),
        true => note(
            Root::Here,
            StatusCode::SERVICE_UNAVAILABLE,
            "This node has just started.",
            "Try again in a second.",
        ),
    }
}

/// Renders the cluster page.
pub(crate) fn render(state: &State, now: Duration, at_ms: u64) -> String {
    let moves = scheduling::newest(state, now);
    let is_stuck = moves.is_some_and(|moves| !moves.stuck.is_empty());
    let (class, headline) = match state.is_ready || !state.findings.is_empty() {
        true if is_stuck && state.findings.is_empty() => (
            "look",
            "All keys are available; a repair or drain is stuck.".to_owned(),
        ),
        true if state.is_cut_off() => (
            "bad",
            "This node is cut off from the majority of the cluster.".to_owned(),
        ),
        true => headline(&state.findings),
        false => {
            let unknown = "This node has just started; the cluster state is not known yet.";
            ("look", unknown.to_owned())
        }
    };
    let hour: Vec<_> = state
        .histories
        .values()
        .map(|history| history.hour(now))
        .collect();
    let day: Vec<_> = state
        .histories
        .values()
        .map(|history| history.day(now))
        .collect();
    let used = state.usage(now);
    let names = &state.key_names;
    let content = html! {
        h1 class=(class) role="status" { (headline) }
        (findings::list(&state.findings, None, at_ms))
        section aria-label="The last hour" { (plots(&combine(&hour), HOUR_STEP, true)) }
        section aria-label="Nodes" { (nodes(state, now)) }
        (events::section(state))
        section aria-labelledby="keys" {
            h2 #keys { "Hot keys in the last hour" }
            (busy_keys(&state.busy_keys, names))
        }
        (collapsed("day", "The last day", plots(&combine(&day), DAY_STEP, true)))
        (collapsed("usage", "Usage", used.map_or_else(unknown, usage::scopes)))
        (collapsed("slow", "Slow requests", slow::section(state, now)))
        (collapsed("regions", "Busiest and largest regions", html! {
            (used.map_or_else(unknown, |used| usage::regions(used, names)))
            p { a href="find?q=" { "Find a key's region" } }
        }))
        details.part #scheduling open[is_stuck] {
            summary { h2 { "Scheduling" } }
            (moves.map_or_else(unknown, scheduling::section))
        }
        @if let Some(section) = transactions::section(state, now) { (collapsed("transactions", "Transactions", section)) }
        (collapsed("backups", "Backups", backups::section(state, now)))
        footer { "As seen by this node at " (when(at_ms)) }
    };
    frame(Root::Here, &headline, content)
}

/// Returns the CSS class and the headline, which says whether all keys are available.
fn headline(found: &[Finding]) -> (&'static str, String) {
    let Some(worst) = found.iter().min_by_key(|finding| finding.kind) else {
        return ("good", "All keys are available.".to_owned());
    };
    if worst.kind.stops_clients() {
        let mut notice = worst.notice.clone();
        let first = notice.remove(0).to_uppercase();
        return ("bad", format!("{first}{notice}."));
    }
    let headline = match found.len() {
        1 => "All keys are available; one problem needs attention.".to_owned(),
        many => format!("All keys are available; {many} problems need attention."),
    };
    ("look", headline)
}

/// Renders a section that shows only its title until the reader opens it.
fn collapsed(id: &str, title: &str, content: Html) -> Html {
    html! { details.part id=(id) { summary { h2 { (title) } } (content) } }
}

/// Plots all measurements, starting at the first point that has data.
fn plots(moments: &[Moment], step: Duration, is_current: bool) -> Html {
    let is_known = |moment: &Moment| moment.iter().any(|figure| !figure.is_nan());
    let unknown = moments.iter().position(is_known).unwrap_or(0);
    let from = unknown.min(moments.len().saturating_sub(MOMENTS_MIN));
    let shown = &moments[from..];
    let span = lasting(step.as_millis() as u64 * shown.len() as u64);
    html! {
        div.plots {
            @for (place, figure) in PLOTS.iter().enumerate() {
                (plot(figure.name, figure.unit, &span, is_current, &shown.iter().map(|moment| moment[place]).collect::<Vec<_>>()))
            }
        }
    }
}

fn nodes(state: &State, now: Duration) -> Html {
    let is_wrong = |id: &u64| {
        state
            .findings
            .iter()
            .any(|finding| finding.store_id == Some(*id))
    };
    let mut shown: Vec<_> = state.nodes.iter().collect();
    shown.sort_by_key(|(id, _)| !is_wrong(id));
    shown.truncate(NODES_SHOWN);
    let figure = |known: &KnownNode, show: fn(&NodeFigures) -> String| {
        let figures = known.summary(now).and_then(user_figures);
        figures.as_ref().map_or("?".to_owned(), show)
    };
    html! {
        table.nodes {
            thead {
                tr {
                    th scope="col" { "Node" }
                    th.text scope="col" { "Address" }
                    th.text scope="col" { "State" }
                    @for (name, _) in COLUMNS { th scope="col" { (name) } }
                    th scope="col" { "Last seen" }
                }
            }
            tbody {
                @for (id, known) in shown {
                    tr {
                        td data-name="Node" { a href=(format!("nodes/{id}")) { "node " (id) } }
                        td.text data-name="Address" { (known.address) }
                        (state_of(known))
                        @for (name, show) in COLUMNS { td data-name=(name) { (figure(known, show)) } }
                        td data-name="Last seen" { (last_seen(state, *id, known, now)) }
                    }
                }
            }
        }
        @if state.nodes.len() > NODES_SHOWN {
            p.quiet { (state.nodes.len() - NODES_SHOWN) " more nodes are not shown; see /nodes/ID" }
        }
    }
}

/// Returns a node's figures without region 1, which `strata status` does not count either.
fn user_figures(summary: &NodeSummary) -> Option<NodeFigures> {
    let mut figures = summary.figures?;
    let mut groups = summary.groups.iter();
    if let Some(group) = groups.find(|group| group.region_ids.contains(&SYSTEM_REGION_ID)) {
        let leads = group.leader == summary.store_id;
        figures.regions = figures.regions.saturating_sub(1);
        figures.leaders = figures.leaders.saturating_sub(u64::from(leads));
    }
    Some(figures)
}

/// A column's heading and the function that formats its value.
type Column = (&'static str, fn(&NodeFigures) -> String);

/// The measurement columns of the node table.
const COLUMNS: [Column; 7] = [
    ("Regions", |f| f.regions.to_string()),
    ("Leaders", |f| f.leaders.to_string()),
    ("Requests/s", |f| short(f.calls_per_second as f32)),
    ("p99", |f| latency(f.p99_seconds)),
    ("CPU", |f| format!("{} of {}", short(f.cpu as f32), f.cpus)),
    ("Memory", |f| size(f.memory_bytes)),
    ("Disk free", |f| size(f.disk_free_bytes)),
];

fn state_of(known: &KnownNode) -> Html {
    let fault = known
        .summary
        .as_ref()
        .is_some_and(|summary| !summary.fault.is_empty());
    let (word, is_bad) = match known.verdict.condition() {
        Condition::Up if fault => ("starting or stopping", true),
        Condition::Up => ("serving", false),
        Condition::Silent => ("not responding", true),
        other => (other.name(), true),
    };
    html! { td.text .state-bad[is_bad] data-name="State" { (word) } }
}

fn last_seen(state: &State, id: u64, known: &KnownNode, now: Duration) -> String {
    match known.received_at {
        _ if state.is_own(id) => "this node".to_owned(),
        None => "never".to_owned(),
        Some(at) => format!("{} ago", lasting(now.saturating_sub(at).as_millis() as u64)),
    }
}

/// Serves `GET /nodes/ID`.
pub(in crate::http) async fn node(Extracted(state): Shared, Path(id): Path<String>) -> Response {
    let (known, now) = state.overview.state();
    let found = id
        .parse::<u64>()
        .ok()
        .and_then(|id| Some((id, known.nodes.get(&id)?)));
    let Some((id, node)) = found else {
        return note(
            Root::Above,
            StatusCode::NOT_FOUND,
            "Node not found.",
            "The cluster page lists all nodes.",
        );
    };
    let at_ms = wall_clock_ms();
    let title = format!("Node {id}");
    let summary = node.summary.clone().unwrap_or_default();
    let history = known.histories.get(&id).cloned().unwrap_or_default();
    let current = node.summary(now).and_then(user_figures);
    let content = html! {
        h1 { (title) }
        (findings::list(&known.findings, Some(id), at_ms))
        dl {
            dt { "Address" } dd { (node.address) }
            dt { "Last seen" } dd { (last_seen(&known, id, node, now)) }
            @if summary.started_ms > 0 {
                dt { "Started" } dd { (when(summary.started_ms)) }
                dt { "Build" } dd { (summary.build) }
            }
            @if let Some(figures) = &current {
                @for (name, show) in COLUMNS { dt { (name) } dd { (show(figures)) } }
                dt { "Open files" } dd { (figures.open_files) " of " (figures.open_files_max) }
                dt { "Raft log sync" } dd { (latency(figures.sync_seconds)) }
                dt { "Wall clock" } dd { (short(figures.clock_ahead_seconds as f32)) " s ahead of most nodes" }
            } @else {
                dt { "Measurements" } dd { "unknown" }
            }
        }
        h2 { "The last hour" }
        (plots(&history.hour(now), HOUR_STEP, current.is_some()))
        (collapsed("day", "The last day", plots(&history.day(now), DAY_STEP, current.is_some())))
    };
    response(StatusCode::OK, frame(Root::Above, &title, content))
}

#[cfg(test)]
mod tests {
    use strata_control::{Diagnosis, Problem};
    use strata_diagnosis::Evidence;
    use strata_proto::stratapb::ReplicaGroup;

    use super::*;
    use std::collections::BTreeMap;

    /// Returns the state of a cluster of `count` nodes, 80 seconds after startup.
    fn state(count: u64, address: &str, change: impl Fn(u64, &mut NodeSummary)) -> State {
        let mut state = State::new(strata_diagnosis::Observer::new(1, Duration::ZERO, &[]));
        let addresses: BTreeMap<u64, String> = (1..=count)
            .map(|id| (id, format!("{address}-{id}")))
            .collect();
        // Nodes share their summaries every five seconds.
        for second in (5..=80).step_by(5) {
            let now = Duration::from_secs(second);
            for store_id in 1..=count {
                let mut summary = NodeSummary {
                    store_id,
                    figures: Some(NodeFigures::default()),
                    ..NodeSummary::default()
                };
                change(store_id, &mut summary);
                state.on_summary(now, second * 1000, summary);
            }
            state.evaluate(
                now,
                second * 1000,
                &Evidence {
                    addresses: addresses.clone(),
                    ..Evidence::default()
                },
            );
            state.tick(now);
        }
        state
    }

    fn rendered(state: &State) -> String {
        render(state, Duration::from_secs(80), 80_000)
    }

    #[test]
    fn headline_says_whether_all_keys_are_available() {
        let mut healthy = state(3, "host", |_, _| ());
        let page = rendered(&healthy);
        assert!(page.contains("All keys are available.</h1>"), "{page}");
        let young = State::new(strata_diagnosis::Observer::new(1, Duration::ZERO, &[]));
        assert!(rendered(&young).contains("not known yet"));
        let mut diagnosis = Diagnosis::default();
        let full = diagnosis.stores.entry(2).or_default();
        full.measurements.reserve_bytes = 1 << 20;
        full.problems.push(Problem {
            condition: Condition::DiskFull,
            reason: String::new(),
            age: Duration::ZERO,
        });
        let addresses = (1..=3).map(|id| (id, format!("host-{id}"))).collect();
        healthy.evaluate(
            Duration::from_secs(80),
            80_000,
            &Evidence {
                addresses,
                diagnosis,
                ..Evidence::default()
            },
        );
        let page = rendered(&healthy);
        assert!(page.contains(">disk full</td>"), "{page}");
        assert!(page.contains("Writes are rejected unless most"), "{page}");
        assert!(page.contains("the disk of node 2 has 0 B free"), "{page}");
    }

    #[test]
    fn outage_keeps_every_section_and_shows_no_outdated_figure() {
        let state = state(3, "host", |_, summary| {
            summary.figures.as_mut().unwrap().calls_per_second = 14.6;
            summary.gc = Some(Default::default());
            summary.usage = Some(Default::default());
            summary.scheduling = Some(Default::default());
            summary.transactions = Some(Default::default());
        });
        let pages = [rendered(&state), render(&state, Duration::from_secs(95), 0)];
        let count = |text| pages.each_ref().map(|page| page.matches(text).count());
        assert_eq!(count(">14.6</td>"), [3, 0]);
        assert_eq!(count("<h2"), [9, 9]);
        assert_eq!(count("upgraded"), [0, 0]);
    }

    #[test]
    fn graphs_nodes_and_events_precede_the_collapsed_sections() {
        let page = rendered(&state(3, "host", |_, _| ()));
        let parts = [
            "<h1",
            "<svg",
            "\"nodes/1",
            "Recent events",
            "class=\"part\"",
        ];
        let places = parts.map(|part| page.find(part).unwrap());
        assert!(places.is_sorted(), "{page}");
        assert!(!page.contains(" open>"), "{page}");
    }

    #[test]
    fn page_shows_running_operators_and_stuck_repairs() {
        use strata_proto::stratapb::{OperatorStatus, SchedulingSummary};
        let page = rendered(&state(3, "host", |id, summary| {
            summary.scheduling = (id == 2).then(|| SchedulingSummary {
                operators: vec![OperatorStatus {
                    region_id: 77,
                    ..Default::default()
                }],
                running: 20,
                regions_left: 31,
                stuck: "region 9 <needs> a store".into(),
                ..Default::default()
            });
        }));
        for text in [
            "drain is stuck.</h1>",
            "running: 20. Regions left to change: 31.",
            " open><summary><h2>Scheduling",
            "\"regions/77",
            "9 &lt;needs&gt; a",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
    }

    #[test]
    fn page_shows_backups_survival_and_round_trips() {
        use strata_proto::stratapb::{BackupLag, BackupReport, RoundTrip, Survival};
        let page = rendered(&state(1, "host", |_, summary| {
            summary.gc.get_or_insert_default().backups.push(BackupLag {
                lag_ms: 600_000,
                report: Some(BackupReport {
                    repository_id: 0xab,
                    location: "/<daily>".into(),
                    restorable_ts: 1,
                    ..BackupReport::default()
                }),
            });
            let scheduling = summary.scheduling.get_or_insert_default();
            let topology = scheduling.topology.get_or_insert_default();
            topology.survival = Some(Survival {
                nodes: 1,
                ..Survival::default()
            });
            topology.round_trips.push(RoundTrip {
                zone: "a".into(),
                other_zone: "b".into(),
                distance_us: 2140,
            });
        }));
        for line in [
            "backup 00000000000000ab to /&lt;daily&gt; is restorable up to 10 min ago",
            "survives: any 1 node",
            "round trips: a to b 2.1 ms",
        ] {
            assert!(page.contains(&format!("<li>{line}</li>")), "{line}: {page}");
        }
    }

    #[test]
    fn page_shows_transactions_only_when_they_are_in_use() {
        use strata_proto::stratapb::{GcSummary, TxnFigures};
        let page = |transactions| {
            rendered(&state(3, "host", |id, summary| {
                summary.transactions = Option::filter(transactions, |_| id == 2);
                summary.gc = Some(GcSummary {
                    held_by: "service <b>".into(),
                    overdue_ms: Some(0),
                    ..GcSummary::default()
                });
            }))
        };
        assert!(!page(None).contains("Transactions"));
        let page = page(Some(TxnFigures {
            conflicts_per_second: 12.0,
            lock_waiters: 5,
            ..TxnFigures::default()
        }));
        for text in [
            "\"Conflicts/s\">12.0<",
            "\"Waiting\">5<",
            "held back by service &lt;b&gt;",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
    }

    #[test]
    fn text_from_other_nodes_is_escaped() {
        let page = rendered(&state(2, "<script>alert(1)</script>", |id, summary| {
            summary.fault = "<b>\"&".into();
            summary.build = format!("<img src=x{id}>");
        }));
        assert!(
            page.contains("is not serving requests: &lt;b&gt;"),
            "{page}"
        );
        assert!(page.contains("&lt;img src=x1&gt;"), "{page}");
        assert!(page.contains("&lt;script&gt;alert(1)"), "{page}");
        for tag in ["<script>a", "<b>\"", "<img"] {
            assert!(!page.contains(tag), "{tag}: {page}");
        }
    }

    #[test]
    fn keys_are_escaped_and_truncated() {
        let edge = |key: &[u8]| html! { bdi { (strata_keys::text::shown(key)) } }.into_string();
        assert_eq!(
            edge(b"<script>alert(1)</script>"),
            "<bdi>&lt;script&gt;alert(1)&lt;/script&gt;</bdi>"
        );
        assert_eq!(edge("a\u{202e}b".as_bytes()), "<bdi>a\\u{202e}b</bdi>");
        assert!(edge(&[b'k'; 4096]).len() < 100);
    }

    /// The cluster has 100 stores that share 50,000 regions.
    #[test]
    fn page_of_a_large_cluster_is_small() {
        let state = state(100, "host.example.org:2379", |id, summary| {
            summary.groups = (0..200)
                .map(|other| ReplicaGroup {
                    voters: vec![id, other % 97 + 1, other % 89 + 1],
                    leader: 0,
                    regions: 7,
                    region_ids: (1..=8).collect(),
                })
                .collect();
            let figures = summary.figures.as_mut().unwrap();
            figures.stalled = 0.5;
            figures.clock_ahead_seconds = 100.0;
        });
        let page = rendered(&state);
        assert!(page.len() < 300_000, "{} bytes", page.len());
        assert!(state.findings.len() > 200, "{}", state.findings.len());
        assert!(page.contains("host.example.org:2379-100"));
    }
}
