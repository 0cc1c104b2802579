//! Limits that all replicas must enforce identically.
//!
//! Settings may differ between stores, so the apply shard must not read them. The leader writes its
//! own limits into each command that it proposes, and every replica uses those.

use strata_proto::stratapb::{DataCommand, data_command::Body};

use crate::level::EXPIRY_LEVEL;
use crate::options::StoreOptions;

/// A region's sessions retain their responses. This is the limit on the total size of those
/// responses, excluding the latest response. The limit is also enforced when a region is split.
/// Changing the value requires a new cluster level (`level`), because replicas would otherwise
/// diverge.
pub(crate) const MAX_RESPONSES_BYTES: u64 = 4 << 20;
/// Maximum number of bytes that [`attach_limits`] adds to a command's body. It adds up to two
/// fields, each with a tag byte and a varint. In addition, each of the two enclosing length
/// prefixes may grow by two bytes.
const LIMITS_BYTES_MAX: usize = 2 * (1 + 10) + 2 * 2;
/// Maximum number of bytes that `attach_limits` adds to a command's session.
const SESSION_LIMITS_BYTES_MAX: usize = 1 + 10 + 2;

/// Writes the leader's limits into commands that are about to be proposed.
pub(crate) fn attach_limits(commands: &mut [DataCommand], options: &StoreOptions) {
    for command in commands {
        if let Some(operation) = &mut command.session {
            // Always overwrite the client's value.
            operation.max_answers_bytes = MAX_RESPONSES_BYTES;
        }
        match &mut command.body {
            Some(Body::OpenSession(open)) => {
                let ttl_ms = options.session_ttl.as_millis();
                open.ttl_ms = u64::try_from(ttl_ms).unwrap_or(u64::MAX);
                open.max_sessions = options.max_sessions_per_region;
            }
            Some(Body::Append(append)) => {
                append.max_value_bytes = options.max_entry_bytes as u64;
            }
            Some(Body::Add(add)) => {
                add.limits_permanent = options.cluster_level.get() >= EXPIRY_LEVEL;
            }
            Some(
                Body::Write(_)
                | Body::DeleteRange(_)
                | Body::CompareAndSwap(_)
                | Body::System(_)
                | Body::Changes(_)
                | Body::Load(_),
            )
            | None => {}
        }
    }
}

/// Returns the maximum number of bytes that [`attach_limits`] adds to a command.
pub(crate) fn attached_bytes(command: &DataCommand) -> usize {
    let body = match command.body {
        Some(Body::OpenSession(_) | Body::Append(_) | Body::Add(_)) => LIMITS_BYTES_MAX,
        Some(
            Body::Write(_)
            | Body::DeleteRange(_)
            | Body::CompareAndSwap(_)
            | Body::System(_)
            | Body::Changes(_)
            | Body::Load(_),
        )
        | None => 0,
    };
    let session = command
        .session
        .as_ref()
        .map_or(0, |_| SESSION_LIMITS_BYTES_MAX);
    body + session
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use strata_proto::stratapb::{AppendCommand, OpenSessionCommand, SessionOperation};

    use super::*;

    #[test]
    fn attaching_limits_grows_a_command_by_at_most_the_reserved_bytes() {
        let options = StoreOptions {
            session_ttl: std::time::Duration::MAX,
            max_sessions_per_region: u32::MAX,
            max_entry_bytes: usize::MAX,
            ..StoreOptions::default()
        };
        let long = AppendCommand {
            value: vec![0; 127].into(),
            ..AppendCommand::default()
        };
        let session = SessionOperation {
            session_id: vec![7; 100].into(),
            sequence: u64::MAX,
            max_answers_bytes: 0,
            owner: 0,
        };
        for (session, body) in [
            (None, Body::OpenSession(OpenSessionCommand::default())),
            (None, Body::Append(AppendCommand::default())),
            (None, Body::Append(long.clone())),
            (Some(session), Body::Append(long)),
        ] {
            let mut command = DataCommand {
                session,
                body: Some(body),
            };
            let before = command.encoded_len();
            let reserved = attached_bytes(&command);
            attach_limits(std::slice::from_mut(&mut command), &options);
            assert!(command.encoded_len() > before, "{command:?}");
            assert!(command.encoded_len() <= before + reserved, "{command:?}");
        }
    }
}
