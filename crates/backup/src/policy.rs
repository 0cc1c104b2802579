//! The part of the access policy that an archive's header holds: keyspaces, users, grants and quotas.
//!
//! The header does not record whether access control is enabled.

use std::collections::BTreeSet;

use strata_access::{
    DEFAULT_KEYSPACE, KEYSPACE_ID_MAX, check_keyspace_name, check_user_name, find_keyspace,
};
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{
    AccessPolicy, ArchiveHeader, Grant, Quota, Role, UsageScope, User, Version1Use,
};

use crate::space::Scope;
use crate::{Error, Result, Selection};

/// Returns the header that a backup of only the selected keys would have. Where the selection
/// has no keyspace or no prefix, the archive's own applies.
///
/// # Errors
/// The archive does not cover all selected keys.
pub fn narrow(header: &ArchiveHeader, selection: &Selection) -> Result<ArchiveHeader> {
    let mut part = header.clone();
    let policy = AccessPolicy {
        keyspaces: header.keyspaces.clone(),
        users: header.users.clone(),
        quotas: header.quotas.clone(),
        ..AccessPolicy::default()
    };
    if let Some(name) = &selection.keyspace {
        let id = find_keyspace(&policy, name).map(|keyspace| keyspace.id);
        if !id.is_some_and(|id| Scope::of(header).has_keyspace(id)) {
            return Err(Error::NotCovered(format!("keyspace {name:?}")));
        }
        part.keyspace_id = id;
        part.set_api_v1(Version1Use::Undecided);
    }
    if !selection.prefix.is_empty() {
        if !selection.prefix.starts_with(&header.prefix) {
            let prefix = selection.prefix.escape_ascii();
            return Err(Error::NotCovered(format!(
                "all keys that start with \"{prefix}\""
            )));
        }
        part.prefix = selection.prefix.clone();
    }
    if Scope::of(&part) != Scope::of(header) {
        record(&mut part, &policy);
    }
    Ok(part)
}

/// Returns whether a keyspace is enabled or disabled, as opposed to deleted or being deleted.
pub(crate) fn is_live(keyspace: &KeyspaceMeta) -> bool {
    matches!(
        KeyspaceState::try_from(keyspace.state),
        Ok(KeyspaceState::Enabled | KeyspaceState::Disabled)
    )
}

/// Returns the keyspace with this name, unless it is deleted or being deleted.
pub(crate) fn find_live(policy: &AccessPolicy, name: &str) -> Result<KeyspaceMeta> {
    let keyspace = find_keyspace(policy, name).filter(is_live);
    keyspace.ok_or_else(|| Error::NoKeyspace(name.to_owned()))
}

/// Returns the IDs of the keyspaces that are deleted or being deleted.
pub(crate) fn deleted_ids(policy: &AccessPolicy) -> BTreeSet<u32> {
    let deleted = policy.keyspaces.iter().filter(|known| !is_live(known));
    deleted.map(|keyspace| keyspace.id).collect()
}

/// Returns the name of the keyspace with this ID, according to the archive's header.
#[must_use]
pub fn keyspace_name(header: &ArchiveHeader, id: u32) -> Option<&str> {
    if id == 0 {
        return Some(DEFAULT_KEYSPACE);
    }
    let position = (header.keyspaces).binary_search_by_key(&id, |keyspace| keyspace.id);
    Some(header.keyspaces[position.ok()?].name.as_str())
}

/// Copies the relevant part of the policy into the header: the keyspaces and grants that overlap
/// the archive's scope, and the users who hold those grants. If the archive covers all keys, the
/// header gets all users, and also lists the deleted keyspaces.
pub(crate) fn record(header: &mut ArchiveHeader, policy: &AccessPolicy) {
    let (scope, deleted) = (Scope::of(header), deleted_ids(policy));
    let has_keyspace = |id: u32| scope.has_keyspace(id) && !deleted.contains(&id);
    let overlaps = |grant: &Grant| match &grant.keys {
        Some(Keys::Prefix(prefix)) => scope.overlaps(&UsageScope {
            keyspace_id: None,
            prefix: prefix.clone(),
        }),
        Some(Keys::KeyspaceId(id)) => has_keyspace(*id),
        None => false,
    };
    let (mut keyspaces, mut users) = (policy.keyspaces.clone(), policy.users.clone());
    keyspaces.retain(|keyspace| has_keyspace(keyspace.id));
    users.retain_mut(|user| {
        user.grants.retain(overlaps);
        scope.is_whole() || !user.grants.is_empty()
    });
    let mut reserved = policy.keyspaces.clone();
    reserved.retain(|keyspace| scope.is_whole() && !is_live(keyspace));
    // A quota of a wider scope would limit other applications' keys too.
    let is_within = |own: &UsageScope| {
        scope.overlaps(own)
            && own.prefix.starts_with(scope.prefix)
            && own
                .keyspace_id
                .is_none_or(|id| id == 0 || keyspaces.iter().any(|known| known.id == id))
    };
    let quotas = policy
        .quotas
        .iter()
        .filter(|quota| quota.scope.as_ref().is_some_and(is_within));
    header.quotas = quotas
        .map(|quota| Quota {
            id: 0,
            is_exceeded: false,
            ..quota.clone()
        })
        .collect();
    (header.keyspaces, header.users) = (keyspaces, users);
    header.deleted_keyspaces = reserved;
}

/// Returns whether all names in a header are valid, and every keyspace ID that the header refers to
/// has a name.
pub(crate) fn is_well_formed(header: &ArchiveHeader) -> bool {
    let is_named = |id: u32| keyspace_name(header, id).is_some();
    let is_keyspace = |keyspace: &KeyspaceMeta| {
        (1..=KEYSPACE_ID_MAX).contains(&keyspace.id)
            && Scope::of(header).has_keyspace(keyspace.id)
            && check_keyspace_name(&keyspace.name).is_ok()
    };
    let is_deleted = |keyspace: &KeyspaceMeta| is_keyspace(keyspace) && !is_named(keyspace.id);
    let is_grant = |grant: &Grant| match &grant.keys {
        Some(Keys::Prefix(_)) => true,
        Some(Keys::KeyspaceId(id)) => is_named(*id),
        None => false,
    };
    let is_user = |user: &User| {
        check_user_name(&user.name).is_ok()
            && Role::try_from(user.role).is_ok()
            && user.grants.iter().all(is_grant)
    };
    header.keyspaces.is_sorted_by(|one, next| one.id < next.id)
        && header.keyspaces.iter().all(is_live)
        && header.keyspaces.iter().all(is_keyspace)
        && header.deleted_keyspaces.iter().all(is_deleted)
        && header.keyspace_id.is_none_or(is_named)
        && header.users.iter().all(is_user)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn keyspace(id: u32, name: &str, state: KeyspaceState) -> KeyspaceMeta {
        KeyspaceMeta {
            id,
            name: name.to_owned(),
            state: state.into(),
            ..KeyspaceMeta::default()
        }
    }

    pub(crate) fn user(name: &str, role: Role, keys: &[Keys]) -> User {
        let grant = |keys: &Keys| Grant {
            keys: Some(keys.clone()),
            read_only: false,
        };
        User {
            name: name.to_owned(),
            role: role.into(),
            grants: keys.iter().map(grant).collect(),
            id: 1,
        }
    }

    #[test]
    fn archive_records_only_the_live_keyspaces_and_grants_in_its_scope() {
        let (prefix, shop) = (Keys::Prefix("a/".into()), Keys::KeyspaceId(1));
        let policy = AccessPolicy {
            keyspaces: vec![
                keyspace(1, "shop", KeyspaceState::Enabled),
                keyspace(2, "paused", KeyspaceState::Disabled),
                keyspace(3, "leaving", KeyspaceState::Archived),
                keyspace(4, "gone", KeyspaceState::Tombstone),
            ],
            users: vec![
                user("app", Role::Client, &[prefix, shop, Keys::KeyspaceId(3)]),
                user("root", Role::Admin, &[]),
            ],
            ..AccessPolicy::default()
        };
        // Returns the keyspace IDs in the header, and the number of grants that each user has
        // there.
        let recorded = |keyspace_id: Option<u32>, prefix: &'static str| {
            let mut header = ArchiveHeader {
                keyspace_id,
                prefix: prefix.into(),
                ..ArchiveHeader::default()
            };
            record(&mut header, &policy);
            assert!(is_well_formed(&header));
            let deleted = if Scope::of(&header).is_whole() { 2 } else { 0 };
            assert_eq!(header.deleted_keyspaces.len(), deleted);
            (
                Vec::from_iter(header.keyspaces.iter().map(|keyspace| keyspace.id)),
                Vec::from_iter(header.users.iter().map(|user| user.grants.len())),
            )
        };
        assert_eq!(recorded(None, ""), (vec![1, 2], vec![2, 0]));
        assert_eq!(recorded(Some(1), "a/"), (vec![1], vec![1]));
        assert_eq!(recorded(Some(2), ""), (vec![2], vec![]));
        assert_eq!(recorded(None, "a/1"), (vec![], vec![1]));
        assert_eq!(recorded(None, "b"), (vec![], vec![]));
    }
}
