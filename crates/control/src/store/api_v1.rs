//! Sets the API v1 mode, which permanently determines whether API v1 keys are raw or transactional.

use std::sync::Arc;
use std::time::Duration;

use strata_access::writable_prefixes;
use strata_keys::{ends_before, range_contains};
use strata_proto::pdpb::GetRegionRequest;
use strata_proto::stratapb::{ClusterDecisions, SetApiV1Request, StatusRequest, Version1Use};

use crate::calls::{self, CallError};
use crate::context::Context;
use crate::host::within;
use crate::locator::Locator;

/// How often the raw data is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for searching one region for a raw key.
const SEARCH_TIME: Duration = Duration::from_secs(3);

/// Asks region 1 for a mode, and adopts the one that region 1 has chosen.
pub(crate) async fn set_api_v1(
    locator: &Locator,
    wanted: Version1Use,
    deadline: Duration,
) -> Result<(), CallError> {
    let cluster = &locator.context.cluster;
    if wanted != Version1Use::Undecided && cluster.decisions().v1() == wanted {
        return Ok(());
    }
    let api_v1 = wanted.into();
    let set = locator.call(calls::SetApiV1(SetApiV1Request { api_v1 }), deadline);
    let (result, decided) = match set.await {
        Ok(_) => (Ok(()), Some(api_v1)),
        Err(refusal @ CallError::Invalid(_)) => {
            let status = locator
                .call(calls::Status(StatusRequest {}), deadline)
                .await;
            (Err(refusal), status.ok().and_then(|status| status.api_v1))
        }
        Err(error) => return Err(error),
    };
    if let Some(v1) = decided {
        let decisions = ClusterDecisions {
            v1,
            ..(*cluster.decisions()).clone()
        };
        locator
            .context
            .adopt(decisions)
            .await
            .map_err(CallError::Unavailable)?;
    }
    result
}

/// Returns whether every prefix that a client may write holds raw data, or `None` if a region does
/// not respond. The application of any other prefix may still want transactions.
pub(super) async fn are_all_prefixes_raw(locator: &Locator) -> Option<bool> {
    let Context { host, cluster, .. } = &*locator.context;
    for (mut start, end) in writable_prefixes(&cluster.access()) {
        loop {
            let deadline = host.now() + SEARCH_TIME;
            let lookup = calls::GetRegion(GetRegionRequest {
                region_key: start.clone(),
                ..GetRegionRequest::default()
            });
            let found = locator.call(lookup, deadline).await.ok()?;
            let region = found
                .region
                .filter(|region| range_contains(&region.start_key, &region.end_key, &start))?;
            let (store_id, next) = (found.leader?.store_id, region.end_key.clone());
            let search = host.has_raw_key(store_id, region, (start, end.clone()), SEARCH_TIME);
            if within(&**host, deadline, search).await?? {
                break;
            }
            if !ends_before(&next, &end) {
                return Some(false);
            }
            start = next;
        }
    }
    Some(true)
}

/// Estimates the size of the cluster's raw API v1 data. If the cluster has such data, a stray
/// transaction must not set the API v1 mode to transactional.
///
/// The estimate uses the sizes of all stores. This store's own size is only a lower bound, because
/// the store may have just joined.
pub(crate) fn raw_v1_bytes(context: &Context) -> u64 {
    let (stores, known) = (context.cluster.addresses(), context.cluster.decisions());
    let listed = known.stores.as_ref().map(|list| list.replicas);
    let replicas = listed.unwrap_or(context.options.scheduling.bootstrap_replicas);
    let own = context.host.raw_v1_bytes();
    let total = own.saturating_add(context.health.others_raw_v1_bytes());
    own.max(total / u64::from(replicas).min(stores.len() as u64).max(1))
}

/// Measures this store's raw API v1 data for the other stores, until the mode is decided.
pub(crate) async fn measure_raw_data(context: &Arc<Context>) {
    while context.cluster.decisions().v1() == Version1Use::Undecided {
        let shared = context.clone();
        let measure = move || {
            let bytes = shared.host.raw_v1_bytes();
            shared.health.measure(|_, own| own.raw_v1_bytes = bytes);
        };
        context.host.run_blocking(Box::new(measure)).await;
        context.host.sleep(MEASURE_INTERVAL).await;
    }
}
