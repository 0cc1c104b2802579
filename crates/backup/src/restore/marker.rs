//! Records, advances and removes restore markers. A marker is a record in the target cluster that
//! shows that a restore is incomplete. One run of the restore command owns it at a time.

use std::time::Duration;

use strata_client::{RawClient, Timestamp};
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{ArchiveHeader, RestoreMarker, ScopedRestore, UpdateRestores};
use strata_scheduler::{RESTORES_MAX, is_undo, overlap};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::RestoreOptions;
use crate::cluster::Cluster;
use crate::policy::deleted_ids;
use crate::space::{Scope, SpaceExt};
use crate::{Error, Result, Selection, Space, Time};

/// How long an interrupted undo keeps its time readable, like the default hold of a continuous backup.
const UNDO_HOLD: Duration = Duration::from_secs(86_400);
/// After an undo, the user may want to take it back. When the restore marker is removed, the time
/// before the undo is therefore protected from garbage collection for this long.
const FINAL_HOLD: Duration = Duration::from_secs(3600);

/// A marker's `blocks_done` holds either a count of restored blocks or, in an overwrite, a
/// timestamp. No archive has more blocks than this, so a higher value is a timestamp.
const BLOCKS_MAX: u64 = 1 << 32;

/// Identifies the marker of a *copy*, which is a restore under another name (`--as`). It is the
/// upper half of the marker's `owner`.
///
/// A separate flag would change a type in the client's released API. Putting it into the command's
/// hash would keep another version from recognizing the same command, and so from resuming it.
const COPY_OWNER: u64 = u32::from_be_bytes(*b"copy") as u64;

/// Reads or updates a marker, and returns all incomplete restores.
async fn update(
    client: &RawClient,
    action: Action,
    restore: ScopedRestore,
) -> Result<Vec<ScopedRestore>> {
    let update = UpdateRestores {
        action: action.into(),
        restore: Some(restore),
    };
    Ok(client.admin().update_restores(update).await?)
}

pub(crate) fn id_of(restore: &ScopedRestore) -> u64 {
    restore.marker.unwrap_or_default().archive_id
}

/// Returns the error for a command that a restore blocks.
pub(crate) fn blocked_by(restore: &ScopedRestore) -> Error {
    match restore.timestamp {
        0 => Error::IncompleteRestore(id_of(restore)),
        timestamp if is_undo(restore) => Error::IncompleteUndo(id_of(restore), timestamp),
        timestamp => Error::IncompleteTime(id_of(restore), timestamp),
    }
}

/// Returns the named keyspace to which a restore is limited, if any.
pub(crate) fn keyspace_of(restore: &ScopedRestore) -> Option<u32> {
    let first = restore.ranges.first()?;
    Space::ALL[first.space() as usize].keyspace_id(&first.start)
}

/// Returns whether a restore writes a keyspace under another name. Version 0.7.0 does not record that.
pub(crate) fn is_copy(restore: &ScopedRestore) -> bool {
    restore.marker.unwrap_or_default().owner >> 32 == COPY_OWNER
}

async fn recorded_restores(cluster: &Cluster) -> Result<Vec<ScopedRestore>> {
    update(&cluster.raw, Action::Read, ScopedRestore::default()).await
}

/// Returns the incomplete restores. Those whose keyspace has been deleted are omitted, because
/// their partial data is gone with it.
pub(crate) async fn incomplete_restores(cluster: &Cluster) -> Result<Vec<ScopedRestore>> {
    remove_deleted(cluster, is_copy).await
}

/// Returns the incomplete restores whose keyspaces are not deleted. Of the other restores, it
/// removes the markers of those that `unwanted` selects.
///
/// Removing them all would be unsafe. A restore records its marker before it recreates a deleted
/// keyspace, so such a marker may belong to a command that has just started. Only the marker of a
/// restore with `--as` never does, because that restore takes a new keyspace ID.
async fn remove_deleted(
    cluster: &Cluster,
    unwanted: impl Fn(&ScopedRestore) -> bool,
) -> Result<Vec<ScopedRestore>> {
    let mut restores = Vec::new();
    for restore in recorded_restores(cluster).await? {
        match keyspace_of(&restore) {
            Some(id) if deleted_ids(&cluster.policy().await?).contains(&id) => {
                if unwanted(&restore) {
                    Marker::of(cluster, &restore).end(None).await?;
                }
            }
            _ => restores.push(restore),
        }
    }
    Ok(restores)
}

/// Returns whether an incomplete restore covers any key in `scope`.
pub(crate) async fn is_being_restored(cluster: &Cluster, scope: Scope<'_>) -> Result<bool> {
    let mut restores = incomplete_restores(cluster).await?.into_iter();
    Ok(restores.any(|restore| overlap(&restore.ranges, &scope.ranges())))
}

/// Identifies a command that restores a time from a repository, or with the ID 0 from the cluster.
pub(crate) fn command_hash(repository_id: u64, selection: &Selection, time: Option<Time>) -> u64 {
    let time = match time {
        None => String::new(),
        Some(Time::At(timestamp)) => timestamp.to_string(),
        Some(Time::Ago(ago)) => format!("-{}", ago.as_millis()),
    };
    let keyspace = selection.keyspace.as_deref().unwrap_or_default();
    let narrowing = 2 * u64::from(selection.is_single_key) + u64::from(selection.is_only_api_v1);
    xxh3_64_with_seed(
        &[time.as_bytes(), keyspace.as_bytes(), &selection.prefix].join(&0),
        repository_id ^ narrowing,
    )
}

/// Returns the ID under which `part` of an archive is restored. It depends on the scope and the
/// mode, because one restore must not use the progress of a different one, or remove its marker.
pub(super) fn id(archive: &ArchiveHeader, part: &ArchiveHeader, overwrites: bool) -> u64 {
    if !overwrites && Scope::of(archive) == Scope::of(part) {
        return archive.id;
    }
    let keyspace = part.keyspace_id.map_or(0, |id| u64::from(id) + 1);
    let hash = xxh3_64_with_seed(&part.prefix, 2 * keyspace + u64::from(overwrites));
    archive.id ^ (hash >> 32).max(1)
}

/// Returns the marker with this ID, if the cluster has it. Fails if another one overlaps `part`.
pub(super) async fn find(
    cluster: &Cluster,
    id: u64,
    part: &ArchiveHeader,
) -> Result<Option<RestoreMarker>> {
    // An earlier restore of these keys may have been interrupted, and its keyspace deleted since.
    // Its data is then gone, so this run removes its marker and starts over instead of resuming it.
    let overlaps = |other: &ScopedRestore| overlap(&other.ranges, &Scope::of(part).ranges());
    let restores = remove_deleted(cluster, overlaps).await?;
    match restores.into_iter().find(overlaps) {
        Some(other) if id_of(&other) != id => Err(blocked_by(&other)),
        own => Ok(own.and_then(|own| own.marker)),
    }
}

pub(super) struct Marker {
    client: RawClient,
    /// The marker as it was when this run recorded it or took it over.
    record: RestoreMarker,
}

impl Marker {
    /// Creates a handle for another command's marker, with which this process can update or remove
    /// it as if it were the owner.
    fn of(cluster: &Cluster, restore: &ScopedRestore) -> Self {
        Marker {
            client: cluster.raw.clone(),
            record: restore.marker.unwrap_or_default(),
        }
    }

    /// Records the marker, or takes it over from an earlier run, whose `blocks_done` then stays.
    pub(super) async fn begin(
        cluster: &Cluster,
        (archive_id, part): (u64, &ArchiveHeader),
        options: &RestoreOptions,
        blocks_done: u64,
    ) -> Result<Self> {
        let (client, ranges, owner) = (
            cluster.raw.clone(),
            Scope::of(part).ranges(),
            match options.new_name {
                Some(_) => COPY_OWNER << 32 | options.run_id >> 32,
                None => options.run_id,
            },
        );
        let wanted = ScopedRestore {
            marker: Some(RestoreMarker {
                archive_id,
                owner,
                blocks_done,
            }),
            ranges: ranges.clone(),
            timestamp: options.command_hash.map_or(0, |_| part.timestamp),
            command_hash: options.command_hash.unwrap_or(0),
        };
        match update(&client, Action::Begin, wanted)
            .await?
            .iter()
            .find(|known| overlap(&known.ranges, &ranges))
        {
            Some(other) if id_of(other) != archive_id => Err(blocked_by(other)),
            Some(&ScopedRestore {
                marker: Some(record),
                ..
            }) if record.owner == owner => Ok(Marker { client, record }),
            Some(_) => Err(Error::Superseded),
            None => Err(Error::Conflict(format!(
                "{RESTORES_MAX} restores are incomplete: finish one, or run `strata backup abandon`"
            ))),
        }
    }

    /// Returns how many blocks, counted from the start of the archive, earlier runs have written.
    /// In an overwrite, this is instead the timestamp at which the first run began.
    pub(super) fn blocks_done(&self) -> u64 {
        self.record.blocks_done
    }

    /// Keeps a timestamp readable until the marker is removed, but for at most [`UNDO_HOLD`].
    pub(super) async fn hold(&self, timestamp: u64) -> Result<()> {
        self.set_hold(timestamp, UNDO_HOLD).await
    }

    async fn set_hold(&self, timestamp: u64, ttl: Duration) -> Result<()> {
        let service = format!("undo-{:016x}", self.record.archive_id);
        self.client
            .scheduler()
            .hold_timestamp(&service, Timestamp::from_version(timestamp), ttl)
            .await?;
        Ok(())
    }

    /// Returns the marker's owner after an update.
    async fn update(&self, action: Action, blocks_done: u64) -> Result<Option<u64>> {
        let restore = ScopedRestore {
            marker: Some(RestoreMarker {
                blocks_done,
                ..self.record
            }),
            ..ScopedRestore::default()
        };
        let all = update(&self.client, action, restore).await?;
        let mut markers = all.iter().filter_map(|known| known.marker);
        Ok(markers
            .find(|known| known.archive_id == self.record.archive_id)
            .map(|own| own.owner))
    }

    /// Records the progress. Fails if another command has taken over or removed the marker.
    pub(super) async fn advance(&self, blocks_done: u64) -> Result<()> {
        let is_owned = self.update(Action::Advance, blocks_done).await? == Some(self.record.owner);
        is_owned.then_some(()).ok_or(Error::Superseded)
    }

    /// Fails if another command has taken over or removed the marker.
    pub(super) async fn check(&self) -> Result<()> {
        self.advance(self.blocks_done()).await
    }

    /// Removes the marker. If `kept` is given, garbage collection then spares that timestamp for
    /// [`FINAL_HOLD`].
    pub(super) async fn end(self, kept: Option<u64>) -> Result<()> {
        if self.update(Action::End, 0).await?.is_some() {
            return Err(Error::Superseded);
        }
        // After a failure, the hold still expires.
        let ttl = kept.map_or(Duration::ZERO, |_| FINAL_HOLD);
        let _ = self.set_hold(kept.unwrap_or(0), ttl).await;
        Ok(())
    }
}

/// The result of [`abandon`].
pub struct Abandoned {
    /// The ID of the restore marker that was removed.
    pub id: u64,
    /// The timestamp to which the abandoned restore was returning the keys, if it is known.
    pub timestamp: Option<u64>,
    /// In an undo or an overwrite, a timestamp before the first write of the first run.
    pub first_timestamp: Option<u64>,
}

/// Removes the marker with this ID, or else the only one. The restored data stays. If the restore is
/// still running, it stops when it next updates the marker.
///
/// # Errors
/// The cluster does not respond, the restore was resumed meanwhile, or there are several.
pub async fn abandon(client: &RawClient, id: Option<u64>) -> Result<Option<Abandoned>> {
    let cluster = Cluster::new(client);
    let mut restores = recorded_restores(&cluster).await?;
    restores.retain(|known| id.is_none_or(|id| id == id_of(known)));
    let describe = |known: &ScopedRestore| {
        let first = known.ranges.first().map_or(&[][..], |range| &range.start);
        format!(
            "{:016x} (keys from \"{}\")",
            id_of(known),
            first.escape_ascii()
        )
    };
    match &restores[..] {
        [] => Ok(None),
        [only] => {
            let marker = Marker::of(&cluster, only);
            let abandoned = Abandoned {
                id: id_of(only),
                timestamp: Some(only.timestamp).filter(|ts| *ts != 0),
                first_timestamp: Some(marker.blocks_done()).filter(|ts| *ts > BLOCKS_MAX),
            };
            marker.end(abandoned.timestamp).await?;
            Ok(Some(abandoned))
        }
        all => Err(Error::Conflict(format!(
            "several restores are incomplete: specify {}",
            Vec::from_iter(all.iter().map(describe)).join(" or ")
        ))),
    }
}
