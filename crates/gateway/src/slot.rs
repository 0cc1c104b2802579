//! Counts the requests in progress.
//!
//! A request that waits for a change may take a minute, and many of them would leave no slot for the
//! others. It therefore trades its slot for one of a separate limit, and reserves its memory.

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::Gateway;
use crate::budget::Reservation;
use crate::problem::{Code, Problem, Result};
use crate::state::WAITERS_MAX;

/// Channels that close once the caller has gone: one with its request, and one with its connection.
type Caller = [Option<watch::Receiver<()>>; 2];

/// The permit by which an HTTP request counts against the node's limit on concurrent requests.
pub(crate) struct Slot {
    /// The permit and, once the request waits, its memory.
    held: Mutex<(OwnedSemaphorePermit, Option<Reservation>)>,
    caller: Caller,
    /// The memory that the caller takes if it waits or watches.
    pub(crate) bytes: usize,
}

impl Slot {
    pub(crate) fn new(permit: OwnedSemaphorePermit, caller: Caller, bytes: usize) -> Self {
        Self {
            held: (permit, None).into(),
            caller,
            bytes,
        }
    }

    /// Moves this request from the limit on requests in progress to the separate limits on waiting
    /// ones.
    pub(crate) fn begin_wait(&self, gateway: &Gateway) -> Result<()> {
        let mut held = self.held.lock();
        if held.1.is_none() {
            let permit = gateway.waiters.clone().try_acquire_owned().map_err(|_| {
                Code::Unavailable.because(format!(
                    "the node has {WAITERS_MAX} waiting requests: use another node"
                ))
            })?;
            *held = (permit, Some(gateway.watches.memory.reserve(self.bytes)?));
        }
        Ok(())
    }

    /// Completes when the caller has disconnected, or the node stops.
    pub(crate) async fn interrupted(&self, gateway: &Gateway) -> Problem {
        let [request, connection] = self
            .caller
            .clone()
            .map(async |it| Some(it?.changed().await));
        let mut stopping = gateway.settings.stopping.clone();
        tokio::select! {
            biased;
            Some(_) = request => {}
            Some(_) = connection => {
                return Code::Unavailable.because("a request that waits must keep its connection open");
            }
            _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
        Code::Unavailable.because("the node is stopping: use another node")
    }
}
