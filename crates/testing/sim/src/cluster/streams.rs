//! Sends Raft messages and pulses over a [`Link`](crate::Link), through the production send queue.

use std::time::Duration;

use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::Pulse;
use strata_raftstore::{Frame, QueueLimits, SendQueue};

use crate::cluster::Cluster;
use crate::world::network::in_order;

/// The size of a frame without messages.
const OVERHEAD_BYTES: usize = 100;
/// How long it takes to notice a stalled stream, and to connect again.
const BREAK_TIME: Duration = Duration::from_secs(3);

type Ends = (u64, u64);

/// The stream from one process to another.
pub(crate) struct Stream {
    generations: Ends,
    queue: SendQueue,
    /// The message whose fragments are being sent.
    partial: Option<Box<RaftMessage>>,
    /// Whether an event will continue the stream.
    is_blocked: bool,
    last_arrival: Duration,
}

impl Cluster {
    pub(crate) fn send_messages(&mut self, from: u64, to: u64, messages: Vec<RaftMessage>) {
        let Some(stream) = self.stream((from, to)) else {
            return self.carry_messages(from, to, messages);
        };
        for message in messages {
            stream.queue.push(message);
        }
        self.write_frames((from, to));
    }

    pub(crate) fn send_pulse(&mut self, from: u64, to: u64, pulse: Pulse) {
        let Some(stream) = self.stream((from, to)) else {
            return self.carry_pulse(from, to, pulse);
        };
        stream.queue.pulse(pulse, stream.is_blocked);
        self.write_frames((from, to));
    }

    /// Identifies the processes at both ends, if they run.
    fn generations(&self, (from, to): Ends) -> Option<Ends> {
        let running = |id| self.stores.get(&id).filter(|store| store.is_up());
        Some((running(from)?.generation, running(to)?.generation))
    }

    /// Returns the stream over a link, which is new if either process is.
    fn stream(&mut self, ends: Ends) -> Option<&mut Stream> {
        let frame_bytes = self.network.wires.get(&ends)?.link.frame_bytes;
        let generations = self.generations(ends)?;
        if self
            .raft_streams
            .get(&ends)
            .is_none_or(|old| old.generations != generations)
        {
            // The proportions of the default settings.
            let mut queue = SendQueue::new(QueueLimits {
                messages: 16_384,
                bytes: 64 * frame_bytes,
                frame_bytes,
                message_bytes: usize::MAX,
            });
            queue.connect();
            let stream = Stream {
                generations,
                queue,
                partial: None,
                is_blocked: false,
                last_arrival: Duration::ZERO,
            };
            self.raft_streams.insert(ends, stream);
        }
        self.raft_streams.get_mut(&ends)
    }

    fn write_frames(&mut self, ends: Ends) {
        let now = self.now();
        while let Some(stream) = self
            .raft_streams
            .get_mut(&ends)
            .filter(|stream| !stream.is_blocked)
        {
            let frame = stream.queue.take();
            if frame.is_empty() {
                return;
            }
            let bytes = frame.bytes() + OVERHEAD_BYTES;
            let limit = self
                .network
                .wires
                .get(&ends)
                .and_then(|wire| wire.link.stalls_above_bytes);
            if limit.is_some_and(|limit| bytes > limit) {
                stream.is_blocked = true;
                return self.on_stream_after(ends, BREAK_TIME, move |cluster| {
                    drop(cluster.raft_streams.remove(&ends))
                });
            }
            let Frame {
                pulse,
                messages,
                fragment,
            } = frame;
            let mut messages = Vec::from_iter(messages.into_iter().map(|(message, _)| message));
            if let Some(fragment) = fragment {
                stream.partial = stream.partial.take().or(fragment.message);
                messages.extend(
                    stream
                        .partial
                        .take_if(|_| fragment.is_last)
                        .map(|whole| *whole),
                );
            }
            let delay = self.network.transmit(now, ends, bytes, &mut self.rng);
            let delay = in_order(&mut stream.last_arrival, now, delay);
            let wait = self
                .network
                .wires
                .get(&ends)
                .map_or(Duration::ZERO, |wire| wire.wait(now));
            stream.is_blocked = !wait.is_zero();
            self.on_stream_after(ends, delay, move |cluster| {
                if let Some(pulse) = pulse {
                    cluster.carry_pulse(ends.0, ends.1, pulse);
                }
                if !messages.is_empty() {
                    cluster.carry_messages(ends.0, ends.1, messages);
                }
            });
            if !wait.is_zero() {
                self.on_stream_after(ends, wait, move |cluster| {
                    cluster
                        .raft_streams
                        .entry(ends)
                        .and_modify(|stream| stream.is_blocked = false);
                    cluster.write_frames(ends);
                });
            }
        }
    }

    /// Schedules an event of a stream. It is dropped if either process ends first.
    fn on_stream_after(
        &mut self,
        ends: Ends,
        delay: Duration,
        event: impl FnOnce(&mut Cluster) + Send + 'static,
    ) {
        let generations = self.generations(ends);
        self.after(delay, move |cluster| {
            if cluster.generations(ends) == generations {
                event(cluster);
            }
        });
    }
}
