//! Reports the regions whose replicas differ, those that have too few replicas, and moves that are stuck.

use std::collections::{BTreeMap, BTreeSet};

use strata_proto::stratapb::{Mismatch, SchedulingSummary};

use super::advice::{Advisor, next_step};
use super::{Finding, Kind, RemedyKind, finding, have, listed, named};

/// Adds the findings from the summary of the scheduler's leader. For a few seconds after an
/// election, two nodes may claim to be that leader.
pub(super) fn add(advisor: &Advisor, found: &mut Vec<Finding>) {
    let summaries =
        (advisor.nodes.iter()).filter_map(|node| node.summary.as_ref()?.scheduling.as_ref());
    let remedy = advisor.let_moves_proceed();
    let advise = |one: Finding| one.advise(remedy.clone(), next_step(&remedy));
    found.extend(summaries.clone().find_map(missing).map(advise));
    // Report stuck replica moves only if the operator can do something about them, because a move
    // may merely be waiting for another. Also skip the finding while a node is down, because that
    // node's finding already says whether to add a new one. The same holds if only the scheduler has
    // lost a node, behind a cut link: that link needs the repair.
    let is_whole = advisor.standing.lost.is_empty()
        && (advisor.nodes.iter()).all(|node| !node.verdict.condition().is_down());
    if let Some(summary) = summaries.clone().find(|summary| !summary.stuck.is_empty())
        && remedy.kind != RemedyKind::Wait
        && is_whole
    {
        let cause = format!("a repair or drain is stuck: {}", summary.stuck);
        found.push(advise(finding(Kind::MovesStuck, None, cause)));
    }
    let mut by_store: BTreeMap<Option<u64>, BTreeSet<u64>> = BTreeMap::new();
    for Mismatch {
        region_id,
        odd_stores,
        ..
    } in summaries.flat_map(|all| &all.mismatches)
    {
        let unknown = odd_stores.is_empty().then_some(None);
        for store_id in odd_stores.iter().copied().map(Some).chain(unknown) {
            by_store.entry(store_id).or_default().insert(*region_id);
        }
    }
    for (store_id, regions) in by_store {
        let word = if regions.len() == 1 {
            "region"
        } else {
            "regions"
        };
        let ids = listed(&regions, "and");
        let cause = match store_id {
            Some(id) => format!("node {id} differs from the majority in {word} {ids}"),
            None => format!("the replicas of {word} {ids} differ, and no majority agrees"),
        };
        found.push(Finding {
            regions: named(Vec::from_iter(regions)),
            ..finding(Kind::ReplicasDiffer, store_id, cause)
        });
    }
}

fn missing(summary: &SchedulingSummary) -> Option<Finding> {
    (summary.under_replicated > 0).then(|| {
        let regions = have(summary.under_replicated);
        let cause = format!("{regions} fewer replicas than configured");
        finding(Kind::ReplicasMissing, None, cause)
    })
}
