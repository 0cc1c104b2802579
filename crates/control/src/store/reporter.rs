//! Runs the store's [`Agent`]: sends its reports to the leader of region 1, and executes the
//! actions in the responses.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::metapb::Store;
use strata_proto::pdpb::{RegionHeartbeatRequest, StoreStats};
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{RegionReports, RegionReportsReply, StoreCondition, Version1Use};
use strata_raftstore::{ReportSink, Request, RequestHeader, SplitProposal};
use strata_scheduler::{Action, Agent, AutoSplits, SYSTEM_REGION_ID};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::locate::{Locator, forwarding};
use crate::cluster::health::Health;
use crate::disk::DiskSpace;
use crate::disk::log_sync::SLOW_SYNC;
use crate::metrics::ServerMetrics;

/// Delay before resending reports that no leader accepted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often the agent is polled for a message.
const POLL: Duration = Duration::from_millis(50);
/// Time without a response after which the leader is searched for on all stores.
const SEARCH_AFTER: Duration = Duration::from_secs(3);
/// Deadline of an operator's step.
const STEP_TIME: Duration = Duration::from_secs(5);

/// Passes reports and split proposals from the store's threads to the control plane.
pub(crate) struct ReportQueue {
    agent: Mutex<Agent>,
    pub(crate) splits: Mutex<AutoSplits>,
    /// Notified when `splits` may have a new proposal.
    pub(crate) split_proposed: Notify,
    ready: Notify,
    /// Notified when the local peer of region 1 has changed.
    system_changed: Arc<Notify>,
}

impl ReportQueue {
    pub(crate) fn new(system_changed: Arc<Notify>) -> Arc<Self> {
        Arc::new(ReportQueue {
            agent: Mutex::default(),
            splits: Mutex::default(),
            split_proposed: Notify::new(),
            ready: Notify::new(),
            system_changed,
        })
    }

    /// Keeps the region's leader on this store for a while. See [`Agent::pin`].
    pub(crate) fn pin(&self, now: Duration, region_id: u64) {
        self.agent.lock().pin(now, region_id);
        self.ready.notify_one();
    }

    /// Records the recent load of this store's regions. See [`Agent::on_load`].
    pub(crate) fn on_load(&self, now: Duration, keys: impl Iterator<Item = (u64, u64)>) {
        self.agent.lock().on_load(now, keys);
    }

    /// Returns why this store has not caught up yet, or `None` if it has. See [`Agent::lag`].
    pub(crate) fn lag(&self) -> Option<String> {
        self.agent.lock().lag()
    }
}

impl ReportSink for ReportQueue {
    fn report(&self, reports: Vec<RegionHeartbeatRequest>) {
        if reports
            .iter()
            .flat_map(|report| &report.region)
            .any(|region| region.id == SYSTEM_REGION_ID)
        {
            self.system_changed.notify_one();
        }
        self.agent.lock().on_reports(reports);
        self.ready.notify_one();
    }

    fn request_split(&self, proposal: SplitProposal) {
        self.splits.lock().propose(proposal);
        self.split_proposed.notify_one();
    }
}

/// The task that sends this store's reports to the scheduler.
pub(crate) struct Reporter {
    pub(crate) locator: Arc<Locator>,
    pub(crate) queue: Arc<ReportQueue>,
    pub(crate) own: Store,
    pub(crate) disk: DiskSpace,
    pub(crate) reserve_bytes: u64,
    pub(crate) health: Arc<Health>,
    pub(crate) metrics: Arc<ServerMetrics>,
}

impl Reporter {
    /// Runs until the node stops.
    pub(crate) async fn run(self, mut stopping: watch::Receiver<bool>) {
        let (locator, agent) = (&self.locator, &self.queue.agent);
        let mut reached_at = Instant::now();
        while !*stopping.borrow() {
            let action = current_leader(locator).and_then(|leader| agent.lock().on_leader(leader));
            action.into_iter().for_each(|action| self.execute(action));
            if let Some(message) = self.next_message() {
                let Some(reply) = send(locator, &message).await else {
                    agent.lock().on_failure(message);
                    if reached_at.elapsed() >= SEARCH_AFTER {
                        locator.doubt_own_peer();
                    }
                    sleep(RETRY_PAUSE).await;
                    continue;
                };
                reached_at = Instant::now();
                let actions = agent.lock().on_reply(
                    locator.store.now(),
                    locator.config.report_interval,
                    reply,
                );
                actions.into_iter().for_each(|action| self.execute(action));
            }
            tokio::select! {
                () = self.queue.ready.notified() => {}
                () = sleep(POLL) => {}
                _ = stopping.changed() => {}
            }
        }
    }

    fn next_message(&self) -> Option<RegionReports> {
        // Send no reports before admission, because this may be a wiped node that is using an
        // existing store's ID.
        if !self.health.is_admitted() {
            return None;
        }
        let (cluster, usage) = (&self.locator.cluster, self.disk.usage());
        let condition = StoreCondition {
            incarnation: cluster.incarnation,
            stopping: self.health.is_leaving(),
            disk_slow: self.metrics.log_sync_seconds.get() >= SLOW_SYNC.as_secs_f64(),
            spare_bytes: if usage.is_short {
                0
            } else {
                usage.free_bytes.saturating_sub(self.reserve_bytes)
            },
            ..StoreCondition::default()
        };
        let (now, wished_v1) = (self.locator.store.now(), cluster.decisions().requested_v1());
        let message = self.queue.agent.lock().next_message(
            now,
            condition,
            wished_v1 != Version1Use::Undecided,
        )?;
        let known = cluster.decisions().known();
        Some(RegionReports {
            cluster_id: cluster.cluster_id,
            store_id: cluster.store_id,
            store_stats: Some(stats(&self.locator, &self.disk)),
            store: Some(self.own.clone()),
            followed_level: known.level,
            is_new_cluster: known.is_new_cluster,
            wished_v1: wished_v1.into(),
            ..message
        })
    }

    fn execute(&self, action: Action) {
        let store = &self.locator.store;
        match action {
            Action::ReportAll => store.report_all_regions(),
            Action::Deliver(message) => store.deliver(vec![*message]),
            Action::Request {
                region_id,
                epoch,
                body,
            } => {
                let header = RequestHeader {
                    region_id,
                    epoch: Some(epoch),
                    deadline: store.now() + STEP_TIME,
                    ..RequestHeader::default()
                };
                store
                    .execute(Request { header, body }, Box::new(drop))
                    .detach();
            }
        }
    }
}

/// Returns the store that leads region 1, and its term. The term matters because a re-elected
/// leader has lost the earlier reports.
fn current_leader(locator: &Locator) -> Option<(u64, u64)> {
    if let Some(scheduler) = locator.leading() {
        return Some((locator.cluster.store_id, scheduler.term));
    }
    let leader = locator.leader()?;
    if leader == locator.cluster.store_id {
        // This store is the leader, but has not loaded the scheduler's state yet.
        return None;
    }
    let term = locator
        .store
        .region_state(SYSTEM_REGION_ID)
        .map_or(0, |state| state.term);
    Some((leader, term))
}

/// Sends one message and applies the decisions in the response. Returns `None` if either step
/// fails.
async fn send(locator: &Locator, message: &RegionReports) -> Option<RegionReportsReply> {
    let deadline = Instant::now() + locator.config.forward_time;
    let sent = locator
        .with_leader(
            deadline,
            false,
            |scheduler| {
                let taken = scheduler.on_reports(message.clone());
                async { Ok(taken) }
            },
            |_, channel, time| {
                let request = forwarding(message.clone(), time);
                async move {
                    let mut client =
                        StoreTransportClient::new(channel).max_encoding_message_size(usize::MAX);
                    Ok(client.report_regions(request).await?.into_inner())
                }
            },
        )
        .await;
    let reply = sent.ok()?;
    // A leader that runs version 0.1.0 sends no decisions.
    let (cluster, decisions) = (
        locator.cluster.clone(),
        reply.decisions.clone().unwrap_or_default(),
    );
    if decisions != *cluster.decisions().known() {
        tokio::task::spawn_blocking(move || cluster.merge(&decisions))
            .await
            .ok()?
            .ok()?;
    }
    Some(reply)
}

fn stats(locator: &Locator, disk: &DiskSpace) -> StoreStats {
    let usage = disk.usage();
    StoreStats {
        store_id: locator.cluster.store_id,
        capacity: usage.bytes,
        available: usage.free_bytes,
        used_size: usage.used_bytes,
        region_count: locator
            .store
            .regions()
            .iter()
            .filter(|region| region.region.id != SYSTEM_REGION_ID)
            .count() as u32,
        start_time: u32::try_from(locator.cluster.start_timestamp).unwrap_or(0),
        ..Default::default()
    }
}
