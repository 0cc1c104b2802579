//! The section of the cluster page that lists recent events, with those of users first.

use std::collections::VecDeque;

use maud::{Html, html};
use strata_diagnosis::observer::Event;

use super::{Sight, hidden, when};
use crate::overview::State;

/// Maximum number of events shown in each list.
const EVENTS_SHOWN: usize = 20;

pub(super) fn section(state: &State, sight: Sight) -> Html {
    html! {
        section aria-labelledby="lately" {
            h2 #lately { "Recent events" }
            div.columns {
                div {
                    h3 { "Changes by users" }
                    @if sight.has_keys() { (list(&state.actions, sight)) } @else { (hidden()) }
                }
                div { h3 { "Problems and restarts" } (list(&state.events, sight)) }
            }
            details #moves {
                summary { "Moves of leaders and replicas" }
                (list(&state.moves, sight))
            }
        }
    }
}

fn list(events: &VecDeque<Event>, sight: Sight) -> Html {
    let mut latest = Vec::from_iter(events.iter().rev().take(EVENTS_SHOWN));
    // The actions of different nodes arrive out of order.
    latest.sort_by_key(|event| std::cmp::Reverse(event.at_ms));
    html! {
        @if events.is_empty() { p.quiet { "None seen since this node started." } }
        ol.events.rows {
            @for event in latest { li { (when(event.at_ms)) " " (text(event, sight)) } }
        }
    }
}

fn text(event: &Event, sight: Sight) -> String {
    let Some(cause) = event.kind.and_then(|kind| sight.other_cause(kind, None)) else {
        return event.text.clone();
    };
    let (verb, _) = event.text.split_once(':').unwrap_or_default();
    format!("{verb}: {cause}")
}
