//! Execution of data commands.
//!
//! A command reads through the batch's overlay and adds its writes to the batch. Its outcome is the
//! same on every replica, because expiry depends only on the region clock, which the entry has
//! already advanced.
//!
//! The session table ensures that each session command is executed once, and returns the original
//! response for retries.

use bytes::{Bytes, BytesMut};
use strata_keys::range_contains;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{
    AddCommand, AddResult, AddStatus, AppendCommand, CompareAndSwapCommand, DataCommand,
    DeleteRangeCommand, EngineChange, LoadCommand, Mutation, OpenSessionCommand, RawSpace,
    SessionOperation, SystemCommand, WriteCommand, data_command::Body,
};
use strata_storage::raw_value::{self, RawValue};
use strata_storage::{Engine, keys};

use crate::apply::overlay::Overlay;
use crate::apply::sessions::{SessionContext, SessionDecision, SessionTable, session_id};
use crate::fatal::{ApplyError, ReadError};
use crate::local_regions::SYSTEM_REGION_ID;
use crate::metrics::StoreMetrics;
use crate::request::CommandOutcome;
use crate::request::changes::{family_cf, fit_region};
use crate::request::serve::clip;
use crate::system::{SystemStateMachine, SystemWrites};

/// The state that a command needs in order to execute.
pub(crate) struct CommandContext<'a, E> {
    pub kv: &'a E,
    pub system: &'a dyn SystemStateMachine,
    pub overlay: &'a mut Overlay,
    pub sessions: &'a mut SessionTable,
    pub metrics: &'a StoreMetrics,
    pub region: &'a Region,
    /// The region clock as of this entry.
    pub clock_ms: u64,
    /// Index of the entry.
    pub index: u64,
    /// Decides what happens when a command needs a value from a damaged file. If true, only that
    /// command fails. If false, the replica halts. The flag is true only if the region has a single
    /// replica and the entry is certainly not being replayed after a restart.
    pub may_skip: bool,
}

/// Executes the command at position `position` in the entry. A session command is executed at most
/// once.
pub(crate) fn execute<E: Engine>(
    context: &mut CommandContext<'_, E>,
    position: u32,
    command: &DataCommand,
) -> Result<CommandOutcome, ApplyError> {
    // If the body is missing, a newer release wrote a kind of command that this release cannot
    // decode. This replica must then stop. Newer replicas execute the command, so refusing it (as
    // release 0.1.0 does) would make the replicas diverge.
    if command.body.is_none() {
        return Err(ApplyError::UnknownEntry {
            region_id: context.region.id,
            index: context.index,
        });
    }
    let of_system = context.region.id == SYSTEM_REGION_ID;
    match (&command.session, &command.body) {
        (None, Some(Body::System(system))) if of_system => context.system(system),
        _ if of_system => Ok(CommandOutcome::Refused),
        (None, Some(Body::OpenSession(open))) => context.open_session(position, open),
        (None, Some(Body::Changes(changes))) => Ok(context.write_changes(&changes.changes)),
        (None, body) => context.change_data(body.as_ref()),
        (Some(operation), body) => context.execute_once(operation, body.as_ref()),
    }
}

/// Parses an optional sign and decimal digits. Replicas must agree on which values are integers, so
/// another rule needs a new cluster level.
fn integer(value: &[u8]) -> Option<i64> {
    str::from_utf8(value).ok()?.parse().ok()
}

impl<E: Engine> CommandContext<'_, E> {
    fn open_session(
        &mut self,
        position: u32,
        open: &OpenSessionCommand,
    ) -> Result<CommandOutcome, ApplyError> {
        let id = session_id(self.region.id, self.index, position);
        let (sessions, mut context) = self.sessions();
        sessions.open(&mut context, id, open)?;
        Ok(CommandOutcome::SessionOpened(Bytes::copy_from_slice(&id)))
    }

    /// Executes a session operation, or returns the retained response if it is a retry.
    fn execute_once(
        &mut self,
        operation: &SessionOperation,
        body: Option<&Body>,
    ) -> Result<CommandOutcome, ApplyError> {
        let (sessions, mut context) = self.sessions();
        let is_compare_and_swap = matches!(body, Some(Body::CompareAndSwap(_)));
        match sessions.admit(&mut context, operation, is_compare_and_swap)? {
            SessionDecision::Respond(outcome) => Ok(outcome),
            SessionDecision::Execute(admitted) => {
                let outcome = self.change_data(body)?;
                let (sessions, mut context) = self.sessions();
                sessions.record_response(&mut context, admitted, &outcome);
                Ok(outcome)
            }
        }
    }

    fn sessions(&mut self) -> (&mut SessionTable, SessionContext<'_, E>) {
        let context = SessionContext {
            kv: self.kv,
            overlay: self.overlay,
            metrics: self.metrics,
            region_id: self.region.id,
            clock_ms: self.clock_ms,
            index: self.index,
        };
        (self.sessions, context)
    }

    fn change_data(&mut self, body: Option<&Body>) -> Result<CommandOutcome, ApplyError> {
        let outcome = match body {
            Some(Body::Write(write)) => Ok(self.write(write)),
            Some(Body::Load(load)) => Ok(self.load(load)),
            Some(Body::DeleteRange(range)) => Ok(self.delete_range(range)),
            Some(Body::CompareAndSwap(cas)) => self.compare_and_swap(cas),
            Some(Body::Append(append)) => self.append(append),
            Some(Body::Add(add)) => self.add(add),
            Some(Body::OpenSession(_) | Body::System(_) | Body::Changes(_)) | None => {
                Ok(CommandOutcome::Refused)
            }
        };
        // These commands do all their reads before their first write, so a command that fails on a
        // read has changed nothing.
        outcome.or_else(|cause| match cause.damage() {
            Some(damage) if self.may_skip => Ok(CommandOutcome::Unreadable(damage.to_owned())),
            _ => Err(cause),
        })
    }

    /// Applies all mutations or none: a key outside the region fails the whole command.
    fn write(&mut self, write: &WriteCommand) -> CommandOutcome {
        let space = write.space();
        let outside = write
            .mutations
            .iter()
            .find_map(|one| self.outside(space, &one.key));
        if let Some(refusal) = outside {
            return refusal;
        }
        for Mutation {
            key,
            value,
            ttl_seconds,
        } in &write.mutations
        {
            self.set(
                space,
                key,
                value.as_ref(),
                raw_value::expiry_after(self.clock_ms, *ttl_seconds),
            );
        }
        CommandOutcome::Done
    }

    /// Writes all pairs or none.
    fn load(&mut self, load: &LoadCommand) -> CommandOutcome {
        let space = load.space();
        if let Some(refusal) = load
            .pairs
            .iter()
            .find_map(|pair| self.outside(space, &pair.key))
        {
            return refusal;
        }
        for pair in &load.pairs {
            let expiry = (pair.expires_at_ms != 0).then_some(pair.expires_at_ms);
            self.set(space, &pair.key, Some(&pair.value), expiry);
        }
        CommandOutcome::Done
    }

    /// Applies all changes or none.
    fn write_changes(&mut self, changes: &[EngineChange]) -> CommandOutcome {
        if !fit_region(changes, self.region) {
            return CommandOutcome::Refused;
        }
        let batch = self.overlay.batch_mut();
        for change in changes {
            let (cf, key) = (family_cf(change.family()), change.key.clone());
            match &change.value {
                Some(value) => batch.put(cf, key, value.clone()),
                None if change.end_key.is_empty() => batch.delete(cf, key),
                None => batch.delete_range(cf, key, change.end_key.clone()),
            }
        }
        CommandOutcome::Done
    }

    fn delete_range(&mut self, range: &DeleteRangeCommand) -> CommandOutcome {
        let space = range.space();
        if let Some((lower, upper)) = clip(self.region, space, &range.start_key, &range.end_key) {
            self.overlay
                .batch_mut()
                .delete_range(keys::raw_cf(space), lower, upper);
        }
        CommandOutcome::Done
    }

    fn compare_and_swap(
        &mut self,
        cas: &CompareAndSwapCommand,
    ) -> Result<CommandOutcome, ApplyError> {
        let space = cas.space();
        if let Some(refusal) = self.outside(space, &cas.key) {
            return Ok(refusal);
        }
        // Planted fault: the command misses earlier writes in the same batch.
        let stored = match planted!(CasPastPendingBatch) {
            true => self.flushed(space, &cas.key)?,
            false => self.stored(space, &cas.key)?,
        };
        let previous = self.alive(stored)?.map(|live| live.value);
        let succeeded = previous == cas.expected;
        if succeeded {
            let expiry = raw_value::expiry_after(self.clock_ms, cas.ttl_seconds);
            self.set(space, &cas.key, cas.value.as_ref(), expiry);
        }
        Ok(CommandOutcome::CompareAndSwap {
            succeeded,
            previous,
        })
    }

    fn append(&mut self, append: &AppendCommand) -> Result<CommandOutcome, ApplyError> {
        let space = append.space();
        if let Some(refusal) = self.outside(space, &append.key) {
            return Ok(refusal);
        }
        let live = self.live(space, &append.key)?;
        let old_bytes = live.as_ref().map_or(0, |live| live.value.len());
        let bytes = (old_bytes + append.value.len()) as u64;
        let limit_bytes = append.max_value_bytes;
        if limit_bytes > 0 && bytes > limit_bytes {
            return Ok(CommandOutcome::ValueTooLarge { bytes, limit_bytes });
        }
        let (value, expiry) = match live {
            None => (append.value.clone(), None),
            Some(live) => {
                let mut whole = BytesMut::with_capacity(live.value.len() + append.value.len());
                whole.extend_from_slice(&live.value);
                whole.extend_from_slice(&append.value);
                (whole.freeze(), live.expires_at_ms)
            }
        };
        self.set(space, &append.key, Some(&value), expiry);
        Ok(CommandOutcome::Done)
    }

    fn add(&mut self, add: &AddCommand) -> Result<CommandOutcome, ApplyError> {
        let space = add.space();
        if let Some(refusal) = self.outside(space, &add.key) {
            return Ok(refusal);
        }
        let requested = raw_value::expiry_after(self.clock_ms, add.ttl_seconds);
        let (old, expiry) = match self.live(space, &add.key)? {
            Some(live) => (
                integer(&live.value),
                (live.expires_at_ms).or(requested.filter(|_| add.limits_permanent)),
            ),
            None => (Some(0), requested),
        };
        let mut result = AddResult::default();
        match old.map(|old| old.checked_add(add.amount)) {
            None => result.set_status(AddStatus::NotAnInteger),
            Some(None) => result.set_status(AddStatus::Overflow),
            Some(Some(sum)) => {
                self.set(space, &add.key, Some(&sum.to_string().into()), expiry);
                result.sum = sum;
            }
        }
        Ok(CommandOutcome::Add(result))
    }

    fn system(&mut self, command: &SystemCommand) -> Result<CommandOutcome, ApplyError> {
        let mut writes = SystemWrites::default();
        let view = self.overlay.system_view(self.kv);
        let response = self.system.apply(&view, &command.request, &mut writes);
        if let Some(error) = view.into_damage() {
            return Err(ReadError::from(error).into());
        }
        let response = response?;
        self.overlay.add_system_writes(&writes);
        Ok(CommandOutcome::System(response))
    }

    fn set(&mut self, space: RawSpace, key: &[u8], value: Option<&Bytes>, expiry: Option<u64>) {
        let (cf, key) = (keys::raw_cf(space), keys::raw_key(space, key));
        let batch = self.overlay.batch_mut();
        match value {
            Some(value) => batch.put(cf, key, raw_value::encode_shared(value, expiry)),
            None => batch.delete(cf, key),
        }
    }

    /// Returns a key's value after all earlier commands, unless it has expired.
    fn live(&mut self, space: RawSpace, key: &[u8]) -> Result<Option<RawValue<Bytes>>, ApplyError> {
        let stored = self.stored(space, key)?;
        self.alive(stored)
    }

    fn stored(&mut self, space: RawSpace, key: &[u8]) -> Result<Option<Bytes>, ApplyError> {
        let key = keys::raw_key(space, key);
        let stored = self.overlay.get(self.kv, keys::raw_cf(space), &key);
        Ok(stored.map_err(ReadError::from)?)
    }

    /// Returns the value in the engine, ignoring the pending batch.
    fn flushed(&self, space: RawSpace, key: &[u8]) -> Result<Option<Bytes>, ApplyError> {
        let key = keys::raw_key(space, key);
        let stored = self.kv.get(keys::raw_cf(space), &key);
        Ok(stored.map_err(ReadError::from)?)
    }

    fn alive(&self, stored: Option<Bytes>) -> Result<Option<RawValue<Bytes>>, ApplyError> {
        let Some(stored) = stored else {
            return Ok(None);
        };
        let decoded = raw_value::decode_bytes(&stored).map_err(|cause| ReadError::RawValue {
            region_id: self.region.id,
            cause,
        })?;
        let live = !decoded.is_expired(self.clock_ms);
        Ok(live.then_some(decoded))
    }

    /// Returns a `KeyNotInRegion` outcome if the key is outside the region.
    fn outside(&self, space: RawSpace, key: &Bytes) -> Option<CommandOutcome> {
        let compared = keys::compared_form(space, key);
        let Region {
            start_key, end_key, ..
        } = self.region;
        if range_contains(start_key, end_key, &compared) {
            return None;
        }
        Some(CommandOutcome::KeyNotInRegion {
            key: key.clone(),
            start_key: start_key.clone(),
            end_key: end_key.clone(),
        })
    }
}
