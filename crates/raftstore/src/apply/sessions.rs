//! Client sessions, which ensure that a retried command is executed only once.
//!
//! * Opening: a log entry opens a session. The session ID is unique because it encodes the
//!   command's position: region, log index and offset within the entry.
//! * Execution: an operation carries its session ID and a sequence number. An operation with the
//!   session's next number is executed, and its full response is retained. An operation that
//!   repeats the last number is a retry, and receives the retained response. Any other number is
//!   refused, as is an unknown session.
//! * Ownership: with access control, a session belongs to the client user who opened it. Any other
//!   caller is told that the session is unknown.
//! * Size limit: a region retains at most a few megabytes of responses. Above that limit, sessions
//!   with responses are evicted in expiry order. If a client retries an operation after its session
//!   was evicted, it is told that the outcome is unknown.
//! * Splits: each new region receives a copy of the table, because a client sends its retry to
//!   whichever region holds the key at that time.
//! * Merges: the merged region starts without sessions.
//! * Expiry: a session expires after being idle for its TTL, as measured by the region clock. If a
//!   region has too many sessions, opening another evicts the sessions closest to expiry. The
//!   command that opens a session carries the TTL and the maximum number of sessions, so all
//!   replicas enforce the same limits.
//!
//! Session records are stored in the data engine. A record is written in the same batch as its
//! operation's data, and is included in snapshots.
//!
//! In memory, the table keeps only the sequence numbers and the expiry order, about 150 bytes per
//! session. Responses stay on disk, because only retries read them. The first session command after
//! startup or a snapshot install loads the table from the records, so the table is the same on
//! every replica.
//!
//! Sessions are ordered by expiry time, then by the entry that last used them, then by ID. The
//! second criterion matters while the leader's clock is behind the region clock: the region clock
//! then stands still, so many sessions get the same expiry time.
//!
//! Invariants:
//! * Once a batch is written, the records and the in-memory table hold the same sessions with the
//!   same sequence numbers.
//! * A refused command changes no session and consumes no sequence number.
//! * Expired sessions are removed lazily, by the region's next session command, before it reads the
//!   table. An expired session therefore never affects a result.
//!
//! See also: `request::limits` (limits) and `client::clerk` (the client side).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    ClientSession, CompareAndSwapVerdict, Executed, OpenSessionCommand, SessionAnswer,
    SessionOperation, ValueTooLarge, session_answer::Outcome,
};
use strata_storage::keys::SESSION_ID_BYTES;
use strata_storage::{Cf, Direction, Engine, RecordKind, keys, record};

use crate::apply::overlay::Overlay;
use crate::fatal::{ApplyError, ReadError};
use crate::metrics::StoreMetrics;
use crate::request::CommandOutcome;
use crate::request::limits::MAX_RESPONSES_BYTES;

/// Identifies a session: region ID, log index and position in the entry, all big-endian.
pub(crate) type SessionId = [u8; SESSION_ID_BYTES];

/// Returns the ID of a new session. The ID encodes where the command that opens the session is in
/// the log: its region, its entry's `index`, and its `position` within that entry.
pub(crate) fn session_id(region_id: u64, index: u64, position: u32) -> SessionId {
    let mut id = [0; SESSION_ID_BYTES];
    id[..8].copy_from_slice(&region_id.to_be_bytes());
    id[8..16].copy_from_slice(&index.to_be_bytes());
    id[16..].copy_from_slice(&position.to_be_bytes());
    id
}

/// The state that a session command reads, and the batch that it writes to.
pub(crate) struct SessionContext<'a, E> {
    pub kv: &'a E,
    pub overlay: &'a mut Overlay,
    pub metrics: &'a StoreMetrics,
    pub region_id: u64,
    /// The region clock as of the entry.
    pub clock_ms: u64,
    /// Index of the entry.
    pub index: u64,
}

/// The table's decision about an operation.
#[derive(Debug)]
pub(crate) enum SessionDecision {
    /// Do not execute the operation. Contains the retained response of its first attempt, or a
    /// refusal.
    Respond(CommandOutcome),
    /// This is the session's next operation. Execute it, then call
    /// [`SessionTable::record_response`].
    Execute(Admitted),
}

/// An operation that has the session's next sequence number, and so may be executed.
#[derive(Debug)]
pub(crate) struct Admitted {
    id: SessionId,
    sequence: u64,
    /// Maximum total size of the responses that the table may retain, or 0 for no limit.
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
    /// The same sessions as in `by_id`, in expiry order.
    by_expiry: BTreeSet<(Expiry, SessionId)>,
    /// Total encoded size of all retained responses.
    responses_bytes: u64,
}

/// A session's expiry time on the region clock, and the index of the entry that last used it.
type Expiry = (u64, u64);

/// A session's record without its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SessionState {
    last_sequence: u64,
    last_used_ms: u64,
    last_used_index: u64,
    ttl_ms: u64,
    owner: u64,
    /// Encoded size of the retained response.
    response_bytes: u64,
}

impl SessionState {
    fn of(record: &ClientSession) -> Self {
        SessionState {
            last_sequence: record.last_sequence,
            last_used_ms: record.last_used_ms,
            last_used_index: record.last_used_index,
            ttl_ms: record.ttl_ms,
            owner: record.owner,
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
    /// The engine failed or holds corrupt records.
    ///
    /// # Panics
    /// If the ID is already in use, which would mean that two commands have the same log position.
    pub(crate) fn open<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        id: SessionId,
        command: &OpenSessionCommand,
    ) -> Result<(), ApplyError> {
        let sessions = self.sessions(at)?;
        assert!(
            !sessions.by_id.contains_key(&id),
            "region {}: session {id:?} is opened twice",
            at.region_id
        );
        // Evict sessions until the new session fits. A limit of 0 is treated as 1.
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
                owner: command.owner,
            },
        );
        at.metrics.sessions_opened.increment();
        Ok(())
    }

    /// Decides whether to execute a session operation, or to respond without executing it.
    ///
    /// An operation that repeats the last sequence number is normally a retry. There is one
    /// exception: the retained response is a compare-and-swap result, but `is_compare_and_swap` is
    /// false. In that case the client has reused the number for a different operation, so the
    /// operation is refused. Treating it as a retry would rewrite the session's record, which may
    /// hold a large value.
    ///
    /// # Errors
    /// The engine failed or holds corrupt records.
    pub(crate) fn admit<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        operation: &SessionOperation,
        is_compare_and_swap: bool,
    ) -> Result<SessionDecision, ApplyError> {
        let sessions = self.sessions(at)?;
        let Ok(id) = SessionId::try_from(&operation.session_id[..]) else {
            return Ok(SessionDecision::Respond(CommandOutcome::Refused));
        };
        if planted!(UnknownSessionAsNew) && !sessions.by_id.contains_key(&id) {
            // Planted fault: accepts an unknown session, although its operation may already have
            // been executed.
            let record = reopened(at, operation);
            sessions.put(at, id, &record);
        }
        let state = sessions.by_id.get(&id).copied();
        let Some(state) = state.filter(|state| state.owner == operation.owner) else {
            return Ok(SessionDecision::Respond(CommandOutcome::SessionExpired));
        };
        let (sequence, last_sequence) = (operation.sequence, state.last_sequence);
        if last_sequence.checked_add(1) == Some(sequence) {
            return Ok(SessionDecision::Execute(Admitted {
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
        Ok(SessionDecision::Respond(outcome))
    }

    /// Retains the response of an executed operation. A refusal leaves the session unchanged, so
    /// the client may reuse the sequence number.
    ///
    /// # Panics
    /// If the session has changed since [`SessionTable::admit`].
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
            owner: state.owner,
        };
        sessions.put(at, id, &record);
        if max_answers_bytes > 0 {
            sessions.bound_responses(at, max_answers_bytes, Some(id));
        }
    }

    /// Enforces the size limit on retained responses before a split. Every replica must call this
    /// function, so that the session table stays identical on all replicas. This includes a replica
    /// whose store creates no peer for a new region.
    ///
    /// # Errors
    /// The engine failed or holds corrupt records.
    pub(crate) fn bound_for_split<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
    ) -> Result<(), ApplyError> {
        let sessions = self.sessions(at)?;
        sessions.bound_responses(at, MAX_RESPONSES_BYTES, None);
        Ok(())
    }

    /// Returns the sessions that a split copies to a new region: the `max_count` sessions that
    /// expire last, or all of them if there are fewer.
    ///
    /// # Errors
    /// The engine failed or holds corrupt records.
    pub(crate) fn copies<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        max_count: usize,
    ) -> Result<Vec<(SessionId, ClientSession)>, ApplyError> {
        let sessions = self.sessions(at)?;
        let longest = sessions.by_expiry.iter().rev().take(max_count);
        longest
            .map(|(_, id)| Ok((*id, read_record(at, id)?)))
            .collect()
    }

    /// Deletes all sessions, and marks the empty table as loaded. Without that mark, the next
    /// session command would reload the old sessions from the engine, because their deletion is
    /// still in the pending batch.
    pub(crate) fn clear(&mut self, region_id: u64, overlay: &mut Overlay) {
        let (start, end) = keys::session_range(region_id);
        overlay.batch_mut().delete_range(Cf::Raft, start, end);
        self.loaded = Some(Sessions::default());
    }

    /// Returns the table, after loading it if necessary and removing expired sessions.
    fn sessions<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
    ) -> Result<&mut Sessions, ApplyError> {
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
    /// Loads a region's session table from the engine. The overlay can be ignored, because a region
    /// writes session records only after its table has been loaded.
    fn load<E: Engine>(kv: &E, region_id: u64) -> Result<Self, ApplyError> {
        let mut sessions = Sessions::default();
        let (start, end) = keys::session_range(region_id);
        let mut cause = None;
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
                    cause = Some(found);
                    ControlFlow::Break(())
                }
            },
        )
        .map_err(ReadError::from)?;
        cause.map_or(Ok(sessions), Err)
    }

    /// Returns the retained response of a session's last operation, and marks the session as used.
    /// Returns `None` if the last operation was a compare-and-swap and the repeated operation is of
    /// a different kind.
    fn repeat<E: Engine>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        id: SessionId,
        state: SessionState,
        is_compare_and_swap: bool,
    ) -> Result<Option<CommandOutcome>, ApplyError> {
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
                .ok_or(ApplyError::CorruptSession {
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

    /// Panics unless every session appears exactly once in the expiry order.
    fn check_order(&self, region_id: u64) {
        assert_eq!(
            self.by_id.len(),
            self.by_expiry.len(),
            "region {region_id}: the expiry order does not match the session table"
        );
    }

    /// Evicts sessions with responses, in expiry order, until the remaining responses fit in
    /// `bytes_max`. The session `except` is neither evicted nor counted.
    fn bound_responses<E>(
        &mut self,
        at: &mut SessionContext<'_, E>,
        bytes_max: u64,
        except: Option<SessionId>,
    ) {
        let own = except
            .and_then(|id| self.by_id.get(&id))
            .map_or(0, |own| own.response_bytes);
        let mut left = self.responses_bytes - own;
        if left <= bytes_max {
            return;
        }
        let mut gone = Vec::new();
        for (_, id) in self.by_expiry.iter().filter(|(_, id)| Some(*id) != except) {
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

/// Reads the record of a session that is in the table.
fn read_record<E: Engine>(
    at: &mut SessionContext<'_, E>,
    id: &SessionId,
) -> Result<ClientSession, ApplyError> {
    let key = keys::session(at.region_id, id);
    let stored = at
        .overlay
        .get(at.kv, Cf::Raft, &key)
        .map_err(ReadError::from)?
        .ok_or(ApplyError::CorruptSession {
            region_id: at.region_id,
            detail: "it is missing",
        })?;
    Ok(record::decode(RecordKind::Session, &key, &stored).map_err(ReadError::from)?)
}

/// Decodes a session record whose key starts with the region's `prefix`.
fn read_state(
    region_id: u64,
    prefix: &[u8],
    key: &[u8],
    value: &[u8],
) -> Result<(SessionId, SessionState), ApplyError> {
    let id = key
        .strip_prefix(prefix)
        .and_then(|id| SessionId::try_from(id).ok())
        .ok_or(ApplyError::CorruptSession {
            region_id,
            detail: "its key does not hold an id",
        })?;
    let stored = Bytes::copy_from_slice(value);
    let record: ClientSession =
        record::decode(RecordKind::Session, key, &stored).map_err(ReadError::from)?;
    Ok((id, SessionState::of(&record)))
}

/// Returns a made-up record for an unknown session, so that its operation is executed. Only a
/// planted fault uses this function.
fn reopened<E>(at: &SessionContext<'_, E>, operation: &SessionOperation) -> ClientSession {
    ClientSession {
        last_sequence: operation.sequence.saturating_sub(1),
        last_answer: None,
        last_used_ms: at.clock_ms,
        last_used_index: at.index,
        ttl_ms: u64::MAX,
        owner: operation.owner,
    }
}

/// Returns the response to retain for an outcome, or `None` for a refusal.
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
        CommandOutcome::Add(result) => Outcome::Add(result),
        CommandOutcome::ValueTooLarge { bytes, limit_bytes } => {
            Outcome::ValueTooLarge(ValueTooLarge { bytes, limit_bytes })
        }
        CommandOutcome::KeyNotInRegion { .. }
        | CommandOutcome::System(_)
        | CommandOutcome::SessionOpened(_)
        | CommandOutcome::SessionExpired
        | CommandOutcome::SequenceMismatch { .. }
        | CommandOutcome::Unreadable(_)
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
        Outcome::Add(result) => CommandOutcome::Add(result),
        Outcome::ValueTooLarge(ValueTooLarge { bytes, limit_bytes }) => {
            CommandOutcome::ValueTooLarge { bytes, limit_bytes }
        }
    })
}

#[cfg(test)]
mod tests;
