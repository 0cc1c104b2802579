//! The form check, which verifies that a request is well-formed and within the store's limits.

use bytes::Bytes;
use prost::Message as _;
use strata_proto::stratapb::{DataCommand, RawSpace, SessionOperation, data_command::Body};
use strata_storage::keys::space_of;
use strata_storage::{keys, raw_value};

use crate::admin::check_admin_form;
use crate::error::{Error, InvalidRequest};
use crate::local_regions::SYSTEM_REGION_ID;
use crate::options::StoreOptions;
use crate::request::limits::attached_bytes;
use crate::request::{ReadCommand, RequestBody, RequestHeader, admin_request};

/// Size of an entry excluding its commands: clock, epoch and field headers.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Checks that a request is well-formed, and returns the encoded size of its commands.
pub(crate) fn check_form(
    options: &StoreOptions,
    header: &RequestHeader,
    body: &RequestBody,
) -> Result<usize, Error> {
    let of_system = header.region_id == SYSTEM_REGION_ID;
    match body {
        RequestBody::Read(command) => {
            refuse_system(of_system, header)?;
            check_read(options, command)?;
            Ok(0)
        }
        RequestBody::Write(commands) => {
            refuse_system(of_system, header)?;
            check_write(options, header.region_id, commands)
        }
        RequestBody::Snapshot { .. } => refuse_system(of_system, header).map(|()| 0),
        RequestBody::Changes(changes) => {
            refuse_system(of_system, header)?;
            let bytes = command_bytes(&changes.command);
            check_entry_size(options, header.region_id, bytes).map(|()| bytes)
        }
        RequestBody::TransferLeader { .. } => Ok(0),
        admin_request!() => check_admin_form(options, header.region_id, body).map(|()| 0),
        RequestBody::SystemRead | RequestBody::SystemWrite(_) if !of_system => {
            Err(InvalidRequest::WrongKindOfRegion.into())
        }
        RequestBody::SystemRead => Ok(0),
        RequestBody::SystemWrite(request) => {
            check_entry_size(options, header.region_id, request.len())?;
            Ok(request.len())
        }
    }
}

/// Hides the system region from clients.
fn refuse_system(of_system: bool, header: &RequestHeader) -> Result<(), Error> {
    if of_system {
        return Err(Error::RegionNotFound {
            region_id: header.region_id,
        });
    }
    Ok(())
}

fn check_read(options: &StoreOptions, command: &ReadCommand) -> Result<(), InvalidRequest> {
    match command {
        ReadCommand::Get { space, key } | ReadCommand::Ttl { space, key } => {
            check_key(options, *space, key)
        }
        ReadCommand::BatchGet { space, keys } => keys
            .iter()
            .try_for_each(|key| check_key(options, *space, key)),
        ReadCommand::Scan {
            start,
            end,
            reverse,
            ..
        } => check_range(start, end, *reverse),
        ReadCommand::BatchScan {
            ranges, reverse, ..
        } => ranges
            .iter()
            .try_for_each(|(start, end)| check_range(start, end, *reverse)),
        ReadCommand::Checksum { ranges, .. } => ranges
            .iter()
            .try_for_each(|(start, end)| check_range(start, end, false)),
        ReadCommand::Dump { start, end, .. } => check_range(start, end, false),
    }
}

fn check_write(
    options: &StoreOptions,
    region_id: u64,
    commands: &[DataCommand],
) -> Result<usize, Error> {
    if commands.is_empty() {
        return Err(InvalidRequest::NoCommand.into());
    }
    let mut bytes = 0;
    for command in commands {
        check_command(options, command)?;
        bytes += command_bytes(command);
    }
    if !is_single_load(options, commands) {
        check_entry_size(options, region_id, bytes)?;
    }
    Ok(bytes)
}

/// Returns whether the commands restore exactly one pair whose value is within the entry size
/// limit. The entry for such a request is allowed to exceed the limit.
///
/// This exception is needed because appends can grow a value right up to the limit. An entry that
/// restores this value also contains the key, and so exceeds the limit. The entry can still be
/// replicated, because messages may be twice as large as the limit.
fn is_single_load(options: &StoreOptions, commands: &[DataCommand]) -> bool {
    let [
        DataCommand {
            session: None,
            body: Some(Body::Load(load)),
        },
    ] = commands
    else {
        return false;
    };
    let limit = options.max_entry_bytes;
    matches!(&load.pairs[..], [pair] if pair.value.len() <= limit && pair.key.len() <= limit / 2)
}

/// Returns the size of a command within an entry, including the limits that the leader attaches to
/// the command (`attach_limits`).
pub(crate) fn command_bytes(command: &DataCommand) -> usize {
    let length = command.encoded_len() + attached_bytes(command);
    length + 1 + prost::length_delimiter_len(length)
}

fn check_entry_size(options: &StoreOptions, region_id: u64, bytes: usize) -> Result<(), Error> {
    let entry_bytes = bytes + ENTRY_OVERHEAD_BYTES;
    if entry_bytes > options.max_entry_bytes {
        return Err(Error::RaftEntryTooLarge {
            region_id,
            entry_bytes: entry_bytes as u64,
            limit_bytes: options.max_entry_bytes as u64,
        });
    }
    Ok(())
}

fn check_command(options: &StoreOptions, command: &DataCommand) -> Result<(), InvalidRequest> {
    if let Some(operation) = &command.session {
        check_session(operation, command)?;
    }
    match &command.body {
        None => Err(InvalidRequest::NoCommand),
        Some(Body::Write(write)) => write.mutations.iter().try_for_each(|mutation| {
            check_key(options, write.space(), &mutation.key)?;
            check_ttl(mutation.ttl_seconds)
        }),
        Some(Body::DeleteRange(range)) => check_range(&range.start_key, &range.end_key, false),
        Some(Body::CompareAndSwap(cas)) => {
            check_key(options, cas.space(), &cas.key)?;
            check_ttl(cas.ttl_seconds)
        }
        Some(Body::Append(append)) => check_key(options, append.space(), &append.key),
        Some(Body::Add(add)) => {
            check_key(options, add.space(), &add.key)?;
            check_ttl(add.ttl_seconds)
        }
        Some(Body::Load(load)) => load
            .pairs
            .iter()
            .try_for_each(|pair| check_key(options, load.space(), &pair.key)),
        Some(Body::OpenSession(_)) => Ok(()),
        Some(Body::System(_) | Body::Changes(_)) => Err(InvalidRequest::WrongKindOfRegion),
    }
}

/// Checks that a session operation is well-formed. Whether the session is open is checked when it
/// is applied.
fn check_session(
    operation: &SessionOperation,
    command: &DataCommand,
) -> Result<(), InvalidRequest> {
    let bytes = operation.session_id.len();
    if bytes != keys::SESSION_ID_BYTES {
        return Err(InvalidRequest::MalformedSession { bytes });
    }
    if operation.sequence == 0 {
        return Err(InvalidRequest::SequenceZero);
    }
    if matches!(command.body, Some(Body::OpenSession(_))) {
        return Err(InvalidRequest::NotForSessions);
    }
    Ok(())
}

fn check_ttl(seconds: u64) -> Result<(), InvalidRequest> {
    if seconds > raw_value::TTL_SECONDS_MAX {
        return Err(InvalidRequest::TtlTooLong {
            seconds,
            limit_seconds: raw_value::TTL_SECONDS_MAX,
        });
    }
    Ok(())
}

fn check_key(options: &StoreOptions, space: RawSpace, key: &Bytes) -> Result<(), InvalidRequest> {
    if key.len() > options.max_key_bytes {
        return Err(InvalidRequest::KeyTooLarge {
            bytes: key.len(),
            limit_bytes: options.max_key_bytes,
        });
    }
    if !space_of(space).admits(key) {
        return Err(InvalidRequest::NotAVersion2Key);
    }
    Ok(())
}

/// Checks that a range is not inverted. A reverse range gives its upper bound first. An empty upper
/// bound is unbounded.
fn check_range(start: &Bytes, end: &Bytes, reverse: bool) -> Result<(), InvalidRequest> {
    let (lower, upper) = if reverse { (end, start) } else { (start, end) };
    if !upper.is_empty() && lower > upper {
        return Err(InvalidRequest::RangeInverted);
    }
    Ok(())
}
