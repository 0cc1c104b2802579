//! One direction of a link with a delay, a rate and a buffer. It carries Raft streams, snapshots and
//! calls.

use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// How long TCP waits before it first repeats a packet. Each further loss doubles the time.
const RETRANSMIT_TIME: Duration = Duration::from_millis(200);
const RETRANSMITS_MAX: u32 = 3;

/// The properties of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// Twice the delay.
    pub round_trip_ms: u64,
    /// The rate, in kilobits per second.
    pub kbit: u64,
    /// How long a packet can wait in the router's buffer.
    pub buffer_ms: u64,
    /// The share of frames that must be repeated, which stalls their stream.
    pub lost_percent: u32,
    /// The setting `transport.frame-size`. A small value lets small messages be fragmented.
    pub frame_bytes: usize,
    /// A larger frame stalls its stream until that breaks, as it does with a wrong MTU.
    pub stalls_above_bytes: Option<usize>,
}

impl Link {
    /// Returns a flawless link of 10 Gbit/s.
    #[must_use]
    pub fn new(round_trip_ms: u64) -> Self {
        Link {
            round_trip_ms,
            kbit: 10_000_000,
            buffer_ms: 100,
            lost_percent: 0,
            frame_bytes: 1 << 20,
            stalls_above_bytes: None,
        }
    }
}

/// A link with its traffic.
pub(crate) struct Wire {
    pub link: Link,
    pub busy_until: Duration,
    pub carried_bytes: u64,
}

impl Wire {
    pub(crate) fn new(link: Link) -> Self {
        Wire {
            link,
            busy_until: Duration::ZERO,
            carried_bytes: 0,
        }
    }

    /// Returns how long it takes until the buffer has room.
    pub(crate) fn wait(&self, now: Duration) -> Duration {
        self.busy_until
            .saturating_sub(now + Duration::from_millis(self.link.buffer_ms))
    }

    /// Sends a frame, and returns the time until it arrives.
    pub(crate) fn transmit(
        &mut self,
        now: Duration,
        bytes: usize,
        rng: &mut ChaCha8Rng,
    ) -> Duration {
        let Link {
            round_trip_ms,
            kbit,
            lost_percent,
            ..
        } = self.link;
        self.carried_bytes += bytes as u64;
        self.busy_until =
            self.busy_until.max(now) + Duration::from_nanos(bytes as u64 * 8_000_000 / kbit);
        let round_trip = Duration::from_millis(round_trip_ms);
        let losses = (0..RETRANSMITS_MAX).take_while(|_| rng.random_ratio(lost_percent, 100));
        let stall = match losses.count() {
            0 => Duration::ZERO,
            // The next pulse reveals a single loss.
            1 => round_trip + RETRANSMIT_TIME / 2,
            losses => round_trip + RETRANSMIT_TIME * ((1 << (losses - 1)) - 1),
        };
        self.busy_until - now + round_trip / 2 + stall
    }
}
