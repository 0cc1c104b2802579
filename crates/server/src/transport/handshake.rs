//! Sends and receives the handshake that opens every stream between two stores.
//! [`Cluster`](strata_control::Cluster) builds and checks the handshake messages. That work runs on
//! a blocking thread, because it syncs records to disk.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use slog::warn;
use strata_control::membership::{Cause, HandshakeError, Refusal};
use strata_proto::stratapb::{StoreHello, StoreReply};
use tokio::task::spawn_blocking;

use super::RaftTransport;
use crate::wall_clock::wall_clock_ms;

/// Maximum size of a handshake or its response. The store list takes up most of either message.
pub(super) const HANDSHAKE_BYTES_MAX: usize = 1 << 20;

/// Why a stream could not be opened or was lost.
pub(super) enum Lost {
    /// Nothing listens at the store's address.
    Refused(String),
    /// The remote store rejected this store.
    Rejected(Refusal),
    /// This store rejected the remote store.
    Unwanted(Refusal),
    /// Any other failure.
    Broken(String),
}

impl Lost {
    pub(super) fn reason(&self) -> &str {
        match self {
            Lost::Refused(reason) | Lost::Broken(reason) => reason,
            Lost::Rejected(refusal) | Lost::Unwanted(refusal) => &refusal.reason,
        }
    }
}

/// Uses `check` to verify the remote store's response to this store's handshake.
pub(super) async fn accept_reply(
    check: impl FnOnce() -> Result<(), HandshakeError> + Send + 'static,
) -> Result<(), Lost> {
    match spawn_blocking(check).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(HandshakeError::Rejected(reason))) => Err(Lost::Rejected(reason)),
        Ok(Err(HandshakeError::Unwanted(reason))) => Err(Lost::Unwanted(reason)),
        Ok(Err(HandshakeError::NotPersisted(reason))) => Err(Lost::Broken(reason)),
        Err(_) => Err(Lost::Broken(
            "cannot verify the handshake response".to_owned(),
        )),
    }
}

pub(super) fn one_line(text: &str) -> String {
    text.replace(char::is_control, " ")
}

impl RaftTransport {
    /// Returns the response to another store's handshake, which may be a refusal.
    pub(super) async fn accept(&self, hello: &StoreHello) -> StoreReply {
        let mut reply = self.check(hello).await;
        reply.refusal = one_line(&reply.refusal);
        if reply.refusal.is_empty() {
            self.refusals.forget(hello.store_id);
            // The store that sent the handshake is alive, so reconnect to it now instead of backing
            // off.
            self.queue(hello.store_id).poke();
        } else if self.refusals.is_new(hello.store_id, &reply.refusal) {
            warn!(self.logger, "rejected a store";
                "peer_store" => hello.store_id, "address" => &hello.address,
                "reason" => &reply.refusal);
        }
        reply
    }

    async fn check(&self, hello: &StoreHello) -> StoreReply {
        let (cluster, mut heard) = (self.cluster.clone(), Vec::new());
        if let Some(running) = self.running.get() {
            let time = self.config.handshake_time / 2;
            heard = (cluster.inquire_hello(running.control.host(), hello, time)).await;
        }
        let hello = hello.clone();
        let reply = spawn_blocking(move || cluster.on_hello(&hello, &heard, wall_clock_ms())).await;
        reply.unwrap_or_else(|_| refusal("cannot verify the handshake"))
    }
}

pub(super) fn refusal(reason: &str) -> StoreReply {
    StoreReply {
        refusal: one_line(reason),
        cause: Some(Cause::Other(0)),
        ..StoreReply::default()
    }
}

/// The last logged refusal for each store. A refused store retries every second, so a repeated
/// refusal is not logged again.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<u64, String>>);

impl Refusals {
    /// Maximum number of stores whose last refusal is remembered. A limit is needed because a store
    /// from another cluster may claim any ID.
    const STORES_MAX: usize = 64;

    /// Records that a store was refused. Returns `false` if the store's previous refusal had the
    /// same reason, and `true` otherwise.
    fn is_new(&self, store_id: u64, reason: &str) -> bool {
        let mut logged = self.0.lock();
        if logged.get(&store_id).is_some_and(|known| known == reason) {
            return false;
        }
        if logged.len() >= Self::STORES_MAX {
            logged.clear();
        }
        logged.insert(store_id, reason.to_owned());
        true
    }

    fn forget(&self, store_id: u64) {
        self.0.lock().remove(&store_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_for_each_reason() {
        let refusals = Refusals::default();
        assert!(refusals.is_new(2, "a"));
        assert!(!refusals.is_new(2, "a"));
        assert!(refusals.is_new(3, "a"));
        assert!(refusals.is_new(2, "b"));
        refusals.forget(2);
        assert!(refusals.is_new(2, "b"));
        for foreign_id in 100..1000 {
            assert!(refusals.is_new(foreign_id, "a"));
        }
        assert!(refusals.0.lock().len() <= Refusals::STORES_MAX);
    }
}
