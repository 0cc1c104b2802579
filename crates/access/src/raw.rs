//! The access rule for each raw command. The `match` expressions are exhaustive, so a new command
//! does not compile until it has a rule.

use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{DataCommand, RawSpace, Role};
use strata_raftstore::{ReadCommand, RequestBody};

use crate::permissions::{Denied, KeyChecks, Permissions};

impl Permissions {
    /// Checks a raw request, and modifies it in two cases. A scan is limited to the caller's
    /// grants. In a session operation, the caller is recorded as the session's owner.
    ///
    /// # Errors
    /// The caller may not make the request.
    pub fn admit_raw(&self, body: &mut RequestBody) -> Result<(), Denied> {
        self.check_role(Role::Client)?;
        match body {
            RequestBody::Read(command) => self.admit_read(command),
            RequestBody::Write(commands) => {
                (commands.iter_mut()).try_for_each(|command| self.admit_write(command))
            }
            _ => self.check_role(Role::Node),
        }
    }

    fn raw_keys(&self, space: RawSpace) -> KeyChecks<'_> {
        self.keys(space == RawSpace::RawV2)
    }

    fn admit_read(&self, command: &mut ReadCommand) -> Result<(), Denied> {
        match command {
            ReadCommand::Get { space, key } | ReadCommand::Ttl { space, key } => {
                self.raw_keys(*space).read([&*key])
            }
            ReadCommand::BatchGet { space, keys } => self.raw_keys(*space).read(&*keys),
            ReadCommand::Scan {
                space,
                start,
                end,
                reverse,
                within,
                ..
            } => {
                let keys = self.raw_keys(*space);
                *within = keys.scan()?.cloned();
                keys.check_keyspace(start, end, *reverse)
            }
            ReadCommand::BatchScan {
                space,
                ranges,
                reverse,
                within,
                ..
            } => {
                let keys = self.raw_keys(*space);
                *within = keys.scan()?.cloned();
                (ranges.iter())
                    .try_for_each(|(start, end)| keys.check_keyspace(start, end, *reverse))
            }
            ReadCommand::Checksum { space, ranges } => {
                let keys = self.raw_keys(*space);
                (ranges.iter()).try_for_each(|(start, end)| keys.read_range(start, end))
            }
            ReadCommand::Dump { .. } => self.check_role(Role::Admin),
        }
    }

    fn admit_write(&self, command: &mut DataCommand) -> Result<(), Denied> {
        // Record the caller as the session's owner. Session IDs are easy to guess, and a session
        // retains its last response. Without an owner, another user could read that response.
        if let Some(operation) = &mut command.session {
            operation.owner = self.session_owner;
        }
        match &mut command.body {
            Some(Body::Write(write)) => {
                let (keys, mutations) = (self.raw_keys(write.space()), write.mutations.iter());
                keys.write(mutations.clone().map(|mutation| &mutation.key))?;
                let puts = mutations.filter(|mutation| mutation.value.is_some());
                keys.add(puts.map(|put| &put.key))
            }
            Some(Body::DeleteRange(range)) => {
                (self.raw_keys(range.space())).write_range(&range.start_key, &range.end_key)
            }
            Some(Body::CompareAndSwap(swap)) => self.raw_keys(swap.space()).add([&swap.key]),
            Some(Body::Append(append)) => self.raw_keys(append.space()).add([&append.key]),
            Some(Body::Add(add)) => self.raw_keys(add.space()).add([&add.key]),
            Some(Body::OpenSession(open)) => {
                open.owner = self.session_owner;
                let writes = |v2| self.grants(v2).is_none_or(|of| !of.writable.is_empty());
                match writes(false) || writes(true) {
                    true => Ok(()),
                    false => Err(self.denied("may not write any key")),
                }
            }
            Some(Body::Load(load)) => {
                self.check_role(Role::Admin)?;
                (self.raw_keys(load.space())).add(load.pairs.iter().map(|pair| &pair.key))
            }
            Some(Body::System(_) | Body::Changes(_)) | None => self.check_role(Role::Node),
        }
    }
}
