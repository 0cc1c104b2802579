//! The section of the cluster page that shows conflicts, lock waits and garbage collection.

use std::time::Duration;

use maud::{Html, html};
use strata_diagnosis::findings::{newest_gc, uses_transactions};
use strata_proto::stratapb::{GcSummary, TxnFigures};
use strata_txn::Timestamp;

use super::{lasting, when};
use crate::http::plot::{latency, short};
use crate::overview::State;

/// Maximum number of nodes in the table. Those with the most prewrites are shown.
const NODES_SHOWN: usize = 100;

/// A column's heading and the function that formats its value.
type Column = (&'static str, fn(&TxnFigures) -> String);

const COLUMNS: [Column; 8] = [
    ("Prewrites/s", |f| short(f.prewrites_per_second as f32)),
    ("Conflicts/s", |f| short(f.conflicts_per_second as f32)),
    ("Lock waits/s", |f| short(f.lock_waits_per_second as f32)),
    ("Mean wait", |f| latency(f.lock_wait_seconds)),
    ("Waiting", |f| f.lock_waiters.to_string()),
    ("Deadlocks", |f| f.deadlocks.to_string()),
    ("GC versions", |f| f.gc_deleted_versions.to_string()),
    ("GC locks", |f| f.gc_resolved_locks.to_string()),
];

/// Renders the status page's section on transactions, or returns `None` if no node reports that
/// they are in use.
pub(super) fn section(state: &State, now: Duration) -> Option<Html> {
    let summaries = || state.nodes.values().filter_map(|known| known.summary(now));
    let mut latest = state.nodes.values().flat_map(|known| &known.summary);
    if !latest.any(uses_transactions) {
        return None;
    }
    let mut nodes: Vec<_> = summaries()
        .filter_map(|summary| Some((summary.store_id, summary.transactions?)))
        .collect();
    nodes.sort_by(|(_, a), (_, b)| b.prewrites_per_second.total_cmp(&a.prewrites_per_second));
    nodes.truncate(NODES_SHOWN);
    nodes.sort_by_key(|(id, _)| *id);
    Some(html! {
        @if nodes.is_empty() {
            p.quiet { "No transaction has written on the responding nodes since they started." }
        } @else {
            table {
                thead {
                    tr {
                        th scope="col" { "Node" }
                        @for (name, _) in COLUMNS { th scope="col" { (name) } }
                    }
                }
                tbody {
                    @for (id, figures) in &nodes {
                        tr {
                            td data-name="Node" { a href=(format!("nodes/{id}")) { (id) } }
                            @for (name, show) in COLUMNS { td data-name=(name) { (show(figures)) } }
                        }
                    }
                }
            }
            p.quiet {
                "Deadlocks, and the versions and locks that garbage collection (GC) has removed, "
                "are totals since the node started."
            }
        }
        @if let Some(gc) = newest_gc(summaries()) { (garbage_collection(gc)) }
    })
}

fn garbage_collection(gc: &GcSummary) -> Html {
    html! {
        p {
            @if gc.gc_safe_point == 0 {
                "The safe point of garbage collection is not known yet."
            } @else {
                "Garbage collection has reached " (when(Timestamp(gc.gc_safe_point).physical_ms())) "."
            }
            @if let Some(round) = &gc.open_round {
                " A round has been running for " (lasting(round.age_ms)) " and is at "
                a href=(format!("regions/{}", round.region_id)) { "region " (round.region_id) } "."
            }
            @if !gc.held_by.is_empty() { " It is held back by " (gc.held_by) "." }
        }
    }
}
