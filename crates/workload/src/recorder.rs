//! Records the calls of concurrent clients in one history.
//!
//! A call is one atomic step in each region that it touches. A failed call is removed from the
//! history if it certainly changed nothing. Otherwise it stays, with an unknown outcome.

use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strata_checker::history::{Action, History, OperationId, Outcome};
use strata_client::{Error, RawClient};

/// The history of a run. Its times are in microseconds.
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    history: Mutex<History>,
    responses: AtomicUsize,
    is_strict: bool,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            history: Mutex::default(),
            responses: AtomicUsize::new(0),
            is_strict: false,
        }
    }
}

impl Recorder {
    /// Creates a recorder for tests. It assumes that a failed write was not executed, unless the
    /// error is [`Error::Unknown`]. The default recorder is more cautious: it also treats the
    /// outcome as unknown after a malformed or oversized response.
    pub fn strict() -> Self {
        Self {
            is_strict: true,
            ..Self::default()
        }
    }

    /// Returns the time since the recorder was created.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    fn now(&self) -> u64 {
        self.elapsed().as_micros() as u64
    }

    /// Returns the number of calls that have succeeded.
    pub fn responses(&self) -> usize {
        self.responses.load(Ordering::Relaxed)
    }

    /// Returns a copy of the history so far.
    pub fn history(&self) -> History {
        self.history.lock().clone()
    }

    /// Adds an operation on one key, before its request is sent.
    pub fn invoke(&self, client: u64, key: &Bytes, action: Action) -> OperationId {
        (self.history.lock()).invoke(client, key.clone(), action, self.now())
    }

    /// Records the response to an operation on one key.
    pub fn complete(&self, id: OperationId, outcome: Outcome) {
        self.history.lock().complete(id, outcome, self.now());
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes an operation that had no effect and returned no result.
    pub fn retract(&self, id: OperationId) {
        self.history.lock().retract(id);
    }

    /// Reads a key, and records the read for the client with this `number`.
    ///
    /// # Errors
    /// Same as [`RawClient::get`].
    pub async fn get(
        &self,
        number: u64,
        client: &RawClient,
        key: &Bytes,
    ) -> Result<Option<Bytes>, Error> {
        let steps = vec![vec![(key.clone(), Action::Get)]];
        let outcome = |value: &Option<Bytes>, _: &Bytes| Some(Outcome::Value(value.clone()));
        self.record(number, steps, client.get(key), outcome).await
    }

    /// Runs and records a call. The `call` future must send nothing before it is polled. `steps`
    /// has one item per region, with the call's keys and actions in that region. `outcome` extracts
    /// one key's outcome from the response, or returns `None` if the response does not cover the
    /// key.
    pub(crate) async fn record<T>(
        &self,
        client: u64,
        steps: Vec<Vec<(Bytes, Action)>>,
        call: impl Future<Output = Result<T, Error>>,
        outcome: impl Fn(&T, &Bytes) -> Option<Outcome>,
    ) -> Result<T, Error> {
        let invoke =
            |step: &Vec<_>| (self.history.lock()).invoke_all(client, step.clone(), self.now());
        let ids = Vec::from_iter(steps.iter().map(invoke));
        let result = call.await;
        let writes = steps.iter().flatten().any(|(_, action)| action.writes());
        let mut history = self.history.lock();
        match &result {
            Ok(response) => {
                for (id, step) in ids.into_iter().zip(&steps) {
                    let outcomes = step.iter().map(|(key, _)| outcome(response, key));
                    history.complete_all(id, outcomes.collect(), self.now());
                }
                self.responses.fetch_add(1, Ordering::Relaxed);
            }
            // Remove a failed read, or a failed write that certainly changed nothing. A failed
            // write to several regions always stays in the history, because some of the regions may
            // have executed it.
            Err(error) if !writes || (ids.len() == 1 && self.changed_nothing(error)) => {
                ids.into_iter().for_each(|id| history.retract(id));
            }
            Err(_) => {}
        }
        result
    }

    /// Returns whether the error guarantees that the write was not executed and never will be.
    fn changed_nothing(&self, error: &Error) -> bool {
        match error {
            Error::BadEndpoint { .. }
            | Error::InvalidArgument(_)
            | Error::Exhausted { .. }
            | Error::Refused { .. }
            | Error::EntryTooLarge { .. }
            | Error::NotFound(_)
            | Error::Scheduler { .. } => true,
            Error::AnswerTooLarge { .. } | Error::Malformed(_) => self.is_strict,
            Error::Unknown { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a call that touches two keys per region. `steps` is the number of regions. The
    /// call's response contains no outcome for key `b`.
    fn record(steps: usize, action: &Action, result: Result<(), Error>) -> Recorder {
        let step = |keys: &[&'static str; 2]| keys.map(|key| (key.into(), action.clone())).to_vec();
        let steps = [["a", "b"], ["x", "y"]][..steps].iter().map(step).collect();
        let recorder = Recorder::default();
        let outcome = |_: &(), key: &Bytes| (key != "b").then_some(Outcome::Value(None));
        let call = recorder.record(1, steps, async { result.clone() }, outcome);
        assert_eq!(futures::executor::block_on(call), result);
        recorder
    }

    #[test]
    fn failed_call_stays_pending_if_it_may_have_executed() {
        let exhausted = Error::Exhausted {
            attempts: 1,
            waited: Duration::ZERO,
            last: "no leader".into(),
        };
        let unknown = Error::Unknown { last: "cut".into() };
        let put = Action::Put("1".into());
        for (steps, action, error, pending) in [
            (1, &Action::Get, &unknown, 0),
            (2, &Action::Get, &exhausted, 0),
            (1, &put, &exhausted, 0),
            (1, &put, &unknown, 1),
            (2, &put, &exhausted, 2),
            (2, &put, &unknown, 2),
        ] {
            let recorder = record(steps, action, Err(error.clone()));
            let counts = (recorder.history().len(), recorder.responses());
            assert_eq!(counts, (pending, 0), "{steps} {action} {error}");
        }
    }

    #[test]
    fn only_a_strict_recorder_removes_a_write_with_a_malformed_response() {
        let malformed = Error::Malformed("no outcome".into());
        assert!(Recorder::strict().changed_nothing(&malformed));
        assert!(!Recorder::default().changed_nothing(&malformed));
        let unknown = Error::Unknown { last: "cut".into() };
        assert!(!Recorder::strict().changed_nothing(&unknown));
    }

    #[test]
    fn recorded_read_omits_keys_for_which_the_response_has_no_outcome() {
        let recorder = record(2, &Action::Get, Ok(()));
        assert_eq!(recorder.responses(), 1);
        assert_eq!(Vec::from_iter(recorder.history().keys()), ["a", "x", "y"]);
    }
}
