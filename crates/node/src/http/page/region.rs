//! The region page.

use std::time::Duration;

use axum::extract::{Path, State as Extracted};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, html};
use strata_control::calls::GetRegionById;
use strata_diagnosis::findings::size;
use strata_diagnosis::pages::region::{SampledCall, median_and_max_ms, summarize_calls};
use strata_proto::KNOWN_LEADER_ONLY;
use strata_proto::metapb::{Peer, Region};
use strata_proto::pdpb::{GetRegionByIdRequest, GetRegionResponse};
use strata_raftstore::{RegionState, WriteSample};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::bounds::describe;
use super::{Root, Sight, frame, ms, note, response};
use crate::http::{HttpState, Shared};

/// Timeout for a region lookup at the scheduler.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for the scheduler to find a region and its leader. An error is the page that explains it.
pub(super) async fn look_up(
    root: Root,
    response: impl Future<Output = tonic::Result<tonic::Response<GetRegionResponse>>>,
) -> Result<(Region, Option<Peer>), Box<Response>> {
    let failed = |reason: &str| {
        note(
            root,
            StatusCode::SERVICE_UNAVAILABLE,
            "The region lookup failed.",
            reason,
        )
    };
    let missing = || {
        note(
            root,
            StatusCode::NOT_FOUND,
            "Region not found.",
            "The cluster page lists regions and problems.",
        )
    };
    let response = tokio::time::timeout(LOOKUP_TIMEOUT, response).await;
    let response = response.map_err(|_| failed("The scheduler is not responding."))?;
    let found = response
        .map_err(|status| failed(status.message()))?
        .into_inner();
    Ok((found.region.ok_or_else(missing)?, found.leader))
}

pub(super) fn invalid_id(root: Root) -> Response {
    note(
        root,
        StatusCode::BAD_REQUEST,
        "Invalid region ID.",
        "Enter a number, such as 2.",
    )
}

/// Serves `GET /regions/ID`.
pub(in crate::http) async fn region(
    Extracted(state): Shared,
    Path(id): Path<String>,
    sight: Sight,
) -> Response {
    let Ok(id) = id.parse::<u64>() else {
        return invalid_id(Root::Above);
    };
    let here = state.store.region_state(id);
    let (region, leader) = match &here {
        Some(found) => (found.region.clone(), found.leader),
        None => {
            let request = GetRegionByIdRequest {
                region_id: id,
                ..Default::default()
            };
            let mut request = Request::new(request);
            let set = MetadataValue::from_static("1");
            request.metadata_mut().insert(KNOWN_LEADER_ONLY, set);
            match look_up(
                Root::Above,
                state
                    .pd
                    .look_up(None, request, GetRegionById, state.scheduler_time()),
            )
            .await
            {
                Ok(found) => found,
                Err(page) => return *page,
            }
        }
    };
    let samples = state.store.metrics().write_stages.samples_of(id);
    let title = format!("Region {id}");
    let content = html! {
        h1 { (title) }
        (of_region(&state, &region, leader.as_ref(), sight))
        @if let Some(found) = &here { (replica(found)) }
        h2 { "Request latency" }
        (calls(&state.metrics.samples_of(id)))
        h2 { "Write latency by stage" }
        (stages(&samples))
    };
    response(StatusCode::OK, frame(Root::Above, &title, content))
}

fn of_region(state: &HttpState, region: &Region, leader: Option<&Peer>, sight: Sight) -> Html {
    let names = &state.overview.evaluation().key_names;
    html! {
        dl {
            dt { "Holds" } dd { (describe(&region.start_key, &region.end_key, names, sight)) }
            dt { "Leader" }
            dd { @match leader { Some(leader) => { "node " (leader.store_id) } None => "unknown to this node" } }
            dt { "Replicas" }
            dd {
                @for peer in &region.peers {
                    @let address = state.cluster.address(peer.store_id).unwrap_or_default();
                    // Only the replica's own node can show it, and a proxy may offer no way there.
                    div {
                        a href={ "nodes/" (peer.store_id) } { "node " (peer.store_id) } " at "
                        a href=(format!("{}/regions/{}", state.pd.connections.url(&address), region.id)) { (address) }
                    }
                }
            }
        }
    }
}

fn replica(found: &RegionState) -> Html {
    html! {
        h2 { "The replica on this node" }
        dl {
            dt { "Applied" } dd { (found.applied_index) " of " (found.committed_index) " committed entries" }
            dt { "Log" } dd { (found.last_index.saturating_sub(found.truncated_index)) " entries, " (size(found.log_bytes)) }
            @if found.size_bytes > 0 {
                dt { "Data on disk" } dd { (size(found.size_bytes)) }
            }
            dt { "Term" } dd { (found.term) }
        }
    }
}

/// Renders the latency of the sampled calls, grouped by method.
fn calls(samples: &[SampledCall]) -> Html {
    html! {
        @if samples.is_empty() {
            p.quiet { "No recent requests on this node; see the leader's page." }
        } @else {
            p { (samples.len()) " sampled requests (1 in 64, and all slow ones)" }
            dl {
                @for summary in summarize_calls(samples) {
                    dt { (summary.call.replace('_', " ")) }
                    dd { (ms(summary.median_ms)) " median, " (ms(summary.max_ms)) " maximum" }
                }
            }
        }
    }
}

fn stages(samples: &[WriteSample]) -> Html {
    let (median, max) = median_and_max_ms(samples.iter().map(WriteSample::total_us));
    let of_stage =
        |place: usize| median_and_max_ms(samples.iter().map(|one| one.stages[place].1)).0;
    html! {
        @match samples.last() {
            None => p.quiet { "No recent writes were sampled on this node; see the leader's page." },
            Some(last) => {
                p { (samples.len()) " sampled writes (1 in 64, and all slow ones): " (ms(median)) " median, " (ms(max)) " maximum." }
                dl {
                    @for (place, (name, _)) in last.stages.iter().enumerate() {
                        dt { (name.replace('_', " ")) }
                        dd { (ms(of_stage(place))) }
                    }
                }
            }
        }
    }
}
