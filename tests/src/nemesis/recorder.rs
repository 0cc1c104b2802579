//! The records of all clients of a nemesis test.

use crate::Acknowledged;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use strata_client::Error;
use strata_sim::history::{Action, History, OperationId, Outcome};

/// Texts of errors that are kept.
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
    several_keys: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nobody panicked with it")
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
            several_keys: AtomicUsize::new(0),
        }
    }

    /// Milliseconds since the beginning, for display.
    pub(super) fn at(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64
    }

    pub(super) fn responses(&self) -> usize {
        self.responses.load(Ordering::Relaxed)
    }

    pub(super) fn invoke(&self, client: u64, key: &Bytes, action: Action) -> OperationId {
        lock(&self.history).invoke(client, key.clone(), action, self.at())
    }

    /// Enters a step on several keys of one region.
    pub(super) fn invoke_all(&self, client: u64, actions: Vec<(Bytes, Action)>) -> OperationId {
        lock(&self.history).invoke_all(client, actions, self.at())
    }

    /// Records the outcome of a call on several keys: for each step the outcome of each key, `None` where the
    /// answer does not cover it. A failed read is removed from the history, and so is a failed write with a
    /// single step if the error guarantees that it had no effect. With several steps some may have been
    /// executed.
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
                self.several_keys.fetch_add(1, Ordering::Relaxed);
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

    /// Calls on several keys that were answered.
    pub(super) fn several_keys(&self) -> usize {
        self.several_keys.load(Ordering::Relaxed)
    }

    pub(super) fn complete(&self, id: OperationId, outcome: Outcome) {
        lock(&self.history).complete(id, outcome, self.at());
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes an operation without effect or answer.
    pub(super) fn retract(&self, id: OperationId) {
        lock(&self.history).retract(id);
    }

    /// Records an error. With unknown outcome the operation stays in the history, else it is removed.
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
    fn nemesis_calls_on_several_keys_stay_open_where_a_part_may_have_been_executed() {
        let exhausted = || Error::Exhausted {
            attempts: 1,
            waited: std::time::Duration::ZERO,
            last: "no leader".into(),
        };
        let unknown = || Error::Unknown { last: "cut".into() };
        let put = Action::Put("1".into());
        // Steps, whether it writes, how it ended, operations that stay without an answer.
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
            assert_eq!(recorder.several_keys(), 0);
        }
        let recorder = Recorder::new();
        let id = begin(&recorder, &["a", "b"], &Action::Get);
        let seen = vec![Some(Outcome::Value(None)), None];
        recorder.finish(&[id], false, Ok(vec![seen]));
        assert_eq!((recorder.several_keys(), recorder.responses()), (1, 1));
        let history = recorder.history();
        let read = history.operations().next().expect("one operation");
        assert_eq!(read.touches.len(), 1, "nothing was said of the other key");
    }
}
