//! Records, advances and removes the restore marker. The marker is a record in the target cluster
//! that shows that a restore is incomplete. One run of the restore command owns it at a time.

use strata_client::{Admin, RawClient};
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{RestoreMarker, UpdateRestore};

use crate::cluster::Cluster;
use crate::{Error, Result};

pub(super) struct Marker {
    admin: Admin,
    /// The marker as it was when this run recorded it or took it over.
    record: RestoreMarker,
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
    /// Records the marker, or takes it over from an earlier run.
    pub(super) async fn begin(admin: Admin, archive_id: u64, owner: u64) -> Result<Self> {
        let wanted = RestoreMarker {
            archive_id,
            owner,
            blocks_done: 0,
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
