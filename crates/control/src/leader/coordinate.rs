//! Runs the [`Coordinator`](strata_txn::Coordinator) of transactions.

use std::time::Duration;

use futures::future::BoxFuture;
use strata_proto::stratapb::{
    CoordinateRequest, CoordinateResponse, Erasure, ErasureList, GcState, UpdateGc,
};
use strata_raftstore::{ERASURE_LEVEL, InvalidRequest, TRANSACTION_LEVEL};
use strata_scheduler::{TimestampRound, read_erasures, read_gc_state, record_erasure, update_gc};
use strata_txn::{SystemHost, Timestamp};

use super::Leader;
use crate::calls::CallError;
use crate::host::{Observation, within};

impl Leader {
    pub(super) async fn coordinate(
        &self,
        request: CoordinateRequest,
        deadline: Duration,
    ) -> Result<CoordinateResponse, CallError> {
        let body = (request.body).ok_or_else(|| CallError::invalid("the request is empty"))?;
        let response = self.coordinator.coordinate(self, body);
        let response = within(&*self.context.host, deadline, response).await;
        (response.unwrap_or_else(|| Err("timed out".to_owned()))).map_err(CallError::Unavailable)
    }

    /// Reads the erasures after `after_number` linearizably.
    pub(super) async fn erasures(
        &self,
        after_number: u64,
        deadline: Duration,
    ) -> Result<ErasureList, CallError> {
        let view = self.read(deadline).await.map_err(CallError::unavailable)?;
        let mut list = read_erasures(&*view).map_err(CallError::unavailable)?;
        list.erasures
            .retain(|erasure| erasure.number > after_number);
        Ok(list)
    }

    fn observed(&self, state: GcState) -> GcState {
        self.context.host.observe(Observation::SafePoints(&state));
        state
    }
}

impl SystemHost for Leader {
    fn now(&self) -> Duration {
        self.context.now()
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Timestamp, String>> {
        Box::pin(async {
            let granted = self.timestamps(&mut TimestampRound::default(), 1).await;
            let granted = granted.map_err(|error| error.to_string())?;
            let (physical, logical) = (granted.physical as u64, granted.logical as u64);
            Ok(Timestamp::compose(physical, logical))
        })
    }

    fn read_gc_state(&self) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async {
            let deadline = self.context.now() + self.context.options.forward_time;
            let view = (self.read(deadline).await).map_err(|error| error.to_string())?;
            let state = read_gc_state(&*view).map_err(|error| error.to_string())?;
            Ok(self.observed(state))
        })
    }

    fn record_erasure(&self, erasure: Erasure) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            // No backup relies on the record yet. A refusal would block deletions for as long as a
            // stopped store delays the level.
            if self.decisions().in_use < ERASURE_LEVEL {
                return Ok(());
            }
            self.write(record_erasure(erasure)).await.map(drop)
        })
    }

    fn update_gc(&self, update: UpdateGc) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async {
            // Refuse until all stores are upgraded, because a store with an older binary would exit
            // when it applies this command.
            if self.context.cluster.level_in_use().get() < TRANSACTION_LEVEL {
                return Err(InvalidRequest::TransactionsNotYet.to_string());
            }
            let written = self.write(update_gc(update)).await?;
            Ok(self.observed(written.gc.unwrap_or_default()))
        })
    }
}
