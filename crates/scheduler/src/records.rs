//! The scheduler's records in the system region, and the state that is loaded from them.
//!
//! | key | value |
//! |---|---|
//! | `i` | the next ID to allocate, 8 bytes big-endian |
//! | `t` | the timestamp high-water mark in Unix milliseconds, 8 bytes big-endian |
//! | `v` | the API v1 mode, 8 bytes big-endian |
//! | `g` | the GC state |
//! | `b` | the marker of an incomplete restore |
//! | `a` | the access policy |
//! | `e` | the record of erasures |
//! | `f` | the timestamp from which erasures are recorded, 8 bytes big-endian |
//! | `c` | the incomplete restores of separate ranges; only without `b` |
//! | `h` | the record of eras |
//! | `z` | the leader zones |
//! | `w` | the switch for the HTTP API |
//! | `n` | the eras that name versions; until it exists, they are those of `h` |
//! | `o` | the record of clock readings |
//! | `s` + store ID | `metapb.Store`; ignored once `m` exists |
//! | `m` | the store list |
//! | `r` + region ID | `metapb.Region` as reported; empty if the region no longer exists |
//! | `k` + start key | `metapb.Region` with the range that starts there |
//!
//! A region without a record is unchanged from the bootstrap layout. IDs in keys are 8 bytes,
//! big-endian. The storage layer adds checksums.
//!
//! Ranges have their own records, so that applying a report touches only the records around the
//! reported range. The first report at cluster level 2 writes all range records. Until then, a
//! region's range is the one in its region record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use strata_keys::successor;
use strata_proto::metapb::{Region, Store};
use strata_proto::stratapb::{
    AccessPolicy, HttpApiSwitch, LeaderZones, RestoreList, RestoreMarker, ScopedRestore, StoreList,
    Version1Use,
};
pub use strata_raftstore::SYSTEM_REGION_ID;
use strata_raftstore::{SystemView, SystemViewError};

use crate::directory::RegionDirectory;

/// The first ID that is allocated. Bootstrap uses only smaller IDs.
pub const FIRST_ID: u64 = 1_000_000;

pub(crate) const NEXT_ID_KEY: &[u8] = b"i";
pub(crate) const TIMESTAMP_KEY: &[u8] = b"t";
pub(crate) const V1_MODE_KEY: &[u8] = b"v";
pub(crate) const STORE_LIST_KEY: &[u8] = b"m";
pub(crate) const GC_KEY: &[u8] = b"g";
pub(crate) const RESTORE_KEY: &[u8] = b"b";
pub(crate) const ACCESS_KEY: &[u8] = b"a";
pub(crate) const ERASURES_KEY: &[u8] = b"e";
pub(crate) const ERASURES_SINCE_KEY: &[u8] = b"f";
pub(crate) const SCOPED_RESTORES_KEY: &[u8] = b"c";
pub(crate) const ERAS_KEY: &[u8] = b"h";
pub(crate) const NAMING_ERAS_KEY: &[u8] = b"n";
pub(crate) const CLOCK_KEY: &[u8] = b"o";
pub(crate) const HTTP_API_KEY: &[u8] = b"w";
pub(crate) const LEADER_ZONES_KEY: &[u8] = b"z";
const STORE_PREFIX: u8 = b's';
const REGION_PREFIX: u8 = b'r';
const RANGE_PREFIX: u8 = b'k';

/// Returns the key of a store's record.
pub(crate) fn store_key(store_id: u64) -> Bytes {
    id_key(STORE_PREFIX, store_id)
}

/// Returns the key of a region's record.
pub(crate) fn region_key(region_id: u64) -> Bytes {
    id_key(REGION_PREFIX, region_id)
}

/// Returns the key of the record for the range that starts at `start`.
pub(crate) fn range_key(start: &[u8]) -> Bytes {
    [&[RANGE_PREFIX], start].concat().into()
}

fn id_key(prefix: u8, id: u64) -> Bytes {
    let mut key = vec![prefix];
    key.extend_from_slice(&id.to_be_bytes());
    key.into()
}

/// Reads the message that is stored under `key`. If it is malformed, the error begins with `what`.
pub(crate) fn read_record<M: Message + Default>(
    view: &dyn SystemView,
    key: &[u8],
    what: &str,
) -> Result<Option<M>, SystemViewError> {
    let record = view.get(key)?.map(M::decode).transpose();
    record.map_err(|error| SystemViewError(format!("{what}: {error}")))
}

/// Reads a numeric record. Returns `None` if it does not exist.
pub(crate) fn read_number(
    view: &dyn SystemView,
    key: &[u8],
) -> Result<Option<u64>, SystemViewError> {
    let Some(value) = view.get(key)? else {
        return Ok(None);
    };
    let bytes: [u8; 8] = value[..].try_into().map_err(|_| {
        SystemViewError(format!(
            "the record {} has {} bytes instead of 8",
            String::from_utf8_lossy(key),
            value.len()
        ))
    })?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

/// Everything that region 1 replicates, read at one instant.
#[derive(Debug, Clone, PartialEq)]
pub struct SystemState {
    /// The next ID to allocate.
    pub next_id: u64,
    /// The high-water mark: all timestamps allocated so far are below it. In Unix milliseconds.
    pub reserved_until_ms: u64,
    /// The registered stores, by ID.
    pub stores: BTreeMap<u64, Store>,
    /// The store list, which supersedes `stores` once it exists.
    pub list: Option<StoreList>,
    /// The region directory.
    pub directory: RegionDirectory,
    /// The API v1 mode.
    pub v1: Version1Use,
    /// The incomplete restore, if any.
    pub restore: Option<ScopedRestore>,
    /// The zones in which leaders should be, best first.
    pub leader_zones: Vec<String>,
}

impl SystemState {
    /// Reads the state. `bootstrap` is the cluster's initial region layout.
    ///
    /// # Errors
    /// The view failed, or a record cannot be decoded.
    pub fn load(view: &dyn SystemView, bootstrap: &[Region]) -> Result<Self, SystemViewError> {
        Ok(SystemState {
            next_id: read_number(view, NEXT_ID_KEY)?.unwrap_or(FIRST_ID),
            reserved_until_ms: read_number(view, TIMESTAMP_KEY)?.unwrap_or(0),
            stores: load_stores(view)?,
            list: read_store_list(view)?,
            directory: load_directory(view, bootstrap)?,
            v1: read_v1_mode(view)?,
            leader_zones: read_leader_zones(view)?,
            restore: read_restores(view)?.into_iter().next(),
        })
    }
}

fn read_leader_zones(view: &dyn SystemView) -> Result<Vec<String>, SystemViewError> {
    let record: Option<LeaderZones> =
        read_record(view, LEADER_ZONES_KEY, "cannot decode the leader zones")?;
    Ok(record.unwrap_or_default().zones)
}

/// Reads the API v1 mode, which may be undecided.
pub(crate) fn read_v1_mode(view: &dyn SystemView) -> Result<Version1Use, SystemViewError> {
    let found = read_number(view, V1_MODE_KEY)?.unwrap_or(0);
    let known = i32::try_from(found)
        .ok()
        .and_then(|found| Version1Use::try_from(found).ok());
    known.ok_or_else(|| SystemViewError(format!("unknown API v1 mode {found}")))
}

pub(crate) fn read_restores(view: &dyn SystemView) -> Result<Vec<ScopedRestore>, SystemViewError> {
    let restores = match view.get(RESTORE_KEY)? {
        Some(bytes) => RestoreMarker::decode(bytes).map(|marker| {
            vec![ScopedRestore {
                marker: Some(marker),
                ..ScopedRestore::default()
            }]
        }),
        None => RestoreList::decode(view.get(SCOPED_RESTORES_KEY)?.unwrap_or_default())
            .map(|list| list.restores),
    };
    restores.map_err(|error| SystemViewError(format!("the restore marker: {error}")))
}

/// Reads the access policy, which is empty until it is first changed.
///
/// # Errors
/// The view failed, or the record cannot be decoded.
pub fn read_access(view: &dyn SystemView) -> Result<AccessPolicy, SystemViewError> {
    Ok(read_record(view, ACCESS_KEY, "the access policy")?.unwrap_or_default())
}

/// Reads the switch for the HTTP API, which is off until it is first set.
///
/// # Errors
/// The view failed, or the record cannot be decoded.
pub fn read_http_api(view: &dyn SystemView) -> Result<HttpApiSwitch, SystemViewError> {
    Ok(read_record(view, HTTP_API_KEY, "the switch for the HTTP API")?.unwrap_or_default())
}

pub(crate) fn read_store_list(view: &dyn SystemView) -> Result<Option<StoreList>, SystemViewError> {
    read_record(view, STORE_LIST_KEY, "the store list")
}

fn load_stores(view: &dyn SystemView) -> Result<BTreeMap<u64, Store>, SystemViewError> {
    let mut stores = BTreeMap::new();
    visit(view, STORE_PREFIX, |id, value| {
        let store = Store::decode(value)
            .map_err(|error| SystemViewError(format!("the record of store {id}: {error}")))?;
        stores.insert(id, store);
        Ok(())
    })?;
    Ok(stores)
}

/// Returns whether range records exist.
pub(crate) fn has_ranges(view: &dyn SystemView) -> Result<bool, SystemViewError> {
    let mut found = false;
    view.scan(&[RANGE_PREFIX], &[RANGE_PREFIX + 1], false, &mut |_, _| {
        found = true;
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// Loads the whole directory from the records.
pub(crate) fn load_directory(
    view: &dyn SystemView,
    bootstrap: &[Region],
) -> Result<RegionDirectory, SystemViewError> {
    // A record supersedes the region's bootstrap state.
    let mut known: BTreeMap<u64, Region> = bootstrap
        .iter()
        .map(|region| (region.id, region.clone()))
        .collect();
    visit(view, REGION_PREFIX, |id, value| {
        match value.is_empty() {
            true => known.remove(&id),
            false => known.insert(id, decode_region(id, value)?),
        };
        Ok(())
    })?;
    // Range records exist only from cluster level 2. Until then, each region has exactly one range.
    if !has_ranges(view)? {
        return Ok(RegionDirectory::new(known.into_values()));
    }
    let mut directory = RegionDirectory::default();
    known
        .into_values()
        .for_each(|region| directory.insert_by_id(region));
    load_ranges(view, b"", b"", &mut directory)?;
    Ok(directory)
}

/// Loads only the part of the directory that a report needs: the reported regions, and the regions
/// that they overlap.
pub(crate) fn load_neighbours(
    view: &dyn SystemView,
    bootstrap: &[Region],
    reported: &[Region],
) -> Result<RegionDirectory, SystemViewError> {
    // All parts of a split overlap the same parent region. `loaded` ensures that the parent's
    // ranges are loaded only once.
    let (mut directory, mut loaded) = (RegionDirectory::default(), BTreeSet::new());
    for region in reported {
        load_ranges(view, &region.start_key, &region.end_key, &mut directory)?;
        let overlapped = directory.scan(&region.start_key, &region.end_key);
        let ids: BTreeSet<u64> = overlapped
            .map(|other| other.id)
            .chain([region.id])
            .filter(|id| loaded.insert(*id))
            .collect();
        for id in ids {
            let Some(known) = load_region(view, bootstrap, id)? else {
                continue;
            };
            load_ranges(view, &known.start_key, &known.end_key, &mut directory)?;
            directory.insert_by_id(known);
        }
    }
    Ok(directory)
}

fn load_region(
    view: &dyn SystemView,
    bootstrap: &[Region],
    id: u64,
) -> Result<Option<Region>, SystemViewError> {
    match view.get(&region_key(id))? {
        Some(value) if value.is_empty() => Ok(None),
        Some(value) => decode_region(id, &value).map(Some),
        None => {
            let found = bootstrap.binary_search_by_key(&id, |region| region.id);
            Ok(found.ok().map(|at| bootstrap[at].clone()))
        }
    }
}

/// Loads the range that contains `start`, and later ranges that start before `end`. An empty `end`
/// is unbounded.
fn load_ranges(
    view: &dyn SystemView,
    start: &[u8],
    end: &[u8],
    directory: &mut RegionDirectory,
) -> Result<(), SystemViewError> {
    let mut first = Bytes::copy_from_slice(&[RANGE_PREFIX]);
    let after_start = successor(&range_key(start));
    view.scan(&[RANGE_PREFIX], &after_start, true, &mut |key, _| {
        first = Bytes::copy_from_slice(key);
        ControlFlow::Break(())
    })?;
    let last = match end.is_empty() {
        true => Bytes::copy_from_slice(&[RANGE_PREFIX + 1]),
        false => range_key(end),
    };
    if first >= last {
        return Ok(());
    }
    let mut outcome = Ok(());
    view.scan(&first, &last, false, &mut |key, value| {
        let region = Region::decode(value).ok();
        let region = region.filter(|region| region.start_key == key[1..]);
        match region {
            Some(region) => {
                directory.insert_range(region);
                ControlFlow::Continue(())
            }
            None => {
                let key = key.escape_ascii();
                outcome = Err(SystemViewError(format!(
                    "the record \"{key}\" is not a range"
                )));
                ControlFlow::Break(())
            }
        }
    })?;
    outcome
}

fn decode_region(id: u64, value: &[u8]) -> Result<Region, SystemViewError> {
    Region::decode(value)
        .map_err(|error| SystemViewError(format!("the record of region {id}: {error}")))
}

/// Visits all records with this prefix, passing each one's ID and value.
fn visit(
    view: &dyn SystemView,
    prefix: u8,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), SystemViewError>,
) -> Result<(), SystemViewError> {
    let mut outcome = Ok(());
    view.scan(&[prefix], &[prefix + 1], false, &mut |key, value| {
        let id = <[u8; 8]>::try_from(&key[1..])
            .map(u64::from_be_bytes)
            .map_err(|_| SystemViewError(format!("a record key has {} bytes", key.len())));
        outcome = id.and_then(|id| each(id, value));
        if outcome.is_ok() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    outcome
}
