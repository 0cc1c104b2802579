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
    Root, Sight, backups, events, findings, frame, hidden, lasting, note, response, scheduling,
    slow, transactions, unknown, usage, when,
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
pub(in crate::http) async fn cluster(Extracted(state): Shared, sight: Sight) -> Response {
    state.overview.refresh(&state.control, render).await;
    if !sight.has_keys() {
        let (known, now) = state.overview.state();
        return response(
            StatusCode::OK,
            render_for(&known, now, wall_clock_ms(), sight),
        );
    }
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

/// Renders the cluster page for administrators.
pub(crate) fn render(state: &State, now: Duration, at_ms: u64) -> String {
    render_for(state, now, at_ms, Sight::AllKeys)
}

fn render_for(state: &State, now: Duration, at_ms: u64, sight: Sight) -> String {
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
        (findings::list(&state.findings, None, at_ms, sight))
        section aria-label="The last hour" { (plots(&combine(&hour), HOUR_STEP, true)) }
        section aria-label="Nodes" { (nodes(state, now)) }
        (events::section(state, sight))
        section aria-labelledby="keys" {
            h2 #keys { "Hot keys in the last hour" }
            @if sight.has_keys() { (busy_keys(&state.busy_keys, names)) } @else { (hidden()) }
        }
        (collapsed("day", "The last day", plots(&combine(&day), DAY_STEP, true)))
        (collapsed("usage", "Usage", used.map_or_else(unknown, |used| usage::scopes(used, sight))))
        (collapsed("slow", "Slow requests", slow::section(state, now, sight)))
        (collapsed("regions", "Busiest and largest regions", html! {
            (used.map_or_else(unknown, |used| usage::regions(used, names, sight)))
            @if sight.has_keys() { p { a href="find?q=" { "Find a key's region" } } }
        }))
        details.part #scheduling open[is_stuck] {
            summary { h2 { "Scheduling" } }
            (moves.map_or_else(unknown, scheduling::section))
        }
        @if let Some(section) = transactions::section(state, now) { (collapsed("transactions", "Transactions", section)) }
        (collapsed("backups", "Backups", backups::section(state, now)))
        footer {
            "As seen by this node at " (when(at_ms))
            @if state.has_login { " · " a href="login" { "Log in or out" } }
        }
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
pub(in crate::http) async fn node(
    Extracted(state): Shared,
    Path(id): Path<String>,
    sight: Sight,
) -> Response {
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
        (findings::list(&known.findings, Some(id), at_ms, sight))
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
mod tests;
