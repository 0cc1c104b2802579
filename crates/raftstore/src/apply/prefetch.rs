//! Finds the keys that a batch of entries will read.
//!
//! Commands are applied sequentially, so each cache miss in a compare-and-swap or append would
//! delay all later writes. The driver therefore prefetches these keys in parallel. Prefetching does
//! not affect the result.

use std::collections::BTreeSet;

use strata_proto::stratapb::data_command::Body;
use strata_storage::{Cf, keys};

use crate::message::apply::ApplyTask;

/// Maximum number of keys prefetched for one batch. Their blocks must stay cached until apply needs
/// them.
pub(crate) const PREFETCH_KEYS_MAX: usize = 1024;

/// Returns the engine keys that the commands in `tasks` will read, up to the first
/// `PREFETCH_KEYS_MAX`. Skips entries that cannot be decoded, because that error is reported when
/// they are applied.
pub(crate) fn keys_to_read(tasks: &[ApplyTask]) -> BTreeSet<(Cf, Vec<u8>)> {
    let entries = tasks.iter().flat_map(|task| match task {
        ApplyTask::Entries(task) => &task.entries[..],
        _ => &[],
    });
    entries
        .filter_map(|entry| super::decode(0, entry).ok().flatten())
        .flat_map(|entry| entry.commands)
        .filter_map(|command| match command.body? {
            Body::CompareAndSwap(swap) => Some((swap.space(), swap.key)),
            Body::Append(append) => Some((append.space(), append.key)),
            _ => None,
        })
        .take(PREFETCH_KEYS_MAX)
        .map(|(space, key)| (keys::raw_cf(space), keys::raw_key(space, &key)))
        .collect()
}
