//! Computes the regions after a split. The proposing leader and every replica use the same pure
//! function.
//!
//! The rightmost part keeps the region's ID and peers, because keys that are written in ascending
//! order go to that part. All other parts are new regions, each with a new peer on every store of
//! the old region.
//!
//! Invariants:
//! * The parts cover exactly the region's range, and do not overlap.
//! * Every part's version is the old region's version plus the number of new regions. This is
//!   higher than the version of any other region that has ever contained one of these keys.
//! * Every replica refuses the same splits. A refused split changes nothing.

use std::ops::Range;

use bytes::Bytes;
use strata_keys::{is_before, may_be_boundary, memcomparable};
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::raft_cmdpb::{BatchSplitRequest, SplitRequest};

use crate::error::{Error, InvalidRequest, SplitError};
use crate::local_regions::SYSTEM_REGION_ID;
use crate::options::StoreOptions;

/// Maximum number of split keys in one split.
pub const MAX_SPLIT_KEYS: usize = 16;

/// Checks the keys of a split. Each must be a valid boundary: a raw key or an encoded key.
pub(crate) fn check_split_form(
    options: &StoreOptions,
    region_id: u64,
    split_keys: &[Bytes],
) -> Result<(), Error> {
    let invalid = |cause| InvalidRequest::Split { region_id, cause };
    if region_id == SYSTEM_REGION_ID {
        return Err(invalid(SplitError::SystemRegion).into());
    }
    check_split_keys(split_keys).map_err(invalid)?;
    if let Some(key) = split_keys.iter().find(|key| !may_be_boundary(key)) {
        return Err(invalid(SplitError::NotEncoded { key: key.clone() }).into());
    }
    let limit_bytes = memcomparable::encoded_len(options.max_key_bytes);
    match split_keys.iter().find(|key| key.len() > limit_bytes) {
        None => Ok(()),
        Some(key) => Err(InvalidRequest::KeyTooLarge {
            bytes: key.len(),
            limit_bytes,
        }
        .into()),
    }
}

/// Validates split keys as far as possible without the region's state.
fn check_split_keys(keys: &[Bytes]) -> Result<(), SplitError> {
    if keys.is_empty() {
        return Err(SplitError::NoKey);
    }
    if keys.len() > MAX_SPLIT_KEYS {
        return Err(SplitError::TooMany {
            keys: keys.len(),
            limit: MAX_SPLIT_KEYS,
        });
    }
    match keys.windows(2).find(|pair| pair[0] >= pair[1]) {
        None => Ok(()),
        Some(pair) => Err(SplitError::NotAscending {
            key: pair[1].clone(),
        }),
    }
}

/// Returns the number of IDs needed to split `region`: one for each new region and each new peer.
/// `keys` is the number of split keys.
#[must_use]
pub fn split_ids(region: &Region, keys: usize) -> u64 {
    keys as u64 * (1 + region.peers.len() as u64)
}

/// Returns the command that splits a region at `keys`, if that split is valid.
pub(crate) fn prepare_split(
    region: &Region,
    keys: &[Bytes],
    ids: Range<u64>,
) -> Result<BatchSplitRequest, SplitError> {
    // Check the keys before the IDs, so that a caller can validate split keys by sending a request
    // without IDs.
    check_split(region, keys)?;
    let split = split_request(region, keys, ids)?;
    split_region(region, &split).map(|_| split)
}

/// Builds the command for a split. `ids` must be unique in the cluster.
fn split_request(
    region: &Region,
    keys: &[Bytes],
    ids: Range<u64>,
) -> Result<BatchSplitRequest, SplitError> {
    if ids.end.saturating_sub(ids.start) < split_ids(region, keys.len()) {
        return Err(SplitError::Ids);
    }
    let mut ids = ids;
    let requests = keys.iter().map(|key| SplitRequest {
        split_key: key.clone(),
        new_region_id: ids.next().unwrap_or_default(),
        new_peer_ids: ids.by_ref().take(region.peers.len()).collect(),
        right_derive: true,
        ..SplitRequest::default()
    });
    Ok(BatchSplitRequest {
        requests: requests.collect(),
        right_derive: true,
        ..BatchSplitRequest::default()
    })
}

/// Checks that a region can be split at these keys.
fn check_split(region: &Region, keys: &[Bytes]) -> Result<(), SplitError> {
    if region.id == SYSTEM_REGION_ID {
        return Err(SplitError::SystemRegion);
    }
    if region.is_joint() {
        return Err(SplitError::Joint);
    }
    check_split_keys(keys)?;
    let inside = |key: &Bytes| *key > region.start_key && is_before(key, &region.end_key);
    match keys.iter().find(|key| !inside(key)) {
        Some(key) => Err(SplitError::NotInside { key: key.clone() }),
        None => Ok(()),
    }
}

/// Returns the regions after a split, in key order. The last one keeps the old region's ID.
pub(crate) fn split_region(
    region: &Region,
    split: &BatchSplitRequest,
) -> Result<Vec<Region>, SplitError> {
    let keys: Vec<Bytes> = split
        .requests
        .iter()
        .map(|one| one.split_key.clone())
        .collect();
    check_split(region, &keys)?;
    let epoch = region.epoch();
    let epoch = RegionEpoch {
        version: epoch.version + keys.len() as u64,
        ..epoch
    };
    let mut start_key = region.start_key.clone();
    let mut parts = Vec::with_capacity(keys.len() + 1);
    for request in &split.requests {
        let end_key = request.split_key.clone();
        parts.push(Region {
            id: request.new_region_id,
            start_key: std::mem::replace(&mut start_key, end_key.clone()),
            end_key,
            region_epoch: Some(epoch),
            peers: new_peers(region, request)?,
            strata_keep_until_ms: split.strata_keep_until_ms,
            ..region.clone()
        });
    }
    parts.push(Region {
        start_key,
        region_epoch: Some(epoch),
        ..region.clone()
    });
    Ok(parts)
}

/// Returns a new peer for each of the region's peers, on the same store and with the same role.
fn new_peers(region: &Region, request: &SplitRequest) -> Result<Vec<Peer>, SplitError> {
    let ids = &request.new_peer_ids;
    let missing = request.new_region_id <= SYSTEM_REGION_ID || ids.contains(&0);
    if missing || ids.len() != region.peers.len() {
        return Err(SplitError::Ids);
    }
    let peers = region.peers.iter().zip(ids);
    Ok(peers.map(|(peer, id)| Peer { id: *id, ..*peer }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::PeerRole;

    fn region() -> Region {
        let peer = |store_id| Peer {
            id: 70 + store_id,
            store_id,
            ..Peer::default()
        };
        Region {
            id: 7,
            start_key: "c".into(),
            end_key: "t".into(),
            region_epoch: Some(RegionEpoch {
                conf_ver: 3,
                version: 9,
            }),
            peers: vec![peer(1), peer(2), peer(3)],
            ..Region::default()
        }
    }

    fn split(keys: &[&'static str]) -> Result<Vec<Region>, SplitError> {
        let keys: Vec<Bytes> = keys
            .iter()
            .map(|key| Bytes::from_static(key.as_bytes()))
            .collect();
        let region = region();
        let ids = 100..100 + split_ids(&region, keys.len());
        split_region(&region, &split_request(&region, &keys, ids)?)
    }

    #[test]
    fn split_divides_the_range_and_the_last_part_keeps_the_region_id() {
        let parts = split(&["g", "m"]).unwrap();
        let shown: Vec<_> = parts
            .iter()
            .map(|part| {
                (
                    part.id,
                    &part.start_key[..],
                    &part.end_key[..],
                    part.peers[2].id,
                )
            })
            .collect();
        assert_eq!(
            shown,
            [
                (100, &b"c"[..], &b"g"[..], 103),
                (104, b"g", b"m", 107),
                (7, b"m", b"t", 73)
            ]
        );
        for part in &parts {
            let epoch = part.region_epoch.unwrap();
            assert_eq!((epoch.conf_ver, epoch.version), (3, 11));
            let stores: Vec<u64> = part.peers.iter().map(|peer| peer.store_id).collect();
            assert_eq!(stores, [1, 2, 3]);
        }
    }

    #[test]
    fn invalid_split_is_refused() {
        let key = |key: &'static str| Bytes::from_static(key.as_bytes());
        assert_eq!(split(&[]), Err(SplitError::NoKey));
        for outside in ["a", "c", "t", "x"] {
            let cause = SplitError::NotInside { key: key(outside) };
            assert_eq!(split(&[outside]), Err(cause));
        }
        for wrong in [["g", "g"], ["m", "g"]] {
            let cause = SplitError::NotAscending { key: key("g") };
            assert_eq!(split(&wrong), Err(cause));
        }
        let many: Vec<Bytes> = (0..1000).map(|n| format!("d{n:04}").into()).collect();
        let too_many = SplitError::TooMany {
            keys: 1000,
            limit: MAX_SPLIT_KEYS,
        };
        assert_eq!(check_split_keys(&many), Err(too_many));
        assert_eq!(
            split_request(&region(), &many[..2], 5..12),
            Err(SplitError::Ids)
        );
        let request = split_request(&region(), &many[..1], 100..104).unwrap();
        let system = Region { id: 1, ..region() };
        assert_eq!(
            split_region(&system, &request),
            Err(SplitError::SystemRegion)
        );
        let mut joint = region();
        joint.peers[1].role = PeerRole::DemotingVoter.into();
        assert_eq!(split_region(&joint, &request), Err(SplitError::Joint));
        let mut fewer = region();
        fewer.peers.pop();
        assert_eq!(split_region(&fewer, &request), Err(SplitError::Ids));
    }
}
