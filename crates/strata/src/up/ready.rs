//! Waits until a local cluster is ready: every node answers, every region has a leader, and a
//! put and a get through the scheduler's look-ups have succeeded in the first and the last region.

use crate::http_get::http_get;
use crate::spread;
use std::sync::Arc;
use std::time::Duration;
use strata_client::{Options, RawClient, RegionInfo, Security};

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(20);
/// Longest wait for a node's `/healthz`.
const HEALTH_TIME: Duration = Duration::from_millis(500);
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
    probe(&client, last).await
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
