//! Dispatches each call to the code that serves it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use strata_proto::pdpb::{AllocIdResponse, SplitAndScatterRegionsResponse};
use strata_proto::stratapb::BackupList;
use strata_scheduler::{allocate_ids, read_response};

use super::{Leader, Lookup, response};
use crate::calls::{Call, CallError, Reply};
use crate::host::within;

impl Leader {
    /// Serves a call. The future is boxed, because it must be large enough for any kind of call.
    pub(crate) fn serve(
        self: Arc<Self>,
        call: Call,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Reply, CallError>> {
        Box::pin(async move { self.dispatch(call, deadline).await })
    }

    async fn dispatch(
        self: &Arc<Self>,
        call: Call,
        deadline: Duration,
    ) -> Result<Reply, CallError> {
        Ok(match call {
            Call::Report(reports) => Reply::Report(self.on_reports(reports)),
            Call::Coordinate(call) => Reply::Coordinate(self.coordinate(call, deadline).await?),
            Call::Join(call) => Reply::Join(self.join(call, deadline).await?),
            Call::Status(_) => Reply::Status(self.status()),
            Call::ForgetStore(call) => Reply::ForgetStore(self.forget(call, deadline).await?),
            Call::ReplaceStore(call) => {
                Reply::ReplaceStore(self.replace_store(call, deadline).await?)
            }
            Call::ChangeCluster(call) => {
                Reply::ChangeCluster(self.change_cluster(call, deadline).await?)
            }
            Call::SetApiV1(call) => Reply::SetApiV1(self.set_api_v1(call, deadline).await?),
            Call::GetTopology(_) => Reply::GetTopology(self.topology()),
            Call::SetLeaderZones(call) => {
                Reply::SetLeaderZones(self.set_leader_zones(&call.zones, deadline).await?)
            }
            Call::HttpApi(call) => Reply::HttpApi(self.http_api(call.enable, deadline).await?),
            Call::Scheduling(_) => Reply::Scheduling(self.scheduling()?),
            Call::MovePeer(call) => Reply::MovePeer(self.move_peer(call, deadline).await?),
            Call::MergeRegion(call) => Reply::MergeRegion(self.merge_region(call, deadline).await?),
            Call::ReportBackup(report) => Reply::ReportBackup(self.report_backup(report).await?),
            Call::Restores(update) => Reply::Restores(self.update_restores(update).await?),
            Call::Backups(_) => Reply::Backups(BackupList {
                backups: self.backup_lags(),
            }),
            Call::Eras(call) => Reply::Eras(self.eras(call, deadline).await?),
            Call::History(call) => Reply::History(self.history(call, deadline).await?),
            Call::Erasures(call) => {
                Reply::Erasures(self.erasures(call.after_number, deadline).await?)
            }
            Call::ChangeAccess(call) => {
                Reply::ChangeAccess(self.change_access(call, deadline).await?)
            }
            Call::GetAccess(call) => Reply::GetAccess(self.get_access(call, deadline).await?),
            Call::SyncAccess(call) => Reply::SyncAccess(self.context.sync_access(&call).await?),
            Call::VerifyRegion(call) => {
                Reply::VerifyRegion(self.verify_region(call, deadline).await?)
            }
            Call::Usage(call) => Reply::Usage(self.usage(call).await?),
            Call::ChecksumReplica(_) | Call::MeasureUsage(_) => {
                unreachable!("the receiving store serves this call")
            }
            Call::AllocId(call) => Reply::AllocId(self.allocate_ids(call.count, deadline).await?),
            Call::GetStore(call) => Reply::GetStore(self.get_store(call.store_id)),
            Call::GetAllStores(call) => Reply::GetAllStores(self.get_all_stores(&call)),
            Call::GetRegion(call) => Reply::GetRegion(
                self.get_region(Lookup::Key(call.region_key), deadline)
                    .await,
            ),
            Call::GetPrevRegion(call) => {
                let lookup = Lookup::Before(call.region_key);
                Reply::GetPrevRegion(self.get_region(lookup, deadline).await)
            }
            Call::GetRegionById(call) => {
                Reply::GetRegionById(self.get_region(Lookup::Id(call.region_id), deadline).await)
            }
            Call::ScanRegions(call) => Reply::ScanRegions(self.scan_regions(call, deadline).await),
            Call::QueryRegion(call) => Reply::QueryRegion(self.query_regions(&call)),
            Call::SplitRegions(call) => {
                let split = self.split(call.split_keys, call.retry_limit, deadline);
                Reply::SplitRegions(split.await?)
            }
            Call::SplitAndScatterRegions(call) => {
                let split = self.split(call.split_keys.clone(), call.retry_limit, deadline);
                let split = split.await?;
                // Scatter every region that ends at a split key, even if this attempt did not
                // create it. An earlier attempt of this call may have created some of the regions.
                let scattered = self.scatter(&self.ending_at(&call.split_keys))?;
                Reply::SplitAndScatterRegions(SplitAndScatterRegionsResponse {
                    header: split.header,
                    split_finished_percentage: split.finished_percentage,
                    scatter_finished_percentage: scattered.finished_percentage,
                    regions_id: split.regions_id,
                })
            }
            Call::ScatterRegion(call) => Reply::ScatterRegion(match &call.regions_id[..] {
                [] => self.scatter(&[call.region_id])?,
                ids => self.scatter(ids)?,
            }),
            Call::GetOperator(call) => Reply::GetOperator(self.operator(call.region_id)),
            Call::GetGcSafePoint(_) => Reply::GetGcSafePoint(self.gc_safe_point().await?),
            Call::UpdateGcSafePoint(call) => {
                Reply::UpdateGcSafePoint(self.update_gc_safe_point(call.safe_point).await?)
            }
            Call::UpdateServiceGcSafePoint(call) => {
                Reply::UpdateServiceGcSafePoint(self.update_service_safe_point(call).await?)
            }
            Call::GetGcState(call) => Reply::GetGcState(self.gc_state(call.keyspace_scope).await?),
            Call::AdvanceSafePoint(call) => {
                Reply::AdvanceSafePoint(self.advance_safe_point(call.target).await?)
            }
        })
    }

    /// Allocates `count` consecutive unused IDs, or one ID if `count` is 0. The response contains
    /// the highest ID.
    async fn allocate_ids(
        &self,
        count: u32,
        deadline: Duration,
    ) -> Result<AllocIdResponse, CallError> {
        let count = count.max(1);
        // The store checks deadlines only on its ticks, so apply a timeout here too.
        let written = self.execute(allocate_ids(count), deadline);
        let response = within(&*self.context.host, deadline, written)
            .await
            .ok_or_else(|| CallError::unavailable("no ID was allocated in time; try again"))?
            .map_err(CallError::unavailable)?;
        let response =
            read_response(response).map_err(|error| CallError::Exhausted(error.to_string()))?;
        Ok(AllocIdResponse {
            header: response::header(self.cluster_id()),
            id: response.first_id + u64::from(count) - 1,
            count,
        })
    }
}
