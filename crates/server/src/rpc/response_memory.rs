//! Limits the memory of answers that clients have not read yet. All answers of a node share it as permits
//! of a semaphore; the unused part is called room.
//!
//! Wait   A scan or batch get starts when some room is free.
//! Hold   The store's answer takes permits for its bytes, and waits for them until its deadline. An answer
//!        above [`WAITING_BYTES_MAX`] does not wait: it is refused as busy, and its memory is freed at
//!        once.
//! Free   The permits are returned when the last byte is written to the socket, or the client disconnects.
//!
//! Single values and answers below [`COUNTED_BYTES_MIN`] are not counted: the number of calls under way
//! bounds them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use strata_raftstore::{Answer, Error, ReadCommand, RequestBody};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::Response;

/// Smallest answer that counts.
const COUNTED_BYTES_MIN: usize = 64 << 10;
/// Largest answer that waits for room.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// How many answers of the largest size (`store.max-answer-size`) fit into the room.
const LARGEST_ANSWERS: usize = 2;
/// Bytes of one permit.
const UNIT_BYTES: usize = 1 << 10;
/// Back-off for a client whose answer finds no room.
const BUSY_MS: u64 = 500;

// Each answer that counts takes a permit at least.
const _: () = assert!(UNIT_BYTES <= COUNTED_BYTES_MIN);

/// The room that all answers of a node share.
#[derive(Clone, Debug)]
pub(crate) struct AnswerRoom {
    free: Arc<Semaphore>,
    /// All permits.
    units: u32,
}

/// Room that is taken until this is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    _room: Arc<OwnedSemaphorePermit>,
}

impl AnswerRoom {
    pub(crate) fn new(answer_bytes_max: usize) -> Self {
        let bytes = answer_bytes_max.max(COUNTED_BYTES_MIN) * LARGEST_ANSWERS;
        let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX);
        AnswerRoom {
            free: Arc::new(Semaphore::new(units as usize)),
            units,
        }
    }

    /// Waits until there is some room, if a request may have a large answer; for `time` at most.
    pub(crate) async fn wait(&self, body: &RequestBody, time: Duration) {
        let is_large = matches!(
            body,
            RequestBody::Read(
                ReadCommand::Scan { .. }
                    | ReadCommand::BatchScan { .. }
                    | ReadCommand::BatchGet { .. }
            )
        );
        if is_large {
            self.wait_for_some(time).await;
        }
    }

    /// Waits until there is some room, for `time` at most.
    pub(crate) async fn wait_for_some(&self, time: Duration) {
        if self.free.available_permits() == 0 {
            // Behind its time the store refuses the request.
            let _ = timeout(time, self.free.acquire()).await;
        }
    }

    /// Takes the room for an answer, for which it may wait for `time`; `None`: it does not count.
    ///
    /// # Errors
    /// `ServerIsBusy` where there is not enough.
    pub(crate) async fn hold(
        &self,
        answer: &Answer,
        time: Duration,
    ) -> Result<Option<Held>, Error> {
        let bytes: usize = match answer {
            Answer::Pairs(pairs) => pairs
                .iter()
                .map(|(key, value)| key.len() + value.len())
                .sum(),
            _ => 0,
        };
        self.hold_bytes(bytes, time).await
    }

    /// As [`AnswerRoom::hold`], for a response of this size.
    pub(crate) async fn hold_bytes(
        &self,
        bytes: usize,
        time: Duration,
    ) -> Result<Option<Held>, Error> {
        if bytes < COUNTED_BYTES_MIN {
            return Ok(None);
        }
        // A single pair may exceed the whole room; it takes all of it.
        let units = u32::try_from(bytes / UNIT_BYTES).map_or(self.units, |own| own.min(self.units));
        let time = match bytes > WAITING_BYTES_MAX {
            true => Duration::ZERO,
            false => time,
        };
        // The timeout polls at least once, so free permits are taken even without any time left.
        match timeout(time, self.free.clone().acquire_many_owned(units)).await {
            Ok(Ok(room)) => Ok(Some(Held {
                _room: Arc::new(room),
            })),
            _ => Err(Error::ServerIsBusy {
                reason: "memory limit for unread responses reached",
                backoff_ms: BUSY_MS,
            }),
        }
    }
}

/// Bytes of an answer on their way to the client.
struct HeldBytes {
    bytes: Bytes,
    _held: Held,
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Holds the permits in the response's extensions until the connection has dropped the last byte of the
/// body.
pub(crate) fn keep_until_sent(response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    let body = match parts.extensions.remove::<Held>() {
        None => body,
        Some(held) => Body::new(body.map_frame(move |frame| {
            let held = held.clone();
            frame.map_data(|bytes| Bytes::from_owner(HeldBytes { bytes, _held: held }))
        })),
    };
    Response::from_parts(parts, body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(bytes: usize) -> Answer {
        Answer::Pairs(vec![(Bytes::new(), vec![0; bytes].into())])
    }

    #[tokio::test]
    async fn room_is_free_again_when_the_last_byte_is_gone() {
        let room = AnswerRoom::new(1 << 20);
        let all = room.free.available_permits();
        let held = room
            .hold(&pairs(1 << 20), Duration::ZERO)
            .await
            .unwrap()
            .expect("it counts");
        let mut response = Response::new(Body::new(http_body_util::Full::new(Bytes::from("body"))));
        response.extensions_mut().insert(held);
        let mut body = keep_until_sent(response).into_body();
        let frame = body.frame().await.unwrap().unwrap();
        drop(body);
        let bytes = frame.into_data().unwrap();
        assert_eq!(
            (&bytes[..], room.free.available_permits()),
            (&b"body"[..], all / 2)
        );
        let rest = bytes.slice(2..);
        drop(bytes);
        assert_eq!(room.free.available_permits(), all / 2);
        drop(rest);
        assert_eq!(room.free.available_permits(), all);
    }

    #[tokio::test]
    async fn answers_beyond_the_room_are_refused_and_small_ones_never() {
        let room = AnswerRoom::new(1 << 20);
        let hold = async |bytes| room.hold(&pairs(bytes), Duration::from_millis(1)).await;
        let held = (hold(1 << 20).await.unwrap(), hold(1 << 20).await.unwrap());
        let refusal = hold(COUNTED_BYTES_MIN).await.unwrap_err();
        assert!(matches!(refusal, Error::ServerIsBusy { .. }), "{refusal}");
        assert!(hold(COUNTED_BYTES_MIN - 1).await.unwrap().is_none());
        let value = Answer::Value(Some(vec![0; 1 << 20].into()));
        assert!(room.hold(&value, Duration::ZERO).await.unwrap().is_none());
        // What may be large waits for its time, and then until there is room.
        let scan = RequestBody::Read(ReadCommand::BatchGet {
            space: strata_proto::stratapb::RawSpace::RawV1,
            keys: Vec::new(),
        });
        room.wait(&scan, Duration::from_millis(1)).await;
        drop(held);
        room.wait(&scan, Duration::MAX).await;
        assert!(
            hold(9 << 20).await.unwrap().is_some(),
            "one pair always goes"
        );
    }
}
