//! The keys that a batch of entries will read.
//!
//! Apply executes commands one after the other, so each cache miss of a compare-and-swap or an append would
//! delay all later writes. The driver loads these keys in parallel first. That has no effect on the result.

use std::collections::BTreeSet;

use strata_proto::stratapb::data_command::Body;
use strata_storage::{Cf, keys};

use crate::message::apply::ApplyTask;

/// Most keys of one batch: their blocks must stay in the cache until apply needs them.
pub(crate) const PREFETCH_KEYS_MAX: usize = 1024;

/// Engine keys of the first commands that read. Entries that cannot be decoded are left to apply.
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
