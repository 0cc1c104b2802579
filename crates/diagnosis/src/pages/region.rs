//! `GET /debug/regions/ID`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Unknown;

/// The state of a region's replica on one store.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RegionPage {
    /// The region's ID.
    pub region_id: u64,
    /// The region's keys.
    pub range: Range,
    /// The region's epoch.
    pub epoch: Epoch,
    /// The region's replicas.
    pub peers: Vec<PeerName>,
    /// The leader, if this replica knows it.
    pub leader: Option<PeerName>,
    /// The replica's term.
    pub term: u64,
    /// Index of the first entry in the log.
    pub first_index: u64,
    /// Index of the last entry that was removed from the log.
    pub truncated_index: u64,
    /// Term of that entry.
    pub truncated_term: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the last committed entry.
    pub committed_index: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// The clock by which the region's values expire.
    pub region_clock_ms: u64,
    /// Size of the data. Older versions do not report it.
    pub size_bytes: Option<u64>,
    /// Size of the log. Older versions do not report it.
    pub log_bytes: Option<u64>,
    /// How much log the leader may retain for other replicas.
    pub log_room_bytes: Option<u64>,
    /// The log that it retains for them. Older versions do not report it.
    pub log_held_for: Option<Vec<HeldLog>>,
    /// Number of snapshots sent.
    pub snapshots_sent: u64,
    /// Number of snapshots received.
    pub snapshots_received: u64,
    /// Number of snapshot chunks sent.
    pub snapshot_chunks_sent: u64,
    /// The snapshots in flight.
    pub snapshots_under_way: Vec<Transfer>,
    /// A sample of recent calls.
    pub call_samples: Vec<SampledCall>,
    /// A sample of recent writes.
    pub write_samples: Vec<SampledWrite>,
}

/// A region's boundaries, in upper-case hexadecimal.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Range {
    /// The inclusive start.
    pub start_key: String,
    /// The exclusive end. Empty if there is none.
    pub end_key: String,
}

/// A region's epoch.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Epoch {
    /// Increases when the membership changes.
    pub conf_ver: u64,
    /// Increases when the range changes.
    pub version: u64,
}

/// Identifies a replica.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerName {
    /// The replica's ID.
    pub peer_id: u64,
    /// The replica's store.
    pub store_id: u64,
}

/// The log entries that a leader retains for a replica.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldLog {
    /// The replica's ID.
    pub peer_id: u64,
    /// The replica's store.
    pub store_id: u64,
    /// The index from which entries are retained.
    pub since_index: u64,
    /// Size of the entries.
    pub bytes: u64,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A snapshot in flight.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Transfer {
    /// `to` or `from` the other store.
    pub direction: String,
    /// The other store.
    pub store_id: u64,
    /// How much the receiver has.
    pub held_bytes: u64,
    /// Size of the snapshot.
    pub total_bytes: u64,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A sampled call.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SampledCall {
    /// The name of the call.
    pub call: String,
    /// Its latency in microseconds.
    pub us: u64,
}

/// The microseconds that a sampled write spent in each stage, by the stage's name.
pub type SampledWrite = BTreeMap<String, u64>;

/// The latency of one kind of sampled call.
#[derive(Serialize)]
pub struct CallSummary<'a> {
    /// The name of the call.
    pub call: &'a str,
    /// Number of samples.
    pub sampled: usize,
    /// Their median latency.
    pub median_ms: f64,
    /// Their highest latency.
    pub max_ms: f64,
}

/// Summarises each kind of sampled call, in the order of their names.
#[must_use]
pub fn summarize_calls(samples: &[SampledCall]) -> Vec<CallSummary<'_>> {
    let mut by_call = BTreeMap::<&str, Vec<u64>>::new();
    for sample in samples {
        by_call.entry(&sample.call).or_default().push(sample.us);
    }
    let summaries = by_call.into_iter().map(|(call, took)| {
        let sampled = took.len();
        let (median_ms, max_ms) = median_and_max_ms(took);
        CallSummary {
            call,
            sampled,
            median_ms,
            max_ms,
        }
    });
    summaries.collect()
}

/// Returns the median and the maximum of some microseconds, in milliseconds. Without any, both are 0.
pub fn median_and_max_ms(micros: impl IntoIterator<Item = u64>) -> (f64, f64) {
    let mut all = Vec::from_iter(micros);
    all.sort_unstable();
    let ms = |us: Option<&u64>| us.map_or(0.0, |us| *us as f64 / 1000.0);
    (ms(all.get(all.len() / 2)), ms(all.last()))
}
