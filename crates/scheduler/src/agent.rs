//! A store's side of the control plane: when it reports, and what it does with the responses.
//!
//! The newest report of each region waits here until the leader of region 1 has taken it. A new leader starts
//! without reports, so the store then reports all regions again. The driver sends one message at a time, and
//! follows each with [`Agent::on_reply`] or [`Agent::on_failure`].

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::eraftpb::ConfChangeType;
use strata_proto::metapb::RegionEpoch;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{
    ClusterDecisions, PinnedLeader, RegionReports, RegionReportsReply, RegionStep, StalePeer,
    StoreCondition,
};
use strata_raftstore::{KNOWN_LEVEL, PeerChange, PeerChangeKind, RequestBody};

use crate::loads::LoadMeter;

/// How long a manual leader transfer stands.
pub(crate) const PIN_TIME: Duration = Duration::from_secs(600);
/// Pause between messages while steps or decisions are expected. It doubles while nothing changes.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest pause, and so the longest that a first step waits for its store.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// What the driver has its store do.
#[derive(Debug)]
pub enum Action {
    /// Report all regions that it leads.
    ReportAll,
    /// Execute a request. The result is not needed: the scheduler sees it in the reports.
    Request {
        /// The region.
        region_id: u64,
        /// The epoch at which the request applies.
        epoch: RegionEpoch,
        /// The change.
        body: RequestBody,
    },
    /// Take a message as if another store had sent it.
    Deliver(Box<RaftMessage>),
}

/// See the module.
#[derive(Debug, Default)]
pub struct Agent {
    waiting: BTreeMap<u64, RegionHeartbeatRequest>,
    /// The leader of region 1, with its term if that is known, to which all regions were reported.
    reported_to: Option<(u64, u64)>,
    /// Term in the last response; 0: unknown.
    term: u64,
    next_at: Duration,
    pause: Duration,
    decisions: Option<ClusterDecisions>,
    sent: StoreCondition,
    /// Regions whose leader a user has moved from here, with the end of [`PIN_TIME`].
    pins: BTreeMap<u64, Duration>,
    has_sent_pins: bool,
    loads: LoadMeter,
    /// As in the responses, until it is 0 once.
    lagging_region: Option<u64>,
}

impl Agent {
    /// Queues reports of the store's regions.
    pub fn on_reports(&mut self, reports: Vec<RegionHeartbeatRequest>) {
        self.waiting.extend(
            reports
                .into_iter()
                .map(|report| (region_id(&report), report)),
        );
    }

    /// Takes the leader of region 1 and its term, as the store knows them now.
    pub fn on_leader(&mut self, leader: (u64, u64)) -> Option<Action> {
        (self.reported_to.replace(leader) != Some(leader)).then(|| {
            self.term = 0;
            self.start_over()
        })
    }

    fn start_over(&mut self) -> Action {
        (self.next_at, self.has_sent_pins) = (Duration::ZERO, false);
        Action::ReportAll
    }

    /// A user moves the leader of one of the store's regions.
    pub fn pin(&mut self, now: Duration, region_id: u64) {
        self.pins.insert(region_id, now + PIN_TIME);
        (self.next_at, self.has_sent_pins) = (now, false);
    }

    /// Counts keys that clients have read or written since the last call, by region.
    pub fn on_load(&mut self, now: Duration, keys: impl Iterator<Item = (u64, u64)>) {
        self.loads.count(now, keys);
    }

    /// Why the store has not caught up since it started; `None` once it has.
    #[must_use]
    pub fn lag(&self) -> Option<String> {
        match self.lagging_region {
            None => Some("this node has not reached the scheduler yet".to_owned()),
            Some(0) => None,
            Some(region_id) => Some(format!("this node is catching up in region {region_id}")),
        }
    }

    /// The next message, if one is due or `is_urgent`. The driver adds the store's identity and statistics.
    pub fn next_message(
        &mut self,
        now: Duration,
        mut condition: StoreCondition,
        is_urgent: bool,
    ) -> Option<RegionReports> {
        condition.catching_up = self.lagging_region != Some(0);
        let flags = |is: &StoreCondition| {
            (
                is.stopping,
                is.disk_slow,
                is.catching_up,
                is.spare_bytes == 0,
            )
        };
        if !is_urgent
            && now < self.next_at
            && self.waiting.is_empty()
            && flags(&condition) == flags(&self.sent)
        {
            return None;
        }
        self.sent = condition;
        self.pins.retain(|_, until| now < *until);
        let are_known = std::mem::replace(&mut self.has_sent_pins, true);
        let pinned = self
            .pins
            .iter()
            .filter(|_| !are_known)
            .map(|(region_id, until)| PinnedLeader {
                region_id: *region_id,
                remaining_ms: (*until - now).as_millis() as u64,
            });
        Some(RegionReports {
            pinned: pinned.collect(),
            region_loads: self.loads.take(),
            regions: std::mem::take(&mut self.waiting).into_values().collect(),
            condition: Some(condition),
            ..RegionReports::default()
        })
    }

    /// No leader has taken the message.
    pub fn on_failure(&mut self, message: RegionReports) {
        for report in message.regions {
            self.waiting.entry(region_id(&report)).or_insert(report);
        }
        (self.reported_to, self.next_at) = (None, Duration::ZERO);
    }

    /// Takes the response to a message. The next one follows within `interval`.
    pub fn on_reply(
        &mut self,
        now: Duration,
        interval: Duration,
        reply: RegionReportsReply,
    ) -> Vec<Action> {
        // A new cluster reaches its level at once, although an upgrade may take days.
        let is_rising = reply.decisions != self.decisions
            && reply
                .decisions
                .as_ref()
                .is_some_and(|new| new.in_use < KNOWN_LEVEL || new.stores.is_none());
        self.decisions = reply.decisions;
        self.pause = match is_rising || reply.is_scheduling || !self.has_sent_pins {
            true => PAUSE_MIN,
            false => (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX),
        };
        self.next_at = now + self.pause.min(interval);
        if self.sent.catching_up {
            self.lagging_region = Some(reply.lagging_region_id);
        }
        // Only stores with a peer of region 1 see by themselves that the same store leads in a new term.
        let is_new_term = ![0, reply.term].contains(&std::mem::replace(&mut self.term, reply.term));
        let steps = reply.steps.into_iter().filter_map(request);
        let mut actions: Vec<_> = steps
            .chain(reply.stale_peers.into_iter().map(tombstone))
            .collect();
        actions.extend(is_new_term.then(|| self.start_over()));
        actions
    }
}

/// `None` if the step is malformed.
fn request(step: RegionStep) -> Option<Action> {
    let changes = step.changes.iter().map(|change| {
        let kind = match ConfChangeType::try_from(change.change_type).ok()? {
            ConfChangeType::AddNode => PeerChangeKind::AddVoter,
            ConfChangeType::AddLearnerNode => PeerChangeKind::AddLearner,
            ConfChangeType::RemoveNode => PeerChangeKind::Remove,
        };
        Some(PeerChange {
            kind,
            peer: change.peer?,
        })
    });
    let body = match step.changes.is_empty() {
        true => RequestBody::TransferLeader {
            to_store_id: step.to_store_id,
        },
        false => RequestBody::ChangePeers {
            changes: changes.collect::<Option<_>>()?,
        },
    };
    Some(Action::Request {
        region_id: step.region_id,
        epoch: step.epoch?,
        body,
    })
}

fn region_id(report: &RegionHeartbeatRequest) -> u64 {
    report.region.as_ref().map_or(0, |region| region.id)
}

fn tombstone(stale: StalePeer) -> Action {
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
        agent
            .next_message(now, StoreCondition::default(), true)
            .unwrap()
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
    fn the_newest_report_of_each_region_waits() {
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
    fn a_new_term_gets_all_regions_and_the_remaining_pins() {
        let mut agent = Agent::default();
        agent.pin(NOW, 2);
        assert_eq!(message(&mut agent, NOW).pinned.len(), 1);
        assert!(reply(&mut agent, 6, 0).is_empty());
        assert_eq!(message(&mut agent, NOW).pinned, []);
        assert!(matches!(reply(&mut agent, 7, 0)[..], [Action::ReportAll]));
        assert_eq!(message(&mut agent, PIN_TIME).pinned[0].remaining_ms, 1000);
    }

    #[test]
    fn a_store_lags_until_it_has_caught_up_once() {
        let mut agent = Agent::default();
        assert!(agent.lag().is_some());
        for (lagging_region_id, lags) in [(5, true), (0, false), (5, false)] {
            message(&mut agent, NOW);
            reply(&mut agent, 6, lagging_region_id);
            assert_eq!(agent.lag().is_some(), lags);
        }
    }
}
