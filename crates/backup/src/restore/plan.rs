//! Plans the changes to the target's keyspaces and users.
//!
//! Each change is tried on a copy of the target's policy, so that a conflict is found before
//! anything changes. A plan holds only the changes that the target still needs, so a resumed
//! restore simply makes a new plan.

use std::collections::BTreeMap;

use strata_access::{ChangeError, apply, describe, find_keyspace, find_user, keyspace_record};
use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{
    AccessPolicy, AddUser, ArchiveHeader, ChangeGrant, ChangeKeyspaceRequest, Grant, PutKeyspace,
    User, change_grant, grant,
};

use crate::{Error, Result, keyspace_name};

/// What a restore does with keyspaces.
#[derive(Debug, Default)]
pub(super) struct Keyspaces {
    /// The changes to make before any data is written. They make the archive's keyspaces writable,
    /// and reserve the IDs of the keyspaces that the archive lists as deleted.
    pub(super) before: Vec<ChangeKeyspaceRequest>,
    /// The changes that disable keyspaces. They must follow the last write, because stores refuse
    /// writes to a disabled keyspace.
    pub(super) after: Vec<ChangeKeyspaceRequest>,
    /// Warnings to show the user before the first change.
    pub(super) warnings: Vec<String>,
    /// Maps ID to name for each keyspace that is in the target but not in the archive. Includes
    /// deleted keyspaces.
    others: BTreeMap<u32, String>,
}

/// Applies `change` to `policy`, which is a local copy. Returns whether the policy changed.
fn try_change(policy: &mut AccessPolicy, change: &Change) -> Result<bool, ChangeError> {
    let Some(next) = apply(policy, change, 0)? else {
        return Ok(false);
    };
    *policy = next;
    Ok(true)
}

impl Keyspaces {
    /// Plans the changes, and adds the archive's keyspaces to `target`.
    pub(super) fn plan(header: &ArchiveHeader, target: &mut AccessPolicy) -> Result<Self> {
        let mut plan = Keyspaces::default();
        for keyspace in &header.keyspaces {
            let (name, id) = (&keyspace.name, keyspace.id);
            let conflict = |reason: &str, advice: &str| {
                Error::Conflict(format!(
                    "the archive's keyspace {name:?} with ID {id} conflicts with this cluster ({reason}): {advice}"
                ))
            };
            let request = |action: Action| ChangeKeyspaceRequest {
                action: action.into(),
                name: name.clone(),
                id: (action == Action::Create).then_some(id),
            };
            let known = find_keyspace(target, name).map(|known| (known.id, known.state()));
            let enabled = Change::PutKeyspace(PutKeyspace {
                id,
                name: name.clone(),
                state: KeyspaceState::Enabled.into(),
                previous: keyspace_record(target, id).map(|recorded| recorded.state),
            });
            try_change(target, &enabled).map_err(|error| {
                let advice = match known {
                    Some((_, KeyspaceState::Archived)) => {
                        "finish that with `strata keyspace delete`"
                    }
                    Some(_) => "delete that keyspace, or restore into a new cluster",
                    None => "restore into a new cluster",
                };
                conflict(&error.to_string(), advice)
            })?;
            let is_disabled = keyspace.state() == KeyspaceState::Disabled;
            match known {
                None => plan.before.push(request(Action::Create)),
                // An interrupted restore may already have disabled the keyspace.
                Some((_, KeyspaceState::Disabled)) if is_disabled => {
                    plan.before.push(request(Action::Enable));
                }
                Some((_, KeyspaceState::Disabled)) => {
                    let advice = "enable it with `strata keyspace enable`";
                    return Err(conflict("it is disabled", advice));
                }
                Some(_) => {}
            }
            // If the archive is limited to a prefix, it covers only part of the keyspace, and
            // clients may be using the rest. In that case, never disable a keyspace that is already
            // enabled. This holds even if an earlier run of this restore created or enabled the
            // keyspace, because a resumed restore cannot tell who enabled it.
            let may_be_in_use =
                !header.prefix.is_empty() && matches!(known, Some((_, KeyspaceState::Enabled)));
            if is_disabled && may_be_in_use {
                plan.warnings.push(format!(
                    "keyspace {name:?} stays enabled, although it is disabled in the archive"
                ));
            } else if is_disabled {
                plan.after.push(request(Action::Disable));
            }
        }
        for deleted in &header.deleted_keyspaces {
            if keyspace_record(target, deleted.id).is_none() {
                plan.before.push(ChangeKeyspaceRequest {
                    action: Action::Reserve.into(),
                    name: deleted.name.clone(),
                    id: Some(deleted.id),
                });
            }
        }
        for keyspace in &target.keyspaces {
            let (name, id) = (&keyspace.name, keyspace.id);
            if keyspace_name(header, id).is_some() {
                continue;
            }
            // A salvaged archive may hold a keyspace's data without the keyspace's name. The user
            // must then create the keyspace before the restore, because an ID cannot be given a
            // name once it holds data. So if the archive is salvaged, an enabled keyspace that
            // exists only in the target causes a warning instead of a conflict.
            if header.salvaged && keyspace.state() == KeyspaceState::Enabled {
                plan.warnings.push(format!(
                    "keyspace {name:?} receives any data that the archive holds under ID {id}"
                ));
            } else {
                plan.others.insert(id, name.clone());
            }
        }
        Ok(plan)
    }

    /// Checks `ids`, the keyspace IDs found in the archive's data. Fails if the target uses one of
    /// these IDs for a keyspace that is not in the archive. Checking the header is not enough:
    /// clients may write under an ID that has no name, and the header does not list such IDs.
    pub(super) fn check_data(&self, ids: impl IntoIterator<Item = u32>) -> Result<()> {
        match (ids.into_iter()).find_map(|id| self.others.get_key_value(&id)) {
            None => Ok(()),
            Some((id, name)) => Err(Error::Conflict(format!(
                "the archive has data of an unnamed keyspace with ID {id}, which this cluster has given to keyspace {name:?}: restore into a new cluster"
            ))),
        }
    }
}

/// Returns the changes that add the archive's users and grants to `target`, skipping any that
/// `target` already has.
pub(super) fn users(header: &ArchiveHeader, mut target: AccessPolicy) -> Result<Vec<Change>> {
    let mut changes = Vec::new();
    for user in &header.users {
        let conflict = |reason: String| {
            Error::Conflict(format!(
                "the archive's user {:?} conflicts with this cluster ({reason}): resolve that, or restore without users",
                user.name
            ))
        };
        let mut wanted = vec![Change::AddUser(AddUser {
            name: user.name.clone(),
            role: user.role,
        })];
        for grant in &user.grants {
            wanted.push(grant_change(header, &target, user, grant).map_err(conflict)?);
        }
        for change in wanted {
            if try_change(&mut target, &change).map_err(|error| conflict(error.to_string()))? {
                changes.push(change);
            }
        }
    }
    Ok(changes)
}

/// Returns the change that adds a grant. Fails if the user already has a grant on these keys with
/// different access. Also fails if the grant's keyspace has a different name or ID in the target,
/// or is missing there.
fn grant_change(
    header: &ArchiveHeader,
    target: &AccessPolicy,
    user: &User,
    wanted: &Grant,
) -> Result<Change, String> {
    let keys = match &wanted.keys {
        Some(grant::Keys::Prefix(prefix)) => Some(change_grant::Keys::Prefix(prefix.clone())),
        Some(grant::Keys::KeyspaceId(id)) => {
            let name = keyspace_name(header, *id).unwrap_or_default();
            if find_keyspace(target, name).is_none_or(|known| known.id != *id) {
                return Err(format!("keyspace {name:?} with ID {id} does not exist"));
            }
            Some(change_grant::Keys::Keyspace(name.to_owned()))
        }
        None => None,
    };
    let change = Change::Grant(ChangeGrant {
        user: user.name.clone(),
        keys,
        read_only: wanted.read_only,
    });
    let differs = |known: &Grant| known.keys == wanted.keys && known.read_only != wanted.read_only;
    match find_user(target, &user.name).is_some_and(|known| known.grants.iter().any(differs)) {
        true => Err(format!("to {} would change a grant", describe(&change))),
        false => Ok(change),
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::keyspacepb::KeyspaceMeta;
    use strata_proto::keyspacepb::KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
    use strata_proto::stratapb::Role;

    use super::*;
    use crate::policy::tests::{keyspace, user};

    fn header() -> ArchiveHeader {
        let keys = [grant::Keys::Prefix("a/".into()), grant::Keys::KeyspaceId(1)];
        ArchiveHeader {
            keyspaces: vec![keyspace(1, "shop", Enabled), keyspace(2, "old", Disabled)],
            users: vec![user("app", Role::Client, &keys)],
            ..ArchiveHeader::default()
        }
    }

    fn plan(keyspaces: Vec<KeyspaceMeta>) -> Result<Keyspaces> {
        plan_for(&header(), keyspaces)
    }

    fn plan_for(header: &ArchiveHeader, keyspaces: Vec<KeyspaceMeta>) -> Result<Keyspaces> {
        let mut target = AccessPolicy {
            keyspaces,
            ..AccessPolicy::default()
        };
        Keyspaces::plan(header, &mut target)
    }

    fn actions(requests: &[ChangeKeyspaceRequest]) -> Vec<(Action, &str)> {
        (requests
            .iter()
            .map(|request| (request.action(), request.name.as_str())))
        .collect()
    }

    #[test]
    fn keyspaces_are_disabled_only_after_writing_even_in_a_resumed_restore() {
        let first = plan(vec![keyspace(1, "shop", Tombstone)]).unwrap();
        assert_eq!(
            actions(&first.before),
            [(Action::Create, "shop"), (Action::Create, "old")]
        );
        assert_eq!(first.before[1].id, Some(2));
        let resumed = plan(header().keyspaces).unwrap();
        assert_eq!(actions(&resumed.before), [(Action::Enable, "old")]);
        for planned in [first, resumed] {
            assert_eq!(actions(&planned.after), [(Action::Disable, "old")]);
        }
    }

    #[test]
    fn restoring_a_prefix_leaves_an_enabled_keyspace_enabled() {
        let header = ArchiveHeader {
            keyspaces: vec![keyspace(2, "old", Disabled)],
            keyspace_id: Some(2),
            prefix: "a/".into(),
            ..ArchiveHeader::default()
        };
        let live = plan_for(&header, vec![keyspace(2, "old", Enabled)]).unwrap();
        assert!(live.before.is_empty() && live.after.is_empty());
        assert_eq!(live.warnings.len(), 1);
        for known in [Vec::new(), header.keyspaces.clone()] {
            let planned = plan_for(&header, known).unwrap();
            assert_eq!(actions(&planned.after), [(Action::Disable, "old")]);
        }
    }

    #[test]
    fn existing_keyspace_not_named_in_the_archive_accepts_only_salvaged_data() {
        let known = vec![
            keyspace(7, "named", Enabled),
            keyspace(8, "gone", Tombstone),
        ];
        plan(known.clone()).unwrap().check_data([7]).unwrap_err();
        let salvaged = ArchiveHeader {
            salvaged: true,
            ..header()
        };
        let planned = plan_for(&salvaged, known).unwrap();
        planned.check_data([7]).unwrap();
        planned.check_data([8]).unwrap_err();
    }

    #[test]
    fn conflicting_keyspace_in_the_target_is_rejected() {
        for (known, reason) in [
            (keyspace(3, "shop", Enabled), "already exists, with ID 3"),
            (keyspace(1, "other", Enabled), "belongs to keyspace"),
            (keyspace(1, "other", Tombstone), "belongs to keyspace"),
            (keyspace(1, "shop", Archived), "is being deleted"),
            (keyspace(1, "shop", Disabled), "it is disabled"),
        ] {
            let error = plan(vec![known]).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        let planned = plan(vec![keyspace(7, "other", Tombstone)]).unwrap();
        planned.check_data([1, 2, 8]).unwrap();
        planned.check_data([1, 7]).unwrap_err();
    }

    #[test]
    fn users_and_grants_are_added_but_never_changed() {
        let changes = |known: Vec<User>| {
            let target = AccessPolicy {
                users: known,
                keyspaces: header().keyspaces,
                ..AccessPolicy::default()
            };
            users(&header(), target).map(|changes| changes.len())
        };
        assert_eq!(changes(Vec::new()).unwrap(), 3);
        assert_eq!(changes(vec![user("app", Role::Client, &[])]).unwrap(), 2);
        assert_eq!(changes(header().users).unwrap(), 0);
        let mut reader = header().users.remove(0);
        reader.grants[0].read_only = true;
        let nested = [grant::Keys::Prefix("a/b".into())];
        for (known, reason) in [
            (reader, "would change a grant"),
            (user("app", Role::Admin, &[]), "already has the role admin"),
            (user("other", Role::Client, &nested), "overlaps"),
        ] {
            let error = changes(vec![known]).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        let namesake = AccessPolicy {
            keyspaces: vec![keyspace(3, "shop", Enabled)],
            ..AccessPolicy::default()
        };
        users(&header(), namesake).unwrap_err();
    }
}
