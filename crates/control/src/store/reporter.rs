//! Runs the store's [`Agent`](strata_scheduler::Agent). Sends its reports to the leader of region
//! 1, and then adopts the decisions and executes the operator steps in the responses.

use std::sync::atomic::Ordering;
use std::time::Duration;

use strata_proto::pdpb::StoreStats;
use strata_proto::stratapb::{RegionReports, RegionReportsReply, StoreCondition};
use strata_raftstore::{Notice, RegionsStamp, Request, RequestHeader};
use strata_scheduler::Action;

use super::disk::DiskCondition;
use super::log_sync::PendingSync;
use super::reports::StoreReports;
use crate::calls;
use crate::context::Context;
use crate::health::Condition;
use crate::host::{StoreInput, within};
use crate::locator::Locator;

/// Delay before resending reports that no leader accepted.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often the agent is polled for a message.
const POLL: Duration = Duration::from_millis(50);
/// If no report gets a response for this long, the reporter tries all stores to find the leader.
const SEARCH_AFTER: Duration = Duration::from_secs(3);
/// Deadline of an operator's step.
const STEP_TIME: Duration = Duration::from_secs(5);

/// The task that sends this store's reports to the scheduler.
pub(crate) struct Reporter<'a> {
    pub(crate) locator: &'a Locator,
    pub(crate) reports: &'a StoreReports,
    pub(crate) disk: &'a DiskCondition,
    pub(crate) pending_sync: &'a PendingSync,
}

impl Reporter<'_> {
    pub(crate) async fn run(self) {
        let (Context { host, options, .. }, agent) = (&*self.locator.context, &self.reports.agent);
        let (mut reached_at, mut led_nothing_at) = (host.now(), None);
        loop {
            let ready = self.reports.ready.listen();
            let action = (self.current_leader()).and_then(|leader| agent.lock().on_leader(leader));
            action.into_iter().for_each(|action| self.execute(action));
            if let Some(message) = self.next_message(&mut led_nothing_at) {
                let Some(reply) = self.send(message.clone()).await else {
                    agent.lock().on_failure(message);
                    if host.now() >= reached_at + SEARCH_AFTER {
                        self.locator.doubt_own_peer();
                    }
                    host.sleep(RETRY_PAUSE).await;
                    continue;
                };
                reached_at = host.now();
                let actions = (agent.lock()).on_reply(reached_at, options.report_interval, reply);
                actions.into_iter().for_each(|action| self.execute(action));
            }
            within(&**host, host.now() + POLL, ready).await;
        }
    }

    /// Returns the store that leads region 1, and its term. The term is included because a leader
    /// discards all reports when its term ends, even if it is then re-elected.
    fn current_leader(&self) -> Option<(u64, u64)> {
        let context = &self.locator.context;
        let own = context.cluster.store_id;
        match self.locator.leading() {
            Some(leader) => Some((own, leader.term)),
            // This store is not acting as the scheduler's leader. The locator may still name this
            // store while the scheduler's state is loading. Return `None` in that case.
            None => Some((
                self.locator.leader().filter(|id| *id != own)?,
                context.system_term(),
            )),
        }
    }

    /// Returns the next message to send, if any.
    ///
    /// `led_nothing_at` caches the finding that this store leads no region. It holds the stamp of
    /// the local regions at the time of that finding. While the stamp is unchanged, the regions
    /// need not be scanned again.
    fn next_message(&self, led_nothing_at: &mut Option<RegionsStamp>) -> Option<RegionReports> {
        let context = &*self.locator.context;
        let cluster = &context.cluster;
        // Send no reports before admission, because this may be a wiped node that is using an
        // existing store's ID.
        if !cluster.is_admitted() {
            // A member that waits for its upgrade may have missed a change of all other members. It
            // accepts the new ones only once it has gone without the scheduler for a while.
            if cluster.ident.admitted && cluster.reverted().is_none() {
                cluster.on_report(context.now(), false);
            }
            return None;
        }
        // A store whose disk hangs cannot persist anything. Once it has no leaders left, it stops
        // reporting, so that the scheduler eventually rebuilds its replicas elsewhere.
        let regions = context.host.local_regions();
        let stamp = Some(regions.leaders_stamp());
        let leads = || *led_nothing_at != stamp && regions.iter().any(|region| region.leads());
        if self.pending_sync.hangs(context) && !leads() {
            *led_nothing_at = stamp;
            return None;
        }
        let usage = context.host.disk_usage();
        let impairment = context.impairment();
        let condition = StoreCondition {
            incarnation: cluster.incarnation,
            stopping: context.is_leaving(),
            throttled: context.is_throttled.load(Ordering::Relaxed)
                || impairment == Condition::ApplyStuck,
            disk_slow: context.health.own().disk_slow,
            refuses_leaders: impairment > Condition::SlowLink,
            has_bad_links: impairment == Condition::SlowLink,
            // A scheduler of version 0.8.0 reads this.
            regions_sleep: true,
            spare_bytes: match self.disk.is_short() {
                true => 0,
                false => (usage.free_bytes).saturating_sub(context.options.reserve_bytes),
            },
            ..StoreCondition::default()
        };
        let message = self
            .reports
            .agent
            .lock()
            .next_message(context.now(), condition)?;
        let (known, store) = (cluster.decisions(), &cluster.process.store);
        Some(RegionReports {
            cluster_id: cluster.cluster_id,
            store_id: cluster.store_id,
            store_stats: Some(StoreStats {
                store_id: cluster.store_id,
                capacity: usage.bytes,
                available: usage.free_bytes,
                used_size: usage.used_bytes,
                region_count: regions.user_regions() as u32,
                start_time: u32::try_from(store.start_timestamp).unwrap_or(0),
                ..StoreStats::default()
            }),
            store: Some(store.clone()),
            boot: cluster.process.boot,
            links: context.health.links(),
            followed_level: known.level,
            access_version: cluster.access_version(),
            is_new_cluster: known.is_new_cluster,
            ..message
        })
    }

    /// Sends one message and adopts the decisions in the response. Returns `None` if either step
    /// fails.
    async fn send(&self, message: RegionReports) -> Option<RegionReportsReply> {
        let context = &self.locator.context;
        let deadline = context.now() + context.options.forward_time;
        let sent = self.locator.call(calls::Report(message), deadline);
        let reply = sent.await.ok();
        context.cluster.on_report(context.now(), reply.is_some());
        let reply = reply?;
        let decisions = reply.decisions.clone()?;
        if decisions != *context.cluster.decisions() {
            context.adopt(decisions).await.ok()?;
        }
        Some(reply)
    }

    fn execute(&self, action: Action) {
        let host = &self.locator.context.host;
        host.send(match action {
            Action::ReportAll => StoreInput::Notice(Notice::ReportAll),
            Action::Deliver(message) => StoreInput::Message(message),
            Action::Request {
                region_id,
                epoch,
                body,
            } => {
                let header = RequestHeader {
                    region_id,
                    epoch: Some(epoch),
                    deadline: host.now() + STEP_TIME,
                    ..RequestHeader::default()
                };
                StoreInput::Step(Box::new(Request { header, body }))
            }
        });
    }
}
