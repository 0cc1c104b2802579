//! Writes an archive from the data directories of stopped nodes.
//!
//! 1. Copy: each data engine is copied to scratch space and opened there. The Raft engines are only
//!    read (`directories`).
//! 2. Replay: interrupted snapshot installs are finished, and each log is applied to its end
//!    (`replay`).
//! 3. Choose: for each range of each key space, the most advanced replica with readable data is
//!    chosen (`choose`, `damage`). This needs a separate pass over the data, because the archive's
//!    header lists the missing ranges.
//! 4. Read: raw values are copied. Locks are resolved if the surviving records show the outcome of
//!    their transactions.
//!
//! Invariant: data loss is never silent. Either the lost key lies in a range that the archive lists
//! as missing, or a warning says that values may be outdated.

mod choose;
mod damage;
mod directories;
mod diverged;
mod replay;

use std::collections::BTreeSet;
use std::io::Write;
use std::ops::ControlFlow;

use strata_client::txn::ApiVersion;
use strata_proto::kvrpcpb::{self, KeyRange};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{AccessPolicy, ArchiveHeader, RawSpace, StoredPair, Version1Use};
use strata_raftstore::dump;
use strata_storage::snapshot::{SnapshotEngine, SnapshotManager};
use strata_storage::{Cf, ReadView, keys};
use strata_txn::SalvagedRanges;

use crate::archive::{Summary, Writer, bytes_of};
use crate::ranges::merged;
use crate::space::{Api, SpaceExt};
use crate::{Error, Progress, Result, Space, Stage, policy};
use choose::{Part, Quality, Replica, choose};
use damage::WithoutLocks;
pub use directories::Directories;

/// The suffix of every warning about lost writes in a data directory.
const OUTDATED: &str = "unless another directory has its latest writes, the archive may hold outdated or deleted values";

/// The state of a stopped store.
pub struct Survivor<'a, E: SnapshotEngine> {
    /// The store's directory, for use in messages.
    pub name: String,
    /// The store's id.
    pub store_id: u64,
    /// A copy of the store's data engine, which the salvage modifies.
    pub kv: E,
    /// The store's Raft engine.
    pub raft: &'a dyn ReadView,
    /// A copy of the snapshots that the store has received.
    pub snapshots: SnapshotManager<E::Files>,
}

/// Writes an archive of the stores' data. Marks `header` as salvaged and lists the missing ranges
/// in it. Also copies the keyspaces and users from `access` into `header`.
///
/// # Errors
/// The output or a copy cannot be written, or a record is malformed although its checksum matches.
pub fn salvage<E: SnapshotEngine>(
    stores: &[Survivor<'_, E>],
    mut header: ArchiveHeader,
    access: &AccessPolicy,
    output: impl Write,
    progress: &dyn Progress,
) -> Result<Summary> {
    let mut replicas = Vec::new();
    for place in 0..stores.len() {
        let replayed = replay::replay(place, stores, progress);
        replicas.extend(replayed.map_err(|error| Error::Salvage(error.to_string()))?);
    }
    if replicas.is_empty() {
        return Err(Error::Salvage(
            "the directories hold no replica of any region".into(),
        ));
    }
    // A snapshot of an engine could not scan its keys without reading their blobs.
    let sources = Vec::from_iter(stores.iter().map(|store| Source {
        name: &store.name,
        view: &store.kv,
        without_locks: WithoutLocks(&store.kv),
    }));
    progress.begin(Stage::Verifying, None);
    let mut missing = Vec::new();
    let ranges = Space::ALL.map(|space| plan(space, &replicas, &sources, &mut missing, progress));
    (header.salvaged, header.missing) = (true, merged(missing));
    // If any transactional key of API v1 exists, set the API v1 mode to transactional. The recorded
    // mode is not reliable, because a follower may apply transactions before it records the mode.
    read_txn(&ranges[Space::TxnV1 as usize], ApiVersion::V1, &mut |_| {
        header.set_api_v1(Version1Use::Transactional);
        ControlFlow::Break(())
    })?;
    progress.begin(Stage::Reading, None);
    policy::record(&mut header, access);
    let deleted = policy::deleted_ids(access);
    let mut writer = Writer::new(output, header)?;
    let mut unnamed = BTreeSet::new();
    for (space, ranges) in Space::ALL.into_iter().zip(&ranges) {
        let mut written = Ok(());
        let mut write = |pair: StoredPair| {
            progress.advance(bytes_of(&pair));
            let keyspace_id = space.keyspace_id(&pair.key);
            if keyspace_id.is_none_or(|id| !deleted.contains(&id)) {
                unnamed.extend(keyspace_id);
                written = writer.push(space, &pair);
            }
            if written.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let undecided = match space.api() {
            Api::Txn(api) => read_txn(ranges, api, &mut write)?,
            Api::Raw(raw) => read_raw(ranges, raw, &mut write).map(|()| 0)?,
        };
        written?;
        if undecided > 0 {
            progress.warn(&format!(
                "{space} keys may be outdated: {undecided} are locked by transactions whose outcome is in a missing range"
            ));
        }
    }
    for keyspace in &access.keyspaces {
        unnamed.remove(&keyspace.id);
    }
    if !unnamed.is_empty() {
        let ids = Vec::from_iter(unnamed.iter().map(u32::to_string)).join(", ");
        progress.warn(&format!(
            "the archive has data under keyspace IDs without a name ({ids}): to name one, run `strata keyspace create NAME --id ID` on the new cluster before the restore"
        ));
    }
    Ok(writer.finish()?)
}

/// The data of a store after its logs have been replayed.
struct Source<'a> {
    name: &'a str,
    view: &'a dyn ReadView,
    without_locks: WithoutLocks<'a>,
}

impl Source<'_> {
    fn view(&self, quality: Quality) -> &dyn ReadView {
        match quality {
            Quality::WithoutLocks => &self.without_locks,
            Quality::Whole | Quality::Unlisted => self.view,
        }
    }
}

/// Maximum number of unreadable parts that are reported per range. A blob file can cause thousands.
const GAP_WARNINGS_MAX: usize = 16;

/// Chooses the replicas from which a key space is read, and warns about any damage. Ranges whose
/// data may be incomplete are added to `missing`.
fn plan<'a>(
    space: Space,
    replicas: &[Replica],
    sources: &'a [Source<'_>],
    missing: &mut Vec<KeyRange>,
    progress: &dyn Progress,
) -> Vec<(Region, &'a dyn ReadView)> {
    let families = match space.api() {
        Api::Txn(ApiVersion::V1) => vec![Cf::Write, Cf::Default, Cf::Lock],
        Api::Txn(_) => vec![Cf::Write2, Cf::Default2, Cf::Lock2],
        Api::Raw(raw) => vec![keys::raw_cf(raw)],
    };
    let mut candidates = replicas.to_vec();
    if matches!(space.api(), Api::Txn(_)) {
        // Add each replica a second time, as a fallback that ignores the lock column family. The
        // range can then be salvaged even if its locks are unreadable. Ignoring a lock loses a
        // write only if the lock's transaction has already committed, which is rare.
        let whole = replicas
            .iter()
            .filter(|replica| replica.quality == Quality::Whole);
        candidates.extend(whole.map(|replica| Replica {
            quality: Quality::WithoutLocks,
            ..replica.clone()
        }));
    }
    let warn = |replica: &Replica, range: &KeyRange, what: &str| {
        let (name, range) = (sources[replica.store].name, shown(range));
        progress.warn(&format!("{name}: {space} keys {range} {what}"));
    };
    let (parts, gaps) = choose(&candidates, |replica, range| {
        let view = sources[replica.store].view(replica.quality);
        let found = families
            .iter()
            .flat_map(|cf| damage::unreadable(view, *cf, range));
        let gaps = found.enumerate().map(|(count, (gap, error))| {
            if replica.quality != Quality::WithoutLocks && count < GAP_WARNINGS_MAX {
                warn(replica, &gap, &format!("are unreadable ({error})"));
            }
            gap
        });
        merged(gaps.collect())
    });
    missing.extend(gaps);
    let range_of = |Part {
                        range,
                        replica,
                        is_behind,
                    }: Part<'_>| {
        match replica.quality {
            // The store's region list is lost, so the store may not hold all data of this range.
            // Read the data that the store has, but list the range as missing.
            Quality::Unlisted => missing.push(range.clone()),
            Quality::WithoutLocks => warn(
                replica,
                &range,
                "may be outdated: they are read without their locks",
            ),
            Quality::Whole if is_behind => warn(
                replica,
                &range,
                "may be outdated: this replica is behind the damaged one",
            ),
            Quality::Whole => {}
        }
        let region = Region {
            id: replica.region.id,
            start_key: range.start_key,
            end_key: range.end_key,
            ..Region::default()
        };
        (region, sources[replica.store].view(replica.quality))
    };
    parts.into_iter().map(range_of).collect()
}

fn shown(range: &KeyRange) -> String {
    let bound = |key: &[u8], open: &str| match key {
        [] => open.to_owned(),
        key => format!("\"{}\"", key.escape_ascii()),
    };
    let (start, end) = (
        bound(&range.start_key, "the first key"),
        bound(&range.end_key, "the end"),
    );
    format!("from {start} to {end}")
}

type Visit<'a> = &'a mut dyn FnMut(StoredPair) -> ControlFlow<()>;

fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::Salvage(format!(
        "a replica cannot be read ({error}): repeat the command, or omit the directory that holds it"
    ))
}

/// Visits the transactional pairs, and returns the number of locks that could not be resolved.
fn read_txn(ranges: &SalvagedRanges<'_>, api: ApiVersion, visit: Visit<'_>) -> Result<u64> {
    let version = if api == ApiVersion::V1 {
        kvrpcpb::ApiVersion::V1
    } else {
        kvrpcpb::ApiVersion::V2
    };
    strata_txn::salvage(ranges, version, visit).map_err(unreadable)
}

fn read_raw(ranges: &SalvagedRanges<'_>, space: RawSpace, visit: Visit<'_>) -> Result<()> {
    for (range, view) in ranges {
        let mut start = range.start_key.clone();
        loop {
            let page = dump(*view, range, space, (&start, &range.end_key)).map_err(unreadable)?;
            if page.pairs.into_iter().try_for_each(&mut *visit).is_break() {
                return Ok(());
            }
            start = page.next;
            if start.is_empty() {
                break;
            }
        }
    }
    Ok(())
}
