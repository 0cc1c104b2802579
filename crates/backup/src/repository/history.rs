//! Derives the keyspaces, users and uncertain keys of one time from the replayed rounds.

use std::collections::{BTreeMap, VecDeque};

use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::{AccessPolicy, ArchiveHeader};

use super::Uncertain;
use super::format::RoundEnd;
use super::replay::Target;
use crate::erasures::TxnRanges;
use crate::policy;
use crate::space::Scope;

/// Maximum number of earlier erasures that are kept to find the last exact time.
const PAST_ERASURES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct History {
    /// The end of the round that supplies the raw keys and the policy.
    pub ended_ts: u64,
    policy: Option<ArchiveHeader>,
    /// The live keyspaces of later rounds.
    later: BTreeMap<u32, KeyspaceMeta>,
    erasures: VecDeque<Uncertain>,
}

impl History {
    pub(super) fn add(&mut self, round: RoundEnd, target: Target) {
        self.erasures.extend(round.erasures);
        while self.erasures.len() > PAST_ERASURES_MAX && self.erasures[0].to_ts < target.timestamp {
            self.erasures.pop_front();
        }
        if round.ended_ts <= target.raw_ts {
            (self.ended_ts, self.policy) = (round.ended_ts, round.policy.or(self.policy.take()));
        } else if let (Some(policy), Some(later)) = (&mut self.policy, round.policy) {
            // The mode is permanent, and a commit before the time may have decided it.
            policy.api_v1 = later.api_v1;
            self.later.extend(
                later
                    .keyspaces
                    .into_iter()
                    .map(|keyspace| (keyspace.id, keyspace)),
            );
        }
    }

    /// Returns the policy, with those later keyspaces that were `written` by the time. The others may
    /// not have existed yet, and an overwrite would empty them.
    pub(super) fn take_policy(&mut self, written: &[u32]) -> Option<ArchiveHeader> {
        let mut header = self.policy.take()?;
        let mut keyspaces = [&header.keyspaces[..], &header.deleted_keyspaces].concat();
        let unnamed = written
            .iter()
            .filter(|id| policy::keyspace_name(&header, **id).is_none());
        for new in unnamed.filter_map(|id| self.later.remove(id)) {
            // A restore may have revived the ID, and the name may have been reused.
            keyspaces.retain(|old| old.id != new.id);
            for old in keyspaces.iter_mut().filter(|old| old.name == new.name) {
                old.set_state(KeyspaceState::Tombstone);
            }
            keyspaces.push(new);
        }
        keyspaces.sort_by_key(|keyspace| keyspace.id);
        let users = std::mem::take(&mut header.users);
        let quotas = std::mem::take(&mut header.quotas);
        policy::record(
            &mut header,
            &AccessPolicy {
                keyspaces,
                users,
                quotas,
                ..AccessPolicy::default()
            },
        );
        Some(header)
    }

    /// Returns the uncertain keys of an archive, and the last timestamp up to its own that has none.
    pub(super) fn into_uncertain(mut self, header: &ArchiveHeader) -> (Vec<Uncertain>, u64) {
        let selected = TxnRanges::of(Scope::of(header)).0;
        self.erasures.retain(|one| {
            selected[one.space() as usize]
                .clip(&one.start, &one.end, false)
                .next()
                .is_some()
        });
        let mut exact_ts = header.timestamp;
        for erasure in self.erasures.iter().rev() {
            if exact_ts <= erasure.to_ts {
                exact_ts = exact_ts.min(erasure.after_ts);
            }
        }
        self.erasures
            .retain(|erasure| header.timestamp <= erasure.to_ts);
        (self.erasures.into(), exact_ts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::tests::keyspace;

    #[test]
    fn later_keyspace_counts_only_if_it_was_written_by_the_time() {
        let live = |(id, name)| keyspace(id, name, KeyspaceState::Enabled);
        let ids = |keyspaces: &[KeyspaceMeta]| Vec::from_iter(keyspaces.iter().map(|one| one.id));
        for (written, expected, deleted) in [
            (1, &[1][..], &[2][..]),
            (2, &[1, 2], &[]),
            (3, &[1, 3], &[2]),
            (4, &[4], &[1, 2]),
        ] {
            let mut history = History {
                policy: Some(ArchiveHeader {
                    keyspaces: vec![live((1, "shop"))],
                    deleted_keyspaces: vec![keyspace(2, "revived", KeyspaceState::Tombstone)],
                    ..ArchiveHeader::default()
                }),
                later: [(2, "revived"), (3, "new"), (4, "shop")]
                    .map(|one| (one.0, live(one)))
                    .into(),
                ..History::default()
            };
            let header = history.take_policy(&[written]).unwrap();
            assert_eq!(
                [ids(&header.keyspaces), ids(&header.deleted_keyspaces)],
                [expected, deleted]
            );
        }
    }
}
