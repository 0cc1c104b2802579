//! What this node knows about all nodes of the cluster. This is a state machine without I/O. It
//! turns verdicts, summaries and clock ticks into findings and events.
//!
//! A node has no summary here if it runs an early version, or if its link to this node is cut. Its
//! measurements are then unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use strata_control::{Condition, Verdict};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{NodeSummary, ReplicaGroup, UsageReport};

use crate::evidence::Evidence;
use crate::findings::{Finding, Kind, NodeView, arrange, findings, merge_groups};
use crate::flags;
use crate::key_names::KeyNames;
use crate::pages::why::WhyPage;

/// Interval at which a node sends its summary.
pub const SHARE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node's summary is used after it has arrived. This is long enough that a single lost
/// summary leaves no gap.
const SUMMARY_LIFETIME: Duration = Duration::from_secs(12);
const _: () = assert!(SUMMARY_LIFETIME.as_millis() > 2 * SHARE_INTERVAL.as_millis());
/// If a finding disappears and then recurs within this time, it is treated as the same finding.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of events kept.
const EVENTS_MAX: usize = 200;

/// An entry in the list of recent events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Time of the event, in milliseconds since 1970.
    pub at_ms: u64,
    /// The description of the event that the status page shows, such as "node 2 started".
    pub text: String,
    /// The kind of the finding that has begun or ended, if that is the event.
    pub kind: Option<Kind>,
}

/// What is known about one node.
#[derive(Clone, Debug, Default)]
pub struct KnownNode {
    /// The node's address.
    pub address: String,
    /// The node's last summary, however old.
    pub summary: Option<NodeSummary>,
    /// See [`NodeView::refused`].
    refused: Option<NodeSummary>,
    /// When the summary arrived.
    pub received_at: Option<Duration>,
    /// The node's health.
    pub verdict: Verdict,
}

impl KnownNode {
    /// Returns the node's summary, unless it is stale.
    pub fn summary(&self, now: Duration) -> Option<&NodeSummary> {
        let age = now.saturating_sub(self.received_at?);
        let worst = self.verdict.problems.first();
        let has_stopped_since =
            worst.is_some_and(|worst| worst.condition == Condition::Silent && worst.age < age);
        self.summary
            .as_ref()
            .filter(|_| age < SUMMARY_LIFETIME && !has_stopped_since)
    }

    /// Returns whether the node is known to respond to this node or to others.
    pub fn is_responsive(&self) -> bool {
        !matches!(
            self.verdict.condition(),
            Condition::Unknown | Condition::Unreachable | Condition::Silent
        )
    }
}

/// When a finding was first and last observed.
#[derive(Debug)]
struct Since {
    at: Duration,
    at_ms: u64,
    seen: Duration,
    /// The cause with which the finding became an event, once it has.
    reported: Option<String>,
}

/// The state of all nodes, with the findings and events derived from it.
#[derive(Default)]
pub struct Observer {
    own_id: u64,
    started: Duration,
    /// The replica groups with which the cluster was bootstrapped. Until a node has sent a summary,
    /// it is assumed to still hold the replicas that it got at bootstrap.
    layout: Vec<ReplicaGroup>,
    /// Whether each running node has sent a summary, or has had time to.
    pub is_ready: bool,
    /// The members, by store ID.
    pub nodes: BTreeMap<u64, KnownNode>,
    /// The findings that have outlasted their grace periods. The first is the one to act on first.
    pub findings: Vec<Finding>,
    /// The names with which findings show keys.
    pub key_names: KeyNames,
    since: BTreeMap<(Kind, Option<u64>), Since>,
    /// The kinds of problems that this node itself had at the last tick. This includes problems
    /// that have not been reported yet.
    own_problems: BTreeSet<Kind>,
    has_own_news: bool,
    /// Recent findings and restarts, oldest first.
    pub events: VecDeque<Event>,
}

impl Observer {
    /// Creates the state for a node that starts at `now`. `layout` holds the regions with which its cluster
    /// was bootstrapped.
    #[must_use]
    pub fn new(own_id: u64, now: Duration, layout: &[Region]) -> Self {
        let layout = merge_groups(layout.iter().map(|region| ReplicaGroup {
            voters: region.stores().collect(),
            leader: 0,
            regions: 1,
            region_ids: vec![region.id],
        }));
        Observer {
            own_id,
            started: now,
            layout,
            key_names: KeyNames::new(None),
            ..Observer::default()
        }
    }

    /// Records a node's summary.
    pub fn on_summary(&mut self, now: Duration, at_ms: u64, summary: NodeSummary) {
        let known = self.nodes.entry(summary.store_id).or_default();
        if (known.summary.as_ref()).is_some_and(|before| before.started_ms != summary.started_ms) {
            note(
                &mut self.events,
                at_ms,
                format!("node {} started", summary.store_id),
            );
        }
        known.refused = None;
        known.summary = Some(summary);
        known.received_at = Some(now);
    }

    /// Records a summary that has failed its [check](crate::summary::check).
    ///
    /// A node that was started with the wrong flags is refused, but only its summary shows which flag is
    /// wrong. It may even have the wrong ID, so it is recognised by its address.
    pub fn on_refused_summary(&mut self, summary: NodeSummary) {
        let address = flags::advertised(&summary.flags);
        let mut others = self.nodes.iter_mut().filter(|(id, _)| **id != self.own_id);
        if let Some((_, known)) = others.find(|(_, known)| Some(&known.address) == address) {
            known.refused = Some(summary);
        }
    }

    /// Updates the list of nodes, the findings and the events. Call this at least once a second.
    pub fn evaluate(&mut self, now: Duration, at_ms: u64, evidence: &Evidence) {
        let Evidence {
            standing,
            addresses,
            diagnosis,
        } = evidence;
        self.nodes.retain(|id, _| addresses.contains_key(id));
        for (id, address) in addresses {
            let known = self.nodes.entry(*id).or_default();
            known.address.clone_from(address);
            known.verdict = diagnosis.stores.get(id).cloned().unwrap_or_default();
            // A reverted node sends no pulses, so only its summary carries its own verdict.
            if known
                .summary(now)
                .is_some_and(|summary| !summary.reverted.is_empty())
            {
                known.verdict.mark_reverted(*id);
            }
        }
        let is_known =
            |known: &KnownNode| known.received_at.is_some() || known.verdict.condition().is_down();
        self.is_ready |= now >= self.started + SUMMARY_LIFETIME
            || !self.nodes.is_empty() && self.nodes.values().all(is_known);
        let found = findings(
            &self.views(now),
            standing,
            &diagnosis.cut_links,
            &self.key_names,
        );
        // A store that is not yet admitted considers every node that responds as up, even one that
        // is refused. Mark a refused node as silent, so that it is not shown as healthy.
        for refusal in found.iter().filter(|one| one.kind == Kind::NodeRefused) {
            let known = refusal.store_id.and_then(|id| self.nodes.get_mut(&id));
            if let Some(known) = known.filter(|known| known.is_responsive()) {
                known
                    .verdict
                    .replace(Condition::Silent, refusal.cause.clone());
            }
        }
        let own = found
            .iter()
            .filter(|finding| finding.store_id == Some(self.own_id));
        let own = own.map(|finding| finding.kind).collect();
        self.has_own_news |= self.own_problems != own;
        self.own_problems = own;
        self.remember(now, at_ms, found);
    }

    /// Returns whether a problem of this node has begun or ended since the last call.
    pub fn take_own_news(&mut self) -> bool {
        std::mem::take(&mut self.has_own_news)
    }

    /// Converts the known nodes to the input of `findings`.
    fn views(&self, now: Duration) -> Vec<NodeView> {
        let view = |(id, known): (&u64, &KnownNode)| {
            let of_store = |group: &&ReplicaGroup| group.voters.contains(id);
            let mut groups: Vec<_> = match &known.summary {
                Some(summary) => summary.groups.clone(),
                None => self.layout.iter().filter(of_store).cloned().collect(),
            };
            // Drop groups that include a removed store. They are outdated, because their regions
            // have moved.
            groups.retain(|group| group.voters.iter().all(|id| self.nodes.contains_key(id)));
            let build = || known.summary.as_ref().map(|summary| summary.build.clone());
            // If a node is alive but has no recent summary, only its build is known.
            let substitute = || {
                known.is_responsive().then(|| NodeSummary {
                    build: build().unwrap_or_default(),
                    ..NodeSummary::default()
                })
            };
            let summary = known.summary(now).cloned().or_else(substitute);
            let last = known.refused.as_ref().or(known.summary.as_ref());
            NodeView {
                store_id: *id,
                address: known.address.clone(),
                verdict: known.verdict.clone(),
                summary,
                groups,
                flags: last.map(|last| last.flags.clone()).unwrap_or_default(),
                refused: known.refused.clone(),
            }
        };
        self.nodes.iter().map(view).collect()
    }

    /// Records when each finding began. A finding is reported once it has lasted for its grace
    /// period.
    fn remember(&mut self, now: Duration, at_ms: u64, found: Vec<Finding>) {
        self.findings.clear();
        for mut finding in found {
            let key = (finding.kind, finding.store_id);
            let since = self.since.entry(key).or_insert(Since {
                at: now,
                at_ms,
                seen: now,
                reported: None,
            });
            since.seen = now;
            if now < since.at + finding.kind.grace_period() {
                continue;
            }
            if since.reported.is_none() && now >= since.at + finding.kind.alert_delay() {
                let cause = since.reported.insert(finding.cause.clone());
                note(&mut self.events, at_ms, format!("detected: {cause}")).kind =
                    Some(finding.kind);
            }
            finding.since_ms = Some(since.at_ms);
            self.findings.push(finding);
        }
        arrange(&mut self.findings);
        self.since.retain(|(kind, _), since| {
            let stays = now < since.seen + PAUSE_MAX;
            if !stays && let Some(cause) = &since.reported {
                note(&mut self.events, at_ms, format!("resolved: {cause}")).kind = Some(*kind);
            }
            stays
        });
    }

    /// Returns the most recently received usage report. Only region 1's leader sends one, but a
    /// former leader's summary may still be present too.
    pub fn usage(&self, now: Duration) -> Option<&UsageReport> {
        let nodes = self.nodes.values();
        let all = nodes
            .filter_map(|known| Some((known.received_at, known.summary(now)?.usage.as_ref()?)));
        Some(all.max_by_key(|(received_at, _)| *received_at)?.1)
    }

    /// Returns whether this node reports that it is cut off.
    pub fn is_cut_off(&self) -> bool {
        (self.findings.iter()).any(|finding| finding.kind == Kind::CutOff)
    }

    /// Returns whether the finding says that this node itself is outside its cluster's majority.
    fn is_outside(&self, finding: &Finding) -> bool {
        matches!(
            finding.kind,
            Kind::CutOff | Kind::NodeRefused | Kind::NodeRemoved
        ) && finding.store_id == Some(self.own_id)
    }

    /// Returns the value of the findings metric for `kind`.
    ///
    /// A node that is cut off or refused cannot know whether the other nodes are serving, so it also reports
    /// `no-majority`. That alert fires only if most nodes report it. A refused node also counts as silent,
    /// because the alert rules of earlier releases know no other kind for it.
    #[must_use]
    pub fn is_present(&self, kind: Kind, now: Duration) -> bool {
        self.findings.iter().any(|finding| {
            let since = self.since.get(&(finding.kind, finding.store_id));
            let implies = match kind {
                Kind::NoMajority => self.is_outside(finding) && finding.kind != Kind::NodeRemoved,
                Kind::NodeSilent => finding.kind == Kind::NodeRefused,
                _ => false,
            };
            (finding.kind == kind || implies)
                && since.is_some_and(|since| now >= since.at + kind.alert_delay())
        })
    }

    /// Returns the result of the last evaluation, as `GET /why` shows it.
    #[must_use]
    pub fn page(&self) -> WhyPage {
        let verdict = |(id, node): (&u64, &KnownNode)| (*id, node.verdict.message().into());
        let is_harmless =
            |finding: &Finding| finding.kind.is_tolerable() && !self.is_outside(finding);
        WhyPage {
            store_id: self.own_id,
            known: Some(self.is_ready),
            nodes: self.nodes.len(),
            answering: self
                .nodes
                .values()
                .filter(|node| node.is_responsive())
                .count(),
            healthy: self.findings.iter().all(is_harmless),
            findings: self.findings.iter().cloned().map(Into::into).collect(),
            verdicts: self.nodes.iter().map(verdict).collect(),
            ..WhyPage::default()
        }
    }

    /// Returns whether `store_id` is this node's store.
    pub fn is_own(&self, store_id: u64) -> bool {
        store_id == self.own_id
    }
}

/// Adds an event to a list, and drops the oldest if the list is full.
pub fn note(events: &mut VecDeque<Event>, at_ms: u64, text: String) -> &mut Event {
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    let kind = None;
    events.push_back_mut(Event { at_ms, text, kind })
}

#[cfg(test)]
mod tests;
