//! The section on continuous backups.

use std::time::Duration;

use maud::{Html, html};
use strata_diagnosis::findings::{describe_backups, newest_gc};

use super::{prose, unknown};
use crate::overview::State;

/// Renders the section from the summary of the scheduler's leader.
pub(super) fn section(state: &State, now: Duration) -> Html {
    let summaries = state.nodes.values().filter_map(|known| known.summary(now));
    html! {
        @if let Some(gc) = newest_gc(summaries) {
            ul { @for line in describe_backups(&gc.backups) { li { (prose(&line)) } } }
        } @else {
            (unknown())
        }
    }
}
