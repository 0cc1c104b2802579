//! Writes that are executed exactly once, no matter how often they are retried.
//!
//! A clerk opens a session in each region that it writes to, and gives each operation a sequence
//! number. The region remembers the last sequence number and its response. If the operation is sent
//! again, after a leader change or a lost response, the region returns the remembered response
//! instead of executing it twice. A clerk can therefore retry where a plain raw call has to report
//! an unknown outcome.
//!
//! An idle session expires after `session.ttl`, and the clerk then retries in a new session. That
//! retry is unsafe if an earlier attempt of the current operation may have been executed, so in
//! that case the operation returns [`Error::Unknown`] instead. The operation also returns this
//! error if it times out after such an attempt.
//!
//! The retry logic is in [`course`], and the server's session table is in `strata_raftstore`.

pub mod course;

use crate::attempt::Kind;
use crate::budget::RetryBudget;
use crate::cache::Route;
use crate::call::Call;
use crate::{Error, RawClient, Result, Swapped};
use bytes::Bytes;
use course::{Course, Met, Sessions, Step};
use std::sync::Arc;
use std::time::Duration;
use strata_proto::refusal::CANNOT_ADD;
use strata_proto::stratapb::{
    AddCommand, AddStatus, AppendCommand, CompareAndSwapCommand, DataCommand, ExecuteRequest,
    ExecuteResponse, Mutation, OpenSessionRequest, SessionAnswer, SessionOperation, WriteCommand,
    data_command::Body, execute_response, session_answer,
};

/// Writes raw keys exactly once.
///
/// A clerk runs one operation at a time. For concurrency, create several clerks from clones of one
/// [`RawClient`]; they share its connections and region cache.
pub struct Clerk {
    client: RawClient,
    sessions: Sessions,
}

impl Clerk {
    /// Creates a clerk that uses `client`. No session is opened until the first write.
    pub fn new(client: RawClient) -> Self {
        Clerk {
            client,
            sessions: Sessions::default(),
        }
    }

    /// Returns the value of a key, or `None` if it does not exist. Reads are linearizable and need
    /// no session.
    ///
    /// # Errors
    /// Same as [`RawClient::get`].
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.client.get(key).await
    }

    /// Writes a key that never expires.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::EntryTooLarge`] if the store rejects the write,
    /// [`Error::Exhausted`] if it timed out without being executed, and [`Error::Unknown`] if it
    /// may have been executed.
    pub async fn put(&mut self, key: &[u8], value: impl Into<Bytes>) -> Result<()> {
        self.put_with_ttl(key, value, 0).await
    }

    /// Writes a key that expires after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn put_with_ttl(
        &mut self,
        key: &[u8],
        value: impl Into<Bytes>,
        ttl: u64,
    ) -> Result<()> {
        self.write(key, Some(value.into()), ttl).await
    }

    /// Deletes a key. Deleting a key that does not exist succeeds.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.write(key, None, 0).await
    }

    /// Appends to the value of a key, and keeps its expiry time. A key that does not exist is
    /// created.
    ///
    /// # Errors
    /// Same as [`Self::put`], plus [`Error::Refused`] if the resulting value would exceed the
    /// maximum size of a log entry.
    pub async fn append(&mut self, key: &[u8], value: impl Into<Bytes>) -> Result<()> {
        let body = Body::Append(AppendCommand {
            space: self.client.keys.space().into(),
            key: self.client.keys.key(key),
            value: value.into(),
            max_value_bytes: 0,
        });
        self.execute(key, body).await.and_then(executed)
    }

    /// Adds to a counter, and returns the sum. A counter is a value in decimal digits, with an
    /// optional sign. A key that does not exist counts as 0. A key that expires keeps its time, and
    /// any other expires after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// # Errors
    /// Same as [`Self::put`], plus [`Error::Refused`] if the value or the sum is not an `i64`.
    pub async fn add(&mut self, key: &[u8], amount: i64, ttl: u64) -> Result<i64> {
        let body = Body::Add(AddCommand {
            space: self.client.keys.space().into(),
            key: self.client.keys.key(key),
            amount,
            ttl_seconds: ttl,
            ..AddCommand::default()
        });
        let outcome = self.execute(key, body).await?.outcome;
        let Some(session_answer::Outcome::Add(result)) = outcome else {
            return Err(unexpected(&outcome));
        };
        let message = match AddStatus::try_from(result.status).map_err(|_| unexpected(&outcome))? {
            AddStatus::Added => return Ok(result.sum),
            AddStatus::NotAnInteger => CANNOT_ADD.then("the value is not a decimal 64-bit integer"),
            AddStatus::Overflow => CANNOT_ADD.then("the sum would overflow a 64-bit integer"),
        };
        Err(Error::Refused { message })
    }

    /// Writes `value` if the key's current value is `expected`, where `None` means that the key
    /// must not exist. Returns whether the swap succeeded, and the previous value.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn compare_and_swap(
        &mut self,
        key: &[u8],
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Swapped> {
        self.compare_and_set(key, expected, Some(value.into()), 0)
            .await
    }

    /// Like [`Self::compare_and_swap`], but deletes the key if `new` is `None`. A new value expires
    /// after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn compare_and_set(
        &mut self,
        key: &[u8],
        expected: Option<Bytes>,
        new: Option<Bytes>,
        ttl: u64,
    ) -> Result<Swapped> {
        let body = Body::CompareAndSwap(CompareAndSwapCommand {
            space: self.client.keys.space().into(),
            key: self.client.keys.key(key),
            expected,
            value: new,
            ttl_seconds: ttl,
        });
        match self.execute(key, body).await?.outcome {
            Some(session_answer::Outcome::CompareAndSwap(verdict)) => Ok(Swapped {
                succeeded: verdict.succeeded,
                previous: verdict.previous,
            }),
            other => Err(unexpected(&other)),
        }
    }

    async fn write(&mut self, key: &[u8], value: Option<Bytes>, ttl: u64) -> Result<()> {
        let mutation = Mutation {
            key: self.client.keys.key(key),
            value,
            ttl_seconds: ttl,
        };
        let body = Body::Write(WriteCommand {
            space: self.client.keys.space().into(),
            mutations: vec![mutation],
        });
        self.execute(key, body).await.and_then(executed)
    }

    /// Executes one operation on a key exactly once.
    pub(crate) async fn execute(&mut self, key: &[u8], body: Body) -> Result<SessionAnswer> {
        let mut budget = self.client.scheduler().budget();
        self.sessions.begin();
        let result = self.drive(key, &body, &mut budget).await;
        if result.is_err() {
            self.sessions.give_up();
        }
        result
    }

    async fn drive(
        &mut self,
        key: &[u8],
        body: &Body,
        budget: &mut RetryBudget,
    ) -> Result<SessionAnswer> {
        let position = self.client.keys.position(key);
        loop {
            let route = self.client.core.route(&position, budget).await?;
            match self.sessions.next(route.region.id) {
                Step::Open => self.open(&route, key, budget).await?,
                Step::Execute {
                    session_id,
                    sequence,
                } => {
                    let command = DataCommand {
                        session: Some(SessionOperation {
                            session_id,
                            sequence,
                            ..SessionOperation::default()
                        }),
                        body: Some(body.clone()),
                    };
                    if let Some(response) = self.send(&route, command, budget).await? {
                        return Ok(response);
                    }
                }
            }
        }
    }

    async fn open(
        &mut self,
        route: &Arc<Route>,
        key: &[u8],
        budget: &mut RetryBudget,
    ) -> Result<()> {
        /// More than a node shows of a key, so that it notices the truncation.
        const HINT_BYTES_MAX: usize = 128;
        let keys = self.client.keys;
        let opening = |call: Call| {
            let request = OpenSessionRequest {
                context: Some(call.context),
                key_hint: keys.key(&key[..key.len().min(HINT_BYTES_MAX)]),
                space: keys.space().into(),
            };
            call.environment
                .open_session(call.connection, request, call.time)
        };
        // Opening a session twice is harmless, so the request is retried like a read.
        let core = &self.client.core;
        if let Some(response) = core.attempt(route, Kind::Read, budget, opening).await? {
            // Copy the session's ID out of the response, so that it does not keep the response's
            // whole buffer in memory.
            let id = Bytes::copy_from_slice(&response.session_id);
            self.sessions.on_opened(route.region.id, id);
        }
        Ok(())
    }

    /// Sends the operation once. Returns `None` if it should be retried.
    async fn send(
        &mut self,
        route: &Arc<Route>,
        command: DataCommand,
        budget: &mut RetryBudget,
    ) -> Result<Option<SessionAnswer>> {
        let sending = |call: Call| {
            let request = ExecuteRequest {
                context: Some(call.context),
                command: Some(command),
            };
            call.environment
                .execute(call.connection, request, call.time)
        };
        let core = &self.client.core;
        let response = core
            .attempt(route, Kind::RepeatableWrite, budget, sending)
            .await;
        if let Err(Error::Refused { .. } | Error::EntryTooLarge { .. }) = &response
            && !budget.is_unknown()
        {
            // Nothing was executed, so the sequence number is unused and the session stays valid.
            self.sessions.on_met(Met::Refused);
        }
        let response = response?;
        let Some(ExecuteResponse { outcome, .. }) = response else {
            let met = if budget.is_unknown() {
                Met::Lost
            } else {
                Met::Refused
            };
            self.sessions.on_met(met);
            return Ok(None);
        };
        let (met, reason) = match outcome {
            Some(execute_response::Outcome::Answer(response)) => {
                self.sessions.on_met(Met::Executed);
                return Ok(Some(response));
            }
            Some(execute_response::Outcome::SessionExpired(_)) => {
                (Met::Expired, "the session of the operation expired".into())
            }
            Some(execute_response::Outcome::SequenceMismatch(mismatch)) => (
                Met::OutOfOrder,
                format!(
                    "operation {} does not follow operation {} of its session",
                    mismatch.sequence, mismatch.last_sequence
                ),
            ),
            // The response does not say whether the operation was executed.
            None => {
                return Err(Error::Unknown {
                    last: "the response contains no result".into(),
                });
            }
        };
        match self.sessions.on_met(met) {
            Course::Again => {
                budget.note(reason);
                // Back off before opening a new session. A region holds only a limited number of
                // sessions. Without this pause, too many clerks would evict each other's sessions
                // in a busy loop.
                budget.pause(Duration::ZERO).await;
                Ok(None)
            }
            Course::Unknown => Err(Error::Unknown { last: reason }),
            Course::Broken | Course::Done => Err(budget.final_error(Error::Malformed(reason))),
        }
    }
}

fn executed(response: SessionAnswer) -> Result<()> {
    match response.outcome {
        Some(session_answer::Outcome::Executed(_)) => Ok(()),
        Some(session_answer::Outcome::ValueTooLarge(large)) => Err(Error::Refused {
            message: format!(
                "the value would grow to {} bytes, above the limit of {}",
                large.bytes, large.limit_bytes
            ),
        }),
        other => Err(unexpected(&other)),
    }
}

fn unexpected(outcome: &Option<session_answer::Outcome>) -> Error {
    Error::Malformed(format!("response to a different operation: {outcome:?}"))
}
