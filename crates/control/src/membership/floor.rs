//! Upgrades a data directory whose cluster level is below [`FLOOR_LEVEL`].
//!
//! This version cannot work beside nodes that lack that level, so all of them must be stopped before it
//! starts. An operator may not know that, and replace only one node. If that node upgraded its directory
//! at once, it could neither serve nor return to its old binary.
//!
//! Such a store therefore takes no part in Raft, and its directory stays as the old binary expects it,
//! until a handshake with another member has succeeded. A store need not wait for members that are lost
//! or have never started. If it meets a member of an older release first, it stops.
//!
//! A new directory has level 0, so it takes the same way.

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
                     all nodes and start them with this version, or start this node with its previous \
                     binary, which can still open the data directory (docs/upgrade.md)",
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
