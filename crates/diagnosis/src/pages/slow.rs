//! `GET /slow`.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::Unknown;

/// A node's recent slow requests.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowPage {
    /// The node's store.
    pub store_id: u64,
    /// The duration from which a request counts as slow.
    pub threshold_ms: u64,
    /// The requests, newest first.
    #[serde(deserialize_with = "well_formed")]
    pub requests: Vec<SlowRequest>,
}

/// A slow request.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequest {
    /// Its time, in milliseconds since 1970.
    pub at_ms: u64,
    /// How long it took.
    pub duration_ms: f64,
    /// The store that received it.
    pub store_id: u64,
    /// The region that it addressed.
    pub region_id: u64,
    /// The name of the call.
    pub call: String,
    /// How it ended.
    pub outcome: String,
    /// Its first key in hexadecimal, if it has keys.
    pub key: Option<String>,
    /// Whether `key` is only a prefix.
    pub key_truncated: bool,
    /// Number of keys.
    pub keys: u32,
    /// The keyspace, with API v2.
    pub keyspace_id: Option<u32>,
    /// That keyspace's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// The caller's name, if it has one.
    pub user: Option<String>,
    /// The sender's address.
    pub address: String,
    /// Whether the sender is a node that forwarded it.
    pub forwarded: bool,
    /// Where it spent its time.
    pub stages: Vec<Stage>,
    /// The records that a transactional scan has read but not returned, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped_versions: Option<u32>,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A stage of a slow request.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stage {
    /// The stage's name.
    pub name: String,
    /// How long it took.
    pub duration_ms: f64,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// Skips malformed requests, so that they do not hide the others.
fn well_formed<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<SlowRequest>, D::Error> {
    let entries = Vec::<Value>::deserialize(input)?.into_iter();
    Ok(entries.flat_map(SlowRequest::deserialize).collect())
}
