//! Sends requests to the leaders of other regions, in the same way as a client.

use std::time::Duration;

use bytes::Bytes;
use strata_keys::range_contains;
use strata_proto::kvrpcpb::{ApiVersion, Context};
use strata_proto::metapb::Region;

use super::TxnService;
use crate::error::{Error, Result, shown};
use crate::host::{Request, Response};
use crate::mvcc::Api;

/// Pause after a region error.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for one attempt, so that a hung store does not use up the whole deadline.
const ATTEMPT_TIME: Duration = Duration::from_secs(3);

impl TxnService {
    /// Sends a request to the leader of the region that contains `boundary`, and retries region
    /// errors until the deadline. Returns the region that served the request, and the response.
    pub(crate) async fn call_leader(
        &self,
        api: Api,
        boundary: Bytes,
        deadline: Duration,
        request: impl Fn(&Region, Option<Context>) -> Request,
    ) -> Result<(Region, Response)> {
        let api_version = match api {
            Api::V1 => ApiVersion::V1,
            Api::V2 => ApiVersion::V2,
        };
        while self.host.now() < deadline {
            let until = deadline.min(self.host.now() + ATTEMPT_TIME);
            let found = self.host.cluster().locate(boundary.clone(), until).await;
            let found = found.filter(|(region, _)| {
                range_contains(&region.start_key, &region.end_key, &boundary)
            });
            if let Some((region, leader)) = found.filter(|_| self.host.now() < until) {
                let context = Context {
                    region_id: region.id,
                    region_epoch: region.region_epoch,
                    peer: Some(leader),
                    api_version: api_version.into(),
                    ..Context::default()
                };
                if let Some(response) = self
                    .host
                    .send(leader.store_id, request(&region, Some(context)), until)
                    .await
                {
                    return Ok((region, response));
                }
            }
            self.host
                .sleep_until(deadline.min(self.host.now() + RETRY_PAUSE))
                .await;
        }
        Err(Error::unavailable(format!(
            "the leader of the region at {} did not respond in time",
            shown(&boundary)
        )))
    }
}
