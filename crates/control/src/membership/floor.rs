//! Keeps the way back open for a node that was upgraded from a release before 0.8.0.
//!
//! Those releases lack the cluster level [`FLOOR_LEVEL`], so this version cannot run beside them, and the
//! operator must stop all nodes for the upgrade. Suppose that the operator replaces only one. If that node
//! upgraded its data directory at once, it could neither join the others nor return to its old binary.
//!
//! A store whose level is below the floor therefore leaves its directory unchanged, and takes no part in
//! Raft, until one of these happens:
//!
//! | event | result |
//! |---|---|
//! | a handshake with a member succeeds | the store upgrades its directory |
//! | all other members are lost, or have never started | the same, without a handshake |
//! | a member responds that runs an older release | the store stops, and its directory stays unchanged |
//!
//! A new directory has level 0, so the same rules apply to it.

use strata_proto::stratapb::ClusterDecisions;
use strata_raftstore::FLOOR_LEVEL;

use super::Cluster;
use super::verdict::{HandshakePeer, check_incarnation};

impl Cluster {
    pub(super) fn has_reached_floor(&self) -> bool {
        self.decisions().level >= FLOOR_LEVEL
    }

    /// Raises the cluster level to the floor, unless it is there. Blocks while that is synced.
    pub(super) fn reach_floor(&self) -> Result<(), String> {
        if self.has_reached_floor() {
            return Ok(());
        }
        self.merge(&ClusterDecisions {
            level: FLOOR_LEVEL,
            ..(*self.decisions()).clone()
        })
    }

    /// Stops this store if the member that has responded to its handshake runs an older release. Once the
    /// directory is upgraded, there is no way back, so that member is only refused.
    pub(super) fn check_release(&self, peer: &HandshakePeer) {
        // This store may have missed the peer's removal, or the loss of its data.
        let is_member = !(peer.decisions.iter()).any(|known| known.left_out.contains(&peer.id))
            && check_incarnation(self.decisions.listed_incarnation(peer.id), peer).is_ok();
        if peer.level >= FLOOR_LEVEL || !is_member {
            return;
        }
        let _writing = self.writing.lock();
        if !self.has_reached_floor() {
            self.older_member.get_or_init(|| {
                format!(
                    "store {} at {} runs a release before 0.8.0, so this version cannot join it: stop \
                     all nodes and start them with this version (docs/upgrade.md)",
                    peer.id,
                    self.address(peer.id).unwrap_or_default()
                )
            });
            self.changed.notify(usize::MAX);
        }
    }

    /// Waits until this store must stop because a member runs an older release, and returns the message.
    pub async fn await_older_member(&self) -> &str {
        self.wait_until(|cluster| cluster.older_member.get().is_some())
            .await;
        self.older_member.get().expect("it was awaited")
    }
}
