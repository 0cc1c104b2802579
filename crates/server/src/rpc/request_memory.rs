//! Limits the memory used by client requests, through HTTP/2 flow control.
//!
//! 1. A large message is read only after its full length is reserved, so that partly read messages
//!    cannot block each other. Reservations are granted in order. A message larger than the budget
//!    reserves all of it.
//! 2. While a message waits, its client can send at most one stream window. `BatchCommands` waits
//!    indefinitely. A unary call is rejected as busy if it waits too long, or if too many others
//!    are waiting.
//! 3. The reservation is released when the message's commands complete, and at the latest after
//!    [`RESERVATION_TIME_MAX`].
//!
//! Small messages never wait, nor do Raft, snapshot, PD and health traffic.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::{Body, StdError, http};
use tonic::metadata::MetadataMap;

use super::deadline::grpc_timeout;
use super::request_body::BodyReader;
use crate::config::Config;
use crate::config::sizing::Budgets;

/// Minimum size of a message that needs a reservation. The memory used by smaller messages is
/// bounded by the limit on calls in flight.
const COUNTED_BYTES_MIN: usize = 32 << 10;
/// A reservation expires after this time. Without expiry, one stuck request could block the large
/// requests of all clients. A request gets stuck if its client stops sending or reading, or if its
/// region loses its quorum.
const RESERVATION_TIME_MAX: Duration = Duration::from_secs(5);
/// Bytes per semaphore permit.
const UNIT_BYTES: usize = 1 << 10;
/// The number of bytes by which a connection's HTTP/2 window exceeds the budget for waiting unary
/// calls. This slack keeps the waiting calls from filling the window. A full window would block PD
/// calls, and calls that already hold a reservation.
const CONNECTION_SLACK_BYTES: u64 = 16 << 20;

/// The memory budget shared by all requests on a node.
#[derive(Debug)]
pub(crate) struct RequestMemory {
    free: Arc<Semaphore>,
    /// Limits the memory of unary calls that are waiting for a reservation. Each waiting call holds
    /// enough permits to cover the data that its client can send during the wait.
    waiting: Semaphore,
    budgets: Budgets,
    /// Larger unary messages are rejected without being read.
    message_bytes_max: usize,
    wait_max: Duration,
    waits: IntCounter,
}

/// Why a unary call is not executed.
#[derive(Debug)]
pub(crate) enum NotAdmitted {
    Busy,
    Failed(tonic::Status),
}

/// Memory reserved for one message. Dropping it releases the memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    state: Arc<Mutex<State>>,
    task: AbortHandle,
}

#[derive(Debug)]
struct State {
    /// Bytes of the message that are still in use.
    bytes: usize,
    /// `None` before the reservation is granted. It becomes `None` again when the reservation
    /// expires.
    permit: Option<OwnedSemaphorePermit>,
}

impl RequestMemory {
    pub(crate) fn new(config: &Config, waits: IntCounter) -> Self {
        let budgets = Budgets::of(config);
        RequestMemory {
            free: Arc::new(Semaphore::new(units(budgets.requests as usize) as usize)),
            waiting: Semaphore::new(units(budgets.waiting_requests as usize) as usize),
            budgets,
            message_bytes_max: config.server.max_message_size.bytes(),
            wait_max: config.store.max_write_wait,
            waits,
        }
    }

    /// Returns the total budget, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.budgets.requests as usize
    }

    /// Returns the HTTP/2 receive windows of a stream and of a connection, in bytes.
    pub(crate) fn windows(&self) -> (u32, u32) {
        let connection = self.budgets.waiting_requests + CONNECTION_SLACK_BYTES;
        (self.budgets.stream_window as u32, connection as u32)
    }

    /// Waits until a message of this length may be read. Returns `None` if it is too small to need
    /// a reservation.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<Reservation> {
        if bytes < COUNTED_BYTES_MIN {
            return None;
        }
        let (reservation, turn) = self.enqueue(bytes);
        if let Some(turn) = turn {
            // This wait fails only when the runtime shuts down.
            let _ = turn.await;
        }
        Some(reservation)
    }

    /// Waits until the message of a unary call may be read, and subtracts the wait from the call's
    /// timeout.
    pub(crate) async fn admit<B>(
        &self,
        request: &mut http::Request<BodyReader<B>>,
    ) -> Result<Option<Reservation>, NotAdmitted>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: Into<StdError>,
    {
        let prefix = request.body_mut().peek().await;
        let bytes = prefix
            .map_err(NotAdmitted::Failed)?
            .map_or(0, |prefix| prefix.length);
        if !(COUNTED_BYTES_MIN..=self.message_bytes_max).contains(&bytes) {
            return Ok(None);
        }
        let (reservation, turn) = self.enqueue(bytes);
        if let Some(turn) = turn {
            Box::pin(self.wait_for(turn, bytes, request.headers_mut())).await?;
        }
        Ok(Some(reservation))
    }

    async fn wait_for(
        &self,
        turn: oneshot::Receiver<()>,
        bytes: usize,
        headers: &mut http::HeaderMap,
    ) -> Result<(), NotAdmitted> {
        let sent = units(bytes.min(self.budgets.stream_window as usize));
        let _place = self
            .waiting
            .try_acquire_many(sent)
            .map_err(|_| NotAdmitted::Busy)?;
        let mut call = tonic::Request::new(());
        *call.metadata_mut() = MetadataMap::from_headers(std::mem::take(headers));
        let (requested, started) = (grpc_timeout(call.metadata()), Instant::now());
        let wait_max =
            requested.map_or(self.wait_max, |requested| self.wait_max.min(requested / 2));
        let _ = timeout(wait_max, turn)
            .await
            .map_err(|_| NotAdmitted::Busy)?;
        if let Some(requested) = requested {
            call.set_timeout(requested.saturating_sub(started.elapsed()));
        }
        *headers = call.into_parts().0.into_headers();
        Ok(())
    }

    /// Requests a reservation. If the memory is not available yet, this also returns a receiver
    /// that fires when the reservation is granted.
    fn enqueue(&self, bytes: usize) -> (Reservation, Option<oneshot::Receiver<()>>) {
        let (free, units) = (self.free.clone(), units(bytes.min(self.bytes())));
        let permit = free.clone().try_acquire_many_owned(units).ok();
        let (granted, turn) = permit.is_none().then(oneshot::channel).unzip();
        self.waits.inc_by(permit.is_none().into());
        let state = Arc::new(Mutex::new(State { bytes, permit }));
        let shared = state.clone();
        // A separate task waits for the permit, and releases it when the reservation expires. The
        // caller's future cannot do this, because that future is polled only while the client keeps
        // reading responses.
        let task = tokio::spawn(async move {
            if let Some(granted) = granted {
                let permit = free.acquire_many_owned(units).await.ok();
                shared.lock().permit = permit;
                let _ = granted.send(());
            }
            sleep(RESERVATION_TIME_MAX).await;
            shared.lock().permit = None;
        });
        let task = task.abort_handle();
        (Reservation { state, task }, turn)
    }
}

impl Reservation {
    /// Releases `bytes` of the reservation.
    pub(crate) fn release(&self, bytes: usize) {
        let state = &mut *self.state.lock();
        state.bytes = state.bytes.saturating_sub(bytes);
        if let Some(permit) = &mut state.permit {
            let surplus = permit
                .num_permits()
                .saturating_sub(units(state.bytes) as usize);
            drop(permit.split(surplus));
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.task.abort();
        self.state.lock().permit = None;
    }
}

fn units(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use http_body_util::Full;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns a request budget of 16 MiB, with capacity for 128 waiting unary calls.
    fn memory() -> RequestMemory {
        let mut config = Config::default();
        config.set("server.memory-limit", "256MiB").unwrap();
        RequestMemory::new(&config, IntCounter::new("waits", "waits").unwrap())
    }

    /// Returns whether the future is still pending after the other tasks have run.
    async fn waits(future: &mut (impl Future + Unpin)) -> bool {
        timeout(Duration::from_millis(1), future).await.is_err()
    }

    fn call(bytes: usize) -> http::Request<BodyReader<Full<Bytes>>> {
        let prefix = [&[0][..], &(bytes as u32).to_be_bytes()].concat();
        let request = http::Request::builder().header("grpc-timeout", "3S");
        request.body(BodyReader::new(Full::from(prefix))).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_message_takes_the_whole_budget_and_is_not_overtaken() {
        let memory = memory();
        let first = memory.reserve(MIB).await;
        let mut oversized = memory.reserve(40 * MIB).boxed();
        assert!(waits(&mut oversized).await);
        let mut last = memory.reserve(MIB).boxed();
        assert!(waits(&mut last).await, "it must not overtake");
        assert!(
            memory
                .reserve(COUNTED_BYTES_MIN - 1)
                .now_or_never()
                .is_some()
        );
        drop(first);
        let oversized = oversized.await.unwrap();
        oversized.release(24 * MIB);
        assert!(waits(&mut last).await);
        oversized.release(MIB);
        assert!(!waits(&mut last).await);
        assert_eq!(memory.waits.get(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_clients_block_others_for_a_limited_time() {
        let (memory, started) = (memory(), Instant::now());
        let _sends_nothing = memory.reserve(16 * MIB).await;
        let mut is_not_polled = memory.reserve(16 * MIB).boxed();
        assert!(waits(&mut is_not_polled).await);
        memory.reserve(16 * MIB).await;
        assert_eq!(
            started.elapsed().as_secs(),
            2 * RESERVATION_TIME_MAX.as_secs()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unary_call_spends_at_most_half_its_timeout_waiting_for_memory() {
        let memory = memory();
        let (held, started) = (memory.reserve(16 * MIB).await, Instant::now());
        let refused = memory.admit(&mut call(MIB)).await;
        assert!(matches!(refused, Err(NotAdmitted::Busy)), "{refused:?}");
        assert_eq!(started.elapsed(), Duration::from_millis(1500));

        let mut request = call(MIB);
        let (admitted, ()) = tokio::join!(memory.admit(&mut request), async {
            sleep(Duration::from_secs(1)).await;
            drop(held);
        });
        assert!(admitted.unwrap().is_some());
        let metadata = MetadataMap::from_headers(request.headers().clone());
        assert_eq!(grpc_timeout(&metadata), Some(Duration::from_secs(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_unary_calls_cannot_fill_the_connection_window() {
        let memory = memory();
        let _held = memory.reserve(16 * MIB).await;
        let mut calls: Vec<_> = (0..200).map(|_| call(MIB)).collect();
        let mut admissions: Vec<_> = calls
            .iter_mut()
            .map(|call| memory.admit(call).boxed())
            .collect();
        let mut waiting = 0;
        for admission in &mut admissions {
            waiting += u32::from(waits(admission).await);
        }
        let (stream, connection) = memory.windows();
        assert_eq!(waiting, 128);
        assert!(waiting * stream < connection);
    }
}
