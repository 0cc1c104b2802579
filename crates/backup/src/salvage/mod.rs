//! Writes an archive from the data directories of stopped nodes.
//!
//! Copy     Each data engine is opened in scratch space, and the Raft engines are only read (`directories`).
//! Replay   Interrupted snapshot installs are finished, and the logs are applied to their ends (`replay`).
//! Choose   Each range comes from its most advanced replica (`choose`).
//! Read     Raw values are copied, and locks are decided as far as the surviving records allow.

mod choose;
mod directories;
mod replay;

use std::io::Write;
use std::ops::ControlFlow;

use strata_client::txn::ApiVersion;
use strata_proto::kvrpcpb;
use strata_proto::stratapb::{ArchiveHeader, RawSpace, StoredPair, Version1Use};
use strata_raftstore::dump;
use strata_storage::snapshot::{SnapshotEngine, SnapshotManager};
use strata_storage::{Engine, ReadView};
use strata_txn::SalvagedRanges;

use crate::archive::{Summary, Writer, bytes_of};
use crate::space::Api;
use crate::{Error, Progress, Result, Space, Stage};
pub use directories::Directories;

/// The state of a stopped store.
pub struct Survivor<'a, E: SnapshotEngine> {
    /// Its id.
    pub store_id: u64,
    /// A copy of its data engine, which is changed.
    pub kv: E,
    /// Its Raft engine.
    pub raft: &'a dyn ReadView,
    /// A copy of the snapshots that it has received.
    pub snapshots: SnapshotManager<E::Files>,
}

/// Writes an archive of what the stores hold. `header` is completed: marked as salvaged, and with the missing ranges.
///
/// # Errors
/// The output failed, or a store's data is corrupt.
pub fn salvage<E: SnapshotEngine>(
    stores: &[Survivor<'_, E>],
    mut header: ArchiveHeader,
    output: impl Write,
    progress: &dyn Progress,
) -> Result<Summary> {
    let mut replicas = Vec::new();
    for (place, store) in stores.iter().enumerate() {
        let replayed = replay::replay(place, stores, progress);
        replicas.extend(replayed.map_err(|error| {
            let id = store.store_id;
            Error::Salvage(format!("store {id} cannot be salvaged: {error}"))
        })?);
    }
    let (chosen, missing) = choose::choose(replicas);
    if chosen.is_empty() {
        return Err(Error::Salvage(
            "the directories hold no replica of any region".into(),
        ));
    }
    let views = Vec::from_iter(stores.iter().map(|store| Engine::snapshot(&store.kv)));
    let ranges = Vec::from_iter(
        chosen
            .into_iter()
            .map(|(range, place)| (range, &views[place] as &dyn ReadView)),
    );
    (header.salvaged, header.missing) = (true, missing);
    // A follower may have applied transactions before it heard of the decision.
    read_txn(&ranges, ApiVersion::V1, &mut |_| {
        header.set_api_v1(Version1Use::Transactional);
        ControlFlow::Break(())
    })?;
    progress.begin(Stage::Reading, None);
    let mut writer = Writer::new(output, header)?;
    for space in Space::ALL {
        let mut written = Ok(());
        let mut write = |pair: StoredPair| {
            progress.advance(bytes_of(&pair));
            written = writer.push(space, &pair);
            if written.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        match space.api() {
            Api::Txn(api) => read_txn(&ranges, api, &mut write)?,
            Api::Raw(raw) => read_raw(&ranges, raw, &mut write)?,
        }
        written?;
    }
    Ok(writer.finish()?)
}

type Visit<'a> = &'a mut dyn FnMut(StoredPair) -> ControlFlow<()>;

fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::Salvage(format!(
        "a replica cannot be read ({error}): try fewer directories"
    ))
}

fn read_txn(ranges: &SalvagedRanges<'_>, api: ApiVersion, visit: Visit<'_>) -> Result<()> {
    let version = if api == ApiVersion::V1 {
        kvrpcpb::ApiVersion::V1
    } else {
        kvrpcpb::ApiVersion::V2
    };
    let mut visit = |key, value| {
        visit(StoredPair {
            key,
            value,
            expires_at_ms: 0,
        })
    };
    strata_txn::salvage(ranges, version, &mut visit).map_err(unreadable)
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
