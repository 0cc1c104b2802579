//! Tells the user which keys do not get their earlier value because of a lock.
//!
//! Writing a lock would revive an old token, and replacing one would evict its holder. That can cost data:
//! a key may have become a lock since the backup, and a value can have the form of an unmarked lock.

use std::collections::BTreeSet;
use std::sync::Arc;

use strata_proto::stratapb::ArchiveHeader;

use crate::{Progress, Space, keyspace_name};

/// Maximum number of keys that a restore reports to the user as being treated as applications'
/// locks.
const NAMED_MAX: usize = 100;

pub(super) struct LockNames<'a> {
    header: &'a ArchiveHeader,
    progress: Arc<dyn Progress>,
    /// The keys that have already been reported to the user as applications' locks. An overwrite
    /// compares each key in several passes, but should report it only once.
    named: BTreeSet<(Space, Vec<u8>)>,
}

impl<'a> LockNames<'a> {
    pub(super) fn new(header: &'a ArchiveHeader, progress: Arc<dyn Progress>) -> Self {
        LockNames {
            header,
            progress,
            named: BTreeSet::new(),
        }
    }

    pub(super) fn name(&mut self, space: Space, key: &[u8]) {
        if self.named.len() > NAMED_MAX || !self.named.insert((space, key.to_vec())) {
            return;
        }
        if self.named.len() > NAMED_MAX {
            return self
                .progress
                .note("more keys count as locks: to name them, select a --prefix");
        }
        let (id, key) = space.user_key(key);
        let name = id.and_then(|id| keyspace_name(self.header, id));
        let place = name.map_or(String::new(), |name| format!(" in keyspace {name}"));
        self.progress.note(&format!(
            "\"{}\"{place} counts as a lock, so it does not get its earlier value",
            key.escape_ascii()
        ));
    }
}
