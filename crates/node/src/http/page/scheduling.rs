//! The section of the cluster page that shows the scheduler's operators.

use std::time::Duration;

use maud::{Html, html};
use strata_diagnosis::findings::describe_topology;
use strata_proto::stratapb::SchedulingSummary;

use super::{lasting, prose};
use crate::overview::State;

/// Returns the most recently received scheduling summary. There may be several, because the summary
/// of the scheduler's former leader may still be present.
pub(super) fn newest(state: &State, now: Duration) -> Option<&SchedulingSummary> {
    let summaries = state
        .nodes
        .values()
        .filter_map(|known| Some((known.received_at, known.summary(now)?.scheduling.as_ref()?)));
    summaries
        .max_by_key(|(received_at, _)| *received_at)
        .map(|(_, summary)| summary)
}

pub(super) fn section(summary: &SchedulingSummary) -> Html {
    let stores =
        |ids: &[u64]| html! { @for id in ids { a href=(format!("nodes/{id}")) { (id) } " " } };
    html! {
        @if let Some(topology) = &summary.topology {
            ul { @for line in describe_topology(topology) { li { (line) } } }
        }
        @if !summary.stuck.is_empty() {
            p { b { "Stuck: " } (prose(&summary.stuck)) "." }
        } @else if summary.paused {
            p { b { "Paused: " } "nothing is repaired until " code { "strata operator resume" } "." }
        }
        @if summary.running == 0 && summary.regions_left == 0 {
            p.quiet { "No operators are running." }
        } @else {
            p { "Operators running: " (summary.running) ". Regions left to change: " (summary.regions_left) "." }
        }
        @if !summary.operators.is_empty() {
            table {
                thead {
                    tr { @for name in ["Region", "Reason", "From", "To", "Step", "Age"] { th scope="col" { (name) } } }
                }
                tbody {
                    @for operator in &summary.operators {
                        tr {
                            td data-name="Region" { a href=(format!("regions/{}", operator.region_id)) { (operator.region_id) } }
                            td data-name="Reason" { (operator.reason) }
                            td data-name="From" { (stores(&operator.from_stores)) }
                            td data-name="To" { (stores(&operator.to_stores)) }
                            td data-name="Step" { (operator.step) }
                            td data-name="Age" { (lasting(operator.age_ms)) }
                        }
                    }
                }
            }
        }
    }
}
