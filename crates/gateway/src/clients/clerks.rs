//! Lends clerks to the requests of the HTTP API. A clerk uses a session, so a write is executed
//! only once even if the node retries it.
//!
//! A clerk runs one operation at a time, and its first in a region costs an extra Raft round, which
//! opens a session. Each request therefore has a clerk to itself, and leaves it to a later one.

use std::collections::VecDeque;

use parking_lot::Mutex;
use strata_client::clerk::Clerk;

use super::{Clients, Scope};

/// Maximum number of idle clerks that the gateway keeps for later requests. The number of busy
/// clerks is bounded by the limit on concurrent requests.
const IDLE_MAX: usize = 256;

/// The idle clerks, with the most recently used last.
#[derive(Default)]
pub(crate) struct Clerks(Mutex<VecDeque<(Scope, Clerk)>>);

impl Clerks {
    /// Runs `write` with a clerk that has the rights and the keyspace of `clients`.
    pub(crate) async fn run<T>(
        &self,
        clients: Clients,
        write: impl AsyncFnOnce(&mut Clerk) -> T,
    ) -> T {
        let idle = self.take(&clients.scope);
        let mut clerk = idle.unwrap_or_else(|| Clerk::new(clients.raw));
        let result = write(&mut clerk).await;

        let mut idle = self.0.lock();
        if idle.len() == IDLE_MAX {
            idle.pop_front();
        }
        idle.push_back((clients.scope, clerk));
        result
    }

    fn take(&self, scope: &Scope) -> Option<Clerk> {
        let mut idle = self.0.lock();
        let position = idle.iter().rposition(|(of, _)| of == scope)?;
        Some(idle.remove(position)?.1)
    }
}
