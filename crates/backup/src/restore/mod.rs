//! Restores an archive into a cluster.
//!
//! 1. Verify: a file is read completely before anything is written (`source`). A pipe can be read
//!    only once, so each of its blocks is checked just before it is written.
//! 2. Check: the target must have this archive's restore marker, or no data in the archive's range.
//!    The target is unchanged up to this point.
//! 3. Begin: the target adopts the archive's API v1 mode, and records the restore marker.
//! 4. Write: the range is split (`split`), and blocks are written concurrently (`write`). Writing a
//!    block is idempotent, so the progress in the marker may lag behind the writes.
//! 5. Compare: the target is read back and compared with the archive (`compare`). Then the marker
//!    is removed.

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

/// The result of a successful restore.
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
/// The archive or the target is unsuitable, or a step failed. If the failed call has left a restore
/// marker in the target, calling again with the same archive resumes the restore.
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
    // Check the target now to fail early, because verifying the archive may take an hour. The check
    // is repeated afterwards.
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

/// Checks that the archive can be restored into the target. Returns whether this resumes an
/// incomplete restore of the same archive.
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
