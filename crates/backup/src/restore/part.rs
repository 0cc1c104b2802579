//! What a restore takes from an archive, and what it writes for that.

use strata_access::{KEYSPACE_ID_MAX, find_keyspace};
use strata_client::internal::expired_lock;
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

    /// Turns a block of the archive into the pairs to write. Returns the number of its locks.
    pub(super) fn adapt(&self, block: &mut Block, start_ms: u64) -> u64 {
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
        let (space, mut locks) = (block.space, 0);
        block.pairs.retain_mut(|pair| {
            if let Some(id) = new_id {
                pair.key = mode.key(id, space.user_key(&pair.key).1).into();
            }
            let is_marked = space.is_lock(pair);
            if !is_marked && !space.is_unmarked_lock(pair, self.header.timestamp) {
                return true;
            }
            locks += 1;
            let (value, until_ms) = expired_lock(&pair.value).unwrap_or_default();
            pair.value = value.into();
            // If this cluster's clock is behind, a free lock must remember its token for a while. An
            // unmarked one might be data, so its key stays.
            if is_marked {
                pair.expires_at_ms = until_ms;
            }
            !is_marked || until_ms > start_ms
        });
        locks
    }
}
