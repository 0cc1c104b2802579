//! Decides what a clerk sends next, and how it handles each response.
//!
//! 1. `begin` starts an operation, which is not yet bound to a session.
//! 2. `next` returns the request for the region that currently contains the key. If the clerk has
//!    no session in that region, the request opens one. Otherwise it executes the operation with
//!    the session's next sequence number.
//! 3. `on_met` handles the result:
//!    * Executed: the operation is done.
//!    * Refused: the request was not executed, so call `next` again.
//!    * Lost: the request may have been executed. All retries must use the same session and
//!      sequence number, because the region uses this pair to detect duplicates.
//!    * Expired: the region no longer has the session. The operation is retried in a new session,
//!      unless an earlier attempt may have been executed. In that case its outcome is unknown.
//!
//! Invariants
//! * Once an operation may have been executed, it keeps its session and sequence number across
//!   splits and leader changes.
//! * A sequence number is never used for two operations. If the clerk abandons an operation that
//!   may have been executed, it drops the session too.
//! * A session is reused only if its last operation ran in the region in which the session was
//!   opened. After a split, both regions have a copy of the session, but an operation advances the
//!   sequence number of only one copy.

use bytes::Bytes;
use std::collections::BTreeMap;

/// Maximum number of sessions per clerk. A clerk has one session for each region that it has
/// written to. At the limit, the clerk forgets its least recently used session, which later expires
/// on the store.
const SESSIONS_MAX: usize = 1024;

/// The next request that a clerk should send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Open a session in the region. Sending this twice is harmless.
    Open,
    /// Execute the operation.
    Execute {
        /// ID of the session.
        session_id: Bytes,
        /// The operation's sequence number in the session.
        sequence: u64,
    },
}

/// Result of sending [`Step::Execute`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Met {
    /// The operation was executed, by this request or an earlier one, and its response has arrived.
    Executed,
    /// This request was not executed and never will be.
    Refused,
    /// This request may have been executed, or may still be executed later.
    Lost,
    /// The region does not know the session. This request was not executed.
    Expired,
    /// The sequence number is not the next one that the session expects. This request was not
    /// executed.
    OutOfOrder,
}

/// How an operation continues after a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Course {
    /// The operation is complete.
    Done,
    /// Call `next` again, after backing off if necessary.
    Again,
    /// The operation ends with an unknown outcome: it may have been executed, or may still be
    /// executed later.
    Unknown,
    /// The operation ends without being executed, because the store and the clerk disagree about
    /// the session. This indicates a bug.
    Broken,
}

#[derive(Debug, Clone)]
struct Session {
    id: Bytes,
    /// Sequence number of the last executed operation.
    last_sequence: u64,
    /// The value of the clerk's operation counter when the session was last used. The session with
    /// the lowest value is evicted first.
    used: u64,
}

/// The session and sequence number that the current operation is bound to.
#[derive(Debug, Clone)]
struct Bound {
    /// The region in which the session was opened. It may have split since.
    region_id: u64,
    session_id: Bytes,
    sequence: u64,
}

/// The sessions of one clerk and the state of its current operation.
#[derive(Debug, Default)]
pub struct Sessions {
    by_region: BTreeMap<u64, Session>,
    operations: u64,
    bound: Option<Bound>,
    /// Whether the operation may have been executed.
    in_doubt: bool,
    /// The region to which a request is in flight. Until the response arrives, the operation counts
    /// as possibly executed.
    sent_to: Option<u64>,
}

impl Sessions {
    /// Starts an operation, abandoning the previous one if it has not finished.
    pub fn begin(&mut self) {
        self.give_up();
        self.operations += 1;
    }

    /// Returns the request to send to `region_id`, which contains the operation's key.
    pub fn next(&mut self, region_id: u64) -> Step {
        if !self.in_doubt {
            self.bound = self.by_region.get(&region_id).map(|session| Bound {
                region_id,
                session_id: session.id.clone(),
                sequence: session.last_sequence + 1,
            });
        }
        match &self.bound {
            None => Step::Open,
            Some(bound) => {
                self.sent_to = Some(region_id);
                Step::Execute {
                    session_id: bound.session_id.clone(),
                    sequence: bound.sequence,
                }
            }
        }
    }

    /// Records that a region has opened a session.
    pub fn on_opened(&mut self, region_id: u64, id: Bytes) {
        if self.by_region.len() >= SESSIONS_MAX
            && let Some(oldest) = self
                .by_region
                .iter()
                .min_by_key(|(_, session)| session.used)
                .map(|(region_id, _)| *region_id)
        {
            self.by_region.remove(&oldest);
        }
        let session = Session {
            id,
            last_sequence: 0,
            used: self.operations,
        };
        self.by_region.insert(region_id, session);
    }

    /// Handles the result of sending the operation.
    ///
    /// # Panics
    /// If no request is in flight for the current operation.
    pub fn on_met(&mut self, met: Met) -> Course {
        let Some(sent_to) = self.sent_to.take() else {
            panic!("{met:?} is a response to an operation that was not sent");
        };
        // The operation must be bound to a session, so that its sequence number is recorded as
        // used. If the next operation reused the number, it would receive this operation's
        // response.
        assert!(
            self.bound.is_some(),
            "{met:?} is a response to an operation without a session"
        );
        match met {
            Met::Executed => {
                self.on_executed(sent_to);
                Course::Done
            }
            Met::Refused => Course::Again,
            Met::Lost => {
                self.in_doubt = true;
                Course::Again
            }
            Met::Expired | Met::OutOfOrder => {
                let in_doubt = self.in_doubt;
                self.drop_session();
                match met {
                    _ if in_doubt => Course::Unknown,
                    Met::Expired => Course::Again,
                    _ => Course::Broken,
                }
            }
        }
    }

    /// Abandons the current operation. Returns true if the operation may have been executed, or may
    /// still be executed later. In that case the session is dropped, so that the operation's
    /// sequence number is never reused.
    pub fn give_up(&mut self) -> bool {
        let in_doubt = self.in_doubt || self.sent_to.is_some();
        if in_doubt {
            self.drop_session();
        }
        self.bound = None;
        in_doubt
    }

    /// Returns the number of sessions that the clerk believes to be open.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_region.len()
    }

    /// Records that the operation was executed. `executed_in` is the ID of the region that executed
    /// it.
    fn on_executed(&mut self, executed_in: u64) {
        let Some(bound) = self.bound.take_if(|bound| bound.region_id == executed_in) else {
            self.drop_session();
            return;
        };
        self.in_doubt = false;
        if let Some(session) = self.by_region.get_mut(&bound.region_id)
            && session.id == bound.session_id
        {
            assert!(
                bound.sequence > session.last_sequence,
                "operation {} was executed after operation {} of its session",
                bound.sequence,
                session.last_sequence
            );
            session.last_sequence = bound.sequence;
            session.used = self.operations;
        }
    }

    fn drop_session(&mut self) {
        (self.in_doubt, self.sent_to) = (false, None);
        let Some(bound) = self.bound.take() else {
            return;
        };
        if self
            .by_region
            .get(&bound.region_id)
            .is_some_and(|session| session.id == bound.session_id)
        {
            self.by_region.remove(&bound.region_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(mark: u8) -> Bytes {
        vec![mark; 20].into()
    }

    fn execute(mark: u8, sequence: u64) -> Step {
        Step::Execute {
            session_id: id(mark),
            sequence,
        }
    }

    /// Returns a `Sessions` that has begun an operation and has opened a session in region 2.
    fn opened() -> Sessions {
        let mut sessions = Sessions::default();
        sessions.begin();
        assert_eq!(sessions.next(2), Step::Open);
        assert_eq!(sessions.next(2), Step::Open, "a response may be lost");
        sessions.on_opened(2, id(1));
        sessions
    }

    #[test]
    fn each_region_has_its_own_session_and_sequence_numbers() {
        let mut sessions = opened();
        for sequence in 1..=3 {
            assert_eq!(sessions.next(2), execute(1, sequence));
            assert_eq!(sessions.on_met(Met::Executed), Course::Done);
            sessions.begin();
        }
        assert_eq!(sessions.next(3), Step::Open);
        sessions.on_opened(3, id(2));
        assert_eq!(sessions.next(3), execute(2, 1));
        assert_eq!(sessions.on_met(Met::Executed), Course::Done);
        sessions.begin();
        assert_eq!(sessions.next(2), execute(1, 4));
    }

    #[test]
    fn possibly_executed_operation_keeps_its_session_after_a_split() {
        let mut sessions = opened();
        for met in [Met::Refused, Met::Lost, Met::Refused] {
            assert_eq!(sessions.next(2), execute(1, 1));
            assert_eq!(sessions.on_met(met), Course::Again);
        }
        // Region 7 has been split from region 2, and both regions have a copy of the session.
        assert_eq!(sessions.next(7), execute(1, 1));
        assert_eq!(sessions.on_met(Met::Executed), Course::Done);
    }

    /// After a split, region 7 executes the operation. Region 2's copy of the session still expects
    /// sequence number 1 and would refuse number 2 forever, so the clerk must drop the session.
    #[test]
    fn session_is_dropped_if_another_region_executed_its_operation() {
        let mut sessions = opened();
        assert_eq!(sessions.next(2), execute(1, 1));
        assert_eq!(sessions.on_met(Met::Lost), Course::Again);
        assert_eq!(sessions.next(7), execute(1, 1));
        assert_eq!(sessions.on_met(Met::Executed), Course::Done);
        sessions.begin();
        assert_eq!(sessions.next(2), Step::Open);
        assert_eq!(sessions.next(7), Step::Open);
    }

    /// A store may refuse an operation permanently, for example because its disk is full. The
    /// caller gets the error, and the next operation reuses the sequence number.
    #[test]
    fn permanently_refused_operation_keeps_the_session_open() {
        let mut sessions = opened();
        assert_eq!(sessions.next(2), execute(1, 1));
        assert_eq!(sessions.on_met(Met::Refused), Course::Again);
        assert!(!sessions.give_up(), "nothing is in doubt");
        sessions.begin();
        assert_eq!(sessions.next(2), execute(1, 1));
    }

    #[test]
    fn refused_operation_can_be_retried_in_another_region() {
        let mut sessions = opened();
        assert_eq!(sessions.next(2), execute(1, 1));
        assert_eq!(sessions.on_met(Met::Refused), Course::Again);
        assert_eq!(sessions.next(7), Step::Open);
        sessions.on_opened(7, id(7));
        assert_eq!(sessions.next(7), execute(7, 1));
        assert_eq!(sessions.on_met(Met::Executed), Course::Done);
        sessions.begin();
        // Region 2 never consumed sequence number 1.
        assert_eq!(sessions.next(2), execute(1, 1));
    }

    #[test]
    fn expired_session_is_reopened_unless_the_operation_may_have_been_executed() {
        let mut sessions = opened();
        assert_eq!(sessions.next(2), execute(1, 1));
        assert_eq!(sessions.on_met(Met::Expired), Course::Again);
        assert_eq!(sessions.next(2), Step::Open);
        sessions.on_opened(2, id(2));
        assert_eq!(sessions.next(2), execute(2, 1));
        assert_eq!(sessions.on_met(Met::Lost), Course::Again);
        assert_eq!(sessions.next(2), execute(2, 1));
        assert_eq!(sessions.on_met(Met::Expired), Course::Unknown);
        sessions.begin();
        assert_eq!(sessions.next(2), Step::Open);
    }

    #[test]
    fn sequence_number_of_an_abandoned_operation_is_never_reused() {
        let mut sessions = opened();
        // The operation is dropped while its request is in flight.
        assert_eq!(sessions.next(2), execute(1, 1));
        sessions.begin();
        assert_eq!(sessions.next(2), Step::Open);
        sessions.on_opened(2, id(2));
        assert_eq!(sessions.next(2), execute(2, 1));
        assert_eq!(sessions.on_met(Met::Lost), Course::Again);
        assert!(sessions.give_up());
        sessions.begin();
        assert_eq!(sessions.next(2), Step::Open);
        sessions.on_opened(2, id(3));
        // A refused operation does not consume its sequence number.
        assert_eq!(sessions.next(2), execute(3, 1));
        assert_eq!(sessions.on_met(Met::Refused), Course::Again);
        assert!(!sessions.give_up());
        sessions.begin();
        assert_eq!(sessions.next(2), execute(3, 1));
    }

    #[test]
    fn session_is_dropped_after_a_sequence_mismatch() {
        let mut sessions = opened();
        assert_eq!(sessions.next(2), execute(1, 1));
        assert_eq!(sessions.on_met(Met::OutOfOrder), Course::Broken);
        assert_eq!(sessions.count(), 0);
    }

    #[test]
    fn number_of_sessions_is_bounded() {
        let mut sessions = Sessions::default();
        for region_id in 1..=SESSIONS_MAX as u64 + 10 {
            sessions.begin();
            assert_eq!(sessions.next(region_id), Step::Open);
            sessions.on_opened(region_id, id(1));
        }
        assert_eq!(sessions.count(), SESSIONS_MAX);
        sessions.begin();
        assert_eq!(sessions.next(10), Step::Open);
        assert_eq!(sessions.next(11), execute(1, 1));
    }
}
