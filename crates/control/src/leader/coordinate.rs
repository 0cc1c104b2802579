//! Runs the [`Coordinator`](strata_txn::Coordinator) of transactions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_proto::stratapb::{
    CoordinateRequest, CoordinateResponse, Erasure, ErasureList, GcState, UpdateGc,
};
use strata_raftstore::SystemView;
use strata_scheduler::{
    TimestampRound, begin_erasures, read_erasures, read_erasures_since, read_gc_state,
    record_erasure, update_gc,
};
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
        self.is_unused.store(false, Ordering::SeqCst);
        (response.unwrap_or_else(|| Err("timed out".to_owned()))).map_err(CallError::Unavailable)
    }

    /// Reads the erasures after `after_number` linearizably.
    pub(super) async fn erasures(
        &self,
        after_number: u64,
        deadline: Duration,
    ) -> Result<ErasureList, CallError> {
        let recorded = within(
            &*self.context.host,
            deadline,
            self.coordinator.await_recordings(),
        );
        recorded
            .await
            .ok_or_else(|| CallError::unavailable("an erasure is being recorded"))?;
        let view = self.read_recording(deadline).await?;
        let mut list = read_erasures(&*view)?;
        list.erasures
            .retain(|erasure| erasure.number > after_number);
        let since = read_erasures_since(&*view)?;
        let gc = read_gc_state(&*view)?;
        (list.recorded_since, list.txn_safe_point) = (since.unwrap_or(0), gc.txn_safe_point);
        Ok(list)
    }

    /// Reads region 1, after beginning the record of erasures if there is none. Every sync and GC
    /// report passes here, so the record begins soon after the cluster has started.
    async fn read_recording(&self, deadline: Duration) -> Result<Arc<dyn SystemView>, CallError> {
        let view = self.read(deadline).await?;
        if read_erasures_since(&*view)?.is_some() {
            return Ok(view);
        }
        let mut since = self.timestamp().await.map_err(CallError::Unavailable)?;
        // Times before the beginning of the record of erasures cannot be read, and the first caller
        // in a new cluster may already have chosen a slightly earlier one. No store erases anything
        // before it has synchronized with region 1, so in an unused cluster, the record can begin
        // at the start of this process. It must not begin much earlier, or an undo to a mistyped
        // time would delete all keys.
        if self.is_unused.load(Ordering::SeqCst) {
            let started = self.context.cluster.process.store.start_timestamp;
            since = since.min(Timestamp::compose(started.unsigned_abs() * 1000, 1));
        }
        self.write(begin_erasures(since.0)).await?;
        self.read(deadline).await
    }

    fn observed(&self, state: GcState) -> GcState {
        self.context.host.observe(Observation::SafePoints(&state));
        self.backups.lock().clone_from(&state.backups);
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
            let view = self.read_recording(deadline).await;
            let view = view.map_err(|error| error.to_string())?;
            let state = read_gc_state(&*view).map_err(|error| error.to_string())?;
            Ok(self.observed(state))
        })
    }

    fn record_erasure(&self, erasure: Erasure) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            let written = self.write(record_erasure(erasure)).await;
            written.map(drop).map_err(|error| error.to_string())
        })
    }

    fn update_gc(&self, update: UpdateGc) -> BoxFuture<'_, Result<GcState, String>> {
        Box::pin(async {
            let written = self.write(update_gc(update)).await;
            let written = written.map_err(|error| error.to_string())?;
            Ok(self.observed(written.gc.unwrap_or_default()))
        })
    }
}
