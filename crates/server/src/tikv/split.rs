//! Request and response of TiKV's SplitRegion.

use bytes::Bytes;
use strata_proto::kvrpcpb::{SplitRegionRequest, SplitRegionResponse};
use strata_proto::metapb::Region;
use strata_storage::memcomparable;

use super::convert;
use super::refusal::Refusal;

/// The split keys in the form of region boundaries. Raw keys of API v1 are boundaries as they are, all
/// others are encoded.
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

/// The response with the regions that a split made.
pub(crate) fn response(regions: Vec<Region>) -> SplitRegionResponse {
    // Old clients know the two parts of a single cut.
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

/// The response that carries an error. It has no field for a text, which becomes a region error.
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
    fn boundaries_are_encoded_but_for_raw_keys_of_version_1() {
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
    fn answer_names_both_sides_of_a_single_cut() {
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
