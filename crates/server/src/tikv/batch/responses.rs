//! Answers that wait to be sent on a stream of `BatchCommands`.
//!
//! The thread that completes a command adds its answer. The stream takes all waiting answers at once, so
//! that they share a message.

use std::time::Instant;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::task::Waker;
use strata_proto::tikvpb::batch_commands_response::response::Cmd;

use crate::metrics::Outcome;
use crate::rpc::response_memory::Held;

/// Most bytes of answers that wait for the client to read them. A single answer may be larger.
pub(super) const WAITING_BYTES_MAX: usize = 1 << 30;

/// Largest capacity, in answers, that a list keeps for the next message.
const KEPT_MAX: usize = 256;

/// The answer of one command.
#[derive(Debug)]
pub(super) struct Answer {
    /// The client's id of the command.
    pub(super) id: u64,
    /// `None`: the command is not known, or its outcome is not. Go clients treat that as a transport error.
    pub(super) response: Option<Cmd>,
    /// Its name in the metrics.
    pub(super) name: &'static str,
    /// The region that it was for; 0: not known.
    pub(super) region_id: u64,
    /// Its outcome in the metrics.
    pub(super) outcome: Outcome,
    /// When the command came in.
    pub(super) begun: Instant,
    /// Memory that it holds until it is sent.
    pub(super) held: Option<Held>,
}

impl Answer {
    /// Size on the wire.
    pub(super) fn bytes(&self) -> usize {
        self.response.as_ref().map_or(0, Cmd::encoded_len)
    }
}

/// Answers that wait, and the stream that sends them.
#[derive(Default)]
pub(super) struct Responses {
    waiting: Mutex<Waiting>,
    stream: AtomicWaker,
}

#[derive(Default)]
struct Waiting {
    responses: Vec<Answer>,
    bytes: usize,
    /// The limit was exceeded, and all waiting answers were dropped.
    overflowed: bool,
}

/// The client does not read its answers: more than [`WAITING_BYTES_MAX`] wait.
#[derive(Debug, PartialEq)]
pub(super) struct Overflow;

impl Responses {
    /// Adds an answer.
    pub(super) fn add(&self, response: Answer) {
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
        // The first answer wakes the stream, which takes all that wait by then.
        if first {
            self.stream.wake();
        }
    }

    /// Moves all waiting answers into `responses`, which is empty. `waker` is called when the next one comes.
    ///
    /// # Errors
    /// [`Overflow`], from then on.
    pub(super) fn take(&self, waker: &Waker, responses: &mut Vec<Answer>) -> Result<(), Overflow> {
        assert!(
            responses.is_empty(),
            "{} responses would be lost",
            responses.len()
        );
        // Answers are large, so that growing lists would cost more than all else here.
        if responses.capacity() > KEPT_MAX {
            *responses = Vec::new();
        }
        // Registered before the list is read, so that an answer that comes in between wakes the stream.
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

    fn response(id: u64, value: &Bytes) -> Answer {
        Answer {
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
    fn answers_wait_together_and_are_taken_once() {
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
    fn bad_input_client_that_reads_no_answers_costs_a_bounded_amount_of_memory() {
        // One for all, and never touched: the test takes no gigabyte.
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
