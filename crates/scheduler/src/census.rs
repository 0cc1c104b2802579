//! Running totals over the regions of the directory, so that no scheduling round or request has to
//! visit every region.
//!
//! Regions whose peers have the same stores and roles form a *group*. Whether a region needs a
//! repair depends only on those stores and roles, so it is enough to check one region per group.
//!
//! Invariant: whenever a region's record or report changes, its contribution to the totals is
//! recomputed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use strata_proto::metapb::Region;

/// Minimum size assumed for a region, so that empty regions are balanced by count.
pub(crate) const REGION_BYTES_MIN: u64 = 1 << 20;
/// Upper limit on a reported region size, which keeps sums of sizes from overflowing.
const REGION_BYTES_MAX: u64 = 1 << 40;

/// Returns the size that scheduling assumes for a region with this reported size.
pub(crate) fn assumed_bytes(reported: u64) -> u64 {
    reported.clamp(REGION_BYTES_MIN, REGION_BYTES_MAX)
}

/// The stores and roles of a region's peers, sorted.
type Members = Arc<[(u64, i32)]>;

/// A store's ID and the time of its last restart. Leaders are counted under this key, so a store's
/// count starts from zero after a restart.
pub(crate) type Process = (u64, Duration);

/// What one region contributes to the totals.
#[derive(Debug)]
struct Counted {
    members: Members,
    leader: Option<Process>,
    bytes: u64,
}

/// The replicas of user regions on one store.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Replicas {
    pub count: u64,
    /// The sum of the replicas' [assumed](assumed_bytes) sizes.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Census {
    counted: BTreeMap<u64, Counted>,
    groups: BTreeMap<Members, BTreeSet<u64>>,
    replicas: BTreeMap<u64, Replicas>,
    leaders: BTreeMap<Process, u64>,
    bytes: u64,
    unreported: BTreeSet<u64>,
}

impl Census {
    /// Counts a region that is not counted yet. `bytes` is `None` if the region has not been
    /// reported.
    pub fn add(&mut self, region: &Region, leader: Option<Process>, bytes: Option<u64>) {
        let mut members =
            Vec::from_iter(region.peers.iter().map(|peer| (peer.store_id, peer.role)));
        members.sort_unstable();
        let group = self.groups.entry(members.into());
        let counted = Counted {
            members: group.key().clone(),
            leader,
            bytes: bytes.unwrap_or(0).min(REGION_BYTES_MAX),
        };
        group.or_default().insert(region.id);
        for (store_id, _) in counted.members.iter() {
            let replicas = self.replicas.entry(*store_id).or_default();
            replicas.count += 1;
            replicas.bytes += assumed_bytes(counted.bytes);
        }
        if let Some(leader) = leader {
            *self.leaders.entry(leader).or_default() += 1;
        }
        self.bytes += counted.bytes;
        self.unreported.extend(bytes.is_none().then_some(region.id));
        let earlier = self.counted.insert(region.id, counted);
        assert!(earlier.is_none(), "{region:?} is already {earlier:?}");
    }

    /// Takes a region out of the totals, if it is counted.
    pub fn remove(&mut self, region_id: u64) {
        let Some(counted) = self.counted.remove(&region_id) else {
            return;
        };
        for (store_id, _) in counted.members.iter() {
            subtract(&mut self.replicas, store_id, |replicas| {
                replicas.count -= 1;
                replicas.bytes -= assumed_bytes(counted.bytes);
                replicas.count == 0
            });
        }
        subtract(&mut self.groups, &counted.members, |ids| {
            ids.remove(&region_id);
            ids.is_empty()
        });
        if let Some(leader) = &counted.leader {
            subtract(&mut self.leaders, leader, |count| {
                *count -= 1;
                *count == 0
            });
        }
        self.bytes -= counted.bytes;
        self.unreported.remove(&region_id);
    }

    /// Iterates over the region IDs of each group. No group is empty.
    pub fn groups(&self) -> impl Iterator<Item = &BTreeSet<u64>> {
        self.groups.values()
    }

    /// Returns the replica totals by store ID. Stores without replicas are omitted.
    pub fn replicas(&self) -> &BTreeMap<u64, Replicas> {
        &self.replicas
    }

    pub fn leaders(&self, process: Process) -> u64 {
        self.leaders.get(&process).copied().unwrap_or(0)
    }

    /// Returns the sum of the reported sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a region that has not reported in this term.
    pub fn first_unreported(&self) -> Option<u64> {
        self.unreported.first().copied()
    }
}

/// Applies `change` to an entry, and removes the entry if `change` reports that it has become
/// empty.
fn subtract<K: Ord, V>(map: &mut BTreeMap<K, V>, key: &K, change: impl FnOnce(&mut V) -> bool) {
    if map.get_mut(key).is_some_and(change) {
        map.remove(key);
    }
}
