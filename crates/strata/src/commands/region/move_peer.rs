//! `strata region add-peer`, `remove-peer` and `move-peer`.

use crate::args::Global;
use crate::exit::{Failure, Outcome};
use crate::output;
use serde_json::json;
use std::time::Duration;
use strata_client::{Admin, Error};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Changes the region's replicas. Waits until the region has a replica on store `to`, and no longer
/// has one on store `from`.
pub async fn run(
    global: &Global,
    admin: Admin,
    id: u64,
    from: Option<u64>,
    to: Option<u64>,
) -> Outcome {
    let mut shown = String::new();
    while let Some(waits_for) = admin.move_peer(id, from, to).await.map_err(failure)? {
        if waits_for != shown {
            output::note(&format!("region {id}: waiting for {waits_for}"));
            shown = waits_for;
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
    let region = admin.scheduler().region_by_id(id).await?.region;
    let mut stores = Vec::from_iter(region.stores());
    stores.sort_unstable();
    let json = json!({ "region_id": id, "stores": stores });
    output::print(global.format, &json, || {
        let stores = output::ids(&stores, ", ");
        format!("the stores of region {id} are now: {stores}")
    })
}

fn failure(error: Error) -> Failure {
    match error {
        Error::NotFound(message) => Failure::error(message),
        error => error.into(),
    }
}
