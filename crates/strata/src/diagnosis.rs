//! Fetches the diagnosis that `strata status` and `strata why` print. It comes from the nodes' HTTP
//! pages, which work even if the scheduler is down.
//!
//! The nodes judge each other. A failed request from this machine proves nothing, because only this
//! machine may be unable to reach the node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use strata_proto::refusal::OTHER_CLUSTER_HERE;
use strata_server::findings::{Condition, Kind, VerdictReport};
use strata_server::pages::status::StatusPage;
use strata_server::pages::why::{FindingEntry, WhyPage};
use tokio::time::Instant;

use crate::args::Global;
use crate::exit::Failure;
use crate::http_get::{check_cluster, explained_page, json_page, majority_first};
use crate::{connect, output};

/// Timeouts of the two query rounds. The first round queries the user's endpoints, and the second
/// queries the other nodes that those endpoints report.
const ROUND_TIMEOUTS: [Duration; 2] = [Duration::from_millis(1000), Duration::from_millis(700)];
/// How long the command waits for the nodes to notice a failure that it has already seen.
const NOTICE_TIME: Duration = Duration::from_millis(1500);
const NOTICE_POLL: Duration = Duration::from_millis(50);
/// The conditions of a store with which a node has no contact.
const UNHEARD: [Condition; 3] = [
    Condition::Silent,
    Condition::Unreachable,
    Condition::Unknown,
];

/// One node's view of the cluster.
#[derive(Clone, Default)]
pub struct Diagnosis {
    /// The address at which the node responded.
    pub address: String,
    /// The node's `/why` page.
    pub page: WhyPage,
    /// The node's `/status` page, or an empty one.
    status: StatusPage,
}

impl Diagnosis {
    /// Returns the findings, most severe first.
    pub fn findings(&self) -> &[FindingEntry] {
        &self.page.findings
    }

    /// Returns the verdict on a store. Version 0.4.0 names only silent stores, and earlier ones none.
    pub fn verdict(&self, store_id: u64) -> Option<VerdictReport> {
        if let Some(verdicts) = &self.page.verdicts {
            return Some(verdicts.get(&store_id)?.report.clone());
        }
        let silent = &self.status.connectivity.as_ref()?.silent;
        silent.contains(&store_id).then(|| VerdictReport {
            condition: Condition::Silent.name().to_owned(),
            reason: format!("node {store_id} is not responding"),
            age_ms: 0,
        })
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

    /// Returns how much the node knows about the cluster.
    fn rank(&self) -> impl Ord + use<> {
        (
            self.cluster_id().is_some(),
            self.has_majority() == Some(true),
            self.status.admitted != Some(false),
            self.page.verdicts.is_some(),
            self.page.known,
            self.page.answering,
            self.findings().len(),
            Reverse(self.store_id()),
        )
    }

    /// Returns whether this node knows that another store was removed.
    fn has_removed(&self, store_id: u64) -> bool {
        match &self.status.removed {
            Some(removed) => removed.contains(&store_id),
            // Older versions do not list removed stores, but they cannot add members either.
            None => !self.members().is_empty() && !self.members().contains_key(&store_id),
        }
    }

    /// Adds what a node that the cluster cannot hear says about itself. That replaces the advice to
    /// start the node.
    fn add_own_report(&mut self, other: &Diagnosis) {
        let id = other.store_id();
        let is_about = |finding: &FindingEntry| finding.store_id == Some(id);
        let is_silent = |finding: &FindingEntry| {
            is_about(finding) && finding.known_kind() == Some(Kind::NodeSilent)
        };
        let own = Vec::from_iter(other.findings().iter().filter(|one| is_about(one)).cloned());
        let is_unheard = self.finds(id, &[Condition::Unknown])
            || self.findings().iter().any(is_silent) && !self.finds(id, &[Condition::Unreachable]);
        let explains = own
            .iter()
            .any(|one| matches!(one.known_kind(), Some(Kind::CutOff | Kind::DataDamaged)));
        if !is_unheard {
            return;
        }
        let found = &mut self.page.findings;
        found.retain(|one| !is_about(one) || is_silent(one) && !explains);
        found.extend(own);
        found.sort_by_key(FindingEntry::known_kind);
        if explains
            && let Some(verdict) = self.page.verdicts.as_mut().and_then(|all| all.get_mut(&id))
            && let Some(own) = other.page.verdicts.as_ref().and_then(|all| all.get(&id))
        {
            verdict.clone_from(own);
        }
    }
}

/// Queries the nodes given by the flags, and then the rest of their cluster. Returns the diagnosis
/// of the node that knows the most, or else the endpoints' errors. Takes at most about two seconds,
/// plus name resolution.
///
/// # Errors
/// If the TLS flags are invalid.
pub async fn diagnose(global: &Global) -> Result<Result<Diagnosis, String>, Failure> {
    let security = connect::security(global)?;
    let security = security.as_deref();
    let noticed_at = Instant::now() + NOTICE_TIME;
    let (mut responded, mut errors) = (Vec::<Diagnosis>::new(), BTreeMap::new());
    let mut cluster_id = None;
    let mut addresses = global.endpoints.clone();
    let fetch = async |address: String, time| {
        let pages = tokio::join!(
            json_page::<StatusPage>(&address, "/status", time, security),
            explained_page::<WhyPage>(&address, "/why", time, security)
        );
        (address, pages)
    };
    for time in ROUND_TIMEOUTS {
        // Ignore the error, because the request to that name fails too.
        let _ = connect::wait_for_resolver(global, &addresses).await;
        let mut members = BTreeMap::new();
        let mut responses =
            join_all(addresses.into_iter().map(|address| fetch(address, time))).await;
        responses.sort_by_key(|(_, (status, _))| status.as_ref().map_or(true, majority_first));
        for (address, (status, why)) in responses {
            let is_endpoint = global.endpoints.contains(&address);
            // Without its `/status`, a node at an advertised address could belong to any cluster.
            let why = why.and_then(|page| match &status {
                Err(error) if !is_endpoint => Err(error.clone()),
                _ => Ok(page),
            });
            let status = status.unwrap_or_default();
            // An endpoint with a new data directory has no cluster ID. Its cluster is that of the
            // nodes with which it is in contact.
            let hears = |endpoint: &Diagnosis| {
                endpoint.status.members.get(&status.store_id) == Some(&address)
                    && !endpoint.finds(status.store_id, &UNHEARD)
            };
            if is_endpoint || responded.first().is_some_and(hears) {
                cluster_id = cluster_id.or(status.cluster_id);
            }
            if let Err(other) = check_cluster(&status, cluster_id) {
                errors.insert(address, other);
                continue;
            }
            members.extend(status.members.clone());
            match why {
                Ok(page) => responded.push(Diagnosis {
                    address,
                    page,
                    status,
                }),
                Err(error) => drop(errors.insert(address, error)),
            }
        }
        // Match by store ID, because the user may have reached a node at another address.
        members.retain(|id, address| {
            !errors.contains_key(address) && responded.iter().all(|one| one.store_id() != *id)
        });
        addresses = members.into_values().collect();
    }
    // A removed store that is still running would report the members as lost.
    let current = responded.iter().filter(|one| {
        !responded
            .iter()
            .any(|other| other.has_removed(one.store_id()))
    });
    let Some(mut best) = current.max_by_key(|one| one.rank()).cloned() else {
        let error_of = |address| Some(format!("{address}: {}", errors.get(address)?));
        return Ok(Err(Vec::from_iter(
            global.endpoints.iter().filter_map(error_of),
        )
        .join("; ")));
    };
    let mut doubted = best.members();
    doubted.retain(|id, _| responded.iter().all(|one| one.store_id() != *id));
    let mut may_ask = true;
    loop {
        doubted.retain(|id, _| !best.finds(*id, &UNHEARD));
        if doubted.is_empty() || !may_ask {
            break;
        }
        tokio::time::sleep(NOTICE_POLL).await;
        if let (_, (Ok(status), Ok(page))) = fetch(best.address.clone(), ROUND_TIMEOUTS[1]).await
            && check_cluster(&status, cluster_id).is_ok()
        {
            (best.status, best.page) = (status, page);
        }
        may_ask = Instant::now() < noticed_at;
    }
    for (id, address) in doubted {
        let other = errors
            .get(&address)
            .filter(|error| *error == OTHER_CLUSTER_HERE);
        let cause = other.map_or(String::new(), |other| format!(": {other}"));
        output::note(&format!(
            "warning: node {id} at {address} is not responding to this machine{cause}"
        ));
    }
    responded
        .iter()
        .for_each(|other| best.add_own_report(other));
    Ok(Ok(best))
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
        }
    }

    #[test]
    fn older_versions_are_judged_by_the_fields_that_they_have() {
        let oldest = diagnosis(json!({}), json!({ "members": { "1": "a:1" } }));
        assert!(oldest.has_removed(2) && !oldest.has_removed(1));
        assert_eq!(oldest.verdict(2), None);
        assert_eq!(oldest.has_majority(), None);

        let status = json!({
            "members": { "1": "a:1" }, "removed": [],
            "connectivity": { "silent": [2], "cut_off": false },
        });
        let later = diagnosis(json!({}), status);
        assert!(!later.has_removed(2) && later.finds(2, &[Condition::Silent]));
        assert!(later.rank() > oldest.rank());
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
        assert_eq!(printed["findings"][0]["kind"], "later");
        assert_eq!(printed["findings"][1]["new"], "cut-off");
        assert_eq!(printed["verdicts"]["2"], verdict("cut off"));
    }
}
