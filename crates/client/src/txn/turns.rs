//! Lets the calls of one client take turns on a busy key.
//!
//! Of many concurrent updates of a key, only one can commit, and the others must start again. If
//! they queue here instead, the store sees at most one from each client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as Queue, OwnedMutexGuard};

/// The queue of a key, and the number of calls in it.
type Line = (Arc<Queue<()>>, usize);

/// The keys that calls hold or wait for. Each running call adds at most its own keys.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<Bytes, Line>>);

/// A place in a key's queue. Dropping it gives up the place, or ends the turn.
pub(super) struct Turn<'a> {
    turns: &'a Turns,
    key: Bytes,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Turns {
    /// Waits for the turn of a key, in order of arrival. To avoid a deadlock, a call must take its
    /// keys in ascending order.
    pub(super) async fn take(&self, key: Bytes) -> Turn<'_> {
        let queue = {
            let mut all = self.0.lock();
            let (queue, calls) = all.entry(key.clone()).or_default();
            *calls += 1;
            queue.clone()
        };
        let mut turn = Turn {
            turns: self,
            key,
            guard: None,
        };
        turn.guard = Some(queue.lock_owned().await);
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut all = self.turns.0.lock();
        let (_, calls) = all.get_mut(&self.key).expect("this call is counted");
        *calls -= 1;
        if *calls == 0 {
            all.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_the_same_key_waits_and_nothing_remains() {
        let turns = Turns::default();
        let first = turns.take("a".into()).now_or_never().unwrap();
        assert!(turns.take("b".into()).now_or_never().is_some());
        assert!(turns.take("a".into()).now_or_never().is_none());
        drop(first);
        assert!(turns.take("a".into()).now_or_never().is_some());
        assert!(turns.0.lock().is_empty());
    }
}
