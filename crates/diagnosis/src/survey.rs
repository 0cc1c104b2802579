//! Asks the nodes for their diagnoses, and combines them into the one that `strata why` and `strata status`
//! print. It uses the nodes' HTTP pages, which work even if the scheduler is down.
//!
//! The nodes judge each other. A failed request from the asking machine proves nothing, because only that
//! machine may be unable to reach the node. A response does prove that the node runs, so it can turn the
//! advice to start a node into the advice to repair its network.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
pub use strata_control::Clock;
use strata_net::unpinned;
use strata_proto::refusal::OTHER_CLUSTER_HERE;

use crate::findings::certificates::fix_first;
use crate::findings::{self, Condition, Finding, Kind, Remedy, RemedyKind, VerdictReport};
use crate::flags::quote;
use crate::pages::status::StatusPage;
use crate::pages::why::{AnyKind, FindingEntry, WhyPage};

/// Timeouts of the query rounds. The first round queries the user's endpoints, and each later one the
/// addresses that the round before has revealed. The third is needed only if the endpoints are out of date.
const ROUND_TIMEOUTS: [Duration; 3] = [
    Duration::from_millis(1000),
    Duration::from_millis(700),
    Duration::from_millis(700),
];
/// If `strata why` or `strata status` cannot reach a node, it waits up to this long for the other
/// nodes to report that failure too.
const NOTICE_TIME: Duration = Duration::from_millis(1500);
const NOTICE_POLL: Duration = Duration::from_millis(50);
/// The conditions of a store with which a node has no contact.
const UNHEARD: [Condition; 3] = [
    Condition::Silent,
    Condition::Unreachable,
    Condition::Unknown,
];

const UNREACHABLE: &str = "clients on this machine need the addresses that the nodes advertise: if this \
    persists, make them reachable from here, or restart the nodes with another --advertise-addr";

/// What has kept a node from serving a page, as far as it decides the advice. Of several, the first in
/// this order is the most useful to name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The node refuses callers with these certificates, or without any.
    Forbidden,
    /// The node's store was removed.
    Removed,
    /// The process does not speak HTTP. A node that waits to join responds with its incarnation instead.
    NotHttp,
    /// Any other failure.
    Other,
}

/// Why a page could not be fetched.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{text}")]
pub struct PageError {
    /// What to decide by.
    pub obstacle: Obstacle,
    /// One line for the user.
    pub text: String,
}

impl Obstacle {
    /// Returns an error with this obstacle.
    pub fn because(self, text: impl ToString) -> PageError {
        PageError {
            obstacle: self,
            text: text.to_string(),
        }
    }
}

/// A node's `/status` and `/why`, or the reasons why they could not be fetched.
pub type Pages = (Result<StatusPage, PageError>, Result<WhyPage, PageError>);

/// The machine from which the nodes are asked.
pub trait Asker: Clock {
    /// Resolves the names in `addresses`, so that a slow resolver does not use up a request's time.
    fn resolve(&self, addresses: &[String]) -> impl Future<Output = ()> + Send;

    /// Fetches the pages of the node at `address`, within `time`.
    fn fetch(&self, address: &str, time: Duration) -> impl Future<Output = Pages> + Send;
}

/// One node's view of the cluster.
#[derive(Clone, Default)]
pub struct Diagnosis {
    /// The address at which the node responded.
    pub address: String,
    /// The node's `/why` page.
    pub page: WhyPage,
    /// The node's `/status` page, or an empty one.
    status: StatusPage,
    /// The members' addresses that work within the cluster, but not from the machine that runs the
    /// command, each with its error.
    pub unreachable: BTreeMap<String, String>,
    /// Warnings about the machine that runs the command, such as a node that only it cannot reach.
    /// They do not affect the cluster's health.
    pub warnings: Vec<String>,
}

impl Diagnosis {
    /// Returns the findings. The first is the one to act on first.
    pub fn findings(&self) -> &[FindingEntry] {
        &self.page.findings
    }

    /// Returns the verdict on a store.
    pub fn verdict(&self, store_id: u64) -> Option<VerdictReport> {
        self.page.verdicts.get(&store_id).cloned()
    }

    /// Returns the addresses of the cluster's stores, by ID.
    pub fn members(&self) -> BTreeMap<u64, String> {
        self.status.members.clone()
    }

    /// Returns whether the node reaches a majority, if it knows.
    pub fn has_majority(&self) -> Option<bool> {
        Some(!self.status.connectivity.as_ref()?.cut_off)
    }

    /// Returns the ID of the node's cluster, if the node knows it.
    pub fn cluster_id(&self) -> Option<u64> {
        self.status.cluster_id
    }

    fn store_id(&self) -> u64 {
        self.page.store_id
    }

    fn finds(&self, store_id: u64, conditions: &[Condition]) -> bool {
        let verdict = self.verdict(store_id);
        verdict.is_some_and(|verdict| conditions.iter().any(|one| one.name() == verdict.condition))
    }

    /// Returns a sort key that is highest for the node that knows the most about the cluster. The
    /// command prints that node's diagnosis.
    fn rank(&self) -> impl Ord + use<> {
        (
            self.cluster_id().is_some(),
            self.has_majority() == Some(true),
            self.status.admitted != Some(false),
            self.page.known,
            self.status.store_list_version,
            self.page.answering,
            self.findings().len(),
            Reverse(self.store_id()),
        )
    }

    /// Returns whether this node knows that another store was removed.
    fn has_removed(&self, store_id: u64) -> bool {
        self.status.removed.contains(&store_id)
    }

    /// If the cluster has no contact with the node `other`, but that node has responded to the
    /// command, adds the findings that it reports about itself. If those show that it is cut off or
    /// damaged, they replace the advice to start it.
    fn add_own_report(&mut self, other: &Diagnosis) {
        let id = other.store_id();
        let is_about = |finding: &FindingEntry| finding.store_id == Some(id);
        let has_kind =
            |finding: &FindingEntry, kind| is_about(finding) && finding.known_kind() == Some(kind);
        let is_silent = |finding: &FindingEntry| has_kind(finding, Kind::NodeSilent);
        let own = Vec::from_iter(other.findings().iter().filter(|one| is_about(one)).cloned());
        let explains =
            (own.iter()).any(|one| has_kind(one, Kind::CutOff) || has_kind(one, Kind::DataDamaged));
        let is_unheard = self.finds(id, &[Condition::Unknown])
            || self.findings().iter().any(is_silent) && !self.finds(id, &[Condition::Unreachable]);
        if !is_unheard {
            return;
        }
        let found = &mut self.page.findings;
        let place = found.iter().position(is_about).unwrap_or(found.len());
        found.retain(|one| !is_about(one) || is_silent(one) && !explains);
        found.splice(place..place, own);
        if explains
            && let Some(verdict) = self.page.verdicts.get_mut(&id)
            && let Some(own) = other.page.verdicts.get(&id)
        {
            verdict.clone_from(own);
        }
    }

    /// Adds the shortage of connections that the node `other` has at this moment. Findings follow the
    /// summaries by a second or more, but a leak can take all connections faster, and each refused
    /// client is told to run `strata why`.
    fn add_shortage(&mut self, other: &Diagnosis) {
        let id = other.store_id();
        let is_reported = |one: &FindingEntry| {
            (one.known_kind(), one.store_id) == (Some(Kind::ConnectionsShort), Some(id))
        };
        if let Some(shortage) = &other.status.connection_shortage
            && !self.findings().iter().any(is_reported)
        {
            let found = findings::connections_short(id, shortage);
            self.page.findings.push(found.into());
        }
    }

    /// Corrects the nodes' remedies with what the command itself has observed. For example, the
    /// members in `running` have responded to the command, so they need a network repair instead of
    /// a start.
    fn refine_remedies(&mut self, running: &BTreeSet<u64>, connection_flags: &str) {
        let endpoint = |address: &str| format!(" --endpoints={}", quote(address));
        let (advertised, used) = (
            endpoint(&self.status.address),
            endpoint(unpinned(&self.address)) + connection_flags,
        );
        let is_unusable = |one: &&FindingEntry| one.known_kind() == Some(Kind::CertificateUnusable);
        let uncertified = self
            .findings()
            .iter()
            .find(is_unusable)
            .and_then(|one| one.store_id);
        for finding in &mut self.page.findings {
            let Some(Finding {
                kind, mut remedy, ..
            }) = finding.known()
            else {
                continue;
            };
            let starts_running = |choice: &&Remedy| {
                choice.kind == RemedyKind::Start
                    && choice.store_id.is_some_and(|id| running.contains(&id))
            };
            let unheard = remedy
                .choices()
                .find(starts_running)
                .and_then(|it| it.store_id);
            if let Some(id) = unheard {
                if remedy.kind != RemedyKind::RepairNetwork {
                    remedy = Remedy::new(RemedyKind::RepairNetwork, Some(id));
                    finding.help = format!(
                        "node {id} responds to this machine, so check its network and its log"
                    );
                    // A bad certificate would explain the silence.
                    if let Some(id) = uncertified {
                        finding.help = fix_first(id, &finding.help);
                    }
                }
                remedy.otherwise.clear();
            } else if kind == Kind::CutOff && !remedy.otherwise.is_empty() {
                // The node says that it is cut off, but the command cannot reach the missing nodes
                // either. They are therefore probably down, so advise starting them instead of
                // repairing the network.
                let mut otherwise = remedy.otherwise;
                remedy = otherwise.remove(0);
                remedy.otherwise = otherwise;
            }
            // The node has put its advertised address into the remedy's commands. If the user
            // reaches the node through a forwarded port, that address may lead to another cluster
            // on the user's machine. Replace it by the address at which the node has responded.
            let others = remedy
                .otherwise
                .iter_mut()
                .flat_map(|other| &mut other.commands);
            for command in remedy.commands.iter_mut().chain(others) {
                if let Some(words) = command.strip_suffix(&advertised) {
                    *command = format!("{words}{used}");
                }
            }
            finding.remedy = remedy;
        }
    }

    /// Returns a finding if `other`, which the user gave as an endpoint, takes no part in this
    /// node's cluster: it was removed, or it is a new node that the cluster does not list. The
    /// cluster's own findings would not mention such a node.
    fn outsider(&self, other: &Diagnosis) -> Option<FindingEntry> {
        let StatusPage {
            store_id, address, ..
        } = &other.status;
        if self.has_removed(*store_id) && other.cluster_id().is_some() {
            return Some(findings::removed(*store_id, address).into());
        }
        let is_listed = self.members().contains_key(store_id);
        let is_new = other.status.admitted == Some(false);
        let first = other.findings().first().filter(|_| is_new && !is_listed)?;
        let is_own = |one: &&FindingEntry| one.store_id == Some(*store_id);
        // The cluster works without this new node, so report it with a kind of finding that still
        // lets `strata status` call the cluster healthy.
        Some(FindingEntry {
            kind: AnyKind::Known(Kind::NodeUnready),
            notice: "the cluster works without this node".to_owned(),
            ..other
                .findings()
                .iter()
                .find(is_own)
                .unwrap_or(first)
                .clone()
        })
    }
}

/// The responses that `strata why` or `strata status` has collected from the nodes so far.
#[derive(Default)]
struct Responses {
    cluster_id: Option<u64>,
    responded: Vec<Diagnosis>,
    /// The nodes that know that they were removed. They serve no diagnosis.
    removed: Vec<Diagnosis>,
    errors: BTreeMap<String, PageError>,
    /// The addresses at which a node of another cluster has responded. Each also has an error.
    foreign: BTreeSet<String>,
}

impl Responses {
    async fn collect(asker: &impl Asker, endpoints: &[String]) -> Self {
        let (mut all, mut asked) = (Responses::default(), BTreeSet::new());
        let mut addresses = endpoints.to_vec();
        for time in ROUND_TIMEOUTS {
            addresses.retain(|address| asked.insert(address.clone()));
            asker.resolve(&addresses).await;
            let fetch = async |address: String| (asker.fetch(&address, time).await, address);
            let mut responses = join_all(addresses.drain(..).map(fetch)).await;
            responses.sort_by_key(|((status, _), _)| {
                status.as_ref().map_or(true, StatusPage::majority_first)
            });
            for ((status, _), address) in &responses {
                if let Ok(status) = status {
                    all.choose_cluster(address, endpoints.contains(address), status);
                }
            }
            for (pages, address) in responses {
                let is_endpoint = endpoints.contains(&address);
                addresses.extend(all.add(address, is_endpoint, pages).into_values());
            }
        }
        all
    }

    /// The nodes that respond may belong to several clusters. Chooses this node's cluster as the
    /// one to diagnose, unless one has already been chosen.
    fn choose_cluster(&mut self, address: &String, is_endpoint: bool, status: &StatusPage) {
        // An endpoint with a new data directory has no cluster ID yet. In that case, take the ID of
        // a node that the endpoint lists as a member and is in contact with.
        let hears = |endpoint: &Diagnosis| {
            endpoint.status.members.get(&status.store_id) == Some(address)
                && !endpoint.finds(status.store_id, &UNHEARD)
        };
        if is_endpoint || self.responded.first().is_some_and(hears) {
            self.cluster_id = self.cluster_id.or(status.cluster_id);
        }
    }

    /// Records the `/status` and `/why` pages of the node at `address`, and returns the addresses
    /// of the members that they list, by store ID.
    fn add(
        &mut self,
        address: String,
        is_endpoint: bool,
        (status, why): Pages,
    ) -> BTreeMap<u64, String> {
        // Without its `/status`, a node at an advertised address could belong to any cluster.
        let why = why.and_then(|page| match &status {
            Err(error) if !is_endpoint => Err(error.clone()),
            _ => Ok(page),
        });
        let status = status.unwrap_or_default();
        if !status.may_belong_to(self.cluster_id) {
            self.foreign.insert(address.clone());
            self.errors
                .insert(address, Obstacle::Other.because(OTHER_CLUSTER_HERE));
            return BTreeMap::new();
        }
        let mut found = Diagnosis {
            address,
            status,
            ..Diagnosis::default()
        };
        let members = found.members();
        match why {
            Ok(page) => {
                found.page = page;
                self.responded.push(found);
            }
            Err(error) => {
                self.errors.insert(found.address.clone(), error);
                self.removed
                    .extend(found.has_removed(found.status.store_id).then_some(found));
            }
        }
        members
    }

    /// Handles the members that have not responded to the command. They may have failed just now,
    /// so this waits until `deadline` for the diagnosis `best` to report them too. Any that it
    /// still does not report get a warning that they are unreachable from this machine.
    async fn compare(&self, asker: &impl Asker, best: &mut Diagnosis, deadline: Duration) {
        let mut doubted = best.members();
        doubted.retain(|_, address| self.errors.contains_key(address));
        let has_responded = |id: &u64| self.responded.iter().any(|one| one.store_id() == *id);
        let mut may_ask = true;
        loop {
            doubted.retain(|id, _| {
                !best.finds(*id, &UNHEARD) && !best.finds(*id, &[Condition::Stopping])
            });
            if doubted.keys().all(has_responded) || !may_ask {
                break;
            }
            asker.sleep(NOTICE_POLL).await;
            if let (Ok(status), Ok(page)) = asker.fetch(&best.address, ROUND_TIMEOUTS[1]).await
                && status.may_belong_to(self.cluster_id)
            {
                (best.status, best.page) = (status, page);
            }
            may_ask = asker.now() < deadline;
        }
        for (id, address) in doubted {
            let error = &self.errors[&address];
            best.warnings.push(format!(
                "node {id} at {address} is not responding to this machine: {error}"
            ));
            best.unreachable.insert(address, error.to_string());
        }
        if !best.unreachable.is_empty() {
            best.warnings.push(UNREACHABLE.to_owned());
        }
    }
}

/// Queries the `endpoints`, and then the rest of their cluster. Returns the diagnosis of the node that
/// knows the most. Takes about two seconds at most, plus name resolution. The printed commands get the
/// `connection_flags` with which the asker itself reaches the nodes.
///
/// # Errors
/// The endpoints' errors, if no member responds.
pub async fn survey(
    asker: &impl Asker,
    endpoints: &[String],
    connection_flags: &str,
) -> Result<Diagnosis, PageError> {
    let noticed_at = asker.now() + NOTICE_TIME;
    let all = Responses::collect(asker, endpoints).await;
    let error_of = |address| Some(format!("{address}: {}", all.errors.get(address)?));
    // A removed store that is still running would report the members as lost.
    let is_current = |one: &&Diagnosis| {
        !all.responded
            .iter()
            .any(|other| other.has_removed(one.store_id()))
    };
    let current = all.responded.iter().filter(is_current);
    let Some(mut best) = current.clone().max_by_key(|one| one.rank()).cloned() else {
        let errors = endpoints
            .iter()
            .filter_map(|address| all.errors.get(address));
        let obstacle = errors.map(|error| error.obstacle).min();
        let text = Vec::from_iter(endpoints.iter().filter_map(error_of)).join("; ");
        return Err(obstacle.unwrap_or(Obstacle::Other).because(text));
    };
    all.compare(asker, &mut best, noticed_at).await;
    for other in current.clone() {
        best.add_own_report(other);
        best.add_shortage(other);
    }
    // A node with an empty data directory belongs to no cluster yet. If it responds at a member's
    // address with that member's ID, a start would still be the wrong advice: its process runs.
    let members = best.members();
    let is_member = |one: &&Diagnosis| {
        one.cluster_id().is_some() && one.status.admitted != Some(false)
            || members.get(&one.store_id()) == Some(&one.status.address)
    };
    let mut running = BTreeSet::from_iter(current.filter(is_member).map(Diagnosis::store_id));
    // The chosen node may have a new data directory and be cut off, so that it has no cluster ID.
    // The nodes at its members' addresses then seem to be in another cluster, although that may be
    // its own. They have responded, so do not advise starting them.
    for (id, address) in members.iter().filter(|_| best.cluster_id().is_none()) {
        running.extend(all.foreign.contains(address).then_some(id));
    }
    best.refine_remedies(&running, connection_flags);
    let asked = all.responded.iter().chain(&all.removed);
    let asked = Vec::from_iter(asked.filter(|one| endpoints.contains(&one.address)));
    let outsiders = Vec::from_iter(asked.iter().filter_map(|one| best.outsider(one)));
    // A drained node is meant to keep running for a while, so a user's endpoints may still include
    // it. An endpoint outside the cluster therefore causes only a warning, unless all the endpoints
    // that responded are outside it.
    match outsiders.len() < asked.len() {
        true => best
            .warnings
            .extend(outsiders.into_iter().map(|one| one.cause)),
        false => best.page.findings.extend(outsiders),
    }
    let foreign = endpoints
        .iter()
        .filter(|at| all.foreign.contains(*at) && !best.unreachable.contains_key(*at))
        .filter_map(error_of);
    best.warnings
        .extend(foreign.map(|error| error + ", and is not shown"));
    Ok(best)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn diagnosis(why: Value, status: Value) -> Diagnosis {
        Diagnosis {
            address: String::new(),
            page: serde_json::from_value(why).unwrap(),
            status: serde_json::from_value(status).unwrap(),
            ..Diagnosis::default()
        }
    }

    #[test]
    fn shortage_of_connections_is_reported_once_and_before_any_summary_has_it() {
        let node = |status| diagnosis(json!({ "store_id": 2 }), status);
        let mut best = Diagnosis::default();
        best.add_shortage(&node(json!({})));
        assert!(best.findings().is_empty());
        for _ in 0..2 {
            best.add_shortage(&node(json!({ "connection_shortage": "all are taken" })));
            let causes = Vec::from_iter(best.findings().iter().map(|one| &one.cause));
            assert_eq!(causes, ["on node 2, all are taken"]);
        }
    }

    #[test]
    fn own_report_of_a_newer_node_keeps_unknown_kinds_and_fields() {
        let about = |kind: &str| json!({ "kind": kind, "store_id": 2, "new": kind });
        let verdict =
            |name: &str| json!({ "condition": name, "reason": "", "age_ms": 0, "new": name });
        let best = json!({
            "store_id": 1, "findings": [about("node-silent")],
            "verdicts": { "2": verdict("silent") },
        });
        let own = json!({
            "store_id": 2, "findings": [about("cut-off"), about("later")],
            "verdicts": { "2": verdict("cut off") },
        });
        let mut best = diagnosis(best, json!({}));
        best.add_own_report(&diagnosis(own, json!({})));
        assert_eq!(best.findings().len(), 2);
        let printed = json!(best.page);
        assert_eq!(printed["findings"][0]["new"], "cut-off");
        assert_eq!(printed["findings"][1]["kind"], "later");
        assert_eq!(printed["verdicts"]["2"], verdict("cut off"));
    }
}
