//! Records the operations of all clients of a nemesis test.

use crate::Acknowledged;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use strata_client::Error;
use strata_sim::history::{Action, History, OperationId, Outcome};

/// Maximum number of unexpected error messages that are kept.
const UNEXPECTED_MAX: usize = 16;

/// The history of a run, and the writes that must be present at its end.
#[derive(Debug)]
pub(super) struct Recorder {
    begun: Instant,
    history: Mutex<History>,
    acknowledged: Mutex<Acknowledged>,
    unexpected: Mutex<Vec<String>>,
    errors: Mutex<BTreeMap<&'static str, usize>>,
    responses: AtomicUsize,
    multi_key_calls: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the mutex is not poisoned")
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            begun: Instant::now(),
            history: Mutex::default(),
            acknowledged: Mutex::default(),
            unexpected: Mutex::default(),
            errors: Mutex::default(),
            responses: AtomicUsize::new(0),
            multi_key_calls: AtomicUsize::new(0),
        }
    }

    /// Returns the milliseconds since the start of the run, for display.
    pub(super) fn at(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    pub(super) fn responses(&self) -> usize {
        self.responses.load(Ordering::Relaxed)
    }

    pub(super) fn invoke(&self, client: u64, key: &Bytes, action: Action) -> OperationId {
        lock(&self.history).invoke(client, key.clone(), action, self.at())
    }

    /// Records the invocation of an atomic step on several keys of one region.
    pub(super) fn invoke_all(&self, client: u64, actions: Vec<(Bytes, Action)>) -> OperationId {
        lock(&self.history).invoke_all(client, actions, self.at())
    }

    /// Records the outcome of a multi-key call. `outcomes` holds each key's outcome for each step,
    /// or `None` if the response does not cover the key. A failed read is removed from the history,
    /// and so is a failed single-step write if the error guarantees that it had no effect. A failed
    /// write with several steps stays, because some steps may have been executed.
    pub(super) fn finish(
        &self,
        ids: &[OperationId],
        writes: bool,
        outcomes: Result<Vec<Vec<Option<Outcome>>>, Error>,
    ) {
        let error = match outcomes {
            Ok(outcomes) => {
                for (id, outcomes) in ids.iter().zip(outcomes) {
                    lock(&self.history).complete_all(*id, outcomes, self.at());
                }
                self.responses.fetch_add(1, Ordering::Relaxed);
                self.multi_key_calls.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Err(error) => error,
        };
        self.failed(None, &error);
        let unknown = matches!(error, Error::Unknown { .. });
        if !writes || (ids.len() == 1 && !unknown) {
            ids.iter().for_each(|id| self.retract(*id));
        }
    }

    /// Returns the number of multi-key calls that succeeded.
    pub(super) fn multi_key_calls(&self) -> usize {
        self.multi_key_calls.load(Ordering::Relaxed)
    }

    pub(super) fn complete(&self, id: OperationId, outcome: Outcome) {
        lock(&self.history).complete(id, outcome, self.at());
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes an operation that had no effect and returned no result.
    pub(super) fn retract(&self, id: OperationId) {
        lock(&self.history).retract(id);
    }

    /// Records an error. The operation stays in the history if its outcome is unknown, and is
    /// removed otherwise.
    pub(super) fn failed(&self, id: Option<OperationId>, error: &Error) {
        let name = match error {
            Error::Unknown { .. } => "unknown",
            Error::Exhausted { .. } => "exhausted",
            // A nearly full disk refuses writes.
            Error::Refused { message } if message.contains("nearly full") => "disk nearly full",
            other => {
                let mut unexpected = lock(&self.unexpected);
                if unexpected.len() < UNEXPECTED_MAX {
                    unexpected.push(other.to_string());
                }
                "unexpected"
            }
        };
        *lock(&self.errors).entry(name).or_default() += 1;
        if let Some(id) = id
            && !matches!(error, Error::Unknown { .. })
        {
            self.retract(id);
        }
    }

    pub(super) fn acknowledge(&self, key: Bytes, value: Bytes) {
        lock(&self.acknowledged).note(key, value);
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a violation that network errors cannot explain.
    pub(super) fn violation(&self, what: String) {
        lock(&self.unexpected).push(what);
    }

    pub(super) fn history(&self) -> History {
        lock(&self.history).clone()
    }

    pub(super) fn acknowledged(&self) -> Acknowledged {
        lock(&self.acknowledged).clone()
    }

    pub(super) fn unexpected(&self) -> Vec<String> {
        lock(&self.unexpected).clone()
    }

    pub(super) fn errors(&self) -> BTreeMap<&'static str, usize> {
        lock(&self.errors).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(recorder: &Recorder, keys: &[&'static str], action: &Action) -> OperationId {
        let keys = keys.iter().map(|key| (Bytes::from(*key), action.clone()));
        recorder.invoke_all(1, keys.collect())
    }

    #[test]
    fn failed_multi_key_call_stays_pending_if_it_may_have_executed() {
        let exhausted = || Error::Exhausted {
            attempts: 1,
            waited: std::time::Duration::ZERO,
            last: "no leader".into(),
        };
        let unknown = || Error::Unknown { last: "cut".into() };
        let put = Action::Put("1".into());
        // Each case lists the number of steps, whether the call writes, its error, and the number
        // of operations that stay pending.
        for (steps, writes, error, open) in [
            (1, false, unknown(), 0),
            (2, false, exhausted(), 0),
            (1, true, exhausted(), 0),
            (1, true, unknown(), 1),
            (2, true, exhausted(), 2),
            (2, true, unknown(), 2),
        ] {
            let recorder = Recorder::new();
            let action = if writes { &put } else { &Action::Get };
            let keys = [["a", "b"], ["x", "y"]];
            let ids: Vec<_> = keys[..steps]
                .iter()
                .map(|keys| begin(&recorder, keys, action))
                .collect();
            recorder.finish(&ids, writes, Err(error.clone()));
            assert_eq!(recorder.history().len(), open, "{steps} {writes} {error}");
            assert_eq!(recorder.multi_key_calls(), 0);
        }
        let recorder = Recorder::new();
        let id = begin(&recorder, &["a", "b"], &Action::Get);
        let seen = vec![Some(Outcome::Value(None)), None];
        recorder.finish(&[id], false, Ok(vec![seen]));
        assert_eq!((recorder.multi_key_calls(), recorder.responses()), (1, 1));
        let history = recorder.history();
        let read = history.operations().next().expect("one operation");
        assert_eq!(
            read.touches.len(),
            1,
            "the response does not cover the other key"
        );
    }
}
