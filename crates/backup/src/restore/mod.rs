//! Restores an archive into a cluster.
//!
//! 1. Verify: a file is read completely before anything is written (`source`). A pipe can be read
//!    only once, so each of its blocks is checked just before it is written.
//! 2. Check: the target must have this archive's restore marker, or no data in the archive's range.
//!    Its keyspaces and users must not conflict with the archive's (`plan`). The target is
//!    unchanged up to this point.
//! 3. Begin: the target adopts the archive's API v1 mode, records the restore marker, and creates
//!    the keyspaces (`access`).
//! 4. Write: the range is split (`split`), and blocks are adapted (`part`) and written concurrently
//!    (`write`). Writing a block is idempotent, so the progress in the marker may lag behind the writes.
//! 5. Compare: the target is read back and compared with the archive (`compare`).
//! 6. End: keyspaces that the archive lists as disabled are disabled, and users are added if
//!    requested. Then the marker is removed.
//!
//! A target that has data is restored by `overwrite` instead, which writes the differences (`diff`).
//! It first checks that they fit (`quotas`). `undo` overwrites with the cluster's own past (`origin`), and
//! checks what a resumed run discards (`later`). All of them name the keys that `locks` keep them from restoring.

mod access;
mod compare;
mod diff;
mod later;
mod locks;
mod marker;
mod origin;
mod overwrite;
mod part;
mod plan;
mod quotas;
mod source;
mod split;
mod undo;
mod write;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strata_access::find_keyspace;
use strata_client::{RawClient, Timestamp};
use strata_proto::stratapb::{ArchiveHeader, Version1Use};

use crate::archive::Summary;
use crate::cluster::Cluster;
use crate::hold::Hold;
use crate::pace::Pace;
use crate::repository::Uncertain;
use crate::space::Scope;
use crate::{Error, Progress, Result, Selection, Stage};
pub use access::Added;
pub use diff::{Change, Differences};
use marker::Marker;
pub use marker::{Abandoned, abandon};
pub(crate) use marker::{
    blocked_by, command_hash, id_of, incomplete_restores, is_being_restored, is_copy, keyspace_of,
};
pub use overwrite::{Overwritten, overwrite};
use part::Part;
pub(crate) use part::target_id;
use plan::Keyspaces;
pub use source::Input;
pub(crate) use source::join;
use source::{Source, Verified};
pub use undo::{UndoOptions, undo};

/// Options of a restore.
#[derive(Clone)]
pub struct RestoreOptions {
    /// A random number that identifies this run.
    pub run_id: u64,
    /// The part of the archive to restore.
    pub selection: Selection,
    /// The name under which to restore the selected keyspace. Overwrites and users do not support it.
    pub new_name: Option<String>,
    /// Accept a salvaged archive.
    pub allow_salvaged: bool,
    /// Let an overwrite accept the archive of another cluster.
    pub allow_other_cluster: bool,
    /// Keys that an overwrite leaves unchanged, because the archive may be wrong about them.
    pub uncertain: Vec<Uncertain>,
    /// Identifies the command, if it has chosen a time. Its repetition then resumes with that time.
    pub command_hash: Option<u64>,
    /// Also add the archive's users, grants and quotas that the target lacks.
    pub users: bool,
    /// Maximum bytes of keys and values per second.
    pub rate_limit: Option<NonZeroU64>,
    /// Receives progress reports and warnings.
    pub progress: Arc<dyn Progress>,
}

/// The result of a successful restore.
#[derive(Debug)]
pub struct Restored {
    /// Summary of the archive.
    pub summary: Summary,
    /// Number of selected keys that are restored.
    pub keys: u64,
    /// Number of selected keys that had expired before this run.
    pub expired: u64,
    /// Number of locks in the archive. Nobody holds them after the restore.
    pub locks: u64,
    /// Number of blocks that an earlier run had written, or `None` if there was no earlier run.
    pub resumed_blocks: Option<u64>,
    /// How long splitting and writing took.
    pub write_time: Duration,
    /// The users and grants that this run has added.
    pub added: Added,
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
    let header = crate::narrow(source.header(), &options.selection)?;
    let mut id = marker::id(source.header(), &header, false);
    if header.salvaged && !options.allow_salvaged {
        return Err(Error::Salvaged);
    }
    let cluster = Cluster::new(client);
    let mut part = Part::new(header);
    if let Some(name) = &options.new_name {
        // Each target needs its own marker. The upper half still identifies the archive.
        id ^= u64::from(part.rename(name, &cluster.policy().await?)?) + 1;
    }
    let header = &part.header;
    // Check the target now to fail early, because verifying the archive may take an hour. The check
    // is repeated afterwards.
    check(&cluster, header, id, options.users).await?;
    let start_ms = cluster.txn.timestamp().await?.physical as u64;
    warn_if_behind(start_ms, header, &*options.progress);
    let source = source
        .verify(part.clone(), start_ms, options.progress.clone())
        .await?;
    let (is_resumed, keyspaces) = check(&cluster, header, id, options.users).await?;
    keyspaces.check_data(source.keyspace_ids())?;
    if header.api_v1() != Version1Use::Undecided {
        client.admin().set_api_v1(header.api_v1()).await?;
    }
    let marker = Marker::begin(&cluster, (id, header), &options, 0).await?;
    complete(
        &cluster, source, &part, &keyspaces, marker, is_resumed, &options,
    )
    .await
    .map_err(unfinished)
}

/// Warns if the cluster will allocate timestamps that the archive's cluster has already used.
fn warn_if_behind(now_ms: u64, header: &ArchiveHeader, progress: &dyn Progress) {
    let archive_ms = Timestamp::from_version(header.timestamp).physical as u64;
    if archive_ms > now_ms {
        progress.warn(&format!(
            "the cluster's time is {} s behind the archive's: until it catches up, new fencing tokens may be lower than earlier ones, except for the locks that a restore without --overwrite writes; check the clocks",
            (archive_ms - now_ms).div_ceil(1000)
        ));
    }
}

/// Adds to an error that the restore's marker remains.
fn unfinished(error: Error) -> Error {
    match error {
        Error::Superseded | Error::Mismatch { .. } | Error::Disturbed(_) => error,
        Error::Conflict(reason) => Error::Conflict(format!(
            "the restore is incomplete (`strata backup abandon` gives it up): {reason}"
        )),
        _ => Error::Unfinished(Box::new(error)),
    }
}

/// Adds only the users and grants of an archive, skipping those that the cluster already has. This
/// completes a restore that ran without [`RestoreOptions::users`].
///
/// # Errors
/// The archive was salvaged and the options do not allow that, a user or grant conflicts with the
/// cluster, or a call failed. Calling again adds the remaining users and grants.
pub async fn restore_users(
    client: &RawClient,
    header: &ArchiveHeader,
    allow_salvaged: bool,
    progress: &dyn Progress,
) -> Result<Added> {
    if header.salvaged && !allow_salvaged {
        return Err(Error::Salvaged);
    }
    access::add_users(&Cluster::new(client), header, progress).await
}

async fn complete(
    cluster: &Cluster,
    source: Verified,
    part: &Part,
    keyspaces: &Keyspaces,
    marker: Marker,
    is_resumed: bool,
    options: &RestoreOptions,
) -> Result<Restored> {
    let header = &part.header;
    let resumed_blocks = is_resumed.then_some(marker.blocks_done());
    for warning in &keyspaces.warnings {
        options.progress.warn(warning);
    }
    access::change_keyspaces(cluster, &keyspaces.before, &*options.progress).await?;
    let began = Instant::now();
    options.progress.begin(Stage::Writing, source.total_bytes());
    let mut pace = Pace::new(options.progress.clone(), options.rate_limit);
    let (summary, expected) =
        write::write(cluster, source, part.clone(), keyspaces, &marker, &mut pace).await?;
    let write_time = began.elapsed();

    let hold = Hold::acquire(cluster, format!("restore-{:016x}", options.run_id)).await?;
    options
        .progress
        .begin(Stage::Comparing, Some(expected.total().bytes));
    hold.during(compare::compare(
        cluster,
        header,
        hold.timestamp,
        &expected,
        &mut pace,
    ))
    .await?;
    access::change_keyspaces(cluster, &keyspaces.after, &*options.progress).await?;
    let added = match options.users {
        true => access::add_users(cluster, header, &*options.progress).await?,
        false => Added::default(),
    };
    marker.end(None).await?;
    Ok(Restored {
        summary,
        keys: expected.total().pairs - expected.expired(),
        expired: expected.expired(),
        locks: expected.locks,
        resumed_blocks,
        write_time,
        added,
    })
}

/// Checks that the archive can be restored into the target. Returns whether this run resumes an
/// incomplete restore of the same archive, and the planned keyspace changes.
async fn check(
    cluster: &Cluster,
    header: &ArchiveHeader,
    id: u64,
    with_users: bool,
) -> Result<(bool, Keyspaces)> {
    let mut policy = cluster.policy().await?;
    let mut scope = Scope::of(header);
    // A keyspace can be created only if its ID holds no data at all. So if the restore must create
    // a keyspace, also check for existing data outside the archive's prefix.
    if header
        .keyspaces
        .iter()
        .any(|keyspace| find_keyspace(&policy, &keyspace.name).is_none())
    {
        (scope.prefix, scope.without_raw) = (&[], false);
    }
    let keyspaces = Keyspaces::plan(header, &mut policy)?;
    if with_users {
        plan::users(header, policy)?;
    }
    let is_resumed = marker::find(cluster, id, header).await?.is_some();
    if !is_resumed {
        check_mode(cluster, header).await?;
        cluster.check_empty(scope).await?;
    }
    access::check_creations(cluster, &keyspaces.before).await?;
    Ok((is_resumed, keyspaces))
}

/// Checks that the target's API v1 mode is compatible with the archive's.
async fn check_mode(cluster: &Cluster, header: &ArchiveHeader) -> Result<()> {
    let conflict = |archive, target| Err(Error::ModeConflict { archive, target });
    match (header.api_v1(), cluster.api_v1().await?) {
        (Version1Use::Raw, Version1Use::Transactional) => conflict("raw", "transactional"),
        (Version1Use::Transactional, Version1Use::Raw) => conflict("transactional", "raw"),
        _ => Ok(()),
    }
}
