//! Finds the regions that have lost their majority or their leader.

use std::collections::{BTreeMap, BTreeSet};

use strata_raftstore::SYSTEM_REGION_ID;

use super::{Condition, Finding, Kind, NodeView, finding, have, listed, named};

/// The regions that share one set of voters, according to one store's summary.
#[derive(Clone, Debug, Default)]
struct VoterGroup {
    regions: u64,
    /// How many of the regions with this set of voters have a leader.
    led: u64,
    /// A sample of the regions without a leader.
    leaderless: Vec<u64>,
    named: Vec<u64>,
}

impl VoterGroup {
    /// Adds a number of regions, with a sample of their IDs.
    fn add(&mut self, regions: u64, named: &[u64]) {
        self.regions = self.regions.saturating_add(regions);
        self.named.extend(named);
    }

    /// Returns the number of regions for a message. Region 1 is left out unless it is the only one,
    /// so that the number agrees with `strata status` and the table of nodes.
    fn counted(&self) -> u64 {
        self.regions - u64::from(self.regions > 1 && self.named.contains(&SYSTEM_REGION_ID))
    }
}

/// Returns whether a store may be running without applying entries. That includes a store with a
/// full disk, which may have paused its replicas.
fn is_stalled(node: &NodeView) -> bool {
    [
        Condition::DiskHangs,
        Condition::ApplyStuck,
        Condition::DiskFull,
    ]
    .into_iter()
    .any(|it| node.has(it))
}

/// Adds the findings for regions without a majority or without a leader.
///
/// Returns two things. The first is the set of unresponsive stores in the regions without a
/// majority. The second counts, for each unresponsive store, its regions that would lose their
/// majority if one more store failed.
pub(super) fn check(
    nodes: &[NodeView],
    found: &mut Vec<Finding>,
) -> (BTreeSet<u64>, BTreeMap<u64, u64>) {
    let (down, up): (Vec<_>, Vec<_>) = nodes
        .iter()
        .partition(|node| node.verdict.condition().is_down());
    let responding = BTreeSet::from_iter(up.iter().map(|node| node.store_id));
    // If several stores report the same set of voters, treat the report with the most regions as
    // the most up to date. Break ties by the number of regions that have a leader.
    let mut by_voters: BTreeMap<Vec<u64>, VoterGroup> = BTreeMap::new();
    // With a cut link, each store may be unaware of the leader of a different region, so that no
    // single summary shows all regions as led. Therefore also add up the regions that each store
    // says it leads itself.
    let mut leading: BTreeMap<&[u64], u64> = BTreeMap::new();
    // A store that applies no entries does not notice membership changes, so its summary may list
    // outdated voters. Ignore such summaries, unless there are no others.
    let all_stalled = up.iter().all(|node| is_stalled(node));
    let current = up.iter().filter(|node| all_stalled || !is_stalled(node));
    for summary in current.flat_map(|node| &node.summary) {
        let mut own: BTreeMap<Vec<u64>, VoterGroup> = BTreeMap::new();
        for group in &summary.groups {
            let held = own.entry(group.voters.clone()).or_default();
            held.add(group.regions, &group.region_ids);
            if group.leader == 0 {
                held.leaderless.extend(&group.region_ids);
            } else {
                held.led = held.led.saturating_add(group.regions);
                if group.leader == summary.store_id {
                    let led = leading.entry(&group.voters).or_default();
                    *led = led.saturating_add(group.regions);
                }
            }
        }
        for (voters, held) in own {
            let known = by_voters.entry(voters).or_default();
            if (held.regions, held.led) > (known.regions, known.led) {
                *known = held;
            }
        }
    }
    // Add the regions whose voters are all unresponsive. They are known only from earlier
    // summaries.
    for node in down {
        let mut own: BTreeMap<&[u64], VoterGroup> = BTreeMap::new();
        for group in &node.groups {
            if !group.voters.iter().any(|store| responding.contains(store)) {
                let held = own.entry(&group.voters).or_default();
                held.add(group.regions, &group.region_ids);
            }
        }
        for (voters, held) in own {
            let known = by_voters.entry(voters.to_vec()).or_default();
            if held.regions > known.regions {
                *known = held;
            }
        }
    }
    let (mut stuck, mut missing) = (VoterGroup::default(), BTreeSet::new());
    let mut leaderless = VoterGroup::default();
    let mut last_majorities: BTreeMap<u64, u64> = BTreeMap::new();
    let has_cut = nodes.iter().any(|node| node.has(Condition::CutLink));
    let mut has_any_majority = false;
    for (voters, held) in by_voters {
        let (present, absent): (Vec<u64>, Vec<u64>) =
            voters.iter().partition(|store| responding.contains(store));
        let majority = voters.len() / 2 + 1;
        if present.len() < majority {
            stuck.add(held.regions, &held.named);
            missing.extend(absent);
            continue;
        }
        has_any_majority |= held.named != [SYSTEM_REGION_ID];
        let led = held.led.max(leading.get(&voters[..]).copied().unwrap_or(0));
        // While a link is cut, a region can seem leaderless although it is not. The leader's
        // summary may not reach this node. Or the region may have moved, and only an outdated
        // replica still reports the old voters. So with a cut link, report the regions only if
        // every responding voter has sent a summary with as many regions for these voters.
        let is_unsure = |node: &&NodeView| {
            let summary = node.summary.as_ref().filter(|it| it.figures.is_some());
            let groups = summary.iter().flat_map(|it| &it.groups);
            let alike = groups.filter(|group| group.voters == voters);
            let regions = alike.fold(0, |sum: u64, group| sum.saturating_add(group.regions));
            present.contains(&node.store_id) && regions != held.regions
        };
        if led < held.regions && !(has_cut && up.iter().any(is_unsure)) {
            leaderless.add(held.regions - led, &held.leaderless);
        }
        if present.len() == majority {
            for store in absent {
                let last = last_majorities.entry(store).or_default();
                *last = last.saturating_add(held.counted());
            }
        }
    }
    if stuck.regions > 0 {
        let one = listed(&missing, "or");
        let cause = format!("{} no majority without node {one}", have(stuck.counted()));
        let mut outage = finding(Kind::NoMajority, None, cause);
        outage.regions = named(stuck.named);
        // Say that no key is available only if every responding node has sent a summary. A node
        // without one may serve regions that this node does not know.
        if !has_any_majority
            && up.iter().all(|node| {
                node.summary
                    .as_ref()
                    .is_some_and(|own| own.figures.is_some())
            })
        {
            "no key can be read or written".clone_into(&mut outage.notice);
        }
        found.push(outage);
    }
    if leaderless.regions > 0 {
        let regions = have(leaderless.counted());
        let cause = match has_cut || nodes.iter().any(is_stalled) {
            true => format!("{regions} no leader"),
            false => format!("{regions} no leader although a majority is available"),
        };
        found.push(Finding {
            regions: named(leaderless.named),
            ..finding(Kind::NoLeader, None, cause)
        });
    }
    (missing, last_majorities)
}
