//! Reads the usage of prefixes and keyspaces.

use strata_proto::stratapb::{ClusterUsage, ScopeUsage, UsageReport, UsageRequest, UsageScope};

use super::{Admin, Client};
use crate::error::Result;

impl Admin {
    /// Estimates the size and load of one scope, or of all keyspaces, granted prefixes and quotas.
    /// A client receives only the scopes that it may read.
    ///
    /// # Errors
    /// [`Error::Refused`](crate::Error::Refused) if the caller may not read the scope, and
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time.
    pub async fn usage(&self, scope: Option<UsageScope>) -> Result<ClusterUsage> {
        let report = usage_report(self, scope).await?;
        let scopes = report.scopes.into_iter().map(|row| ScopeUsage {
            scope: row.scope,
            keyspace: row.keyspace,
            users: row.users,
            figures: row.figures,
            quota_bytes: row.quota_bytes,
            is_over_quota: row.is_over_quota,
            id: row.id,
            is_provisional: row.is_provisional,
        });
        Ok(ClusterUsage {
            scopes: scopes.collect(),
            stores: report.stores,
            missing_stores: report.missing_stores,
            regions: report.regions,
            omitted_scopes: report.omitted_scopes,
        })
    }
}

/// Like [`Admin::usage`], but the result may gain fields.
pub async fn usage_report(admin: &Admin, scope: Option<UsageScope>) -> Result<UsageReport> {
    let request = UsageRequest {
        scope,
        regions_max: u32::MAX,
    };
    admin
        .call_any_node_within(
            admin.access_attempt_timeout(),
            &mut false,
            request,
            Client::usage,
        )
        .await
}
