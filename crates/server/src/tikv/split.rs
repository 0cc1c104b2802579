//! Converts the request and response of TiKV's `SplitRegion` call.

use bytes::Bytes;
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};
use strata_proto::metapb::Region;

use super::convert;
use super::refusal::Refusal;

/// Converts the split keys to region boundaries. Raw API v1 keys are used unchanged, and all others
/// are encoded.
pub(crate) fn boundaries(request: SplitRegionRequest) -> Vec<Bytes> {
    let plain = request.is_raw_kv && !convert::is_api_v2(request.context.as_ref());
    let one = Some(request.split_key).filter(|key| !key.is_empty());
    let keys = one.into_iter().chain(request.split_keys);
    let boundary = |key: Bytes| match plain {
        true => key,
        false => memcomparable::encode(&key).into(),
    };
    keys.map(boundary).collect()
}

/// Builds the response from the regions that a split produced.
pub(crate) fn response(regions: Vec<Region>) -> SplitRegionResponse {
    // Old clients read only `left` and `right`, which describe a split at a single key.
    let [left, right] = match &regions[..] {
        [left, right] => [Some(left.clone()), Some(right.clone())],
        _ => [None, None],
    };
    SplitRegionResponse {
        region_error: None,
        left,
        right,
        regions,
    }
}

/// Builds an error response. The response has no error string, so every error is reported as a
/// region error.
pub(crate) fn error_response(refusal: Refusal) -> SplitRegionResponse {
    let (region_error, _) = refusal.without_pairs().into_pairs();
    SplitRegionResponse {
        region_error,
        ..SplitRegionResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::kvrpcpb::{ApiVersion, Context};

    #[test]
    fn boundaries_are_encoded_except_for_raw_v1_keys() {
        let request = |is_raw_kv, version: ApiVersion| SplitRegionRequest {
            context: Some(Context {
                api_version: version.into(),
                ..Context::default()
            }),
            split_key: "a".into(),
            split_keys: vec!["b".into()],
            is_raw_kv,
        };
        let encoded = |key: &str| Bytes::from(memcomparable::encode(key.as_bytes()));
        assert_eq!(boundaries(request(true, ApiVersion::V1)), ["a", "b"]);
        for other in [
            request(true, ApiVersion::V2),
            request(false, ApiVersion::V1),
        ] {
            assert_eq!(boundaries(other), [encoded("a"), encoded("b")]);
        }
    }

    #[test]
    fn response_sets_left_and_right_only_for_a_single_split_key() {
        let region = |id| Region {
            id,
            ..Region::default()
        };
        let two = response(vec![region(7), region(2)]);
        assert_eq!((two.left, two.right), (Some(region(7)), Some(region(2))));
        let three = response(vec![region(7), region(8), region(2)]);
        assert_eq!((three.left, three.regions.len()), (None, 3));
    }
}
