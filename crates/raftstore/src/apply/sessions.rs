//! Client sessions: a repeated command is executed once.
//!
//! Open     A log entry opens a session. The session's id is the position of that command: region, index,
//!          place in the entry. So ids are unique.
//! Execute  An operation names its session and a sequence number. The next number is executed and its whole
//!          answer kept. The last number again gets the kept answer. Any other number is refused, and so is
//!          an unknown session.
//! Limit    The kept answers of a region have a limit of a few megabytes. Beyond it sessions with answers
//!          are removed, those that expire first before the others. A client that repeats an operation of a
//!          removed session learns that its outcome is unknown.
//! Split    Each new region gets a copy of the table, because a client repeats an operation in the region
//!          that has its key by then.
//! Expire   A session expires when its time to live has passed since its last use, by the region's clock. If
//!          a region has too many sessions, opening one removes those that expire first. Both limits are in
//!          the command that opens the session, so all replicas apply the same.
//!
//! The record of a session is in the kv engine. It is written in the same batch as the data of its
//! operation, and part of snapshots. In memory the table keeps what most decisions need, about 150 bytes a
//! session: sequence numbers, and the order of expiry. That order is by time of expiry, then by the entry
//! that used the session last (the region's clock stands still while a leader's clock is behind it), then by
//! id. The table is loaded from the records by the first session command after a start or an install, so it
//! is the same on every replica. Answers are not kept in memory, as only repeated operations read them.
//!
//! Invariants
//! * Records and memory hold the same sessions with the same numbers once a batch is written.
//! * A refused command changes no session and uses up no number.
//! * Expired sessions are removed by the next session command of the region, before it reads the table.
//!   Until then they have no effect.
//!
//! Elsewhere: limits (`request::limits`), the client's side (`client::clerk`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;
use strata_proto::stratapb::{
    ClientSession, CompareAndSwapVerdict, Executed, OpenSessionCommand, SessionAnswer,
    SessionOperation, ValueTooLarge, session_answer::Outcome,
};
use strata_raft::planted;
use strata_storage::keys::SESSION_ID_BYTES;
use strata_storage::{Cf, Direction, Engine, RecordKind, keys, record};

use crate::apply::ApplyFault;
use crate::apply::overlay::Overlay;
use crate::metrics::StoreMetrics;
use crate::request::CommandOutcome;
use crate::request::serve::ReadFault;

/// Most bytes of answers that the sessions of a region keep, without the latest answer. A split applies this
/// limit, too. To change it needs a new level (`level`), or replicas would differ.
pub(crate) const MAX_RESPONSES_BYTES: u64 = 4 << 20;

/// Names a session: region id, index and place in the entry, big-endian.
pub(crate) type SessionId = [u8; SESSION_ID_BYTES];

/// The id of the session that the command at `place` of an entry opens.
pub(crate) fn session_id(region_id: u64, index: u64, place: u32) -> SessionId {
    let mut id = [0; SESSION_ID_BYTES];
    id[..8].copy_from_slice(&region_id.to_be_bytes());
    id[8..16].copy_from_slice(&index.to_be_bytes());
    id[16..].copy_from_slice(&place.to_be_bytes());
    id
}

/// Input of a session command, and the batch for its changes.
pub(crate) struct SessionContext<'a, E> {
    pub kv: &'a E,
    pub overlay: &'a mut Overlay,
    pub metrics: &'a StoreMetrics,
    pub region_id: u64,
    /// The region's clock as of the entry.
    pub clock_ms: u64,
    /// Index of the entry.
    pub index: u64,
}

/// The table's decision about an operation.
#[derive(Debug)]
pub(crate) enum Admission {
    /// Do not execute it: this is its answer, kept from the first time, or its refusal.
    Answered(CommandOutcome),
    /// It is the session's next operation. Execute it, then call [`SessionTable::record_response`].
    Execute(Admitted),
}

/// The next operation of a session.
#[derive(Debug)]
pub(crate) struct Admitted {
    id: SessionId,
    sequence: u64,
    /// Most bytes of answers that the table may keep; 0: any.
    max_answers_bytes: u64,
}

/// The sessions of one region.
#[derive(Debug, Default)]
pub(crate) struct SessionTable {
    /// `None` until the first session command.
    loaded: Option<Sessions>,
}

#[derive(Debug, Default)]
struct Sessions {
    by_id: BTreeMap<SessionId, SessionState>,
    /// The order in which they expire. Same sessions as `by_id`.
    by_expiry: BTreeSet<(Expiry, SessionId)>,
    /// Encoded bytes of all answers.
    responses_bytes: u64,
}

/// When a session expires, by the region's clock, and the entry that used it last.
type Expiry = (u64, u64);

/// A session's record without its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SessionState {
    last_sequence: u64,
    last_used_ms: u64,
    last_used_index: u64,
    ttl_ms: u64,
    /// Encoded bytes of its answer.
    response_bytes: u64,
}

impl SessionState {
    fn of(record: &ClientSession) -> Self {
        SessionState {
            last_sequence: record.last_sequence,
            last_used_ms: record.last_used_ms,
            last_used_index: record.last_used_index,
            ttl_ms: record.ttl_ms,
            response_bytes: record
                .last_answer
                .as_ref()
                .map_or(0, |response| response.encoded_len() as u64),
        }
    }

    fn expiry(self) -> Expiry {
        let at_ms = self.last_used_ms.saturating_add(self.ttl_ms);
        (at_ms, self.last_used_index)
    }
}

impl SessionTable {
    /// Opens a session.
    ///
    /// # Errors
    /// The engine failed or holds damaged records.
    ///
    /// # Panics
    /// If the id is in use: two commands would stand in the same place of the log.
    pub(crate) fn open<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        id: SessionId,
        command: &OpenSessionCommand,
    ) -> Result<(), ApplyFault> {
        let sessions = self.sessions(at)?;
        assert!(
            !sessions.by_id.contains_key(&id),
            "region {}: session {id:?} is opened twice",
            at.region_id
        );
        // This one needs a place of its own, also under a limit of 0.
        let others = command.max_sessions.max(1) as usize - 1;
        while sessions.by_id.len() > others {
            sessions.remove_first(at);
            at.metrics.sessions_evicted.increment();
        }
        sessions.put(
            at,
            id,
            &ClientSession {
                last_sequence: 0,
                last_answer: None,
                last_used_ms: at.clock_ms,
                last_used_index: at.index,
                ttl_ms: command.ttl_ms,
            },
        );
        at.metrics.sessions_opened.increment();
        Ok(())
    }

    /// Decides about an operation of a session. `is_compare_and_swap`: its answer may be a verdict. If the
    /// kept answer is a verdict and the operation is of another kind, its client has used the number twice,
    /// and the operation is refused before a large value is written again.
    ///
    /// # Errors
    /// The engine failed or holds damaged records.
    pub(crate) fn admit<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        operation: &SessionOperation,
        is_compare_and_swap: bool,
    ) -> Result<Admission, ApplyFault> {
        let sessions = self.sessions(at)?;
        let Ok(id) = SessionId::try_from(&operation.session_id[..]) else {
            return Ok(Admission::Answered(CommandOutcome::Refused));
        };
        if planted!(UnknownSessionAsNew) && !sessions.by_id.contains_key(&id) {
            // Planted: an operation of an unknown session may have been executed before.
            let record = reopened(at, operation);
            sessions.put(at, id, &record);
        }
        let Some(state) = sessions.by_id.get(&id).copied() else {
            return Ok(Admission::Answered(CommandOutcome::SessionExpired));
        };
        let (sequence, last_sequence) = (operation.sequence, state.last_sequence);
        if last_sequence.checked_add(1) == Some(sequence) {
            return Ok(Admission::Execute(Admitted {
                id,
                sequence,
                max_answers_bytes: operation.max_answers_bytes,
            }));
        }
        let repeated = if sequence == last_sequence && last_sequence > 0 {
            sessions.repeat(at, id, state, is_compare_and_swap)?
        } else {
            None
        };
        let outcome = repeated.unwrap_or(CommandOutcome::SequenceMismatch {
            sequence,
            last_sequence,
        });
        Ok(Admission::Answered(outcome))
    }

    /// Keeps the answer of an operation that was executed. A refusal does not change the session: the client
    /// may use the number again.
    ///
    /// # Panics
    /// If the session is not the one that [`SessionTable::admit`] saw.
    pub(crate) fn record_response<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        admitted: Admitted,
        outcome: &CommandOutcome,
    ) {
        let Some(response) = response_of(outcome) else {
            return;
        };
        let Admitted {
            id,
            sequence,
            max_answers_bytes,
        } = admitted;
        let sessions = self.loaded.as_mut().expect("loaded when it was admitted");
        let state = sessions.by_id[&id];
        assert_eq!(
            state.last_sequence + 1,
            sequence,
            "region {}: session {id:?} advanced before its operation was settled",
            at.region_id
        );
        let record = ClientSession {
            last_sequence: sequence,
            last_answer: Some(response),
            last_used_ms: at.clock_ms,
            last_used_index: at.index,
            ttl_ms: state.ttl_ms,
        };
        sessions.put(at, id, &record);
        if max_answers_bytes > 0 {
            sessions.bound_responses(at, max_answers_bytes, Some(id));
        }
    }

    /// Applies the limit of answers before a split, on every replica: also on one that creates no peer of a
    /// new region.
    ///
    /// # Errors
    /// The engine failed or holds damaged records.
    pub(crate) fn bound_for_split<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
    ) -> Result<(), ApplyFault> {
        let sessions = self.sessions(at)?;
        sessions.bound_responses(at, MAX_RESPONSES_BYTES, None);
        Ok(())
    }

    /// The sessions to be copied to a new region at a split: those that expire last, `most` at most.
    ///
    /// # Errors
    /// The engine failed or holds damaged records.
    pub(crate) fn copies<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        most: usize,
    ) -> Result<Vec<(SessionId, ClientSession)>, ApplyFault> {
        let sessions = self.sessions(at)?;
        let longest = sessions.by_expiry.iter().rev().take(most);
        longest
            .map(|(_, id)| Ok((*id, read_record(at, id)?)))
            .collect()
    }

    /// The table, loaded if necessary, without expired sessions.
    fn sessions<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
    ) -> Result<&mut Sessions, ApplyFault> {
        let sessions = match &mut self.loaded {
            Some(sessions) => sessions,
            none => none.insert(Sessions::load(at.kv, at.region_id)?),
        };
        while sessions
            .by_expiry
            .first()
            .is_some_and(|((expires_at_ms, _), _)| *expires_at_ms <= at.clock_ms)
        {
            sessions.remove_first(at);
            at.metrics.sessions_expired.increment();
        }
        Ok(sessions)
    }
}

impl Sessions {
    /// Reads the table of a region from the engine. The overlay holds no session of the region yet, because
    /// only a loaded table writes them.
    fn load<E: Engine>(kv: &E, region_id: u64) -> Result<Self, ApplyFault> {
        let mut sessions = Sessions::default();
        let (start, end) = keys::session_range(region_id);
        let mut fault = None;
        kv.scan(
            Cf::Raft,
            &start,
            Some(&end),
            Direction::Forward,
            &mut |key, value| match read_state(region_id, &start, key, value) {
                Ok((id, state)) => {
                    sessions.responses_bytes += state.response_bytes;
                    sessions.by_expiry.insert((state.expiry(), id));
                    sessions.by_id.insert(id, state);
                    ControlFlow::Continue(())
                }
                Err(found) => {
                    fault = Some(found);
                    ControlFlow::Break(())
                }
            },
        )
        .map_err(ReadFault::from)?;
        fault.map_or(Ok(sessions), Err)
    }

    /// Returns the kept answer of a session's last operation, which counts as a use of the session. `None`:
    /// the answer is the verdict of a compare-and-swap, and this operation is none.
    fn repeat<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        id: SessionId,
        state: SessionState,
        is_compare_and_swap: bool,
    ) -> Result<Option<CommandOutcome>, ApplyFault> {
        let mut record = read_record(at, &id)?;
        assert_eq!(
            SessionState::of(&record),
            state,
            "region {}: session {id:?} differs between record and memory",
            at.region_id
        );
        let outcome =
            record
                .last_answer
                .clone()
                .and_then(outcome_of)
                .ok_or(ApplyFault::CorruptSession {
                    region_id: at.region_id,
                    detail: "it contains no response that this version supports",
                })?;
        if matches!(outcome, CommandOutcome::CompareAndSwap { .. }) && !is_compare_and_swap {
            return Ok(None);
        }
        (record.last_used_ms, record.last_used_index) = (at.clock_ms, at.index);
        self.put(at, id, &record);
        at.metrics.session_repeats.increment();
        Ok(Some(outcome))
    }

    fn put<E>(&mut self, at: &mut SessionContext<'_, E>, id: SessionId, record: &ClientSession) {
        let state = SessionState::of(record);
        if let Some(before) = self.by_id.insert(id, state) {
            self.responses_bytes -= before.response_bytes;
            self.by_expiry.remove(&(before.expiry(), id));
        }
        self.responses_bytes += state.response_bytes;
        self.by_expiry.insert((state.expiry(), id));
        self.check_order(at.region_id);
        let key = keys::session(at.region_id, &id);
        record::put(at.overlay.batch_mut(), Cf::Raft, key, record);
    }

    /// Removes the session that expires first.
    fn remove_first<E>(&mut self, at: &mut SessionContext<'_, E>) {
        if let Some((_, id)) = self.by_expiry.first().copied() {
            self.remove(at, &id);
        }
    }

    fn remove<E>(&mut self, at: &mut SessionContext<'_, E>, id: &SessionId) {
        let Some(state) = self.by_id.remove(id) else {
            return;
        };
        self.responses_bytes -= state.response_bytes;
        self.by_expiry.remove(&(state.expiry(), *id));
        self.check_order(at.region_id);
        let key = keys::session(at.region_id, id);
        at.overlay.batch_mut().delete(Cf::Raft, key);
    }

    /// Panics if a session has no place in the order of expiry, or two.
    fn check_order(&self, region_id: u64) {
        assert_eq!(
            self.by_id.len(),
            self.by_expiry.len(),
            "region {region_id}: sessions, and those in the order of expiry"
        );
    }

    /// Removes sessions with answers, in the order of expiry, until the remaining answers have `bytes_max`
    /// bytes. The session `but` stays and does not count.
    fn bound_responses<E>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        bytes_max: u64,
        but: Option<SessionId>,
    ) {
        let own = but
            .and_then(|id| self.by_id.get(&id))
            .map_or(0, |own| own.response_bytes);
        let mut left = self.responses_bytes - own;
        if left <= bytes_max {
            return;
        }
        let mut gone = Vec::new();
        for (_, id) in self.by_expiry.iter().filter(|(_, id)| Some(*id) != but) {
            let bytes = self.by_id[id].response_bytes;
            if left <= bytes_max {
                break;
            }
            if bytes > 0 {
                left -= bytes;
                gone.push(*id);
            }
        }
        for id in &gone {
            self.remove(at, id);
            at.metrics.sessions_evicted.increment();
        }
    }
}

/// The record of a session that is in the table.
fn read_record<E: Engine>(
    at: &mut SessionContext<'_, E>,
    id: &SessionId,
) -> Result<ClientSession, ApplyFault> {
    let key = keys::session(at.region_id, id);
    let stored = at
        .overlay
        .get(at.kv, Cf::Raft, &key)
        .map_err(ReadFault::from)?
        .ok_or(ApplyFault::CorruptSession {
            region_id: at.region_id,
            detail: "it is missing",
        })?;
    Ok(record::decode(RecordKind::Session, &key, &stored).map_err(ReadFault::from)?)
}

/// Reads a record whose key begins with `prefix`, the region's.
fn read_state(
    region_id: u64,
    prefix: &[u8],
    key: &[u8],
    value: &[u8],
) -> Result<(SessionId, SessionState), ApplyFault> {
    let id = key
        .strip_prefix(prefix)
        .and_then(|id| SessionId::try_from(id).ok())
        .ok_or(ApplyFault::CorruptSession {
            region_id,
            detail: "its key does not hold an id",
        })?;
    let stored = Bytes::copy_from_slice(value);
    let record: ClientSession =
        record::decode(RecordKind::Session, key, &stored).map_err(ReadFault::from)?;
    Ok((id, SessionState::of(&record)))
}

/// For a planted fault: a record under which an unknown session's operation is executed.
fn reopened<E>(at: &SessionContext<'_, E>, operation: &SessionOperation) -> ClientSession {
    ClientSession {
        last_sequence: operation.sequence.saturating_sub(1),
        last_answer: None,
        last_used_ms: at.clock_ms,
        last_used_index: at.index,
        ttl_ms: u64::MAX,
    }
}

/// The answer to keep for an outcome; `None` for a refusal.
fn response_of(outcome: &CommandOutcome) -> Option<SessionAnswer> {
    let outcome = match outcome.clone() {
        CommandOutcome::Done => Outcome::Executed(Executed {}),
        CommandOutcome::CompareAndSwap {
            succeeded,
            previous,
        } => Outcome::CompareAndSwap(CompareAndSwapVerdict {
            succeeded,
            previous,
        }),
        CommandOutcome::ValueTooLarge { bytes, limit_bytes } => {
            Outcome::ValueTooLarge(ValueTooLarge { bytes, limit_bytes })
        }
        CommandOutcome::KeyNotInRegion { .. }
        | CommandOutcome::System(_)
        | CommandOutcome::SessionOpened(_)
        | CommandOutcome::SessionExpired
        | CommandOutcome::SequenceMismatch { .. }
        | CommandOutcome::Refused => return None,
    };
    Some(SessionAnswer {
        outcome: Some(outcome),
    })
}

fn outcome_of(response: SessionAnswer) -> Option<CommandOutcome> {
    Some(match response.outcome? {
        Outcome::Executed(Executed {}) => CommandOutcome::Done,
        Outcome::CompareAndSwap(CompareAndSwapVerdict {
            succeeded,
            previous,
        }) => CommandOutcome::CompareAndSwap {
            succeeded,
            previous,
        },
        Outcome::ValueTooLarge(ValueTooLarge { bytes, limit_bytes }) => {
            CommandOutcome::ValueTooLarge { bytes, limit_bytes }
        }
    })
}

#[cfg(test)]
mod tests;
