//! Converts the fields of raw calls into requests to the store.
//!
//! These pure functions reject only messages that can be recognised as invalid without the store.
//! The store checks keys, epochs and sizes.

use bytes::Bytes;
use std::time::Duration;
use strata_proto::kvrpcpb::{self, ApiVersion, Context, KeyRange, KvPair};
use strata_proto::stratapb::{
    CompareAndSwapCommand, DataCommand, DeleteRangeCommand, Mutation, RawSpace, WriteCommand,
    data_command::Body,
};
use strata_raftstore::{Error, RequestHeader};
use strata_storage::keys::space_of;

use super::refusal::{Refusal, refuse};

/// Builds the request header from a call's context. `deadline` is on the store's clock.
pub(crate) fn header(context: Option<&Context>, deadline: Duration) -> RequestHeader {
    let Some(context) = context else {
        // Leave the region ID at 0. No store has such a region, so the call fails with
        // `RegionNotFound`.
        return RequestHeader {
            deadline,
            ..Default::default()
        };
    };
    RequestHeader {
        region_id: context.region_id,
        peer: context.peer,
        epoch: context.region_epoch,
        term: context.term,
        stamp: context.strata_stamp,
        replica_read: context.replica_read,
        deadline,
    }
}

/// Refuses a call for another cluster. A call may omit the cluster ID.
///
/// On a node of a new cluster, `cluster_id` is 0 until the node has learned the cluster's ID.
/// During that time, a call that names a cluster gets an error that makes the client retry.
///
/// The error message for a wrong cluster ID deliberately differs from PD's. A Go client exits if a
/// store responds with PD's text, "mismatch cluster id".
pub(crate) fn check_cluster(context: Option<&Context>, cluster_id: u64) -> Result<(), Refusal> {
    match context.map_or(0, |context| context.cluster_id) {
        0 => Ok(()),
        requested if requested == cluster_id => Ok(()),
        _ if cluster_id == 0 => Err(refuse(not_serving(context), 0)),
        requested => Err(Refusal::TextAlone(format!(
            "the request is for cluster {requested}, but this store belongs to cluster {cluster_id}"
        ))),
    }
}

/// Returns an error that makes every client back off and retry.
pub(crate) fn not_serving(context: Option<&Context>) -> Error {
    Error::NotLeader {
        region_id: context.map_or(0, |context| context.region_id),
        leader: None,
    }
}

/// Returns whether the caller uses API v2.
pub(crate) fn is_api_v2(context: Option<&Context>) -> bool {
    context.is_some_and(|context| context.api_version() == ApiVersion::V2)
}

/// Returns the key space that a call addresses.
pub(crate) fn space(context: Option<&Context>, cf: &str) -> Result<RawSpace, Refusal> {
    // Reject the `lock` and `write` column families, which would expose transactional data.
    if !matches!(cf, "" | "default") {
        return Err(Refusal::text(format!(
            "invalid cf name: {cf}; raw requests support only the default column family"
        )));
    }
    let version = context.map_or(0, |context| context.api_version);
    match ApiVersion::try_from(version) {
        Ok(ApiVersion::V1 | ApiVersion::V1ttl) => Ok(RawSpace::RawV1),
        Ok(ApiVersion::V2) => Ok(RawSpace::RawV2),
        _ => Err(Refusal::text(format!(
            "API version {version} is not supported; use V1 or V2"
        ))),
    }
}

/// Returns whether `key` is valid, and could therefore exist in the store. A call whose response
/// has no error field uses this check to report an invalid key as not found.
pub(crate) fn can_exist(space: RawSpace, key: &[u8], max_key_bytes: usize) -> bool {
    key.len() <= max_key_bytes && space_of(space).admits(key)
}

/// Returns whether a range ends before it starts, and so contains no key. In a reverse scan,
/// `start` is the upper bound.
pub(crate) fn is_inverted(start: &[u8], end: &[u8], reverse: bool) -> bool {
    let (lower, upper) = if reverse { (end, start) } else { (start, end) };
    !upper.is_empty() && lower > upper
}

/// Returns the ranges of a batch scan, omitting inverted ones, which contain no pairs.
pub(crate) fn scan_ranges(ranges: Vec<KeyRange>, reverse: bool) -> Vec<(Bytes, Bytes)> {
    ranges
        .into_iter()
        .map(|range| (range.start_key, range.end_key))
        .filter(|(start, end)| !is_inverted(start, end, reverse))
        .collect()
}

/// Combines puts and deletes into one command.
pub(crate) fn write(space: RawSpace, mutations: Vec<Mutation>) -> DataCommand {
    command(Body::Write(WriteCommand {
        space: space.into(),
        mutations,
    }))
}

/// Builds a mutation that puts a value.
pub(crate) fn put(key: Bytes, value: Bytes, ttl_seconds: u64) -> Mutation {
    Mutation {
        key,
        value: Some(value),
        ttl_seconds,
    }
}

/// Builds a mutation that deletes a key.
pub(crate) fn delete(key: Bytes) -> Mutation {
    Mutation {
        key,
        value: None,
        ttl_seconds: 0,
    }
}

/// Builds the mutations for a batch put. `ttls` holds either one TTL per pair, or a single TTL for
/// all pairs. If `ttls` is empty, the older `ttl` field applies to all pairs.
pub(crate) fn batch_put(
    pairs: Vec<KvPair>,
    ttls: &[u64],
    ttl: u64,
) -> Result<Vec<Mutation>, Refusal> {
    let ttl_at = |place: usize| match ttls {
        [] => ttl,
        [all] => *all,
        each => each[place],
    };
    if ttls.len() > 1 && ttls.len() != pairs.len() {
        return Err(Refusal::text(format!(
            "{} TTLs for {} pairs; send none, one, or one per pair",
            ttls.len(),
            pairs.len()
        )));
    }
    Ok(pairs
        .into_iter()
        .enumerate()
        .map(|(place, pair)| put(pair.key, pair.value, ttl_at(place)))
        .collect())
}

/// Builds a range deletion, which is clipped to the region when it is applied.
pub(crate) fn delete_range(
    space: RawSpace,
    start_key: Bytes,
    end_key: Bytes,
) -> Result<DataCommand, Refusal> {
    if is_inverted(&start_key, &end_key, false) {
        return Err(Refusal::text("the end key precedes the start key"));
    }
    Ok(command(Body::DeleteRange(DeleteRangeCommand {
        space: space.into(),
        start_key,
        end_key,
    })))
}

/// Builds a compare-and-swap command.
pub(crate) fn compare_and_swap(
    space: RawSpace,
    request: kvrpcpb::RawCompareAndSwapRequest,
) -> DataCommand {
    command(Body::CompareAndSwap(CompareAndSwapCommand {
        space: space.into(),
        key: request.key,
        expected: (!request.previous_not_exist).then_some(request.previous_value),
        value: (!request.delete).then_some(request.value),
        ttl_seconds: request.ttl,
    }))
}

pub(crate) fn command(body: Body) -> DataCommand {
    DataCommand {
        session: None,
        body: Some(body),
    }
}

/// Converts pairs to their wire form.
pub(crate) fn pairs(pairs: Vec<(Bytes, Bytes)>) -> Vec<KvPair> {
    pairs
        .into_iter()
        .map(|(key, value)| KvPair {
            key,
            value,
            ..Default::default()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(api_version: i32) -> Context {
        Context {
            region_id: 7,
            api_version,
            ..Default::default()
        }
    }

    fn text(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn column_family_and_api_version_select_the_key_space() {
        assert_eq!(space(None, ""), Ok(RawSpace::RawV1));
        assert_eq!(space(Some(&context(0)), "default"), Ok(RawSpace::RawV1));
        assert_eq!(space(Some(&context(1)), ""), Ok(RawSpace::RawV1));
        assert_eq!(space(Some(&context(2)), ""), Ok(RawSpace::RawV2));
        assert!(space(Some(&context(3)), "").is_err());
        assert!(space(Some(&context(99)), "").is_err());
        for cf in ["lock", "write", "raft", "DEFAULT"] {
            assert!(space(None, cf).is_err(), "{cf}");
        }
    }

    #[test]
    fn a_call_without_context_addresses_no_region() {
        assert_eq!(header(None, Duration::ZERO).region_id, 0);
        assert_eq!(header(Some(&context(0)), Duration::ZERO).region_id, 7);
    }

    #[test]
    fn cluster_id_is_optional_but_must_match() {
        let requested = |cluster_id| Context {
            cluster_id,
            ..Default::default()
        };
        assert_eq!(check_cluster(None, 9), Ok(()));
        assert_eq!(check_cluster(Some(&requested(0)), 9), Ok(()));
        assert_eq!(check_cluster(Some(&requested(9)), 9), Ok(()));
        assert!(check_cluster(Some(&requested(8)), 9).is_err());
        let early = check_cluster(Some(&requested(8)), 0).unwrap_err();
        assert!(early.into_fields().0.unwrap().not_leader.is_some());
    }

    #[test]
    fn oversized_keys_and_v2_keys_without_a_raw_prefix_are_invalid() {
        assert!(can_exist(RawSpace::RawV1, b"k", 8));
        assert!(can_exist(RawSpace::RawV1, b"", 8));
        assert!(!can_exist(RawSpace::RawV2, b"", 8));
        assert!(!can_exist(RawSpace::RawV1, b"123456789", 8));
        assert!(can_exist(RawSpace::RawV2, b"r\0\0\0k", 8));
        assert!(!can_exist(RawSpace::RawV2, b"x\0\0\0k", 8));
        assert!(!can_exist(RawSpace::RawV2, b"r\0", 8));
    }

    #[test]
    fn inverted_ranges_are_detected_in_both_directions() {
        assert!(is_inverted(b"b", b"a", false));
        assert!(!is_inverted(b"a", b"b", false));
        assert!(!is_inverted(b"b", b"", false), "unbounded");
        assert!(!is_inverted(b"b", b"a", true));
        assert!(is_inverted(b"a", b"b", true));
        assert!(!is_inverted(b"", b"b", true), "unbounded");
        let range = |start, end| KeyRange {
            start_key: text(start),
            end_key: text(end),
        };
        assert_eq!(
            scan_ranges(vec![range("a", "b"), range("d", "c")], false),
            [(text("a"), text("b"))]
        );
        assert!(delete_range(RawSpace::RawV1, text("b"), text("a")).is_err());
    }

    #[test]
    fn batch_put_ttl_may_be_absent_shared_or_given_per_pair() {
        let pair = |key| KvPair {
            key: text(key),
            ..Default::default()
        };
        let lives = |ttls: &[u64], ttl| -> Result<Vec<u64>, Refusal> {
            let mutations = batch_put(vec![pair("a"), pair("b")], ttls, ttl)?;
            Ok(mutations.iter().map(|put| put.ttl_seconds).collect())
        };
        assert_eq!(lives(&[], 0), Ok(vec![0, 0]));
        assert_eq!(lives(&[], 9), Ok(vec![9, 9]));
        assert_eq!(lives(&[5], 0), Ok(vec![5, 5]));
        assert_eq!(lives(&[5, 6], 0), Ok(vec![5, 6]));
        assert!(lives(&[5, 6, 7], 0).is_err());
    }

    #[test]
    fn compare_and_swap_distinguishes_absent_from_empty_values() {
        let request = |previous_not_exist, delete| kvrpcpb::RawCompareAndSwapRequest {
            key: text("k"),
            previous_not_exist,
            delete,
            ..Default::default()
        };
        let body = |command: DataCommand| match command.body {
            Some(Body::CompareAndSwap(body)) => body,
            other => panic!("{other:?}"),
        };
        let absent = body(compare_and_swap(RawSpace::RawV1, request(true, false)));
        assert_eq!((absent.expected, absent.value), (None, Some(Bytes::new())));
        let empty = body(compare_and_swap(RawSpace::RawV1, request(false, true)));
        assert_eq!((empty.expected, empty.value), (Some(Bytes::new()), None));
    }
}
