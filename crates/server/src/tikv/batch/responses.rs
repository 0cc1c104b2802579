//! Responses that are waiting to be sent on a `BatchCommands` stream.
//!
//! The thread that completes a command adds its response. The stream takes all waiting responses at
//! once, so that they share a message.

use std::time::Instant;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::task::Waker;
use strata_proto::tikvpb::batch_commands_response::response::Cmd;

use crate::metrics::Outcome;
use crate::rpc::response_memory::Held;

/// Maximum total size of the responses that are waiting to be sent. A single response may exceed
/// this limit.
pub(super) const WAITING_BYTES_MAX: usize = 1 << 30;

/// Maximum capacity of a response list that is reused for the next message. A larger list is freed.
const KEPT_MAX: usize = 256;

/// The response to one command, with the data needed for its metrics.
#[derive(Debug)]
pub(super) struct CommandResponse {
    /// The ID that the client gave the command.
    pub(super) id: u64,
    /// `None` if the command is not recognised, or if its outcome is unknown. Go clients treat a
    /// missing response as a transport error.
    pub(super) response: Option<Cmd>,
    /// The command's name in the metrics.
    pub(super) name: &'static str,
    /// The command's region, or 0 if it is unknown.
    pub(super) region_id: u64,
    /// The command's outcome in the metrics.
    pub(super) outcome: Outcome,
    /// When the command arrived.
    pub(super) begun: Instant,
    /// The memory reservation held until the response is sent.
    pub(super) held: Option<Held>,
}

impl CommandResponse {
    /// Returns the encoded size of the response.
    pub(super) fn bytes(&self) -> usize {
        self.response.as_ref().map_or(0, Cmd::encoded_len)
    }
}

/// The queue of waiting responses, and the waker of the stream that sends them.
#[derive(Default)]
pub(super) struct Responses {
    waiting: Mutex<Waiting>,
    stream: AtomicWaker,
}

#[derive(Default)]
struct Waiting {
    responses: Vec<CommandResponse>,
    bytes: usize,
    /// Whether the limit was exceeded and all waiting responses were dropped.
    overflowed: bool,
}

/// The client is not reading its responses, and more than [`WAITING_BYTES_MAX`] bytes are waiting.
#[derive(Debug, PartialEq)]
pub(super) struct Overflow;

impl Responses {
    /// Queues a response.
    pub(super) fn add(&self, response: CommandResponse) {
        let bytes = response.bytes();
        let first = {
            let mut waiting = self.waiting.lock();
            if waiting.overflowed {
                return;
            }
            if !waiting.responses.is_empty() && waiting.bytes + bytes > WAITING_BYTES_MAX {
                *waiting = Waiting {
                    overflowed: true,
                    ..Default::default()
                };
                true
            } else {
                waiting.bytes += bytes;
                waiting.responses.push(response);
                waiting.responses.len() == 1
            }
        };
        // The first response wakes the stream, which then takes all responses that have
        // accumulated.
        if first {
            self.stream.wake();
        }
    }

    /// Moves all waiting responses into `responses`, which must be empty. `waker` is woken when the
    /// next one arrives.
    ///
    /// # Errors
    /// [`Overflow`] once the limit has been exceeded, and on every later call.
    pub(super) fn take(
        &self,
        waker: &Waker,
        responses: &mut Vec<CommandResponse>,
    ) -> Result<(), Overflow> {
        assert!(
            responses.is_empty(),
            "{} responses would be lost",
            responses.len()
        );
        // The list is reused, because regrowing it for each message is expensive. However, an
        // unusually large list is dropped, so that it does not hold memory forever.
        if responses.capacity() > KEPT_MAX {
            *responses = Vec::new();
        }
        // Register the waker before reading the list. A response that arrives between the two steps
        // then still wakes the stream.
        self.stream.register(waker);
        let mut waiting = self.waiting.lock();
        if waiting.overflowed {
            return Err(Overflow);
        }
        waiting.bytes = 0;
        std::mem::swap(&mut waiting.responses, responses);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use strata_proto::kvrpcpb::RawGetResponse;

    fn response(id: u64, value: &Bytes) -> CommandResponse {
        CommandResponse {
            id,
            response: Some(Cmd::RawGet(RawGetResponse {
                value: value.clone(),
                ..Default::default()
            })),
            name: "raw_get",
            outcome: Outcome::Served,
            region_id: 0,
            begun: Instant::now(),
            held: None,
        }
    }

    #[test]
    fn queued_responses_are_taken_together_and_only_once() {
        let (responses, value) = (Responses::default(), Bytes::from_static(b"v"));
        responses.add(response(1, &value));
        responses.add(response(2, &value));
        let (waker, mut taken) = (futures::task::noop_waker(), Vec::new());
        assert_eq!(responses.take(&waker, &mut taken), Ok(()));
        let ids: Vec<u64> = taken.drain(..).map(|response| response.id).collect();
        assert_eq!(ids, [1, 2]);
        assert_eq!(responses.take(&waker, &mut taken), Ok(()));
        assert_eq!(taken.len(), 0);
    }

    #[test]
    fn bad_input_unread_responses_use_bounded_memory() {
        // All responses share one buffer whose pages are never accessed, so the test does not
        // actually use a gigabyte of memory.
        let value = Bytes::from(vec![0; 256 << 20]);
        let responses = Responses::default();
        for id in 0..3 {
            responses.add(response(id, &value));
        }
        let (waker, mut taken) = (futures::task::noop_waker(), Vec::new());
        assert_eq!(responses.take(&waker, &mut taken), Ok(()));
        assert_eq!(taken.drain(..).len(), 3, "within the budget");
        for id in 0..5 {
            responses.add(response(id, &value));
        }
        assert_eq!(responses.take(&waker, &mut taken), Err(Overflow));
        responses.add(response(5, &Bytes::new()));
        assert_eq!(
            responses.waiting.lock().responses.len(),
            0,
            "nothing is kept"
        );
    }
}
