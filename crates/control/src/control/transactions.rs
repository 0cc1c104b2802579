//! What transactions need to know about the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_proto::metapb::{Peer, Region};
use strata_proto::pdpb::GetRegionRequest;
use strata_proto::stratapb::{
    AccessPolicy, CoordinateRequest, CoordinateResponse, Version1Use, coordinate_request,
};
use strata_raftstore::{Containment, LocalRegions};
use strata_txn::{ClusterView, LedRegions};

use super::Control;
use crate::host::within;
use crate::leader::response;
use crate::{calls, store};

impl Control {
    /// Returns the deadline for a lookup, which is earlier than the caller's `deadline`. The lookup
    /// then waits only briefly for a leader, which leaves the caller time to use the result.
    fn lookup_deadline(&self, deadline: Duration) -> Duration {
        let left = self.context.host.time_until(deadline);
        self.context.now() + self.options().forward_time.min(left * 3 / 4)
    }

    /// Calls the coordinator of transactions.
    ///
    /// # Errors
    /// A description of why the call failed.
    pub async fn coordinate(
        &self,
        body: coordinate_request::Body,
        deadline: Duration,
    ) -> Result<CoordinateResponse, String> {
        let call = calls::Coordinate(CoordinateRequest {
            cluster_id: self.cluster().cluster_id,
            body: Some(body),
        });
        let response = self.locator.call(call, deadline).await;
        response.map_err(|error| error.to_string())
    }
}

impl ClusterView for Control {
    fn led_regions(&self) -> LedRegions {
        let regions = self.context.host.local_regions();
        let (stamp, mut last) = (regions.leaders_stamp(), self.led.lock());
        last.take_if(|(listed_at, _)| *listed_at != stamp);
        let list = || {
            let led = regions.iter().filter(|entry| entry.leads());
            let led = led.filter(|entry| entry.region.id != strata_raftstore::SYSTEM_REGION_ID);
            led.map(|entry| (entry.region.clone(), entry.view.term()))
                .collect()
        };
        last.get_or_insert_with(|| (stamp, list())).1.clone()
    }

    fn replicas(&self) -> Arc<LocalRegions> {
        self.context.host.local_regions()
    }

    fn has_intact_logs(&self) -> bool {
        self.cluster().is_admitted() && self.cluster().reverted().is_none()
    }

    fn serves_damaged(&self) -> bool {
        self.containment() == Containment::Serving
    }

    fn policy(&self) -> Arc<AccessPolicy> {
        self.cluster().access()
    }

    fn levels(&self) -> (u64, u64) {
        let decisions = self.cluster().decisions();
        (decisions.level, decisions.in_use)
    }

    fn v1_use(&self) -> Version1Use {
        self.cluster().decisions().v1()
    }

    fn raw_v1_bytes(&self) -> u64 {
        store::raw_v1_bytes(&self.context)
    }

    fn request_transactional_v1(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let turn = within(self.host(), deadline, self.deciding_v1.lock()).await;
            if turn.is_some() && self.v1_use() == Version1Use::Undecided {
                // The caller reads the outcome from `v1_use`.
                let _ =
                    store::set_api_v1(&self.locator, Version1Use::Transactional, deadline).await;
            }
        })
    }

    fn locate(&self, boundary: Bytes, deadline: Duration) -> BoxFuture<'_, Option<(Region, Peer)>> {
        Box::pin(async move {
            let call = calls::GetRegion(GetRegionRequest {
                region_key: boundary,
                ..GetRegionRequest::default()
            });
            let found = self.locator.call(call, self.lookup_deadline(deadline));
            let found = response::with_leader(found.await.ok()?, self.cluster().store_id);
            found.region.zip(found.leader)
        })
    }
}
