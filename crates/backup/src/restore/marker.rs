//! Records, advances and removes the restore marker. The marker is a record in the target cluster
//! that shows that a restore is incomplete. One run of the restore command owns it at a time.

use strata_client::{Admin, RawClient};
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{ArchiveHeader, RestoreMarker, UpdateRestore};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cluster::Cluster;
use crate::space::Scope;
use crate::{Error, Result};

pub(super) struct Marker {
    admin: Admin,
    /// The marker as it was when this run recorded it or took it over.
    record: RestoreMarker,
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

/// Returns whether the cluster has the marker with this ID. Fails if it has another.
pub(super) async fn exists(cluster: &Cluster, id: u64) -> Result<bool> {
    let admin = cluster.raw.admin();
    match admin.update_restore(UpdateRestore::default()).await? {
        Some(marker) if marker.archive_id != id => Err(Error::IncompleteRestore(marker.archive_id)),
        marker => Ok(marker.is_some()),
    }
}

async fn update(
    admin: &Admin,
    action: Action,
    marker: RestoreMarker,
) -> Result<Option<RestoreMarker>> {
    let update = UpdateRestore {
        action: action.into(),
        marker: Some(marker),
    };
    Ok(admin.update_restore(update).await?)
}

impl Marker {
    /// Records the marker, or takes it over from an earlier run, whose `blocks_done` then stays.
    pub(super) async fn begin(
        admin: Admin,
        archive_id: u64,
        owner: u64,
        blocks_done: u64,
    ) -> Result<Self> {
        let wanted = RestoreMarker {
            archive_id,
            owner,
            blocks_done,
        };
        match update(&admin, Action::Begin, wanted).await? {
            Some(record) if record.archive_id != archive_id => {
                Err(Error::IncompleteRestore(record.archive_id))
            }
            Some(record) if record.owner == owner => Ok(Marker { admin, record }),
            _ => Err(Error::Superseded),
        }
    }

    /// Returns how many blocks, counted from the start of the archive, earlier runs have written.
    /// In an overwrite, this is instead the timestamp at which the first run began.
    pub(super) fn blocks_done(&self) -> u64 {
        self.record.blocks_done
    }

    /// Records the progress. Fails if another command has taken over or removed the marker.
    pub(super) async fn advance(&self, blocks_done: u64) -> Result<()> {
        match update(
            &self.admin,
            Action::Advance,
            RestoreMarker {
                blocks_done,
                ..self.record
            },
        )
        .await?
        {
            Some(record) if record.owner == self.record.owner => Ok(()),
            _ => Err(Error::Superseded),
        }
    }

    /// Fails if another command has taken over or removed the marker.
    pub(super) async fn check(&self) -> Result<()> {
        self.advance(self.blocks_done()).await
    }

    pub(super) async fn end(self) -> Result<()> {
        match update(&self.admin, Action::End, self.record).await? {
            None => Ok(()),
            Some(_) => Err(Error::Superseded),
        }
    }
}

/// Removes the marker of an incomplete restore, and returns the id of its archive. The restored
/// data stays. If the restore is still running, it stops when it next updates the marker.
///
/// # Errors
/// The cluster does not respond, or the restore was resumed meanwhile.
pub async fn abandon(client: &RawClient) -> Result<Option<u64>> {
    let admin = Cluster::new(client).await?.raw.admin();
    let Some(record) = admin.update_restore(UpdateRestore::default()).await? else {
        return Ok(None);
    };
    Marker { admin, record }.end().await?;
    Ok(Some(record.archive_id))
}
