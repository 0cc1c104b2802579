//! Merges regions on request.

use std::time::Duration;

use strata_proto::{metapb, stratapb};

use super::{Admin, Client};
use crate::error::Result;

/// Interval between requests while a merge is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Admin {
    /// Merges a region into its right neighbour, and returns the merged region. The call has no
    /// time limit, because replicas may have to be moved first. `on_progress` receives a
    /// description of what the merge is waiting for, each time that description changes.
    ///
    /// # Errors
    /// [`Error::Refused`](crate::Error::Refused) if the region is unknown or cannot be merged, and
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time.
    pub async fn merge_region(
        &self,
        region_id: u64,
        mut on_progress: impl FnMut(&str),
    ) -> Result<metapb::Region> {
        let (mut end_key, mut waited_for) = (None, String::new());
        loop {
            let request = stratapb::MergeRegionRequest { region_id, end_key };
            let response = self
                .call_any_node(request.clone(), Client::merge_region)
                .await?;
            if let Some(region) = response.region {
                return Ok(region);
            }
            if response.waits_for != waited_for {
                on_progress(&response.waits_for);
            }
            if request.end_key.is_some() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            (end_key, waited_for) = (Some(response.end_key), response.waits_for);
        }
    }
}
