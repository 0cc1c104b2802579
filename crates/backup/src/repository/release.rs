//! Removes a continuous backup's service safe point, and the cluster's record of it.

use std::time::Duration;

use strata_client::{RawClient, Timestamp};
use strata_scheduler::BACKUPS_MAX;

use super::Repository;
use super::follow::{check_cluster, service};
use crate::{Error, Result};

/// Releases a repository, and all earlier ones at its location. Returns their IDs, at least one.
///
/// # Errors
/// The cluster does not respond, or knows neither the repository nor its location.
pub async fn release(client: &RawClient, repository: &Repository) -> Result<Vec<u64>> {
    let present = repository.view().await.and_then(|view| {
        let identity = view.head.manifest.identity;
        check_cluster(&identity, client.scheduler().cluster_id()).map(|()| identity.id)
    });
    let mut ids = Vec::new();
    if let Ok(id) = present {
        forget(client, id).await?;
        ids.push(id);
    }
    for _ in 0..BACKUPS_MAX {
        let Some(id) = client
            .admin()
            .forget_backup(0, &repository.location)
            .await?
        else {
            break;
        };
        forget(client, id).await?;
        // A running follower may have reported again.
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    if ids.is_empty() {
        present?;
    }
    Ok(ids)
}

/// Releases the repository with this ID.
///
/// # Errors
/// The cluster does not respond, or has no record of it.
pub async fn release_id(client: &RawClient, id: u64) -> Result<()> {
    let known = client.admin().backups().await?;
    if !known
        .iter()
        .flat_map(|backup| &backup.report)
        .any(|report| report.repository_id == id)
    {
        return Err(Error::Repository(format!(
            "the cluster knows no backup {id:016x}: see `strata status`"
        )));
    }
    forget(client, id).await
}

async fn forget(client: &RawClient, id: u64) -> Result<()> {
    let any = Timestamp::from_version(0);
    client
        .scheduler()
        .hold_timestamp(&service(id), any, Duration::ZERO)
        .await?;
    client.admin().forget_backup(id, "").await?;
    Ok(())
}
