//! The key layout of both engines.
//!
//! | engine | key | value |
//! |---|---|---|
//! | both | 0x01 0x01 | StoreIdent |
//! | raft | 0x01 0x02 region_id 0x01 log_index | Entry |
//! | raft | 0x01 0x02 region_id 0x02 | RaftLocalState |
//! | raft | 0x01 0x09 | RunRecord |
//! | kv, CF `raft` | 0x01 0x02 region_id 0x03 | RaftApplyState |
//! | kv, CF `raft` | 0x01 0x02 region_id 0x04 | copy of RaftLocalState during an install |
//! | kv, CF `raft` | 0x01 0x03 region_id 0x01 | RegionLocalState |
//! | kv, CF `raft` | 0x01 0x04 region_id session_id | client session |
//! | kv, CF `raft` | 0x01 0x05 ... | system region data |
//! | kv, CF `raft` | 0x01 0x06 store_id | StoreIncarnation |
//! | kv, CF `raft` | 0x01 0x07 | ClusterDecisions |
//! | kv, CF `raft` | 0x01 0x08 | number of the last requested flush |
//! | kv, CF `raw` | `z` + plain key | raw v1 value |
//! | kv, CF `raw2` | `z` + enc(`r` + keyspace + key) | raw v2 value |
//! | kv, CFs `lock`, `lock2` | `z` + enc(key) | lock of API v1, v2 |
//! | kv, CFs `write`, `write2` | `z` + enc(key) + inverted commit timestamp | commit or rollback record |
//! | kv, CFs `default`, `default2` | `z` + enc(key) + inverted start timestamp | long value |
//! | kv, CF `journal` | generation region_id log_index | changed keys |
//!
//! Integers in keys are big-endian. A data key is `z` followed by the *compared form* of the user
//! key: the form that is compared with region boundaries. For a raw v1 key, this is the key itself.
//! For any other key, it is the memcomparable encoding ([`compared_form`]). A region therefore
//! covers the same key range in every data column family ([`data_range`]).
//!
//! Parsing never panics on data from disk or the network; it returns `None` instead.

use std::borrow::Cow;

use strata_keys::{
    EncodedKey, Mode, PREFIX_BYTES, PlainKey, Space, may_be_boundary, memcomparable, prefix_end,
};
use strata_proto::stratapb::RawSpace;

use crate::engine::Cf;

const LOCAL: u8 = 0x01;
const LOCAL_IDENT: u8 = 0x01;
const LOCAL_REGION_RAFT: u8 = 0x02;
const LOCAL_REGION_META: u8 = 0x03;
const LOCAL_SESSION: u8 = 0x04;
const LOCAL_SYSTEM: u8 = 0x05;
const LOCAL_INCARNATION: u8 = 0x06;
const LOCAL_DECISIONS: u8 = 0x07;
const LOCAL_FLUSH: u8 = 0x08;
const LOCAL_RUNS: u8 = 0x09;

/// Key that stores the sequence number of the last flush request.
pub(crate) const FLUSH_NUMBER: [u8; 2] = [LOCAL, LOCAL_FLUSH];

const SUFFIX_LOG: u8 = 0x01;
const SUFFIX_RAFT_STATE: u8 = 0x02;
const SUFFIX_APPLY_STATE: u8 = 0x03;
const SUFFIX_RAFT_STATE_COPY: u8 = 0x04;
const SUFFIX_REGION_STATE: u8 = 0x01;

/// First byte of every data key.
pub const DATA_PREFIX: u8 = b'z';
/// The smallest key after all data keys.
const DATA_END: u8 = DATA_PREFIX + 1;

/// Length of a session ID. The ID consists of a region ID, a log index, and an offset within that
/// log entry.
pub const SESSION_ID_BYTES: usize = 20;

/// Length of the timestamp at the end of a versioned key.
pub const TIMESTAMP_BYTES: usize = 8;

/// Returns the key of the `StoreIdent`, which is the same in both engines.
#[must_use]
pub fn store_ident() -> Vec<u8> {
    vec![LOCAL, LOCAL_IDENT]
}

/// Returns the key of the log entry at `index`.
#[must_use]
pub fn raft_log(region_id: u64, index: u64) -> Vec<u8> {
    let mut key = local(LOCAL_REGION_RAFT, region_id, 9);
    key.push(SUFFIX_LOG);
    key.extend_from_slice(&index.to_be_bytes());
    key
}

/// Returns the key range of a region's log entries.
#[must_use]
pub fn raft_log_range(region_id: u64) -> (Vec<u8>, Vec<u8>) {
    (region_raft(region_id, SUFFIX_LOG), raft_state(region_id))
}

/// Returns the region ID and index in a log entry's key, or `None` for any other key.
#[must_use]
pub fn parse_raft_log(key: &[u8]) -> Option<(u64, u64)> {
    let (region_id, suffix) = parse_local(key, LOCAL_REGION_RAFT)?;
    match suffix.split_first()? {
        (&SUFFIX_LOG, index) => Some((region_id, u64::from_be_bytes(index.try_into().ok()?))),
        _ => None,
    }
}

/// Returns the key of a region's `RaftLocalState` in the Raft engine.
#[must_use]
pub fn raft_state(region_id: u64) -> Vec<u8> {
    region_raft(region_id, SUFFIX_RAFT_STATE)
}

/// Returns the region ID in a `RaftLocalState` key, or `None` for any other key.
#[must_use]
pub fn parse_raft_state(key: &[u8]) -> Option<u64> {
    match parse_local(key, LOCAL_REGION_RAFT)? {
        (region_id, [SUFFIX_RAFT_STATE]) => Some(region_id),
        _ => None,
    }
}

/// Returns the region ID in a Raft engine key or key prefix, or `None` if the key does not belong
/// to a region.
pub(crate) fn region_of_raft_key(key: &[u8]) -> Option<u64> {
    parse_local(key, LOCAL_REGION_RAFT).map(|(region_id, _)| region_id)
}

/// Returns the key range of a region's log and `RaftLocalState` in the Raft engine. In the data
/// engine, the same range contains the apply state and the copy of the Raft state.
#[must_use]
pub fn region_raft_range(region_id: u64) -> (Vec<u8>, Vec<u8>) {
    let start = local(LOCAL_REGION_RAFT, region_id, 0);
    let end = prefix_end(&start);
    (start, end)
}

/// Returns the key range of all regions' records in the Raft engine.
#[must_use]
pub fn all_region_raft_range() -> (Vec<u8>, Vec<u8>) {
    area_range(LOCAL_REGION_RAFT)
}

/// Returns the key of a region's `RaftApplyState` in the data engine.
#[must_use]
pub fn apply_state(region_id: u64) -> Vec<u8> {
    region_raft(region_id, SUFFIX_APPLY_STATE)
}

/// Returns the data engine key that holds a copy of the `RaftLocalState` during a snapshot
/// installation.
#[must_use]
pub fn raft_state_copy(region_id: u64) -> Vec<u8> {
    region_raft(region_id, SUFFIX_RAFT_STATE_COPY)
}

/// Returns the key of a region's `RegionLocalState` in the data engine.
#[must_use]
pub fn region_state(region_id: u64) -> Vec<u8> {
    let mut key = local(LOCAL_REGION_META, region_id, 1);
    key.push(SUFFIX_REGION_STATE);
    key
}

/// Returns the key range of all `RegionLocalState` records.
#[must_use]
pub fn all_region_states_range() -> (Vec<u8>, Vec<u8>) {
    area_range(LOCAL_REGION_META)
}

/// Returns the region ID in a `RegionLocalState` key, or `None` for any other key.
#[must_use]
pub fn parse_region_state(key: &[u8]) -> Option<u64> {
    match parse_local(key, LOCAL_REGION_META)? {
        (region_id, [SUFFIX_REGION_STATE]) => Some(region_id),
        _ => None,
    }
}

/// Returns the key of a client session.
#[must_use]
pub fn session(region_id: u64, session_id: &[u8; SESSION_ID_BYTES]) -> Vec<u8> {
    let mut key = local(LOCAL_SESSION, region_id, SESSION_ID_BYTES);
    key.extend_from_slice(session_id);
    key
}

/// Returns the key range of a region's client sessions.
#[must_use]
pub fn session_range(region_id: u64) -> (Vec<u8>, Vec<u8>) {
    let start = local(LOCAL_SESSION, region_id, 0);
    let end = prefix_end(&start);
    (start, end)
}

/// Returns the key of a system region record. The scheduler defines `suffix`.
#[must_use]
pub fn system(suffix: &[u8]) -> Vec<u8> {
    [&[LOCAL, LOCAL_SYSTEM], suffix].concat()
}

/// Returns the key range of all system region records.
#[must_use]
pub fn system_range() -> (Vec<u8>, Vec<u8>) {
    area_range(LOCAL_SYSTEM)
}

/// Returns the suffix of a system region record's key, or `None` for any other key. The scheduler
/// defines the suffixes.
#[must_use]
pub fn parse_system(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(&[LOCAL, LOCAL_SYSTEM])
}

/// Returns the key of the `StoreIncarnation` record for another store.
#[must_use]
pub fn store_incarnation(store_id: u64) -> Vec<u8> {
    local(LOCAL_INCARNATION, store_id, 0)
}

/// Returns the key range of all `StoreIncarnation` records.
#[must_use]
pub fn store_incarnation_range() -> (Vec<u8>, Vec<u8>) {
    area_range(LOCAL_INCARNATION)
}

/// Returns the key of the cluster-wide decisions that region 1 has made.
#[must_use]
pub fn cluster_decisions() -> Vec<u8> {
    vec![LOCAL, LOCAL_DECISIONS]
}

/// Returns the key of the `RunRecord` in the Raft engine.
#[must_use]
pub fn runs() -> Vec<u8> {
    vec![LOCAL, LOCAL_RUNS]
}

/// Returns the column family that stores raw keys of the given API version.
#[must_use]
pub fn raw_cf(space: RawSpace) -> Cf {
    match space {
        RawSpace::RawV1 => Cf::Raw,
        RawSpace::RawV2 => Cf::Raw2,
    }
}

/// Returns the key space that a raw request names.
#[inline]
#[must_use]
pub fn space_of(space: RawSpace) -> Space {
    Space::new(Mode::Raw, space == RawSpace::RawV2)
}

/// Returns the form of a raw key that is used for comparisons with region boundaries. A v1 key is
/// returned unchanged, and a v2 key is encoded. For v2, `key` must include the `r` prefix and the
/// keyspace.
#[must_use]
pub fn compared_form(space: RawSpace, key: &[u8]) -> Cow<'_, [u8]> {
    PlainKey::new(space_of(space), key).encode().into_bytes()
}

/// Returns the engine key of a raw key.
#[must_use]
pub fn raw_key(space: RawSpace, key: &[u8]) -> Vec<u8> {
    data_key(&compared_form(space, key))
}

/// Converts an engine key back to the client's raw key. Returns `None` if it is not a valid raw
/// key.
#[must_use]
pub fn parse_raw_key(space: RawSpace, engine_key: &[u8]) -> Option<Cow<'_, [u8]>> {
    let (&DATA_PREFIX, compared) = engine_key.split_first()? else {
        return None;
    };
    let plain = EncodedKey::new(space_of(space), compared).decode()?;
    Some(plain.into_bytes())
}

/// Returns the engine key of a transactional key. Keys in the column families `default` and `write`
/// end with a timestamp, and keys in `lock` have none. Newer versions sort first.
#[must_use]
pub fn mvcc_key(key: &[u8], timestamp: Option<u64>) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + memcomparable::encoded_len(key.len()) + TIMESTAMP_BYTES);
    out.push(DATA_PREFIX);
    memcomparable::encode_into(&mut out, key);
    if let Some(timestamp) = timestamp {
        out.extend_from_slice(&(!timestamp).to_be_bytes());
    }
    out
}

/// Prepends `z` to `compared` to form an engine key. `compared` must be encoded like a region
/// boundary.
#[must_use]
pub fn data_key(compared: &[u8]) -> Vec<u8> {
    [&[DATA_PREFIX], compared].concat()
}

/// Strips the `z` prefix from an engine key, keeping any MVCC suffix. Returns `None` if it is not a
/// data key.
#[must_use]
pub fn parse_data_key(engine_key: &[u8]) -> Option<&[u8]> {
    engine_key.strip_prefix(&[DATA_PREFIX])
}

/// Returns the half-open engine key range that a region covers in each data column family. An empty
/// `end_key` means the end of all data.
#[must_use]
pub fn data_range(start_key: &[u8], end_key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (data_key(start_key), data_end_key(end_key))
}

/// Converts a region's exclusive end key to an engine key. An empty key means the end of all data.
#[must_use]
pub fn data_end_key(end_key: &[u8]) -> Vec<u8> {
    if end_key.is_empty() {
        vec![DATA_END]
    } else {
        data_key(end_key)
    }
}

/// Returns a region boundary in `(before, after]`. Both arguments are data keys without the `z`
/// prefix. The result is a memcomparable encoding if possible. Every user can list the boundaries,
/// so it has only as much of a key as separates the two. Returns `None` if no valid boundary is
/// found, or if the arguments are two MVCC versions of one key.
///
/// # Panics
/// If the keys are not in ascending order.
#[must_use]
pub fn boundary_between(before: &[u8], after: &[u8]) -> Option<Vec<u8>> {
    assert!(before < after, "{before:?} does not precede {after:?}");
    let unversioned = &after[..after.len().saturating_sub(TIMESTAMP_BYTES)];
    let mut encodings = [after, unversioned].into_iter();
    if let Some(key) = encodings.find_map(memcomparable::decode_exact) {
        let prefix = shortest_prefix(&key, |prefix| before < &memcomparable::encode(prefix)[..]);
        return prefix.map(memcomparable::encode);
    }
    let prefix = shortest_prefix(after, |prefix| before < prefix)?;
    // An encoding pads a short key with zeros, so that of `prefix` sorts before most longer keys. If
    // `before` has at least eight bytes, the encoding of those has the marker 0xFF as its ninth byte,
    // and so sorts after most plain keys that start with them.
    let encoded = [prefix, &before[..before.len().min(8)]].map(memcomparable::encode);
    let fits = |encoded: &Vec<u8>| before < &encoded[..] && &encoded[..] <= after;
    let boundary = (encoded.into_iter().find(fits)).unwrap_or_else(|| prefix.to_vec());
    may_be_boundary(&boundary).then_some(boundary)
}

/// Returns the shortest prefix of `key` that `is_enough`, which must then hold for longer ones too.
fn shortest_prefix(key: &[u8], is_enough: impl Fn(&[u8]) -> bool) -> Option<&[u8]> {
    // Less of such a key would look like the start of a keyspace, which merges never remove.
    let least = Mode::of(key).map_or(1, |_| PREFIX_BYTES + 1).min(key.len());
    let prefixes = Vec::from_iter((least..=key.len()).map(|length| &key[..length]));
    let first = prefixes.partition_point(|prefix| !is_enough(prefix));
    prefixes.get(first).copied()
}

fn area_range(area: u8) -> (Vec<u8>, Vec<u8>) {
    (vec![LOCAL, area], vec![LOCAL, area + 1])
}

fn region_raft(region_id: u64, suffix: u8) -> Vec<u8> {
    let mut key = local(LOCAL_REGION_RAFT, region_id, 1);
    key.push(suffix);
    key
}

fn local(area: u8, id: u64, suffix_bytes: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(10 + suffix_bytes);
    key.extend_from_slice(&[LOCAL, area]);
    key.extend_from_slice(&id.to_be_bytes());
    key
}

fn parse_local(key: &[u8], area: u8) -> Option<(u64, &[u8])> {
    let (id, suffix) = key.strip_prefix(&[LOCAL, area])?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*id), suffix))
}

#[cfg(test)]
mod tests;
