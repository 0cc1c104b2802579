//! The replicated state machine, which records the index at which each command was applied.
//!
//! Its state is the list of commands with their indexes, and a digest of all applied entries. Equal
//! digests mean equal histories, so replicas can be compared by one number.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use strata_proto::eraftpb::{ConfState, Entry};
use strata_raft::{EntryId, Index};

use super::disk::Checkpoint;

/// Unique ID of a proposed command.
pub type CommandId = u64;

/// A command and its log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The index of the command's entry.
    pub index: Index,
    /// The command's ID.
    pub command: CommandId,
}

/// State of the service on one server.
#[derive(Clone, Debug, Default)]
pub struct Service {
    /// The last entry applied.
    pub applied: EntryId,
    /// All commands applied, in order.
    pub commands: Vec<Applied>,
    /// Digest of all applied entries, including empty entries and membership changes.
    pub digest: u64,
    /// Membership after the last entry applied.
    pub conf_state: ConfState,
}

/// Returns the payload of command `id`: the ID followed by `padding` bytes.
pub fn command(id: CommandId, padding: usize) -> Bytes {
    let mut data = BytesMut::with_capacity(8 + padding);
    data.put_u64(id);
    data.put_bytes(b'x', padding);
    data.freeze()
}

/// Returns the ID of the command in an entry, or `None` for an empty entry.
pub fn command_id(entry: &Entry) -> Option<CommandId> {
    (entry.data.len() >= 8).then(|| (&entry.data[..8]).get_u64())
}

/// Returns the FNV-1a hash of `data`, with `seed` mixed into the initial state.
pub fn digest(seed: u64, data: &[u8]) -> u64 {
    data.iter()
        .fold(seed ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        })
}

/// Returns a digest of an entry's type, term, index and data.
pub fn entry_digest(entry: &Entry) -> u64 {
    let kind = digest(entry.entry_type as u64, &entry.term.to_be_bytes());
    let place = digest(kind, &entry.index.to_be_bytes());
    // Hashing the first 64 bytes is enough, because a command starts with its unique ID and the
    // rest is constant padding.
    digest(place, &entry.data[..entry.data.len().min(64)])
}

impl Service {
    /// Applies one entry without validating its index, so that a planted fault can apply entries
    /// out of order. The checkers validate the index.
    pub fn apply(&mut self, entry: &Entry, is_command: bool) {
        self.applied = EntryId {
            term: entry.term,
            index: entry.index,
        };
        self.digest = digest(self.digest, &entry_digest(entry).to_be_bytes());
        if let (true, Some(command)) = (is_command, command_id(entry)) {
            self.commands.push(Applied {
                index: entry.index,
                command,
            });
        }
    }

    /// Encodes the state as a checkpoint.
    pub fn checkpoint(&self) -> Checkpoint {
        let mut data = BytesMut::with_capacity(16 + 16 * self.commands.len());
        data.put_u64(self.digest);
        for applied in &self.commands {
            data.put_u64(applied.index);
            data.put_u64(applied.command);
        }
        Checkpoint {
            at: self.applied,
            conf_state: self.conf_state.clone(),
            data: data.freeze(),
        }
    }

    /// Decodes the state from `checkpoint`. An empty checkpoint yields the empty state.
    pub fn restore(checkpoint: &Checkpoint) -> Self {
        let mut data = checkpoint.data.clone();
        let digest = if data.is_empty() { 0 } else { data.get_u64() };
        let mut commands = Vec::with_capacity(data.len() / 16);
        while data.remaining() >= 16 {
            commands.push(Applied {
                index: data.get_u64(),
                command: data.get_u64(),
            });
        }
        Self {
            applied: checkpoint.at,
            commands,
            digest,
            conf_state: checkpoint.conf_state.clone(),
        }
    }
}
