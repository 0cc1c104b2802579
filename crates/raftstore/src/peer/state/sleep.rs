//! The state that decides whether a peer needs ticks (`sleep`).

use std::time::Duration;

use strata_proto::metapb::Peer;

/// A peer's sleep state.
#[derive(Debug, Default)]
pub(crate) struct Sleep {
    /// Whether the shard ticks this peer.
    pub is_awake: bool,
    /// Whether this peer is in the shard's queue for turns.
    pub is_queued: bool,
    /// The end of this peer's turn, if it has one.
    pub turn_until: Option<Duration>,
    /// Whether the leader and its followers must exchange a heartbeat in this peer's next turn.
    pub needs_check: bool,
    pub follower: Watch,
    pub leader: Quiet,
    /// The peers that have just been removed from the region.
    pub removed: Vec<Removed>,
}

/// A removed peer. It may have missed its removal while asleep, so the remaining peers wake it
/// several times. If all wake-ups are lost in an outage, the missing pulses wake it instead.
#[derive(Debug)]
pub(crate) struct Removed {
    pub peer: Peer,
    /// When the next wake-up is due, and how many are left.
    pub due_at: Duration,
    pub wake_ups: u32,
}

impl Removed {
    /// Number of wake-ups, which are an election timeout apart.
    const WAKE_UPS: u32 = 8;

    pub(crate) fn new(peer: Peer, now: Duration) -> Self {
        Removed {
            peer,
            due_at: now,
            wake_ups: Self::WAKE_UPS,
        }
    }
}

/// How a follower watches its leader.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// The leader's store and its boot number, if the leader's last message was quiet.
    pub process: Option<(u64, u64)>,
    /// When the follower began to doubt its leader, unless it has heard from it since.
    pub doubted_at: Option<Duration>,
    /// When the last write arrived.
    pub written_at: Option<Duration>,
    /// When the election timer was last ticked or restarted.
    pub timer_at: Duration,
}

/// What a leader has told its followers.
#[derive(Debug, Default)]
pub(crate) struct Quiet {
    /// Whether all messages since the last requested round were quiet. Clearing this requests a
    /// round on the next tick.
    pub is_on: bool,
    /// The last requested round, which every reachable follower must acknowledge.
    pub round: u64,
    /// The commit index that the round gave to all reachable followers, or 0.
    pub announced: u64,
    /// The last index of the log at the previous tick, and when it last changed.
    pub last_index: u64,
    pub changed_at: Duration,
}
