//! The state that decides whether a peer needs ticks (`sleep`).

use std::time::Duration;

use strata_proto::metapb::Peer;

/// A peer's sleep state.
#[derive(Debug, Default)]
pub(crate) struct Sleep {
    /// Whether the shard ticks this peer.
    pub is_awake: bool,
    /// Whether this peer is queued in the shard, waiting for a turn (see `turn_until`).
    pub is_queued: bool,
    /// When this peer's turn ends, or `None` if it has no turn. A turn is a limited period in which
    /// the shard ticks a peer that has no pending work.
    pub turn_until: Option<Duration>,
    /// Whether the leader and its followers must exchange a heartbeat when this peer's next turn
    /// starts (see `turn_until`).
    pub needs_check: bool,
    pub follower: Watch,
    pub leader: Quiet,
    /// The peers that have just been removed from the region.
    pub removed: Vec<Removed>,
}

/// A peer that was removed from the region. It may have been asleep and missed its removal, so the
/// remaining peers send it several wake-up messages. If an outage drops all of these messages, the
/// removed peer wakes up anyway, because the outage also interrupts the keep-alive pulses between
/// the stores.
#[derive(Debug)]
pub(crate) struct Removed {
    pub peer: Peer,
    /// When the next wake-up message is due. `wake_ups` is the number of messages left to send.
    pub due_at: Duration,
    pub wake_ups: u32,
}

impl Removed {
    /// Number of wake-up messages. They are sent one election timeout apart.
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
    /// The store ID and boot number that identify the leader's process. Set only if the leader's
    /// last message was quiet. A quiet message tells this follower to stop its election timer.
    pub process: Option<(u64, u64)>,
    /// When the follower began to suspect that its leader has failed. Cleared by the leader's next
    /// append or heartbeat.
    pub doubted_at: Option<Duration>,
    /// When the last write arrived.
    pub written_at: Option<Duration>,
    /// When the election timer was last ticked or restarted.
    pub timer_at: Duration,
}

/// A leader's state for suspending its periodic heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Quiet {
    /// Whether every message since heartbeat round `round` has been quiet. A quiet message tells a
    /// follower to stop its election timer. Setting this field to false makes the leader start a
    /// new round on the next tick.
    pub is_on: bool,
    /// The heartbeat round that last told the followers to stop their election timers. Every
    /// reachable follower must acknowledge it.
    pub round: u64,
    /// The commit index that was announced in `round`. It is 0 if some reachable follower did not
    /// have all entries up to that index yet.
    pub announced: u64,
    /// The last index of the log at the previous tick. `changed_at` is when that index last
    /// changed.
    pub last_index: u64,
    pub changed_at: Duration,
}
