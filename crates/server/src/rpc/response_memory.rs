//! Limits the memory of responses that clients have not read yet.
//!
//! A read reserves memory for its result. If not enough memory is free, the read drops its result
//! and waits for the memory, at most until its deadline. Once the memory is reserved, the read is
//! executed again. A waiting read therefore holds no memory, and no result is truncated. The memory
//! is released when the last byte is written to the socket, or when the client disconnects.
//!
//! A very large result reserves at most three quarters of the budget. That is more than half, so
//! only one such result is held at a time. The remaining quarter is left free, so that a smaller
//! unread response does not block the large result.
//!
//! A read from other stores cannot drop its result in time, so it reserves its maximum size *ahead*. Its
//! parts need reservations too, on this store or another. All reservations that are made ahead therefore
//! take at most that remaining quarter, or they could wait for each other.
//!
//! Responses below [`COUNTED_BYTES_MIN`] are not counted. Their total size is bounded by the limit
//! on calls in flight.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use prometheus::IntCounter;
use strata_raftstore::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::Response;

use super::wire::BUSY_MS;

/// Minimum size of a response that counts against the budget.
const COUNTED_BYTES_MIN: usize = 64 << 10;
/// Bytes per semaphore permit.
const UNIT_BYTES: usize = 1 << 10;

/// The memory budget shared by all responses on a node.
#[derive(Clone, Debug)]
pub(crate) struct ResponseMemory {
    free: Arc<Semaphore>,
    /// Maximum number of permits for one response.
    units_max: u32,
    /// The permits that may be reserved ahead.
    ahead: Arc<Semaphore>,
    waits: IntCounter,
}

/// Memory reserved for a response. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    permit: Arc<OwnedSemaphorePermit>,
}

impl Held {
    /// Returns the number of bytes reserved.
    pub(crate) fn bytes(&self) -> usize {
        self.permit.num_permits() * UNIT_BYTES
    }
}

impl From<OwnedSemaphorePermit> for Held {
    fn from(permit: OwnedSemaphorePermit) -> Self {
        Held {
            permit: Arc::new(permit),
        }
    }
}

impl ResponseMemory {
    pub(crate) fn new(bytes: u64, waits: IntCounter) -> Self {
        let units = u32::try_from(bytes / UNIT_BYTES as u64).unwrap_or(u32::MAX);
        ResponseMemory {
            free: Arc::new(Semaphore::new(units as usize)),
            units_max: units / 4 * 3,
            ahead: Arc::new(Semaphore::new(units as usize / 4)),
            waits,
        }
    }

    /// Reserves memory for a response without waiting. Returns `None` if the response is too small
    /// to count.
    pub(crate) fn try_hold(&self, bytes: usize) -> Result<Option<Held>, TryAcquireError> {
        if bytes < COUNTED_BYTES_MIN {
            return Ok(None);
        }
        let permit = self
            .free
            .clone()
            .try_acquire_many_owned(self.units_of(bytes))?;
        Ok(Some(permit.into()))
    }

    /// Waits until memory for a response is reserved.
    ///
    /// # Errors
    /// `ServerIsBusy` after `time`.
    pub(crate) async fn hold(&self, bytes: usize, time: Duration) -> Result<Held, Error> {
        self.waits.inc();
        match timeout(
            time,
            self.free.clone().acquire_many_owned(self.units_of(bytes)),
        )
        .await
        {
            Ok(Ok(permit)) => Ok(permit.into()),
            _ => Err(Error::ServerIsBusy {
                reason: "memory limit for unread responses reached",
                backoff_ms: BUSY_MS,
            }),
        }
    }

    /// Waits for `bytes_max` of memory, and then runs `read`. Returns its result, and as much of the
    /// memory as `size` says that the result needs.
    pub(crate) async fn hold_ahead<T>(
        &self,
        bytes_max: usize,
        read: impl Future<Output = T>,
        size: impl FnOnce(&T) -> usize,
    ) -> (T, Held) {
        const OPEN: &str = "the semaphore is never closed";
        let units = self.units_of(bytes_max).min(self.units_max / 3);
        let _turn = self.ahead.acquire_many(units).await.expect(OPEN);
        let mut permit = self
            .free
            .clone()
            .acquire_many_owned(units)
            .await
            .expect(OPEN);
        let result = read.await;
        drop(permit.split(units.saturating_sub(self.units_of(size(&result))) as usize));
        (result, permit.into())
    }

    fn units_of(&self, bytes: usize) -> u32 {
        u32::try_from(bytes / UNIT_BYTES).map_or(self.units_max, |own| own.min(self.units_max))
    }
}

/// Response bytes that keep their reservation until they are sent.
struct HeldBytes {
    bytes: Bytes,
    _held: Vec<Held>,
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Attaches the reservations in `held` to `bytes`. They are released when the connection has
/// dropped the last of these bytes.
pub(crate) fn holding(bytes: impl Into<Bytes>, held: Vec<Held>) -> Bytes {
    let bytes = bytes.into();
    match held.is_empty() {
        true => bytes,
        false => Bytes::from_owner(HeldBytes { bytes, _held: held }),
    }
}

/// Moves the reservation from the response's extensions into its body. The memory then stays
/// reserved until the connection has dropped the last byte of the body.
pub(crate) fn keep_until_sent(response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    let body = match parts.extensions.remove::<Held>() {
        None => body,
        Some(held) => Body::new(
            body.map_frame(move |frame| frame.map_data(|bytes| holding(bytes, vec![held.clone()]))),
        ),
    };
    Response::from_parts(parts, body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_mebibytes() -> ResponseMemory {
        ResponseMemory::new(2 << 20, IntCounter::new("waits", "waits").unwrap())
    }

    #[tokio::test]
    async fn memory_is_released_when_the_last_byte_is_dropped() {
        let memory = two_mebibytes();
        let all = memory.free.available_permits();
        let held = memory
            .try_hold(1 << 20)
            .unwrap()
            .expect("the response counts against the budget");
        let mut response = Response::new(Body::new(http_body_util::Full::new(Bytes::from("body"))));
        response.extensions_mut().insert(held);
        let mut body = keep_until_sent(response).into_body();
        let frame = body.frame().await.unwrap().unwrap();
        drop(body);
        let bytes = frame.into_data().unwrap();
        assert_eq!(
            (&bytes[..], memory.free.available_permits()),
            (&b"body"[..], all / 2)
        );
        let rest = bytes.slice(2..);
        drop(bytes);
        assert_eq!(memory.free.available_permits(), all / 2);
        drop(rest);
        assert_eq!(memory.free.available_permits(), all);
    }

    #[tokio::test]
    async fn read_from_other_stores_reserves_first_and_leaves_room_for_its_parts() {
        let memory = two_mebibytes();
        let all = memory.free.available_permits();
        let unread = [0; 2].map(|_| memory.try_hold(1 << 20).unwrap());
        let read = || async {
            tokio::task::yield_now().await;
            memory.try_hold(9 << 20).expect("the largest part fits");
        };
        let reads =
            (0..8).map(|_| async { drop(memory.hold_ahead(4 << 20, read(), |()| 0).await) });
        let mut reads = Box::pin(futures::future::join_all(reads));
        assert!(timeout(Duration::from_millis(1), &mut reads).await.is_err());
        drop(unread);
        reads.await;
        let ((), held) = memory.hold_ahead(4 << 20, read(), |()| 8 << 10).await;
        assert_eq!(
            (held.bytes(), memory.free.available_permits()),
            (8 << 10, all - 8)
        );
    }

    #[tokio::test]
    async fn only_large_responses_are_refused_when_the_budget_is_used_up() {
        let memory = two_mebibytes();
        let held = [0; 2].map(|_| memory.try_hold(1 << 20).unwrap());
        assert!(memory.try_hold(COUNTED_BYTES_MIN).is_err());
        let refusal = memory
            .hold(COUNTED_BYTES_MIN, Duration::from_millis(1))
            .await
            .unwrap_err();
        assert!(matches!(refusal, Error::ServerIsBusy { .. }), "{refusal}");
        assert!(memory.try_hold(COUNTED_BYTES_MIN - 1).unwrap().is_none());
        drop(held);
        let _unread = memory.try_hold(COUNTED_BYTES_MIN).unwrap();
        let oversized = memory.try_hold(9 << 20).unwrap();
        assert!(oversized.is_some() && memory.try_hold(9 << 20).is_err());
    }
}
