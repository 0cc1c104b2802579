//! Refuses raw puts that exceed a quota. The transaction layer checks prewrites.

use strata_access::{Permissions, check_raw_quotas};
use strata_raftstore::{Request, StoreHandle};

/// Returns the reason if this store must refuse the request. Only the region's leader refuses. Any
/// other store may have an outdated policy, and after a refusal, a client looks for no other store.
pub(crate) fn check_quota(
    store: &StoreHandle,
    permissions: &Permissions,
    request: &Request,
) -> Result<(), String> {
    check_raw_quotas(permissions.policy(), &request.body).or_else(|reason| {
        match store.local_regions().get(request.header.region_id) {
            Some(region) if region.leads() => Err(reason),
            _ => Ok(()),
        }
    })
}
