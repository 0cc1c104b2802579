//! Allocates the `server.max-connections` connection slots, so that connections without a
//! certificate cannot lock out connections that have one.
//!
//! Before the TLS handshake, another node or a health probe looks the same as an attacker.
//! Rejecting new connections at the limit would therefore lock out nodes and probes too. Instead,
//! the new connection is accepted, and the oldest unverified connection is evicted.
//!
//! Invariants
//! * A verified connection is never evicted. Without TLS, all connections count as verified.
//! * A slot is free only after its socket is closed, so evictions cannot exhaust the file
//!   descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::security::Access;

/// Maximum number of connections that may read HTTP pages without a certificate. The limit exists
/// because each such connection can make the node render and buffer `/metrics`.
const PAGE_READERS_MAX: usize = 64;

/// The connection slots of a port.
pub(crate) struct Slots {
    free: Arc<Semaphore>,
    count: u32,
    verifies: bool,
    unverified: Arc<Mutex<Unverified>>,
}

/// Connections that may be evicted, numbered in order of arrival.
#[derive(Default)]
struct Unverified {
    next_number: u64,
    evictions: BTreeMap<u64, oneshot::Sender<()>>,
    /// The connections in `evictions` that have [`Access::Pages`].
    page_readers: BTreeSet<u64>,
}

impl Unverified {
    fn remove(&mut self, number: u64) -> Option<oneshot::Sender<()>> {
        self.page_readers.remove(&number);
        self.evictions.remove(&number)
    }

    fn evict(&mut self, number: u64) {
        if let Some(eviction) = self.remove(number) {
            let _ = eviction.send(());
        }
    }
}

/// One connection's slot. It must live as long as the socket.
pub(crate) struct Slot {
    number: u64,
    unverified: Arc<Mutex<Unverified>>,
    _permit: OwnedSemaphorePermit,
}

/// Signals an evicted connection to close.
pub(crate) struct Eviction(oneshot::Receiver<()>);

impl Slots {
    /// Creates `count` slots. `verifies` means that the port uses TLS.
    pub(crate) fn new(count: u32, verifies: bool) -> Self {
        Slots {
            free: Arc::new(Semaphore::new(count as usize)),
            count,
            verifies,
            unverified: Arc::default(),
        }
    }

    /// Returns a slot for a new connection, or `None` if verified connections hold all slots. May
    /// wait for an evicted connection to close.
    pub(crate) async fn take(&self) -> Option<(Slot, Eviction)> {
        let permit = match self.free.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                self.evict_oldest()?;
                self.free.clone().acquire_owned().await.ok()?
            }
        };
        let (eviction, evicted) = oneshot::channel();
        let mut unverified = self.unverified.lock();
        let number = unverified.next_number;
        unverified.next_number += 1;
        if self.verifies {
            unverified.evictions.insert(number, eviction);
        }
        let slot = Slot {
            number,
            unverified: self.unverified.clone(),
            _permit: permit,
        };
        Some((slot, Eviction(evicted)))
    }

    fn evict_oldest(&self) -> Option<()> {
        let mut unverified = self.unverified.lock();
        let oldest = *unverified.evictions.keys().next()?;
        unverified.evict(oldest);
        Some(())
    }

    /// Waits until all connections are closed.
    pub(crate) async fn all_free(&self) {
        let _ = self.free.acquire_many(self.count).await;
    }
}

impl Slot {
    /// Records the result of the handshake.
    pub(crate) fn set_access(&self, access: Access) {
        let mut unverified = self.unverified.lock();
        match access {
            Access::All => drop(unverified.remove(self.number)),
            Access::Pages if unverified.evictions.contains_key(&self.number) => {
                if unverified.page_readers.len() >= PAGE_READERS_MAX
                    && let Some(&oldest) = unverified.page_readers.first()
                {
                    unverified.evict(oldest);
                }
                unverified.page_readers.insert(self.number);
            }
            Access::Pages | Access::Nothing => {}
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.unverified.lock().remove(self.number);
    }
}

impl Eviction {
    /// Completes if the connection is evicted.
    pub(crate) async fn wait(self) {
        if self.0.await.is_err() {
            pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    fn take(slots: &Slots, access: Option<Access>) -> (Slot, Eviction) {
        let taken = slots.take().now_or_never().flatten().expect("a free slot");
        if let Some(access) = access {
            taken.0.set_access(access);
        }
        taken
    }

    fn is_evicted((_, eviction): &mut (Slot, Eviction)) -> bool {
        eviction.0.try_recv().is_ok()
    }

    #[test]
    fn unverified_connections_are_evicted_oldest_first() {
        let slots = Slots::new(4, true);
        let mut verified = vec![take(&slots, Some(Access::All))];
        let accesses = [Some(Access::Pages), None, Some(Access::Nothing)];
        for mut unverified in accesses.map(|access| take(&slots, access)) {
            let mut taking = pin!(slots.take());
            assert!(taking.as_mut().now_or_never().is_none(), "not closed yet");
            assert!(is_evicted(&mut unverified));
            drop(unverified);
            let taken = taking.now_or_never().flatten().unwrap();
            taken.0.set_access(Access::All);
            verified.push(taken);
        }
        assert!(matches!(slots.take().now_or_never(), Some(None)));
        assert!(!verified.iter_mut().any(is_evicted));
        assert!(slots.all_free().now_or_never().is_none());
        drop(verified);
        assert!(slots.all_free().now_or_never().is_some());
    }

    #[test]
    fn plaintext_port_rejects_connections_beyond_the_limit() {
        let slots = Slots::new(1, false);
        let (_slot, eviction) = take(&slots, None);
        assert!(matches!(slots.take().now_or_never(), Some(None)));
        assert!(eviction.wait().now_or_never().is_none());
    }

    #[test]
    fn connections_without_a_certificate_have_a_separate_limit() {
        let slots = Slots::new(1000, true);
        let mut handshaking = take(&slots, None);
        let reader = || take(&slots, Some(Access::Pages));
        let mut readers: Vec<_> = (0..PAGE_READERS_MAX).map(|_| reader()).collect();
        readers.pop();
        readers.push(reader());
        assert!(
            !readers.iter_mut().any(is_evicted),
            "closed ones do not count"
        );
        readers.push(reader());
        assert!(is_evicted(&mut readers[0]));
        assert!(!readers[1..].iter_mut().any(is_evicted) && !is_evicted(&mut handshaking));
        drop((readers, handshaking));
        let unverified = slots.unverified.lock();
        assert!(unverified.evictions.is_empty() && unverified.page_readers.is_empty());
    }
}
