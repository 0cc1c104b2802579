//! A store's side of the control plane: it sends reports and acts on the responses.
//!
//! The latest report of each region is queued here until the leader of region 1 has received it. A
//! new leader starts without reports, so the store then reports all regions again. The driver sends
//! one message at a time, and calls [`Agent::on_reply`] or [`Agent::on_failure`] after each.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::RegionEpoch;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{
    ClusterDecisions, PinnedLeader, RegionReports, RegionReportsReply, RegionStep, StalePeer,
    StoreCondition,
};
use strata_raftstore::{PeerChange, RequestBody, merged_message};

use crate::loads::LoadMeter;

/// How long a region stays pinned after a manual leader transfer. Balancing does not move the
/// leader of a pinned region.
pub(crate) const PIN_TIME: Duration = Duration::from_secs(600);
/// Maximum number of region reports in one message, which the scheduler handles under one lock.
const REPORTS_PER_MESSAGE_MAX: usize = 1024;
/// The pause between messages to the scheduler while the store expects operator steps or cluster
/// decisions. At other times, the pause starts at this value and doubles with each message.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The maximum pause. Operator steps arrive in the responses to reports, so this also bounds the
/// delay of an operator's first step.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// An action that the driver performs on its store.
#[derive(Debug)]
pub enum Action {
    /// Report all regions that the store leads.
    ReportAll,
    /// Execute a request. The result is not needed: the scheduler sees it in the reports.
    Request {
        /// The target region.
        region_id: u64,
        /// The region epoch that the request requires.
        epoch: RegionEpoch,
        /// The leader transfer, membership change or step of a merge.
        body: RequestBody,
    },
    /// Deliver a Raft message as if another store had sent it.
    Deliver(Box<RaftMessage>),
}

/// Batches a store's reports to the scheduler, and turns the responses into actions.
#[derive(Debug, Default)]
pub struct Agent {
    waiting: BTreeMap<(u64, bool), RegionHeartbeatRequest>,
    /// The last leader of region 1 to which this store reported all its regions. The second value
    /// is that leader's term, if the term is known.
    reported_to: Option<(u64, u64)>,
    /// The term of region 1, as given in the scheduler's last response, or 0 if unknown.
    term: u64,
    /// The count of store restarts, as given in the scheduler's last response.
    restarts: u64,
    next_at: Duration,
    pause: Duration,
    decisions: Option<ClusterDecisions>,
    sent: StoreCondition,
    /// The regions whose leadership a user has transferred away from this store. Each value is the
    /// chosen store, and the time until which the scheduler must leave the leader there.
    pins: BTreeMap<u64, (u64, Duration)>,
    has_sent_pins: bool,
    loads: LoadMeter,
    /// The ID of a region in which this store lags, according to the scheduler's last response. The
    /// field is `None` before the first response. Once the store has caught up, the field stays
    /// `Some(0)`.
    lagging_region: Option<u64>,
}

impl Agent {
    /// Queues reports of the store's regions.
    pub fn on_reports(&mut self, reports: Vec<RegionHeartbeatRequest>) {
        self.waiting
            .extend(reports.into_iter().map(|report| (key_of(&report), report)));
    }

    /// Records the current leader and term of region 1. If either has changed, returns the action
    /// that reports all regions again.
    pub fn on_leader(&mut self, leader: (u64, u64)) -> Option<Action> {
        (self.reported_to.replace(leader) != Some(leader)).then(|| {
            self.term = 0;
            self.report_all()
        })
    }

    fn report_all(&mut self) -> Action {
        (self.next_at, self.has_sent_pins) = (Duration::ZERO, false);
        Action::ReportAll
    }

    /// Pins a region after a user has transferred its leadership, so that balancing does not undo
    /// the transfer.
    pub fn pin(&mut self, now: Duration, region_id: u64, store_id: u64) {
        self.pins.insert(region_id, (store_id, now + PIN_TIME));
        (self.next_at, self.has_sent_pins) = (now, false);
    }

    /// Counts keys that clients have read or written since the last call, by region. `split_load` is
    /// the setting `store.region-split-load`.
    pub fn on_load(
        &mut self,
        now: Duration,
        split_load: u64,
        keys: impl Iterator<Item = (u64, u64)>,
    ) {
        self.loads.count(now, split_load, keys);
    }

    /// Returns the reason why the store is still catching up after its start, or `None` once it has
    /// caught up.
    #[must_use]
    pub fn lag(&self) -> Option<String> {
        match self.lagging_region {
            None => Some("this node has not reached the scheduler yet".to_owned()),
            Some(0) => None,
            Some(region_id) => Some(format!("this node is catching up in region {region_id}")),
        }
    }

    /// Returns the next message if one is due. The driver adds the store's identity and statistics.
    pub fn next_message(
        &mut self,
        now: Duration,
        mut condition: StoreCondition,
    ) -> Option<RegionReports> {
        condition.catching_up = self.lagging_region != Some(0);
        let flags = |is: &StoreCondition| {
            (
                is.stopping,
                is.disk_slow,
                is.catching_up,
                is.refuses_leaders,
                is.has_bad_links,
                is.throttled,
                is.spare_bytes == 0,
            )
        };
        if now < self.next_at && self.waiting.is_empty() && flags(&condition) == flags(&self.sent) {
            return None;
        }
        self.sent = condition;
        self.pins.retain(|_, (_, until)| now < *until);
        let are_known = std::mem::replace(&mut self.has_sent_pins, true);
        let pinned =
            self.pins
                .iter()
                .filter(|_| !are_known)
                .map(|(region_id, (store_id, until))| PinnedLeader {
                    store_id: *store_id,
                    region_id: *region_id,
                    remaining_ms: (*until - now).as_millis() as u64,
                });
        let waiting = std::iter::from_fn(|| self.waiting.pop_first());
        let page = waiting.take(REPORTS_PER_MESSAGE_MAX);
        Some(RegionReports {
            pinned: pinned.collect(),
            region_loads: self.loads.take(),
            regions: page.map(|(_, report)| report).collect(),
            condition: Some(condition),
            ..RegionReports::default()
        })
    }

    /// Requeues the reports of a message that did not reach the leader.
    pub fn on_failure(&mut self, message: RegionReports) {
        for report in message.regions {
            self.waiting.entry(key_of(&report)).or_insert(report);
        }
        (self.next_at, self.has_sent_pins) = (Duration::ZERO, false);
    }

    /// Handles the response to a message, and schedules the next message. The next message is due
    /// no later than `now + interval`.
    pub fn on_reply(
        &mut self,
        now: Duration,
        interval: Duration,
        reply: RegionReportsReply,
    ) -> Vec<Action> {
        // Report quickly while the cluster level is rising, so that a new cluster reaches the
        // highest level at once. Back off if the level stops rising, because a rolling upgrade may
        // take days.
        let is_rising = reply.decisions != self.decisions
            && reply
                .decisions
                .as_ref()
                .is_some_and(|new| new.in_use < new.level || new.stores.is_none());
        self.decisions = reply.decisions;
        self.pause = match is_rising || reply.is_scheduling || !self.has_sent_pins {
            true => PAUSE_MIN,
            false => (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX),
        };
        self.next_at = now + self.pause.min(interval);
        if self.sent.catching_up {
            self.lagging_region = Some(reply.lagging_region_id);
        }
        // Report all regions again if the response has a new term. For a store without a peer of
        // region 1, the new term is the only sign that the scheduler's leader was re-elected.
        let is_new_term = ![0, reply.term].contains(&std::mem::replace(&mut self.term, reply.term));
        // Likewise, report all regions again if any store has restarted. Only reports sent after
        // the restart can show that the restarted store has caught up.
        let has_restart = std::mem::replace(&mut self.restarts, reply.restarts) < reply.restarts;
        let steps = reply.steps.into_iter().filter_map(request);
        let mut actions: Vec<_> = steps
            .chain(reply.stale_peers.into_iter().map(tombstone))
            .collect();
        actions.extend((is_new_term || has_restart).then(|| self.report_all()));
        actions
    }
}

/// Converts a step to a request. Returns `None` if the step is malformed.
fn request(step: RegionStep) -> Option<Action> {
    let changes = step.changes.iter().map(PeerChange::decode);
    let body = match (step.merge, step.changes.is_empty()) {
        (Some(command), _) => RequestBody::Merge(command),
        (None, true) => RequestBody::TransferLeader {
            to_store_id: step.to_store_id,
        },
        (None, false) => RequestBody::ChangePeers {
            changes: changes.collect::<Option<_>>()?,
        },
    };
    Some(Action::Request {
        region_id: step.region_id,
        epoch: step.epoch?,
        body,
    })
}

/// Returns a report's key in the queue: the region ID, and whether the report has a term. A report
/// without a term is an inquiry, in which a peer asks whether it is stale. The separate keys keep
/// an inquiry from replacing a queued report. This matters while a region is frozen for a merge,
/// because its leader then sends both reports and inquiries.
fn key_of(report: &RegionHeartbeatRequest) -> (u64, bool) {
    let region_id = report.region.as_ref().map_or(0, |region| region.id);
    (region_id, report.term != 0)
}

fn tombstone(stale: StalePeer) -> Action {
    if stale.is_merged {
        return Action::Deliver(Box::new(merged_message(stale.region_id, stale.peer)));
    }
    Action::Deliver(Box::new(RaftMessage {
        region_id: stale.region_id,
        from_peer: stale.peer,
        to_peer: stale.peer,
        region_epoch: stale.epoch,
        is_tombstone: true,
        ..RaftMessage::default()
    }))
}

#[cfg(test)]
mod tests {
    use strata_proto::metapb::Region;

    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    fn report(id: u64, term: u64) -> RegionHeartbeatRequest {
        RegionHeartbeatRequest {
            region: Some(Region {
                id,
                ..Region::default()
            }),
            term,
            ..Default::default()
        }
    }

    fn message(agent: &mut Agent, now: Duration) -> RegionReports {
        agent.next_at = now;
        agent.next_message(now, StoreCondition::default()).unwrap()
    }

    fn reply(agent: &mut Agent, term: u64, lagging_region_id: u64) -> Vec<Action> {
        agent.on_reply(
            NOW,
            PAUSE_MAX,
            RegionReportsReply {
                term,
                lagging_region_id,
                ..Default::default()
            },
        )
    }

    #[test]
    fn only_the_latest_report_of_each_region_is_queued() {
        let terms = |sent: &RegionReports| {
            sent.regions
                .iter()
                .map(|report| report.term)
                .collect::<Vec<_>>()
        };
        let mut agent = Agent::default();
        agent.on_reports(vec![report(2, 6), report(3, 6), report(2, 7)]);
        let failed = message(&mut agent, NOW);
        assert_eq!(terms(&failed), [7, 6]);
        agent.on_reports(vec![report(2, 8)]);
        agent.on_failure(failed);
        assert_eq!(terms(&message(&mut agent, NOW)), [8, 6]);
    }

    #[test]
    fn reports_are_sent_in_pages() {
        let mut agent = Agent::default();
        agent.on_reports((1..=1030).map(|id| report(id, 6)).collect());
        let pages = [(); 3].map(|()| message(&mut agent, NOW).regions.len());
        assert_eq!(pages, [1024, 6, 0]);
    }

    #[test]
    fn all_regions_and_pins_are_resent_in_a_new_term() {
        let mut agent = Agent::default();
        agent.pin(NOW, 2, 3);
        assert_eq!(message(&mut agent, NOW).pinned.len(), 1);
        assert!(reply(&mut agent, 6, 0).is_empty());
        assert_eq!(message(&mut agent, NOW).pinned, []);
        assert!(matches!(reply(&mut agent, 7, 0)[..], [Action::ReportAll]));
        assert_eq!(message(&mut agent, PIN_TIME).pinned[0].remaining_ms, 1000);
    }

    #[test]
    fn store_stops_reporting_lag_once_it_has_caught_up() {
        let mut agent = Agent::default();
        assert!(agent.lag().is_some());
        for (lagging_region_id, lags) in [(5, true), (0, false), (5, false)] {
            message(&mut agent, NOW);
            reply(&mut agent, 6, lagging_region_id);
            assert_eq!(agent.lag().is_some(), lags);
        }
    }
}
