//! What a node tells the others about itself, and which of their summaries it believes.

use strata_control::{Cluster, Control};
use strata_proto::stratapb::{NodeFigures, NodeSummary, SchedulingSummary};

use crate::replicas::Replicas;

/// Maximum size of a received summary. This is ten times the size of the summaries that nodes send.
const SUMMARY_BYTES_MAX: usize = 256 << 10;
/// Maximum number of operators in a summary.
const OPERATORS_MAX: usize = 16;

/// Returns the part of a node's summary that its control plane and its replicas determine. The host adds
/// what it measures itself, such as its memory and its requests.
#[must_use]
pub fn summarize(control: &Control, replicas: &Replicas) -> NodeSummary {
    let (cluster, host, connectivity) = (control.cluster(), control.host(), control.connectivity());
    let (disk, leader) = (host.disk_usage(), control.leading());
    let figures = NodeFigures {
        timestamps_ahead_ms: leader
            .map_or(0, |leader| leader.timestamps_ahead().as_millis() as u64),
        disk_free_bytes: disk.free_bytes,
        disk_bytes: disk.bytes,
        disk_reserve_bytes: control.options().reserve_bytes,
        disk_is_short: control.is_disk_short(),
        clock_ahead_seconds: control.wall_clock_ahead_ms().unwrap_or(0) as f64 / 1000.0,
        regions: replicas.regions,
        leaders: replicas.leaders,
        ..NodeFigures::default()
    };
    NodeSummary {
        cluster_id: cluster.cluster_id,
        store_id: cluster.store_id,
        fault: control.unready_reason().unwrap_or_default(),
        figures: Some(figures),
        groups: replicas.groups(connectivity.as_ref()),
        lagging: replicas.lagging.clone(),
        scheduling: scheduling(control),
        api_v1: cluster.decisions().v1,
        connectivity,
        damage: host.damage().unwrap_or_default(),
        repair: control.repair_state(),
        repair_remedy: control.repair_remedy().into(),
        strangers: cluster.strangers(host.now()),
        boot: cluster.boot(),
        reverted: cluster.reverted().unwrap_or_default().to_owned(),
        ..NodeSummary::default()
    }
}

fn scheduling(control: &Control) -> Option<SchedulingSummary> {
    let leader = control.leading()?;
    let mut all = leader.scheduling().ok()?;
    all.operators
        .sort_by_key(|operator| std::cmp::Reverse(operator.age_ms));
    let restore = leader.oldest_restore();
    Some(SchedulingSummary {
        running: all.operators.len() as u64,
        operators: all.operators.into_iter().take(OPERATORS_MAX).collect(),
        regions_left: all.regions_left,
        snapshot_shortage: all.snapshot_shortages.first().copied(),
        stuck: all.stuck,
        badly_placed: all.badly_placed,
        under_replicated: all.under_replicated,
        paused: all.stores.as_ref().is_some_and(|list| list.paused),
        mismatches: all.stores.unwrap_or_default().mismatches,
        restore_archive_id: restore.as_ref().and_then(|it| Some(it.marker?.archive_id)),
        undo_timestamp: restore
            .filter(strata_scheduler::is_undo)
            .map_or(0, |undo| undo.timestamp),
        topology: Some(leader.topology()),
    })
}

/// Validates a summary from another node.
///
/// # Errors
/// A one-line description of why the summary is invalid.
pub fn check(cluster: &Cluster, summary: &NodeSummary) -> Result<(), String> {
    let bytes = prost::Message::encoded_len(summary);
    let id = summary.store_id;
    if summary.cluster_id != cluster.cluster_id || !cluster.is_member(id) {
        return Err(format!(
            "store {id} of cluster {:016x} does not belong to this cluster",
            summary.cluster_id
        ));
    }
    if id == cluster.store_id {
        return Err(format!("store {id} is the local store"));
    }
    let mut connected = cluster.connected().into_iter();
    if summary.boot != 0
        && connected.any(|other| other.store_id == id && other.boot != summary.boot)
    {
        return Err(format!("another process of store {id} is connected"));
    }
    if cluster.may_be_stranger(id, summary.boot) {
        return Err(format!("a copy of store {id} was refused"));
    }
    match bytes > SUMMARY_BYTES_MAX {
        true => Err(format!(
            "a summary of {bytes} bytes exceeds the limit of {SUMMARY_BYTES_MAX}"
        )),
        false => Ok(()),
    }
}
