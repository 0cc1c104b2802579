//! Seeded property tests. `PROPTEST_RNG_SEED` and `PROPTEST_CASES` select other cases.

use std::borrow::Cow;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngSeed};

use super::*;

pub(crate) fn seeded() -> Config {
    Config {
        rng_seed: RngSeed::Fixed(1),
        ..Config::with_cases(1024)
    }
}

/// Generates short strings from a small set of byte values, so that two strings often differ
/// only at a group boundary.
pub(crate) fn strings() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(
        prop_oneof![Just(0u8), Just(1), Just(0xfe), Just(0xff), any::<u8>()],
        0..20,
    )
}

/// Generates so few keys that they are often empty, equal, adjacent or prefixes of each other.
fn keys() -> impl Strategy<Value = Vec<u8>> {
    vec(select(vec![0_u8, 1, 0xff]), 0..4)
}

fn ids() -> impl Strategy<Value = u32> {
    select(vec![0_u32, 1, 0xff, 0x100, 0xffff, 0x1_0000])
}

fn modes() -> impl Strategy<Value = Mode> {
    select(Mode::ALL.to_vec())
}

#[test]
fn prefixes_match_tikv() {
    assert_eq!(Mode::Raw.key(0x01_0203, b"k"), b"r\x01\x02\x03k");
    assert_eq!(Mode::Txn.range(0xff, b"").end, b"x\0\x01\0");
    assert!(!Space::RawV2.admits(b"r\0\0"));
}

#[test]
fn raw_key_of_api_v1_is_never_copied() {
    let encoded = PlainKey::of_user_key(Mode::Raw, None, b"k").encode();
    let bytes = encoded.decode().unwrap().into_bytes();
    assert!(matches!(bytes, Cow::Borrowed(b"k")));
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn forms_round_trip(mode in modes(), id in proptest::option::of(ids()), key in strings()) {
        let plain = PlainKey::of_user_key(mode, id, &key);
        let space = Space::new(mode, id.is_some());
        prop_assert_eq!(space.user_key(plain.as_ref()), (id, &key[..]));
        prop_assert_eq!(plain.clone().encode().decode(), Some(plain));
    }

    #[test]
    fn space_admits_the_keys_of_its_range(mode in modes(), id in ids(), key in keys()) {
        let key = mode.key(id, &key);
        for space in Space::ALL {
            prop_assert_eq!(space.admits(&key), space.all_keys().contains(&key));
        }
    }

    #[test]
    fn prefix_range_has_exactly_the_keys_with_the_prefix(prefix in keys(), key in keys()) {
        prop_assert_eq!(KeyRange::with_prefix(&prefix).contains(&key), key.starts_with(&prefix));
    }

    #[test]
    fn range_stays_in_its_keyspace(id in ids(), other in ids(), prefix in keys(), key in keys()) {
        let range = Mode::Txn.range(id, &prefix);
        let expected = id == other && key.starts_with(&prefix);
        prop_assert_eq!(range.contains(&Mode::Txn.key(other, &key)), expected);
    }

    #[test]
    fn successor_skips_no_key(key in keys(), other in keys()) {
        prop_assert_eq!(other < successor(&key), other <= key);
    }

    #[test]
    fn intersection_has_the_common_keys(bounds in vec(keys(), 4), key in keys()) {
        let one = KeyRange::new(&bounds[0], &bounds[1]);
        let other = KeyRange::new(&bounds[2], &bounds[3]);
        let common = one.intersection(other);
        let expected = one.contains(&key) && other.contains(&key);
        prop_assert_eq!(common.is_some_and(|range| range.contains(&key)), expected);
        prop_assert!(common.is_none_or(|range| range.contains(range.start)));
    }

    #[test]
    fn union_has_each_key_once(bounds in vec((keys(), keys()), 0..5), key in keys()) {
        let expected = bounds.iter().any(|(start, end)| range_contains(start, end, &key));
        let ranges = Vec::from_iter(KeyRange::union(bounds));
        let count = ranges.iter().filter(|range| range.contains(&key)).count();
        prop_assert_eq!(count, usize::from(expected));
        prop_assert!(ranges.windows(2).all(|pair| pair[0].end < pair[1].start));
    }

    #[test]
    fn printed_keys_are_parsed_back(key in vec(any::<u8>(), 0..text::SHOWN_BYTES_MAX)) {
        let in_message = key.escape_ascii().to_string();
        for printed in [text::escape(&key), text::abbreviated(&key), in_message] {
            prop_assert_eq!(text::unescape(printed.as_bytes(), b"'\""), Ok(key.clone()));
        }
    }
}
