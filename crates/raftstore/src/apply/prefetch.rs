//! Finds the keys that a batch of entries will read.
//!
//! Commands are applied sequentially, so each cache miss in a compare-and-swap, append or add
//! would delay all later writes. The driver therefore prefetches these keys in parallel. Prefetching
//! does not affect the result.

use std::collections::BTreeSet;

use prost::Message;
use strata_proto::eraftpb::EntryType;
use strata_proto::stratapb::{AddCommand, AppendCommand, CompareAndSwapCommand};
use strata_storage::{Cf, keys};

use crate::message::apply::ApplyTask;

/// Maximum number of keys prefetched for one batch. Their blocks must stay cached until apply needs
/// them.
pub(crate) const PREFETCH_KEYS_MAX: usize = 1024;

/// The fields of an `EntryCommand` that read. Decoding skips all others, however many keys they have.
#[derive(Message)]
struct EntryReads {
    #[prost(message, repeated, tag = "3")]
    commands: Vec<CommandReads>,
}

/// The same for a `DataCommand`.
#[derive(Message)]
struct CommandReads {
    #[prost(message, optional, boxed, tag = "4")]
    swap: Option<Box<CompareAndSwapCommand>>,
    #[prost(message, optional, boxed, tag = "5")]
    append: Option<Box<AppendCommand>>,
    #[prost(message, optional, boxed, tag = "10")]
    add: Option<Box<AddCommand>>,
}

/// Returns the engine keys that the commands in `tasks` will read, up to the first
/// `PREFETCH_KEYS_MAX`. Skips entries that cannot be decoded, because that error is reported when
/// they are applied.
pub(crate) fn keys_to_read(tasks: &[ApplyTask]) -> BTreeSet<(Cf, Vec<u8>)> {
    let entries = tasks.iter().flat_map(|task| match task {
        ApplyTask::Entries(task) => &task.entries[..],
        _ => &[],
    });
    entries
        .filter(|entry| entry.entry_type() == EntryType::EntryNormal)
        .filter_map(|entry| EntryReads::decode(entry.data.clone()).ok())
        .flat_map(|entry| entry.commands)
        .filter_map(|command| match (command.swap, command.append) {
            (Some(swap), _) => Some((swap.space(), swap.key)),
            (_, Some(append)) => Some((append.space(), append.key)),
            _ => command.add.map(|add| (add.space(), add.key)),
        })
        .take(PREFETCH_KEYS_MAX)
        .map(|(space, key)| (keys::raw_cf(space), keys::raw_key(space, &key)))
        .collect()
}

#[cfg(test)]
mod tests {
    use strata_proto::eraftpb::Entry;
    use strata_proto::stratapb::data_command::Body;
    use strata_proto::stratapb::{DataCommand, EntryCommand, RawSpace};

    use super::*;
    use crate::message::apply::EntriesTask;

    #[test]
    fn keys_of_swaps_appends_and_adds_are_prefetched() {
        let bodies = [
            Body::CompareAndSwap(CompareAndSwapCommand {
                key: "a".into(),
                ..Default::default()
            }),
            Body::Write(Default::default()),
            Body::Append(AppendCommand {
                key: "b".into(),
                ..Default::default()
            }),
            Body::Add(AddCommand {
                key: "c".into(),
                ..Default::default()
            }),
        ];
        let commands = bodies.map(|body| DataCommand {
            session: None,
            body: Some(body),
        });
        let command = EntryCommand {
            commands: commands.into(),
            ..Default::default()
        };
        let task = ApplyTask::Entries(EntriesTask {
            region_id: 1,
            entries: vec![Entry {
                data: command.encode_to_vec().into(),
                ..Default::default()
            }],
            proposals: Vec::new(),
            committed: Default::default(),
        });
        let expected = [b"a", b"b", b"c"].map(|key| (Cf::Raw, keys::raw_key(RawSpace::RawV1, key)));
        assert_eq!(keys_to_read(&[task]), expected.into());
    }
}
