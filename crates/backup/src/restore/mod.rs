//! Restores an archive into a cluster.
//!
//! Verify   A file is read completely first (`source`). A pipe is checked block by block, as it is written.
//! Check    The target has this archive's marker, or no data in the archive's range. Nothing has changed so far.
//! Begin    The target adopts the archive's mode of API v1, and records the marker.
//! Write    The range is split (`split`), and blocks are written concurrently (`write`). Writing a block again
//!          changes nothing, so the marker needs only a lower bound of the progress.
//! Compare  The target is read back (`compare`), and the marker is removed.

mod compare;
mod marker;
mod source;
mod split;
mod write;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strata_client::RawClient;
use strata_proto::stratapb::{ArchiveHeader, UpdateRestore, Version1Use};

use crate::archive::Summary;
use crate::cluster::Cluster;
use crate::hold::Hold;
use crate::pace::Pace;
use crate::{Error, Progress, Result, Space, Stage};
use marker::Marker;
pub use marker::abandon;
pub use source::Input;
use source::{Source, Verified};

/// Options of a restore.
pub struct RestoreOptions {
    /// A random number that identifies this run.
    pub run_id: u64,
    /// Accept a salvaged archive.
    pub allow_salvaged: bool,
    /// Maximum bytes of keys and values per second.
    pub rate_limit: Option<NonZeroU64>,
    /// Receives the progress.
    pub progress: Arc<dyn Progress>,
}

/// The result of a restore whose comparison has passed.
#[derive(Debug)]
pub struct Restored {
    /// Summary of the archive.
    pub summary: Summary,
    /// Number of keys in the archive that had expired before this run.
    pub expired: u64,
    /// Number of blocks that an earlier run had written, or `None` if there was no earlier run.
    pub resumed_blocks: Option<u64>,
    /// How long splitting and writing took.
    pub write_time: Duration,
}

/// Restores an archive, or resumes its restore.
///
/// # Errors
/// If the target has a marker afterwards, the call can be repeated with the same archive.
pub async fn restore(
    client: &RawClient,
    input: Input,
    options: RestoreOptions,
) -> Result<Restored> {
    let source = Source::open(input).await?;
    let header = source.header().clone();
    if header.salvaged && !options.allow_salvaged {
        return Err(Error::Salvaged);
    }
    let cluster = Cluster::new(client).await?;
    // Check before the verification as well, because verifying may take an hour.
    check_target(&cluster, &header).await?;
    let start_ms = cluster.txn.timestamp().await?.physical as u64;
    let source = source.verify(start_ms, options.progress.clone()).await?;
    let is_resumed = check_target(&cluster, &header).await?;
    if header.api_v1() != Version1Use::Undecided {
        client.admin().set_api_v1(header.api_v1()).await?;
    }
    let marker = Marker::begin(client.admin(), header.id, options.run_id).await?;
    let resumed_blocks = is_resumed.then_some(marker.blocks_done());
    match complete(&cluster, source, marker, &options).await {
        Ok(restored) => Ok(Restored {
            resumed_blocks,
            ..restored
        }),
        Err(error @ (Error::Superseded | Error::Mismatch { .. })) => Err(error),
        Err(error) => Err(Error::Unfinished(Box::new(error))),
    }
}

async fn complete(
    cluster: &Cluster,
    source: Verified,
    marker: Marker,
    options: &RestoreOptions,
) -> Result<Restored> {
    let began = Instant::now();
    options.progress.begin(Stage::Writing, source.total_bytes());
    let mut pace = Pace::new(options.progress.clone(), options.rate_limit);
    let (summary, expected) = write::write(cluster, source, &marker, &mut pace).await?;
    let write_time = began.elapsed();

    let hold = Hold::acquire(cluster, format!("restore-{:016x}", options.run_id)).await?;
    options
        .progress
        .begin(Stage::Comparing, Some(summary.total().bytes));
    hold.during(compare::compare(
        cluster,
        &summary.header,
        hold.timestamp,
        &expected,
        &mut pace,
    ))
    .await?;
    marker.end().await?;
    Ok(Restored {
        summary,
        expired: expected.expired(),
        resumed_blocks: None,
        write_time,
    })
}

/// Returns whether an earlier restore of this archive is incomplete.
async fn check_target(cluster: &Cluster, header: &ArchiveHeader) -> Result<bool> {
    match cluster
        .raw
        .admin()
        .update_restore(UpdateRestore::default())
        .await?
    {
        Some(marker) if marker.archive_id == header.id => return Ok(true),
        Some(marker) => return Err(Error::IncompleteRestore(marker.archive_id)),
        None => {}
    }
    let conflict = |archive, target| Err(Error::ModeConflict { archive, target });
    match (header.api_v1(), cluster.api_v1().await?) {
        (Version1Use::Raw, Version1Use::Transactional) => return conflict("raw", "transactional"),
        (Version1Use::Transactional, Version1Use::Raw) => return conflict("transactional", "raw"),
        _ => {}
    }
    let timestamp = cluster.txn.timestamp().await?;
    for space in Space::ALL {
        if cluster.has_data((space, &header.prefix), timestamp).await? {
            return Err(Error::NotEmpty(space));
        }
    }
    Ok(false)
}
