//! Compares the key ranges built from grants with a simple model, which checks whether a key starts
//! with a granted prefix.

use super::*;

/// Returns all keys of up to `length` bytes, in order. The keys use a small alphabet that includes
/// 0x00 and 0xFF.
fn keys_up_to(length: usize) -> Vec<Vec<u8>> {
    let mut keys = vec![Vec::new()];
    for byte in [0x00, 0x01, 0xfe, 0xff].into_iter().filter(|_| length > 0) {
        let tails = keys_up_to(length - 1).into_iter();
        keys.extend(tails.map(|tail| [&[byte], &tail[..]].concat()));
    }
    keys
}

/// Tests every pair of short prefixes against every pair of range bounds. The test is exhaustive,
/// so it needs no random seed.
#[test]
fn ranges_hold_exactly_the_keys_with_a_granted_prefix() {
    let (short, mut keys) = (keys_up_to(2), keys_up_to(3));
    // Also add keys that end in the byte 0x80. No granted prefix contains that byte, so every gap
    // between two grants gets a test key.
    keys.extend(short.iter().map(|key| [&key[..], &[0x80]].concat()));
    keys.sort();
    let pairs =
        || (short.iter()).flat_map(|one| short.iter().map(move |other| (&one[..], &other[..])));
    let mut policies = 0;
    for (one, other) in pairs().filter(|(one, other)| one <= other) {
        let mut policy = enabled();
        change(&mut policy, Change::Grant(prefix("app", other)));
        match apply(&policy, &Change::Grant(prefix("app", one)), 7) {
            Ok(next) => policy = next.unwrap_or(policy),
            Err(_) => {
                assert!(other.starts_with(one));
                continue;
            }
        }
        policies += 1;
        let permissions = permissions(&policy, "app");
        let ranges = &permissions.grants(false).unwrap().readable;
        let is_granted = |key: &&Vec<u8>| key.starts_with(one) || key.starts_with(other);
        assert!(
            keys.iter()
                .all(|key| ranges.contains(key) == is_granted(&key))
        );
        let between = |start: &[u8], end: &[u8]| {
            let is_inside =
                |key: &&Vec<u8>| key[..] >= *start && (end.is_empty() || key[..] < *end);
            Vec::from_iter(keys.iter().filter(is_inside))
        };
        for (start, end) in pairs() {
            let case = || format!("{one:?} and {other:?} from {start:?} to {end:?}");
            let all = between(start, end);
            let expected = Vec::from_iter(all.iter().copied().filter(is_granted));
            let mut parts = Vec::from_iter(ranges.clip(start, end, false));
            let found = parts.iter().flat_map(|(start, end)| between(start, end));
            assert_eq!(Vec::from_iter(found), expected, "{}", case());
            assert_eq!(ranges.covers(start, end), all == expected, "{}", case());
            parts.reverse();
            assert!(ranges.clip(start, end, true).eq(parts), "{}", case());
        }
    }
    assert!(policies > 150, "{policies} policies");
}
