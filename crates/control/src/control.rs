//! The interface that a node's control plane offers to its host: the entry points for calls, and
//! the background tasks.

mod transactions;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use slog::{Logger, info, warn};
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::metapb::Region;
use strata_proto::pdpb::GetRegionByIdRequest;
use strata_proto::stratapb::{
    ChangeKeyspaceRequest, ChangeKeyspaceResponse, ClusterDecisions, Connectivity, Pulse,
    RepairRemedy, SetApiV1Response,
};
use strata_raftstore::{
    Containment, Error, MAX_SPLIT_KEYS, Notice, RegionsStamp, RequestHeader, SplitCause,
};
use strata_scheduler::Split;
use strata_txn::{ClusterView as _, LedRegions};

use crate::calls::{self, Call, CallError, Origin, Reply, SystemCall};
use crate::context::{Context, Options};
use crate::health::{Diagnosis, Health, Link};
use crate::host::{Host, StoreInput, within};
use crate::keyspaces::{self, Keyspaces, RegionLeaders};
use crate::leader::Leader;
use crate::locator::{LeaderAt, Locator};
use crate::membership::{BOOTSTRAPPING, Cluster, Dialer};
use crate::store::rebuild::{self, RepairState};
use crate::store::{
    self, DiskCondition, PendingSync, Reporter, Splitter, StoreReports, WallClocks,
};

/// How often a store that is waiting for admission logs which stores have not responded yet.
const ADMISSION_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for resolving a new node's address, connecting, and reading its incarnation.
const PROBE_TIME: Duration = Duration::from_secs(7);

/// The control plane of one node.
pub struct Control {
    context: Arc<Context>,
    locator: Arc<Locator>,
    reports: Arc<StoreReports>,
    splitter: Splitter,
    disk: DiskCondition,
    pending_sync: PendingSync,
    containment: parking_lot::Mutex<Containment>,
    wall_clocks: WallClocks,
    repair: RepairState,
    keyspaces: Keyspaces,
    checksums: store::Checksums,
    /// The last result of `led_regions`.
    led: parking_lot::Mutex<Option<(RegionsStamp, LedRegions)>>,
    /// Held while a transaction asks for the API v1 mode, so that the others only wait.
    deciding_v1: futures::lock::Mutex<()>,
    /// Whether the store was admitted before this process started.
    was_admitted: bool,
}

impl Control {
    /// Creates the control plane of a running store, which sends its reports to `reports`. The
    /// store must not have responded to a handshake yet.
    pub fn new(
        host: Arc<dyn Host>,
        cluster: Arc<Cluster>,
        reports: Arc<StoreReports>,
        options: Options,
        logger: Logger,
    ) -> Arc<Self> {
        let election_timeout = cluster.process.election_timeout;
        let context = Arc::new(Context {
            health: Health::new(cluster.store_id, cluster.process.boot, election_timeout),
            is_throttled: false.into(),
            meter: Arc::default(),
            host,
            cluster,
            options,
            logger,
        });
        let locator = Arc::new(Locator::new(context.clone()));
        Arc::new(Control {
            splitter: Splitter::new(locator.clone()),
            wall_clocks: WallClocks::new(context.clone()),
            disk: DiskCondition::default(),
            pending_sync: PendingSync::default(),
            containment: Default::default(),
            repair: RepairState::new((String::new(), RepairRemedy::Wait)),
            keyspaces: Keyspaces::default(),
            checksums: store::Checksums::default(),
            led: Default::default(),
            deciding_v1: Default::default(),
            was_admitted: context.cluster.is_admitted() || context.cluster.reverted().is_some(),
            context,
            locator,
            reports,
        })
    }

    /// Returns the background tasks. The host runs them until the node stops, and then calls
    /// [`Control::stop`] and drops them.
    pub fn tasks(self: &Arc<Self>) -> Vec<BoxFuture<'static, ()>> {
        let tasks: &[for<'a> fn(&'a Control) -> BoxFuture<'a, ()>] = &[
            |this| this.await_admission().boxed(),
            |this| this.locator.run(&this.reports.system_changed).boxed(),
            |this| this.reporter().run().boxed(),
            |this| this.splitter.run(&this.reports).boxed(),
            |this| store::sample_load(&this.context, &this.reports).boxed(),
            |this| store::watch_space(&this.context, &this.disk).boxed(),
            |this| store::watch_log_syncs(&this.context, &this.pending_sync).boxed(),
            |this| store::probe_idle_disk(&this.context, &this.pending_sync).boxed(),
            |this| store::probe_reads(&this.context).boxed(),
            |this| store::contain_damage(&this.context, &this.containment).boxed(),
            |this| store::record_runs(&this.context).boxed(),
            |this| store::throttle_writes(&this.context).boxed(),
            |this| store::watch_health(&this.context, &this.wall_clocks).boxed(),
            |this| store::measure_raw_data(&this.context).boxed(),
            |this| store::hand_over_leaders(&this.context, &this.disk).boxed(),
            |this| this.wall_clocks.watch().boxed(),
        ];
        let start = |task: fn(&Control) -> BoxFuture<'_, ()>| {
            let this = self.clone();
            async move { task(&this).await }.boxed()
        };
        tasks.iter().copied().map(start).collect()
    }

    fn reporter(&self) -> Reporter<'_> {
        Reporter {
            locator: &self.locator,
            reports: &self.reports,
            disk: &self.disk,
            pending_sync: &self.pending_sync,
        }
    }

    /// Lets the store take part in Raft once it is admitted.
    async fn await_admission(&self) {
        let (host, cluster) = (&*self.context.host, &self.context.cluster);
        let admitted = || cluster.wait_until(Cluster::is_admitted);
        if self.was_admitted {
            return;
        }
        while (within(host, host.now() + ADMISSION_LOG_INTERVAL, admitted()).await).is_none() {
            warn!(self.context.logger, "this store does not take part in its cluster yet";
                "reason" => cluster.awaited());
        }
        info!(
            self.context.logger,
            "admitted: this store takes part in its cluster"
        );
        host.send(StoreInput::Notice(Notice::Admitted(true)));
    }

    /// Begins a graceful shutdown. Reports that the node is not serving, and spends at most `time`
    /// transferring its leaders to other stores. The node still responds to calls.
    pub async fn leave(&self, time: Duration) {
        self.context
            .health
            .measure(|health, _| health.stopping = true);
        let deadline = self.context.now() + time;
        let saved = within(
            &*self.context.host,
            deadline,
            store::save_runs(&self.context, false),
        );
        futures::future::join(store::evacuate(&self.context, deadline), saved).await;
    }

    /// Stops acting as the scheduler's leader. This ends the streams that the leader serves.
    pub fn stop(&self) {
        self.locator.stop();
        self.context.meter.stop();
    }

    /// Returns this store's view of its cluster.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.context.cluster
    }

    /// Returns the node on which the control plane runs.
    pub fn host(&self) -> &dyn Host {
        &*self.context.host
    }

    /// Returns the settings.
    pub fn options(&self) -> &Options {
        &self.context.options
    }

    /// Returns the store's pending reports and split proposals.
    pub fn reports(&self) -> &StoreReports {
        &self.reports
    }

    /// Returns why the node is not serving, or `None` if it is serving. A node starts serving once
    /// its store is admitted and knows the cluster ID. It stops serving when it shuts down, or when
    /// it withdraws because of damage.
    pub fn unready_reason(&self) -> Option<String> {
        if self.context.is_leaving() {
            return Some("this node is stopping".to_owned());
        }
        if let Some(evidence) = self.cluster().reverted() {
            return Some(format!(
                "this node runs on an older copy of its data: {evidence}"
            ));
        }
        if self.containment() == Containment::Withdrawn {
            return Some("this node's data is damaged".to_owned());
        }
        let cluster = self.cluster();
        (cluster.awaited())
            .or_else(|| (cluster.client_cluster_id() == 0).then(|| BOOTSTRAPPING.to_owned()))
    }

    /// Returns the cluster ID that clients see, waiting for at most `time` until it is decided.
    ///
    /// # Errors
    /// The cluster is new, and has not chosen its ID yet.
    pub async fn client_cluster_id(&self, time: Duration) -> Result<u64, CallError> {
        let clock = &*self.context.host;
        self.cluster().wait_for_client_cluster_id(clock, time).await
    }

    /// Returns how the store behaves while it is damaged.
    pub fn containment(&self) -> Containment {
        *self.containment.lock()
    }

    /// Returns whether the disk is nearly full.
    pub fn is_disk_short(&self) -> bool {
        self.disk.is_short()
    }

    /// Returns how many milliseconds this machine's wall clock is ahead of most other stores'
    /// clocks. Returns `None` if no other store has sent its clock.
    pub fn wall_clock_ahead_ms(&self) -> Option<i64> {
        self.wall_clocks.ahead_ms()
    }

    /// Records the wall-clock time that another store has just sent.
    pub fn on_wall_clock(&self, store_id: u64, wall_ms: u64) {
        self.wall_clocks.on_clock(store_id, wall_ms);
    }

    /// Records a pulse that another store has just sent.
    pub fn on_pulse(&self, store_id: u64, pulse: Pulse) {
        self.cluster().witness_pulse(store_id, &pulse);
        self.wall_clocks.on_cluster_time(store_id, pulse.cluster_ms);
        self.context
            .health
            .on_pulse(self.context.now(), store_id, pulse);
    }

    /// Returns which stores and links have failed, or `None` if stores have not exchanged pulses
    /// yet.
    pub fn connectivity(&self) -> Option<Connectivity> {
        self.context.health.connectivity()
    }

    /// Returns this store's verdict on every member, as users see it.
    pub fn diagnosis(&self) -> Diagnosis {
        self.context.diagnosis()
    }

    /// Returns the members and their addresses for clients. Unreachable members come last, because
    /// the Rust and Python clients call the members in this order, without a timeout.
    pub fn members_for_clients(&self) -> Vec<(u64, String)> {
        let mut members = Vec::from_iter(self.cluster().client_addresses());
        members.sort_by_cached_key(|(id, _)| self.context.health.is_unreachable(*id));
        members
    }

    /// Records that the stream to a store has opened or failed.
    pub fn on_link(&self, store_id: u64, link: Link) {
        self.context
            .health
            .on_link(self.context.now(), store_id, link);
    }

    /// Returns the scheduler's leader, if this store leads region 1 and has loaded its state.
    pub fn leading(&self) -> Option<Arc<Leader>> {
        self.locator.leading()
    }

    /// Waits until this store's term as the leader of region 1 differs from `term`. A term of
    /// `None` means that the store is not the leader.
    pub async fn wait_for_other_term(&self, term: Option<u64>) {
        self.locator.wait_for_other_term(term).await;
    }

    /// Waits until another store is known to lead region 1, or until `leader` is unreachable and no
    /// leader is known. The caller should then stop waiting for a response from `leader`.
    pub async fn wait_until_replaced(&self, leader: u64) {
        self.locator.wait_until_replaced(leader).await;
    }

    /// Finds the leader of region 1 before a stream is served or forwarded. The leader must be
    /// known in advance, because a stream cannot be retried on another store.
    ///
    /// # Errors
    /// No store responded as the leader in time, or the stream must not be forwarded.
    pub async fn find_leader(&self, origin: Origin, time: Duration) -> Result<LeaderAt, CallError> {
        let deadline = self.context.now() + time;
        self.locator.find_leader(origin, deadline).await
    }

    /// Returns the store that leads region 1. That store has proved its leadership during this
    /// call. Waits for an election if necessary.
    pub async fn confirmed_leader(&self, time: Duration) -> Option<u64> {
        let deadline = self.context.now() + time;
        self.locator.confirmed_leader(deadline).await
    }

    /// Runs a call on the leader of region 1, within `time`.
    ///
    /// # Errors
    /// The leader refused the call, or no leader served it in time.
    pub async fn call<C: SystemCall>(
        &self,
        call: C,
        origin: Origin,
        time: Duration,
    ) -> Result<C::Response, CallError> {
        self.serve(call.into(), origin, time).await.map(C::response)
    }

    /// Like [`Control::call`], for a call of any kind.
    pub fn serve(
        &self,
        call: Call,
        origin: Origin,
        time: Duration,
    ) -> BoxFuture<'_, Result<Reply, CallError>> {
        Box::pin(async move {
            let cluster = self.cluster();
            match (&call, origin) {
                (Call::Report(reports), Origin::Forwarded) => cluster.check_reports(reports)?,
                (Call::Coordinate(request), Origin::Forwarded) => {
                    cluster.check_coordinate(request)?;
                }
                (Call::ChecksumReplica(request), _) => {
                    let served = self.checksums.serve(&self.context, request, time);
                    return served.await.map(Reply::ChecksumReplica);
                }
                (Call::MeasureUsage(request), _) => {
                    let Context { host, meter, .. } = &*self.context;
                    let served = meter.serve(
                        (host, cluster, self.context.options.gc),
                        self.led_regions(),
                        request,
                        time,
                    );
                    return served.await.map(Reply::MeasureUsage);
                }
                (Call::SetApiV1(request), Origin::Direct) => {
                    store::set_api_v1(&self.locator, request.api_v1(), self.context.now() + time)
                        .await?;
                    return Ok(Reply::SetApiV1(SetApiV1Response {}));
                }
                (Call::SyncAccess(request), _) => {
                    return self
                        .context
                        .sync_access(request)
                        .await
                        .map(Reply::SyncAccess);
                }
                (Call::Join(request), _) if request.is_restart => {
                    let mut response = cluster.on_restart(request);
                    // The leader knows of a new store before its own store does.
                    if let Some((known, leader)) = response.decisions.as_mut().zip(self.leading()) {
                        *known = ClusterDecisions {
                            access: known.access.take(),
                            ..leader.decisions()
                        };
                    }
                    return Ok(Reply::Join(response));
                }
                (Call::Join(request), _) => {
                    let address = cluster.check_join(request)?;
                    if origin == Origin::Direct {
                        let found = self.context.host.probe(address.clone(), PROBE_TIME).await;
                        cluster.check_probe(&address, request.incarnation, found)?;
                    }
                }
                _ => {}
            }
            let deadline = self.context.now() + time;
            let served = self.locator.forward(call, origin, deadline, Duration::MAX);
            Ok(served.await?.1)
        })
    }

    /// Returns the store that leads a region.
    ///
    /// # Errors
    /// The region is unknown or has no leader, or the scheduler did not respond.
    pub async fn region_leader(&self, region_id: u64, time: Duration) -> Result<u64, CallError> {
        let own = self.context.local_region(region_id);
        if let Some(leader) = own.and_then(|own| own.leader()) {
            return Ok(leader.store_id);
        }
        let call = calls::GetRegionById(GetRegionByIdRequest {
            region_id,
            ..GetRegionByIdRequest::default()
        });
        let found = self.call(call, Origin::Direct, time).await?;
        found.leader.map(|leader| leader.store_id).ok_or_else(|| {
            CallError::NotFound(format!(
                "region {region_id} does not exist or has no leader"
            ))
        })
    }

    /// Splits a region that this store leads, using at most `limit` split keys. Returns all
    /// resulting regions in key order.
    ///
    /// # Errors
    /// Any error from the store, or `ServerIsBusy` if region 1 does not respond.
    pub async fn split(
        &self,
        header: RequestHeader,
        keys: Vec<Bytes>,
        limit: usize,
    ) -> Result<Vec<Region>, Error> {
        self.splitter.drive(Split::new(header, keys, limit)).await
    }

    /// Like [`Control::split`], but automatic merges may remove the new boundaries after
    /// `scheduler.merge-delay`.
    ///
    /// # Errors
    /// As for [`Control::split`].
    pub async fn split_temporarily(
        &self,
        header: RequestHeader,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Region>, Error> {
        let split = Split::new(header, keys, MAX_SPLIT_KEYS);
        self.splitter.drive_temporary(split, SplitCause::Size).await
    }

    /// Returns whether a split is in progress.
    pub fn is_splitting(&self) -> bool {
        self.splitter.is_busy()
    }

    /// Works on a keyspace change for at most `time`. If the change is incomplete, the response
    /// says what the change is waiting for. The client repeats the request to continue the change.
    /// `caller` is the user's name, for the log.
    ///
    /// # Errors
    /// The change is refused, or region 1 did not respond.
    pub async fn change_keyspace(
        &self,
        leaders: &dyn RegionLeaders,
        caller: &str,
        request: ChangeKeyspaceRequest,
        time: Duration,
    ) -> Result<ChangeKeyspaceResponse, CallError> {
        let deadline = self.context.now() + time;
        let changed = (self.keyspaces).change(&self.locator, leaders, (caller, request), deadline);
        changed.await
    }

    /// Returns the keyspace with this name. Asks region 1 only if the name is not in this store's
    /// copy of the policy.
    ///
    /// # Errors
    /// The keyspace does not exist, or region 1 did not respond within `time`.
    pub async fn load_keyspace(
        &self,
        name: &str,
        time: Duration,
    ) -> Result<KeyspaceMeta, CallError> {
        keyspaces::load(&self.locator, name, self.context.now() + time).await
    }
}

/// The methods that a node calls to repair its damaged store.
impl Control {
    /// Waits until this store is damaged.
    pub async fn await_damage(&self) {
        rebuild::await_damage(&self.context).await;
    }

    /// Waits until region 1 has removed this damaged store. The node must then join as a new store,
    /// through the returned addresses. See [`DamagedStore`](crate::DamagedStore).
    pub async fn await_removal(&self, dialer: &impl Dialer, can_set_aside: bool) -> Vec<String> {
        rebuild::await_removal(&self.context, &self.repair, dialer, can_set_aside).await
    }

    /// Waits until all replicas of the damaged store `old_id`, which this store replaces, are
    /// rebuilt.
    pub async fn await_rebuilt(&self, old_id: u64) {
        rebuild::await_rebuilt(&self.locator, &self.repair, old_id).await;
    }

    /// Returns the state of the repair, or instructions for the administrator. Empty if there is no
    /// repair.
    pub fn repair_state(&self) -> String {
        self.repair.lock().0.clone()
    }

    /// Returns what [`Control::repair_state`] asks of the operator.
    pub fn repair_remedy(&self) -> RepairRemedy {
        self.repair.lock().1
    }
}
