//! Deletes the keys of expired locks.
//!
//! Nobody releases the lock of a dead holder, and if its name is not used again, its key would stay forever.
//! Other data can look like a lock, so a node does not search for such keys. It remembers the locks that it
//! has acquired or renewed, and checks each when it is due to expire. A list of locks adds those that a
//! restarted node has forgotten, if their records prove that they are locks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_client::TxnClient;
use strata_client::internal::{Environment, delete_expired_lock};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::sleep;

use crate::clients::{Clients, Scope};
use crate::turns::Turns;

/// The node remembers applications' locks, in order to delete their keys when they expire. This is
/// the estimated memory of one remembered lock, besides its key.
const ENTRY_BYTES: usize = 1024;
/// Maximum number of concurrent attempts to delete the key of an expired lock. The limit is needed
/// because many locks can expire together.
const CHECKS_MAX: usize = 4;
/// The node gives up deleting the key of an expired lock after this many failed attempts. They all
/// fail if, for example, the user on whose behalf it tries may only read.
const FAILURES_MAX: u32 = 4;
/// How long to wait before retrying, after the first failed attempt to delete the key of an expired
/// lock. Each further pause is four times as long.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

pub(crate) struct Reaper {
    /// The remembered locks. Each has its token, and a sender that cancels the task which checks
    /// the lock when it is dropped.
    locks: Mutex<HashMap<(Scope, Bytes), Entry>>,
    /// The memory budget for the locks whose expiry this node tracks, with one permit for each
    /// byte. A lock that does not fit is not tracked.
    memory: Arc<Semaphore>,
    checks: Turns,
}

type Entry = (u64, oneshot::Sender<()>);

impl Reaper {
    pub(crate) fn new(environment: &Environment, memory_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            locks: Mutex::default(),
            memory: Arc::new(Semaphore::new(memory_bytes.min(Semaphore::MAX_PERMITS))),
            checks: Turns::new(environment, CHECKS_MAX),
        })
    }

    /// Remembers a lock, and deletes its key once this token has expired. The first check is at
    /// `due`. The caller must know that the key is a lock, and not other data of the same form.
    pub(crate) fn note(self: &Arc<Self>, clients: &Clients, key: &[u8], token: u64, due: Duration) {
        let id = (clients.scope.clone(), Bytes::copy_from_slice(key));
        let mut locks = self.locks.lock();
        if locks.get(&id).is_some_and(|(known, _)| *known >= token) {
            return;
        }
        let bytes = (ENTRY_BYTES + key.len()) as u32;
        let Ok(memory) = self.memory.clone().try_acquire_many_owned(bytes) else {
            return;
        };
        let (sender, forgotten) = oneshot::channel();
        locks.insert(id.clone(), (token, sender));
        let (reaper, client) = (self.clone(), clients.txn.clone());
        tokio::spawn(async move {
            tokio::select! {
                _ = forgotten => {}
                () = reaper.reap(&client, &id.1, token, due) => reaper.forget(&id, token),
            }
            drop(memory);
        });
    }

    /// Stops tracking the expiry of an application's lock, if it is tracked with this fencing
    /// token. With another token, it belongs to another acquisition, and stays tracked.
    pub(crate) fn forget(&self, id: &(Scope, Bytes), token: u64) {
        let mut locks = self.locks.lock();
        if locks.get(id).is_some_and(|(known, _)| *known == token) {
            locks.remove(id);
        }
    }

    async fn reap(&self, client: &TxnClient, key: &[u8], token: u64, mut due: Duration) {
        let mut failures = 0;
        while failures < FAILURES_MAX {
            sleep(due).await;
            let check = Box::pin(self.checks.run(delete_expired_lock(client, key, token)));
            (due, failures) = match check.await {
                Ok(Ok(None)) => return,
                Ok(Ok(Some(left))) => (left, 0),
                _ => (FAILURE_PAUSE * 4u32.pow(failures), failures + 1),
            };
        }
    }
}
