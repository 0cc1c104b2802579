//! Makes the planned changes to the target's keyspaces, users and quotas.

use std::collections::BTreeMap;

use strata_access::find_keyspace;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{ArchiveHeader, ChangeKeyspaceRequest, ChangeQuota, UsageScope};

use super::plan;
use crate::cluster::Cluster;
use crate::{Progress, Result, keyspace_name};

/// What a restore has added to the access policy.
#[derive(Clone, Copy, Debug, Default)]
pub struct Added {
    /// Number of users.
    pub users: u64,
    /// Number of grants.
    pub grants: u64,
    /// Number of quotas.
    pub quotas: u64,
}

/// Checks that the target would accept each `Create` request in `requests`. A node refuses to
/// create a keyspace if its ID holds any data, even deleted versions. A scan does not show those
/// versions, so this function asks a node.
pub(super) async fn check_creations(
    cluster: &Cluster,
    requests: &[ChangeKeyspaceRequest],
) -> Result<()> {
    for request in requests {
        if request.action() == Action::Create {
            let check = ChangeKeyspaceRequest {
                action: Action::CheckCreate.into(),
                ..request.clone()
            };
            cluster.raw.admin().change_keyspace(check).await?;
        }
    }
    Ok(())
}

pub(super) async fn change_keyspaces(
    cluster: &Cluster,
    requests: &[ChangeKeyspaceRequest],
    progress: &dyn Progress,
) -> Result<()> {
    let (admin, mut unconfirmed) = (cluster.raw.admin(), BTreeMap::new());
    for request in requests {
        unconfirmed = admin.change_keyspace(request.clone()).await?.unconfirmed;
        let state = match request.action() {
            Action::Enable => "enabled while its data is restored",
            Action::Disable => "disabled, as in the archive",
            Action::Create | Action::CheckCreate | Action::Delete | Action::Reserve => continue,
        };
        progress.warn(&format!("keyspace {:?} is now {state}", request.name));
    }
    warn(&unconfirmed, "keyspaces", progress);
    Ok(())
}

/// Adds the missing users and grants, and then quotas. The changes are planned again, because the target's
/// users and grants may have changed while the data was being written.
pub(super) async fn add_users(
    cluster: &Cluster,
    header: &ArchiveHeader,
    progress: &dyn Progress,
) -> Result<Added> {
    let mut added = Added::default();
    if header.users.is_empty() && header.quotas.is_empty() {
        return Ok(added);
    }
    let (admin, mut unconfirmed) = (cluster.raw.admin(), BTreeMap::new());
    for change in plan::users(header, cluster.policy().await?)? {
        match change {
            Change::AddUser(_) => added.users += 1,
            _ => added.grants += 1,
        }
        unconfirmed = admin.change_access(change).await?.unconfirmed;
    }
    let policy = cluster.policy().await?;
    for quota in header
        .quotas
        .iter()
        .filter(|quota| policy.quotas.iter().all(|known| known.scope != quota.scope))
    {
        let UsageScope {
            keyspace_id,
            prefix,
        } = quota.scope.clone().unwrap_or_default();
        let keyspace = keyspace_id
            .and_then(|id| keyspace_name(header, id))
            .unwrap_or_default()
            .to_owned();
        if keyspace_id.is_some()
            && find_keyspace(&policy, &keyspace).map(|known| known.id) != keyspace_id
        {
            progress.warn(&format!("the cluster lacks the archive's keyspace {keyspace:?}, so its quota is not restored"));
            continue;
        }
        let change = ChangeQuota {
            keyspace,
            prefix,
            limit_bytes: Some(quota.limit_bytes),
        };
        unconfirmed = admin
            .change_access(Change::Quota(change))
            .await?
            .unconfirmed;
        added.quotas += 1;
    }
    warn(&unconfirmed, "users", progress);
    Ok(added)
}

/// Warns about the stores that have not confirmed the last change. Earlier changes need no warning,
/// because a store that has the last change has all earlier ones too.
fn warn(unconfirmed: &BTreeMap<u64, String>, what: &str, progress: &dyn Progress) {
    for (store_id, reason) in unconfirmed {
        progress.warn(&format!(
            "store {store_id} has not confirmed the restored {what} ({reason})"
        ));
    }
}
