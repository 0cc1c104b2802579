//! Collects the results of a nemesis test that are not part of the linearizability history, such as
//! errors and acknowledged writes.

use crate::Acknowledged;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use strata_client::Error;
use strata_workload::Operation;

/// Maximum number of unexpected error messages that are kept.
const UNEXPECTED_MAX: usize = 16;

/// The errors of a run, and the writes that must be present at its end.
#[derive(Debug, Default)]
pub(super) struct Tally {
    acknowledged: Mutex<Acknowledged>,
    unexpected: Mutex<Vec<String>>,
    errors: Mutex<BTreeMap<&'static str, usize>>,
    multi_key_calls: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the mutex is not poisoned")
}

impl Tally {
    /// Counts the result of an operation.
    pub(super) fn count(&self, result: Result<Operation, Error>) {
        use Operation::{BatchGet, BatchPut, DeleteRange, Scan};
        match result {
            Ok(BatchGet | BatchPut | DeleteRange | Scan) => {
                self.multi_key_calls.fetch_add(1, Ordering::Relaxed);
            }
            Ok(_) => {}
            Err(error) => self.failed(&error),
        }
    }

    /// Returns the number of multi-key calls that succeeded.
    pub(super) fn multi_key_calls(&self) -> usize {
        self.multi_key_calls.load(Ordering::Relaxed)
    }

    /// Counts an error. If no injected fault can explain the error, also records it as a violation.
    pub(super) fn failed(&self, error: &Error) {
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
    }

    pub(super) fn acknowledge(&self, key: Bytes, value: Bytes) {
        lock(&self.acknowledged).note(key, value);
    }

    /// Records a violation that a client has detected, such as a timestamp that went backwards.
    pub(super) fn violation(&self, what: String) {
        lock(&self.unexpected).push(what);
    }

    pub(super) fn acknowledgements(&self) -> usize {
        lock(&self.acknowledged).len()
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
