//! The section of the cluster page that lists recent slow requests.

use std::cmp::Reverse;
use std::time::Duration;

use maud::{Html, html};
use strata_diagnosis::key_names::KeyNames;
use strata_keys::text::abbreviated;
use strata_proto::stratapb::SlowRequest;
use strata_raftstore::SLOW;

use super::{Sight, when};
use crate::overview::State;

/// Maximum number of requests in the table.
const REQUESTS_SHOWN: usize = 15;

/// Renders the section. It includes the last requests that an unresponsive node reported.
pub(super) fn section(state: &State, now: Duration, sight: Sight) -> Html {
    let (mut requests, mut missing) = (Vec::new(), Vec::new());
    for (id, known) in &state.nodes {
        let lists = known.summary.iter().flat_map(|summary| &summary.slow);
        requests.extend(
            lists
                .flat_map(|list| &list.requests)
                .map(|request| (*id, request)),
        );
        if known
            .summary(now)
            .is_none_or(|summary| summary.slow.is_none())
        {
            missing.push(format!("node {id}"));
        }
    }
    requests.sort_by_key(|(_, request)| Reverse(request.at_ms));
    requests.truncate(REQUESTS_SHOWN);
    html! {
        @if requests.is_empty() {
            p.quiet { "No request took " (SLOW.as_millis()) " ms or longer." }
        } @else {
            table {
                thead {
                    tr {
                        @for name in ["Time", "Took", "Node"] { th scope="col" { (name) } }
                        @for name in ["Call", "Key", "Caller", "Longest stage"] { th.text scope="col" { (name) } }
                    }
                }
                tbody { @for (id, request) in requests { (row(id, request, &state.key_names, sight)) } }
            }
            p.quiet { code { "strata slow" } " lists more requests, with all their stages." }
        }
        @if !missing.is_empty() { p.quiet { "No current list from " (missing.join(", ")) "." } }
    }
}

fn row(store_id: u64, request: &SlowRequest, names: &KeyNames, sight: Sight) -> Html {
    let key = abbreviated(&request.key);
    html! {
        tr {
            td data-name="Time" { (when(request.at_ms)) }
            td data-name="Took" { (request.duration_us / 1000) " ms" }
            td data-name="Node" { a href=(format!("nodes/{store_id}")) { (store_id) } }
            td.key data-name="Call" { (request.call) ", " (request.outcome) }
            td.key data-name="Key" {
                @if sight.has_keys() {
                    (key)
                    @if request.is_key_truncated && !key.contains('…') { "…" }
                } @else { "(hidden)" }
                @if request.keys > 1 { " and " (request.keys - 1) " more" }
                @if let Some(id) = request.keyspace_id { " in keyspace " (names.name(id)) }
            }
            td.key data-name="Caller" {
                bdi { (request.user) } " " @if request.is_forwarded { "via " } span.whole { (request.address) }
            }
            td.key data-name="Longest stage" {
                @if let Some(stage) = request.stages.first() { (stage.name) " " (stage.duration_us / 1000) " ms" }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::stratapb::{NodeSummary, SlowRequests};

    #[test]
    fn keys_and_users_stay_text_and_old_or_silent_nodes_are_named() {
        let mut state = State::new(strata_diagnosis::Observer::new(1, Duration::ZERO, &[]));
        let requests = vec![SlowRequest {
            key: "<key>".into(),
            user: "<user>".into(),
            ..SlowRequest::default()
        }];
        for (store_id, slow) in [(1, Some(SlowRequests { requests })), (2, None)] {
            state.on_summary(
                Duration::ZERO,
                0,
                NodeSummary {
                    store_id,
                    slow,
                    ..NodeSummary::default()
                },
            );
        }
        for (seconds, missing) in [(0, "from node 2."), (60, "from node 1, node 2.")] {
            let page = section(&state, Duration::from_secs(seconds), Sight::AllKeys).into_string();
            for text in ["&lt;key&gt;", "&lt;user&gt;", missing] {
                assert!(page.contains(text), "{page}");
            }
        }
    }
}
