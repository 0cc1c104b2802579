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

/// A removed peer. It may have been asleep and missed its removal, so the remaining peers send it
/// several wake-ups. An outage could drop all of these wake-ups. But such an outage also interrupts
/// the pulses, and a gap in the pulses wakes the peer too.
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

/// What a follower tracks to decide whether its leader is still alive.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    /// The leader's store and its boot number, if the leader's last message was quiet.
    pub process: Option<(u64, u64)>,
    /// When the follower began to doubt its leader. Cleared by the leader's next append or
    /// heartbeat.
    pub doubted_at: Option<Duration>,
    /// When the last write arrived.
    pub written_at: Option<Duration>,
    /// When the election timer was last ticked or restarted.
    pub timer_at: Duration,
}

/// A leader's state for suspending its periodic heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Quiet {
    /// Whether all messages since the heartbeat round `round` were quiet. Setting this to false
    /// makes the leader start a new round on the next tick.
    pub is_on: bool,
    /// The heartbeat round that last told the followers to stop their election timers. Every
    /// reachable follower must acknowledge it.
    pub round: u64,
    /// The commit index that was announced in `round`. It is 0 if some reachable follower did not
    /// have all entries up to that index yet.
    pub announced: u64,
    /// The last index of the log at the previous tick, and when it last changed.
    pub last_index: u64,
    pub changed_at: Duration,
}
