//! Waits until a local cluster is ready, which means:
//! * Every node responds, and every region has a leader.
//! * A get, routed through the scheduler, succeeds in the first and the last region. A leader serves it
//!   only after committing an entry of its term, so this also shows that the region replicates. A put
//!   would be visible to applications, because a region's keys may all be theirs.
//! * Every node knows the cluster's ID, and uses the highest cluster level.

use crate::http_get::{http_get, json_page};
use crate::spread;
use std::sync::Arc;
use std::time::Duration;
use strata_client::{Options, RawClient, RegionInfo, Security};
use strata_diagnosis::pages::status::StatusPage;

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(20);
/// Timeout for a node's `/healthz` or `/status`.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for the nodes to reach the highest cluster level. After this timeout, the
/// readiness checks start over.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the messages on stderr that explain why the cluster is not ready yet.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Returns when the cluster is ready.
pub async fn wait(addresses: Vec<String>, options: Options, security: Option<Arc<Security>>) {
    let options = Options {
        operation_timeout: Duration::from_secs(2),
        ..options
    };
    let mut next_report = tokio::time::Instant::now() + REPORT_INTERVAL;
    loop {
        let missing = match check(&addresses, &options, &security).await {
            Ok(()) => return,
            Err(missing) => missing,
        };
        if tokio::time::Instant::now() >= next_report {
            crate::output::note(&format!("not ready yet: {missing}"));
            next_report += REPORT_INTERVAL;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn check(
    addresses: &[String],
    options: &Options,
    security: &Option<Arc<Security>>,
) -> Result<(), String> {
    for (id, address) in (1..).zip(addresses) {
        let healthy = http_get(address, "/healthz", HEALTH_TIMEOUT, security.as_deref()).await;
        if !matches!(healthy, Ok((200, _))) {
            let id: u64 = id;
            return Err(format!("node {id} is not responding on {address}"));
        }
    }
    let client = RawClient::connect_with(addresses, options.clone(), security.clone())
        .await
        .map_err(|error| error.to_string())?;
    let regions = client
        .scheduler()
        .all_regions()
        .await
        .map_err(|error| error.to_string())?;
    if let Some(info) = regions.iter().find(|info| info.leader.is_none()) {
        return Err(format!("region {} has no leader", info.region.id));
    }
    let (Some(first), Some(last)) = (regions.first(), regions.last()) else {
        return Err("the scheduler has no regions".into());
    };
    probe(&client, first).await?;
    probe(&client, last).await?;
    await_level(addresses, security.as_deref()).await
}

/// Waits until every node uses the highest cluster level. Skips nodes whose level is not expected
/// to rise.
async fn await_level(addresses: &[String], security: Option<&Security>) -> Result<(), String> {
    let until = tokio::time::Instant::now() + LEVEL_TIMEOUT;
    for (id, address) in (1u64..).zip(addresses) {
        loop {
            let status =
                json_page::<StatusPage>(address, "/status", HEALTH_TIMEOUT, security).await;
            if !is_level_rising(
                &status.map_err(|error| format!("node {id}: {error}"))?,
                addresses,
            ) {
                break;
            }
            if tokio::time::Instant::now() >= until {
                return Err(format!("node {id} does not use the highest cluster level"));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// Returns whether a node's `/status` shows that its cluster level is still expected to rise.
/// Returns false for a removed node. Also returns false if the cluster has members that `up` did
/// not start, because those members may run an older version.
fn is_level_rising(status: &StatusPage, addresses: &[String]) -> bool {
    let is_removed = status.removed.contains(&status.store_id);
    let is_all_local = status.members.values().all(|one| addresses.contains(one));
    let is_current = status.cluster_id.is_some() && status.level == status.supported_level;
    !is_current && is_all_local && !is_removed
}

/// Reads a key in a region, unless the region is too narrow for one.
async fn probe(client: &RawClient, info: &RegionInfo) -> Result<(), String> {
    let name = format!("strata-up-probe-{}", std::process::id());
    if let Some(key) = spread::key_in(&info.region, &name) {
        let found = client.get(&key).await;
        found.map_err(|error| format!("region {}: {error}", info.region.id))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn up_waits_for_the_cluster_level_only_if_it_is_expected_to_rise() {
        let rising = |level: u64, other: &str, removed: u64| {
            let status = json!({
                "store_id": 1, "cluster_id": 7, "level": level, "supported_level": 4,
                "members": { "1": "a:1", "2": other }, "removed": [removed],
            });
            let status: StatusPage = serde_json::from_value(status).unwrap();
            is_level_rising(&status, &["a:1".to_owned(), "a:2".to_owned()])
        };
        assert!(rising(3, "a:2", 9));
        assert!(!rising(4, "a:2", 9) && !rising(3, "elsewhere:1", 9) && !rising(3, "a:2", 1));
    }
}
