//! Generates keys that fall within a given region, and chooses the regions for those of a check.

use crate::args::Api;
use bytes::Bytes;
use strata_client::{Scan, Scheduler};
use strata_keys::{Mode, is_before, memcomparable};
use strata_proto::metapb::Region;
use strata_storage::bootstrap::is_fixed_boundary;

/// The API v2 prefix of transactional keys in the default keyspace.
const TXN_V2_PREFIX: &[u8] = &Mode::Txn.prefix(0);

/// Returns a scan for the first key of a key space.
pub fn first_key() -> Scan {
    Scan {
        limit: Some(1),
        ..Scan::default()
    }
}

/// Lists the regions in which a check may place keys.
///
/// Such a key begins with its region's start, which may be a key of an application, such as
/// `user:4`. That application's scans and watches would then see it. Unless the key space is empty,
/// a region must therefore start at a boundary that no application has caused.
pub async fn usable_regions(
    scheduler: &Scheduler,
    is_empty: bool,
) -> strata_client::Result<impl Iterator<Item = Region>> {
    let regions = scheduler.all_regions().await?.into_iter();
    Ok(regions.map(|info| info.region).filter(move |region| {
        is_empty || region.start_key.is_empty() || is_fixed_boundary(&region.start_key)
    }))
}

/// Returns a key that is in the region and ends with `name`, or `None` if the region's range is too
/// narrow.
///
/// The key is the region's start key followed by `name`, so it cannot sort before the region. It
/// can sort past the region's end only if the end key also begins with the start key. In that case,
/// zero bytes are inserted before `name` to make the key smaller.
pub fn key_in(region: &Region, name: &str) -> Option<Bytes> {
    let with_prefix = |zeros: usize| {
        let mut key = region.start_key.to_vec();
        key.resize(key.len() + zeros, 0);
        key.extend_from_slice(name.as_bytes());
        Bytes::from(key)
    };
    let fits = |key: &Bytes| is_before(key, &region.end_key);
    (0..=9).map(with_prefix).find(fits)
}

/// Like [`key_in`], but for a transactional key, whose encoded form must be in the region.
pub fn txn_key_in(region: &Region, api: Api, name: &str) -> Option<Bytes> {
    let prefix = match api {
        Api::V1 => &[],
        Api::V2 => TXN_V2_PREFIX,
    };
    let decode = |boundary: &[u8]| match boundary {
        [] => Some(Vec::new()),
        _ => memcomparable::decode(boundary).ok().map(|(key, _)| key),
    };
    let plain = Region {
        start_key: decode(&region.start_key)?.max(prefix.to_vec()).into(),
        end_key: decode(&region.end_key)?.into(),
        ..Region::default()
    };
    let key = key_in(&plain, name)?;
    key.starts_with(prefix).then(|| key.slice(prefix.len()..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactional_key_is_within_its_region_and_key_space() {
        let key = |start: &[u8], end: &[u8], api| {
            let region = Region {
                start_key: memcomparable::encode(start).into(),
                end_key: memcomparable::encode(end).into(),
                ..Default::default()
            };
            txn_key_in(&region, api, "name")
        };
        assert_eq!(key(b"a", b"b", Api::V1).unwrap(), "aname");
        assert_eq!(key(b"a", b"z", Api::V2).unwrap(), "name");
        assert_eq!(key(b"x\0\0\0m", b"z", Api::V2).unwrap(), "mname");
        assert_eq!(key(b"a", b"x\0\0\0", Api::V2), None);
        assert_eq!(key(b"x\0\0\x01", b"z", Api::V2), None);
    }

    #[test]
    fn generated_key_is_in_its_region_unless_the_range_is_too_narrow() {
        let cases: [(&[u8], &[u8]); 7] = [
            (b"", b""),
            (b"", b"r\0\0\0\0\0\0\0\xfb"),
            (b"", b"\0\x06\0\0\0\0\0\0\xf9"),
            (b"\0\x06\0\0\0\0\0\0\xf9", b"\0\x0d\0\0\0\0\0\0\xf9"),
            (b"r\0\0\0\0\0\0\0\xfb", b"r\0\0\x01\0\0\0\0\xfb"),
            (b"\xff\xff\xff\xff\0\0\0\0\xfb", b""),
            (b"a", b"a\0\0s"),
        ];
        for (start, end) in cases {
            let region = Region {
                start_key: Bytes::from_static(start),
                end_key: Bytes::from_static(end),
                ..Default::default()
            };
            let key = key_in(&region, "strata-x").expect("the range is wide enough");
            assert!(&key[..] >= start, "{key:02x?} before {start:02x?}");
            assert!(
                end.is_empty() || &key[..] < end,
                "{key:02x?} after {end:02x?}"
            );
        }
        let narrow = Region {
            start_key: Bytes::from_static(b"a"),
            end_key: Bytes::from_static(b"a\0"),
            ..Default::default()
        };
        assert_eq!(key_in(&narrow, "x"), None);
    }
}
