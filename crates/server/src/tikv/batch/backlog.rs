//! Estimates how long the next message of a stream has been buffered while earlier messages waited
//! for memory.
//!
//! The node sees a message only after it has read all earlier messages. Meanwhile, the message is
//! buffered in the stream's HTTP/2 window. Its delay is the sum of the earlier messages' waits for
//! memory, which can be long even if each wait is short.
//!
//! `framing` records every message that it reads, and checks the backlog's age before it accepts
//! the next message. The estimate excludes any time that a message spends in the client's own
//! buffers.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

pub(super) struct Backlog {
    window: u64,
    /// Bytes read so far.
    position: u64,
    /// The recently read messages that needed a memory reservation. Each entry holds a message's
    /// end position, and the time at which the message began to block the stream. An entry is
    /// removed once the node has read a full HTTP/2 window past that message. Only large messages
    /// need a reservation, so there are at most 128 entries.
    holds: VecDeque<(u64, Instant)>,
}

impl Backlog {
    pub(super) fn new(window: u64) -> Self {
        Backlog {
            window,
            position: 0,
            holds: VecDeque::new(),
        }
    }

    /// Resets the backlog. Called when the node has read all the data that has arrived.
    pub(super) fn clear(&mut self) {
        self.holds.clear();
    }

    /// Records a message that has been read. `arrived` is its arrival time if it needed a memory
    /// reservation, and `None` otherwise.
    pub(super) fn advance(&mut self, bytes: u64, arrived: Option<Instant>, now: Instant) {
        self.position += bytes;
        while let Some((end, _)) = self.holds.front()
            && self.position - end >= self.window
        {
            self.holds.pop_front();
        }
        if let Some(arrived) = arrived {
            // If this message filled the whole window, no later message could arrive while it was
            // waiting. In that case, the delay of later messages starts only now.
            let since = if bytes < self.window { arrived } else { now };
            self.holds.push_back((self.position, since));
        }
    }

    /// Returns an upper bound on how long the next message has been delayed.
    pub(super) fn age(&self, now: Instant) -> Duration {
        let oldest = self.holds.front();
        oldest.map_or(Duration::ZERO, |(_, since)| now - *since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_age_accumulates_until_the_node_catches_up() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut backlog = Backlog::new(100);
        let mut age_after = |bytes, arrived: Option<u64>, now| {
            backlog.advance(bytes, arrived.map(at), at(now));
            backlog.age(at(now)).as_secs()
        };
        assert_eq!(age_after(1, None, 50), 0);
        assert_eq!(age_after(40, Some(50), 59), 9);
        assert_eq!(age_after(40, Some(59), 68), 18);
        assert_eq!(age_after(59, None, 69), 19);
        // The node has now read a full HTTP/2 window past the first message that waited for memory.
        // The backlog's age no longer includes that wait.
        assert_eq!(age_after(1, None, 70), 11);
        assert_eq!(age_after(100, Some(70), 79), 0);
        assert_eq!(backlog.age(at(85)).as_secs(), 6);
        backlog.clear();
        assert_eq!(backlog.age(at(85)), Duration::ZERO);
    }
}
