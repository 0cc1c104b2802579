//! Runs the [`Coordinator`](strata_txn::Coordinator) of transactions on the leader of region 1.

use std::time::Duration;

use futures::future::BoxFuture;
use strata_proto::stratapb::coordinate_request::Body;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{CoordinateRequest, CoordinateResponse, GcState, UpdateGc};
use strata_raftstore::{InvalidRequest, TRANSACTION_LEVEL};
use strata_scheduler::{TimestampRound, read_gc_state, update_gc};
use strata_txn::{SystemHost, Timestamp};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::leader::SchedulerLeader;
use super::locate::{Locator, forwarding};
use super::timestamps::grant;
use crate::rpc::store_call::read_system;

impl Locator {
    /// Calls the coordinator, locally or on the leader. `forwarded` means that another store sent
    /// the request.
    pub(crate) async fn coordinate(
        &self,
        body: Body,
        deadline: Instant,
        forwarded: bool,
    ) -> Result<CoordinateResponse, Status> {
        let request = CoordinateRequest {
            cluster_id: self.cluster.cluster_id,
            body: Some(body.clone()),
        };
        let response = self.with_leader(
            deadline,
            forwarded,
            |scheduler| {
                let body = body.clone();
                async move {
                    scheduler
                        .coordinator
                        .coordinate(&*scheduler, body)
                        .await
                        .map_err(Status::unavailable)
                }
            },
            |_, channel, time| {
                let request = forwarding(request.clone(), time);
                async move {
                    Ok(StoreTransportClient::new(channel)
                        .coordinate(request)
                        .await?
                        .into_inner())
                }
            },
        );
        timeout_at(deadline, response)
            .await
            .map_err(|_| Status::unavailable("timed out"))?
    }
}

impl SystemHost for SchedulerLeader {
    fn now(&self) -> Duration {
        self.store.now()
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Timestamp, String>> {
        Box::pin(async {
            let granted = grant(self, &mut TimestampRound::default(), 1)
                .await
                .map_err(|error| error.to_string())?;
            Ok(Timestamp::compose(
                granted.physical as u64,
                granted.logical as u64,
            ))
        })
    }

    fn read_gc_state(&self) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async {
            let view = read_system(&self.store, self.config.forward_time)
                .await
                .map_err(|error| error.to_string())?;
            read_gc_state(&*view).map_err(|error| error.to_string())
        })
    }

    fn update_gc(&self, update: UpdateGc) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async {
            // Wait until all stores are upgraded, because an earlier version would stop when
            // applying this command.
            if self.cluster.decisions().in_use().get() < TRANSACTION_LEVEL {
                return Err(InvalidRequest::TransactionsNotYet.to_string());
            }
            Ok(self.write(update_gc(update)).await?.gc.unwrap_or_default())
        })
    }
}
