//! Waits until a local cluster is ready: every node answers, every region has a leader, a put and a get
//! through the scheduler's lookups have succeeded in the first and the last region, and every node uses the
//! highest cluster level, which splits and transactions need. The probes are raw, so they do not decide API v1.

use crate::http_get::{http_get, json_page};
use crate::spread;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use strata_client::{Options, RawClient, RegionInfo, Security};

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(20);
/// Longest wait for a node's `/healthz` or `/status`.
const HEALTH_TIME: Duration = Duration::from_millis(500);
/// Longest wait for the cluster level, before all checks are repeated.
const LEVEL_TIME: Duration = Duration::from_secs(2);
/// How often the missing condition is printed on stderr.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);

/// Returns when the cluster is ready.
pub async fn wait(addresses: Vec<String>, options: Options, security: Option<Arc<Security>>) {
    let options = Options {
        operation_timeout: Duration::from_secs(2),
        ..options
    };
    let mut complain = tokio::time::Instant::now() + COMPLAIN_EVERY;
    loop {
        let missing = match check(&addresses, &options, &security).await {
            Ok(()) => return,
            Err(missing) => missing,
        };
        if tokio::time::Instant::now() >= complain {
            crate::output::note(&format!("not ready yet: {missing}"));
            complain += COMPLAIN_EVERY;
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
        let healthy = http_get(address, "/healthz", HEALTH_TIME, security.as_deref()).await;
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

/// Waits until no node's level is about to rise.
async fn await_level(addresses: &[String], security: Option<&Security>) -> Result<(), String> {
    let until = tokio::time::Instant::now() + LEVEL_TIME;
    for (id, address) in (1u64..).zip(addresses) {
        loop {
            let status = json_page(address, "/status", HEALTH_TIME, security).await;
            if !is_level_rising(
                &status.map_err(|fault| format!("node {id}: {fault}"))?,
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

/// By a node's `/status`. The level may never rise on a removed node, or with members that run another binary.
fn is_level_rising(status: &Value, addresses: &[String]) -> bool {
    let is_removed = status["removed"]
        .as_array()
        .is_some_and(|ids| ids.contains(&status["store_id"]));
    let mut members = status["members"].as_object().into_iter().flatten();
    let is_all_local = members.all(|(_, address)| addresses.iter().any(|own| address == own));
    status["level"] != status["supported_level"] && is_all_local && !is_removed
}

/// Puts, gets and removes a key in a region.
async fn probe(client: &RawClient, info: &RegionInfo) -> Result<(), String> {
    let name = format!("strata-up-probe-{}", std::process::id());
    let place = format!("region {}", info.region.id);
    let key = spread::key_in(&info.region, &name)
        .ok_or_else(|| format!("{place} is too narrow for a key"))?;
    let met = |error: strata_client::Error| format!("{place}: {error}");
    client.put(&key, name.clone()).await.map_err(met)?;
    let value = client.get(&key).await.map_err(met)?;
    client.delete(&key).await.map_err(met)?;
    if value.as_deref() != Some(name.as_bytes()) {
        return Err(format!("{place} does not return what was written"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn level_is_awaited_only_where_it_will_rise() {
        let rising = |level: u64, other: &str, removed: u64| {
            let status = json!({
                "store_id": 1, "level": level, "supported_level": 4,
                "members": { "1": "a:1", "2": other }, "removed": [removed],
            });
            is_level_rising(&status, &["a:1".to_owned(), "a:2".to_owned()])
        };
        assert!(rising(3, "a:2", 9));
        assert!(!rising(4, "a:2", 9) && !rising(3, "elsewhere:1", 9) && !rising(3, "a:2", 1));
    }
}
