//! `strata region split`: turns an application's keys into region boundaries.

use bytes::Bytes;
use strata_client::{Error, RawClient, Refusal, RegionInfo};
use strata_keys::{may_be_boundary, memcomparable};

use super::{look_up, missing, print, routing_key};
use crate::args::Global;
use crate::exit::{Failure, Outcome, or_missing};

pub async fn run(
    global: &Global,
    client: &RawClient,
    id: u64,
    keys: &[Bytes],
    keyspace: Option<&str>,
    is_txn: bool,
) -> Outcome {
    let (keyspace_id, listing) = look_up(client, keyspace).await?;
    let keys = Vec::from_iter(keys.iter().map(|key| routing_key(key, keyspace_id, is_txn)));
    // Encode only what the cluster refuses, because a key without flags may be raw, or be encoded
    // already.
    let admin = client.admin();
    let mut result = admin
        .split_region(id, &encode_unless(&keys, may_be_boundary))
        .await;
    if result.as_ref().err().and_then(Error::refusal) == Some(Refusal::SplitKeyUnencoded) {
        let encoded = encode_unless(&keys, memcomparable::is_encoding);
        result = admin.split_region(id, &encoded).await;
    }
    let parts = or_missing(result, Failure::error(missing(id)))?;
    // Show no leaders, because the new regions have not elected any yet.
    let parts = parts.into_iter().map(|region| RegionInfo {
        region,
        leader: None,
    });
    print(global, &listing, &Vec::from_iter(parts))
}

fn encode_unless(keys: &[Vec<u8>], is_accepted: fn(&[u8]) -> bool) -> Vec<Bytes> {
    let boundaries = keys.iter().map(|key| {
        if is_accepted(key) {
            key.clone()
        } else {
            memcomparable::encode(key)
        }
    });
    boundaries.map(Bytes::from).collect()
}
