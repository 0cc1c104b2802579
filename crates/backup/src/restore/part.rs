//! What a restore takes from an archive, and what it writes for that.

use strata_access::{KEYSPACE_ID_MAX, find_keyspace};
use strata_keys::Mode;
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::stratapb::{AccessPolicy, ArchiveHeader};

use crate::archive::Block;
use crate::space::{Scope, SpaceExt};
use crate::{Error, Result, Space};

/// Returns the ID of the keyspace `name`, or the lowest free one if `target` lacks it.
pub(crate) fn target_id(name: &str, target: &AccessPolicy) -> Option<u32> {
    let is_free = |id: &u32| {
        target
            .keyspaces
            .binary_search_by_key(id, |known| known.id)
            .is_err()
    };
    find_keyspace(target, name)
        .map(|known| known.id)
        .or_else(|| (1..=KEYSPACE_ID_MAX).find(is_free))
}

#[derive(Clone)]
pub(super) struct Part {
    /// The header that a backup of the restored keys would have.
    pub(super) header: ArchiveHeader,
    /// The keyspace of those keys in the archive.
    source_id: Option<u32>,
}

impl Part {
    pub(super) fn new(header: ArchiveHeader) -> Self {
        Part {
            source_id: header.keyspace_id,
            header,
        }
    }

    /// Makes the restore write its keys to the keyspace `name`, and returns that keyspace's ID.
    pub(super) fn rename(&mut self, name: &str, target: &AccessPolicy) -> Result<u32> {
        if self.source_id.is_none() {
            return Err(Error::Conflict(
                "--as restores one keyspace: select it with --keyspace".into(),
            ));
        }
        let id = target_id(name, target)
            .ok_or_else(|| Error::Conflict("no keyspace ID is free".into()))?;
        let keyspace = KeyspaceMeta {
            id,
            name: name.to_owned(),
            ..KeyspaceMeta::default()
        };
        self.header.keyspace_id = Some(id);
        // Headers never list `DEFAULT`.
        self.header.keyspaces = Vec::from_iter((id != 0).then_some(keyspace));
        Ok(id)
    }

    /// Turns a block of the archive into the pairs to write. Returns the number of locks among them.
    pub(super) fn adapt(&self, block: &mut Block) -> u64 {
        block.clip(Scope {
            keyspace_id: self.source_id,
            ..Scope::of(&self.header)
        });
        let new_id = self
            .header
            .keyspace_id
            .filter(|id| Some(*id) != self.source_id);
        let mode = if block.space == Space::RawV2 {
            Mode::Raw
        } else {
            Mode::Txn
        };
        let mut locks = 0;
        for pair in &mut block.pairs {
            if let Some(id) = new_id {
                pair.key = mode.key(id, block.space.user_key(&pair.key).1).into();
            }
            // The record stays, so that the next token is higher whatever the clocks show.
            if let Some(expired) = block.space.expired_lock(pair) {
                pair.value = expired.into();
                locks += 1;
            }
        }
        locks
    }
}
