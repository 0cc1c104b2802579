//! Faults that no cluster can mask. The stores must then admit that writes fail.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::eraftpb::MessageType;

use super::{LastingFault, LastingKind};
use crate::clients::operation::ClientOperation;
use crate::cluster::Cluster;
use crate::scenario::{spread_keys, suffixed};
use crate::world::network::FilterAction;

/// Once every write to a region has failed for this long, the cluster must not be healthy.
const DENIAL_MAX: Duration = Duration::from_secs(10);

/// A fault that stops a region's writes, although all stores and their links work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    /// No store applies anything.
    StuckApplies,
    /// The region keeps its leader, but commits nothing.
    LostAppends,
    /// The region cannot keep or elect a leader.
    LostMessages,
}

impl Outage {
    /// Returns an outage for about half of all faults.
    pub(super) fn draw(LastingFault { kind, salt, .. }: LastingFault) -> Option<Self> {
        let all = [Self::StuckApplies, Self::LostAppends, Self::LostMessages];
        let drawn = *all.get((salt % 6) as usize)?;
        // After all stores have stalled, a stuck store keeps its leaders for longer.
        ((drawn, kind) != (Self::StuckApplies, LastingKind::StuckApply)).then_some(drawn)
    }

    /// Causes the outage, checks every store's diagnosis, and ends the outage.
    pub(super) fn check(self, cluster: &mut Cluster) -> Result<(), String> {
        let key = suffixed(&spread_keys(cluster, 1)[0], "outage");
        let set_stuck = |cluster: &Cluster, is_stuck| {
            for id in cluster.store_ids() {
                cluster.store(id).set_apply_stuck(is_stuck);
            }
        };
        set_stuck(cluster, self == Self::StuckApplies);
        let region_id = cluster.region_of(&key).id;
        let filter = cluster.network.add_filter(move |envelope| {
            let is_lost = match self {
                Self::StuckApplies => false,
                Self::LostAppends => envelope.kind() == Some(MessageType::MsgAppend),
                Self::LostMessages => true,
            };
            if is_lost && envelope.message.region_id == region_id {
                FilterAction::Drop
            } else {
                FilterAction::Pass
            }
        });
        let written = cluster.execute(
            ClientOperation::Put(key.clone(), Bytes::from("v")),
            DENIAL_MAX,
        );
        let denies = |id: &u64| {
            cluster
                .control_of(*id)
                .is_some_and(|own| own.diagnosis().is_healthy())
        };
        let denying = cluster.members().into_iter().find(denies);
        cluster.network.remove_filter(filter);
        set_stuck(cluster, false);
        match (written, denying) {
            // A split or merge that was in progress may have moved the key.
            _ if cluster.region_of(&key).id != region_id => Ok(()),
            (Some(_), _) => Err(format!("region {region_id} accepts a write")),
            (None, Some(id)) => Err(format!("store {id} calls the cluster healthy")),
            (None, None) => Ok(()),
        }
    }
}
