//! Validates a change of the policy, and builds the next version.
//!
//! Invariants
//! * Any two granted prefixes are equal or disjoint. A client's transaction stays within one grant.
//!   Its locks therefore name only keys that every user of that grant can see.
//! * A keyspace's ID is never reused for a keyspace with another name.
//! * While access control is enabled, the last administrator cannot be removed.
//! * A viewer's grants are read-only, and every token has a user.

use bytes::Bytes;
use prost::Message;
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::refusal::{KEYSPACE_BEING_DELETED, KEYSPACE_MISSING, NEEDS_LEVEL};
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{
    AccessPolicy, AddUser, ChangeGrant, ChangeQuota, Grant, PutKeyspace, Quota, Role, UsageScope,
    User, change_grant, grant,
};
use strata_raftstore::TOKEN_LEVEL;

use crate::policy::{
    DEFAULT_KEYSPACE, KEYSPACE_ID_MAX, PREFIX_BYTES_MAX, check_keyspace_name, check_user_name,
    count_role, find_keyspace, name_of, role_name, shown, user_position, uses_last_name,
};
use crate::tokens::{add_token, revoke_token, token_id};

/// Maximum size of the encoded policy. The policy and the store list must fit together in one
/// handshake message.
const POLICY_BYTES_MAX: usize = 512 << 10;
/// Maximum number of grants per user. The number is limited because a scan may visit every granted
/// range.
const GRANTS_MAX: usize = 256;
/// Maximum number of quotas. A put is compared with each exceeded one.
const QUOTAS_MAX: usize = 1024;

/// Why a change is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change is malformed, or would violate an invariant or a limit.
    #[error("{0}")]
    Invalid(String),
    /// The user, grant, quota or keyspace does not exist.
    #[error("{0}")]
    NotFound(String),
}

use ChangeError::{Invalid, NotFound};

/// Checks that all stores of a cluster at this level understand a change. An older one would drop
/// the tokens, and take a viewer for a client.
///
/// # Errors
/// The change needs a higher level.
pub fn check_level(change: &Change, level: u64) -> Result<(), String> {
    let subject = match change {
        _ if level >= TOKEN_LEVEL => return Ok(()),
        Change::AddToken(_) => "a token",
        Change::AddUser(user) if user.role() == Role::Viewer => "the role viewer",
        _ => return Ok(()),
    };
    let advice = format!("{TOKEN_LEVEL}, but the cluster has level {level}: upgrade all nodes");
    Err(NEEDS_LEVEL.about(subject, advice))
}

/// Applies a change, and returns the next version of the policy, or `None` if the change has no
/// effect. `now_seconds` is the time since 1970.
///
/// # Errors
/// The change is refused.
pub fn apply(
    policy: &AccessPolicy,
    change: &Change,
    now_seconds: i64,
) -> Result<Option<AccessPolicy>, ChangeError> {
    let mut next = policy.clone();
    match change {
        Change::AddUser(user) => add_user(&mut next, user)?,
        Change::RemoveUser(name) => remove_user(&mut next, name)?,
        Change::Grant(change) => grant(&mut next, change)?,
        Change::Revoke(change) => revoke(&mut next, change)?,
        Change::Quota(change) => change_quota(&mut next, change)?,
        Change::AddToken(token) => add_token(&mut next, token, now_seconds)?,
        Change::RevokeToken(id) => revoke_token(&mut next, id)?,
        Change::Enable(enabled) => next.enabled = *enabled,
        Change::LastCommonName(last) => next.last_common_name = Some(*last),
        Change::PutKeyspace(keyspace) => put_keyspace(&mut next, keyspace, now_seconds)?,
    }
    if next == *policy {
        return Ok(None);
    }
    // Record the rule, so that enabling or disabling access control renames nobody.
    next.last_common_name.get_or_insert(uses_last_name(policy));
    // Check the size limit only for additions, so that other changes remain possible when the
    // policy is full.
    let is_addition = matches!(change, Change::AddUser(_) | Change::Grant(_))
        || next.tokens.len() > policy.tokens.len()
        || next.quotas.len() > policy.quotas.len()
        || next.keyspaces.len() > policy.keyspaces.len();
    if is_addition && next.encoded_len() > POLICY_BYTES_MAX {
        return Err(Invalid(format!(
            "users, grants, tokens, quotas and keyspaces may take at most {} KiB: remove some users or grants",
            POLICY_BYTES_MAX >> 10
        )));
    }
    assert_invariants_kept(policy, &next);
    next.version += 1;
    Ok(Some(next))
}

/// Panics if a change has lost a keyspace's ID or the last administrator. Only the change is judged,
/// because `before` may come from another node.
fn assert_invariants_kept(before: &AccessPolicy, after: &AccessPolicy) {
    let mut kept = after.keyspaces.iter();
    for KeyspaceMeta { id, name, .. } in &before.keyspaces {
        assert!(
            kept.any(|keyspace| keyspace.id == *id && keyspace.name == *name),
            "ID {id} belonged to keyspace {name:?}, but now to {:?}",
            after.keyspaces.iter().find(|keyspace| keyspace.id == *id)
        );
    }
    let [had, has] = [before, after].map(|policy| count_role(policy, Role::Admin));
    assert!(
        !after.enabled || had == 0 || has > 0,
        "the administrators went from {had} to {has} while access control is enabled"
    );
}

/// Describes a valid change in one line, for the log.
#[must_use]
pub fn describe(change: &Change) -> String {
    match change {
        Change::AddUser(user) => format!("add {} {:?}", role_name(user.role()), user.name),
        Change::RemoveUser(name) => format!("remove user {name:?}"),
        Change::Grant(change) => {
            let access = if change.read_only { " read-only" } else { "" };
            format!("grant {}{access} to {:?}", keys_of(change), change.user)
        }
        Change::Revoke(change) => format!("revoke {} from {:?}", keys_of(change), change.user),
        Change::Quota(ChangeQuota {
            keyspace,
            prefix,
            limit_bytes,
        }) => match limit_bytes {
            Some(bytes) => format!("limit {} to {bytes} bytes", name_of(keyspace, prefix)),
            None => format!("remove the quota of {}", name_of(keyspace, prefix)),
        },
        Change::AddToken(token) => {
            format!("add token {} for {:?}", token_id(&token.hash), token.user)
        }
        Change::RevokeToken(id) => format!("revoke token {id}"),
        Change::Enable(true) => "enable access control".to_owned(),
        Change::Enable(false) => "disable access control".to_owned(),
        Change::LastCommonName(true) => "use the last common name".to_owned(),
        Change::LastCommonName(false) => "use the first common name".to_owned(),
        Change::PutKeyspace(keyspace) => format!(
            "set keyspace {:?} with ID {} to {}",
            keyspace.name,
            keyspace.id,
            keyspace.state().as_str_name()
        ),
    }
}

fn keys_of(change: &ChangeGrant) -> String {
    match &change.keys {
        Some(change_grant::Keys::Prefix(prefix)) => format!("prefix {}", shown(prefix)),
        Some(change_grant::Keys::Keyspace(name)) => format!("keyspace {name:?}"),
        None => "no keys".to_owned(),
    }
}

fn add_user(policy: &mut AccessPolicy, user: &AddUser) -> Result<(), ChangeError> {
    let AddUser { name, role } = user;
    check_user_name(name).map_err(Invalid)?;
    Role::try_from(*role).map_err(|_| Invalid(format!("role {role} is not supported")))?;
    match user_position(policy, name) {
        Ok(position) if policy.users[position].role == *role => Ok(()),
        Ok(position) => Err(Invalid(format!(
            "user {name:?} already has the role {}: remove the user first",
            role_name(policy.users[position].role())
        ))),
        Err(position) => {
            let user = User {
                name: name.clone(),
                role: *role,
                grants: Vec::new(),
                id: policy.version + 1,
            };
            policy.users.insert(position, user);
            Ok(())
        }
    }
}

pub(crate) fn existing_user(policy: &AccessPolicy, name: &str) -> Result<usize, ChangeError> {
    check_user_name(name).map_err(Invalid)?;
    user_position(policy, name).map_err(|_| NotFound(format!("user {name:?} does not exist")))
}

fn remove_user(policy: &mut AccessPolicy, name: &str) -> Result<(), ChangeError> {
    let position = existing_user(policy, name)?;
    let removed = policy.users.remove(position);
    policy.tokens.retain(|token| token.user != name);
    if policy.enabled && removed.role() == Role::Admin && count_role(policy, Role::Admin) == 0 {
        return Err(Invalid(format!(
            "{name:?} is the last administrator: add another first"
        )));
    }
    Ok(())
}

/// Returns the keys that a grant change refers to, converted to the form that the policy stores.
fn recorded_keys(policy: &AccessPolicy, change: &ChangeGrant) -> Result<grant::Keys, ChangeError> {
    match &change.keys {
        Some(change_grant::Keys::Prefix(prefix)) => {
            let scope = find_scope(policy, "", prefix.clone())?;
            Ok(grant::Keys::Prefix(scope.prefix))
        }
        Some(change_grant::Keys::Keyspace(name)) => {
            existing_keyspace(policy, name).map(grant::Keys::KeyspaceId)
        }
        None => Err(Invalid("a grant needs a prefix or a keyspace".to_owned())),
    }
}

fn grant(policy: &mut AccessPolicy, change: &ChangeGrant) -> Result<(), ChangeError> {
    let (name, position) = (&change.user, existing_user(policy, &change.user)?);
    let keys = recorded_keys(policy, change)?;
    let role = policy.users[position].role();
    if role.includes(Role::Admin) {
        return Err(Invalid(format!(
            "{name:?} is not a client, and may already use all keys"
        )));
    }
    if role == Role::Viewer && !change.read_only {
        return Err(Invalid(format!(
            "{name:?} is a viewer, and may change nothing: add --read-only"
        )));
    }
    if let grant::Keys::Prefix(prefix) = &keys {
        check_not_nested(policy, prefix)?;
    }
    let (keys, read_only) = (Some(keys), change.read_only);
    let grants = &mut policy.users[position].grants;
    match grants.iter().position(|grant| grant.keys == keys) {
        Some(known) => grants[known].read_only = read_only,
        None if grants.len() < GRANTS_MAX => grants.push(Grant { keys, read_only }),
        None => return Err(Invalid(format!("a user has at most {GRANTS_MAX} grants"))),
    }
    Ok(())
}

fn check_not_nested(policy: &AccessPolicy, prefix: &[u8]) -> Result<(), ChangeError> {
    for user in &policy.users {
        for grant in &user.grants {
            if let Some(grant::Keys::Prefix(other)) = &grant.keys
                && other != prefix
                && (other.starts_with(prefix) || prefix.starts_with(other))
            {
                return Err(Invalid(format!(
                    "prefix {} overlaps prefix {} of user {:?}: granted prefixes must be equal or \
                     disjoint",
                    shown(prefix),
                    shown(other),
                    user.name
                )));
            }
        }
    }
    Ok(())
}

fn revoke(policy: &mut AccessPolicy, change: &ChangeGrant) -> Result<(), ChangeError> {
    let position = existing_user(policy, &change.user)?;
    let keys = Some(recorded_keys(policy, change)?);
    let grants = &mut policy.users[position].grants;
    let Some(known) = grants.iter().position(|grant| grant.keys == keys) else {
        let (name, keys) = (&change.user, keys_of(change));
        return Err(NotFound(format!("user {name:?} has no grant for {keys}")));
    };
    grants.remove(known);
    Ok(())
}

/// Sets or removes a quota.
fn change_quota(policy: &mut AccessPolicy, change: &ChangeQuota) -> Result<(), ChangeError> {
    let scope = Some(find_scope(policy, &change.keyspace, change.prefix.clone())?);
    let (id, quotas) = (policy.version + 1, &mut policy.quotas);
    match (
        quotas.iter().position(|known| known.scope == scope),
        change.limit_bytes,
    ) {
        (Some(known), Some(limit_bytes)) => {
            // Whoever raises a quota wants writes to resume at once.
            quotas[known].is_exceeded &= limit_bytes <= quotas[known].limit_bytes;
            quotas[known].limit_bytes = limit_bytes;
        }
        (Some(known), None) => drop(quotas.remove(known)),
        (None, Some(limit_bytes)) if quotas.len() < QUOTAS_MAX => {
            quotas.push(Quota {
                scope,
                limit_bytes,
                is_exceeded: false,
                id,
            });
        }
        (None, Some(_)) => {
            return Err(Invalid(format!(
                "a cluster has at most {QUOTAS_MAX} quotas"
            )));
        }
        (None, None) => {
            let name = name_of(&change.keyspace, &change.prefix);
            return Err(NotFound(format!("a quota for {name} does not exist")));
        }
    }
    quotas.sort_by_key(|quota| !quota.is_exceeded);
    Ok(())
}

/// Returns the scope of a prefix in a keyspace, or in API v1 if the name is empty.
///
/// # Errors
/// The keyspace does not exist, or the prefix is too long.
pub fn find_scope(
    policy: &AccessPolicy,
    keyspace: &str,
    prefix: Bytes,
) -> Result<UsageScope, ChangeError> {
    if prefix.len() > PREFIX_BYTES_MAX {
        return Err(Invalid(format!(
            "a prefix has at most {PREFIX_BYTES_MAX} bytes"
        )));
    }
    let keyspace_id = match keyspace {
        "" => None,
        name => Some(existing_keyspace(policy, name)?),
    };
    Ok(UsageScope {
        keyspace_id,
        prefix,
    })
}

/// Returns the ID of the keyspace with this name.
fn existing_keyspace(policy: &AccessPolicy, name: &str) -> Result<u32, ChangeError> {
    check_keyspace_name(name).map_err(Invalid)?;
    let missing = || NotFound(KEYSPACE_MISSING.about(format_args!("{name:?}"), ""));
    Ok(find_keyspace(policy, name).ok_or_else(missing)?.id)
}

fn put_keyspace(
    policy: &mut AccessPolicy,
    wanted: &PutKeyspace,
    now_seconds: i64,
) -> Result<(), ChangeError> {
    use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
    let (name, id) = (&wanted.name, wanted.id);
    check_keyspace_name(name).map_err(Invalid)?;
    let state =
        KeyspaceState::try_from(wanted.state).map_err(|error| Invalid(error.to_string()))?;
    if name == DEFAULT_KEYSPACE {
        return Err(Invalid(format!("keyspace {name} cannot be changed")));
    }
    if !(1..=KEYSPACE_ID_MAX).contains(&id) {
        return Err(Invalid(format!(
            "a keyspace's ID must be from 1 to {KEYSPACE_ID_MAX}"
        )));
    }
    // Keyspace names must be unique, but the name of a deleted keyspace may be reused.
    if state != Tombstone
        && let Some(other) = find_keyspace(policy, name).filter(|other| other.id != id)
    {
        return Err(Invalid(format!(
            "keyspace {name:?} already exists, with ID {}",
            other.id
        )));
    }
    // For an unused ID, first insert a tombstone record with this name. Creating a keyspace is then
    // the same state change as restoring a deleted keyspace.
    let position = (policy.keyspaces).binary_search_by_key(&id, |keyspace| keyspace.id);
    let recorded = position.ok().map(|at| policy.keyspaces[at].state);
    let position = position.unwrap_or_else(|position| {
        let unused = KeyspaceMeta {
            id,
            name: name.clone(),
            state: Tombstone.into(),
            created_at: now_seconds,
            ..KeyspaceMeta::default()
        };
        policy.keyspaces.insert(position, unused);
        position
    });
    let known = &mut policy.keyspaces[position];
    if known.name != *name {
        return Err(Invalid(format!(
            "ID {id} belongs to keyspace {:?}, and IDs are never reused",
            known.name
        )));
    }
    // The keyspace must be in the state that the change expects, or already in the requested state.
    // Without this check, a delayed `enable` would restore a deleted keyspace.
    if recorded != wanted.previous && recorded != Some(wanted.state) {
        return Err(Invalid(format!("keyspace {name:?} has changed meanwhile")));
    }
    match (known.state(), state) {
        (before, after) if before == after => return Ok(()),
        (Tombstone | Disabled, Enabled)
        | (Enabled, Disabled)
        | (Disabled, Archived)
        | (Archived, Tombstone) => {}
        (Enabled | Disabled, _) => {
            return Err(Invalid(format!(
                "keyspace {name:?} must be disabled before it is deleted"
            )));
        }
        (Archived, _) => {
            return Err(Invalid(
                KEYSPACE_BEING_DELETED.about(format_args!("{name:?}"), ""),
            ));
        }
        (Tombstone, _) => {
            return Err(NotFound(
                KEYSPACE_MISSING.about(format_args!("{name:?}"), ""),
            ));
        }
    }
    (known.state, known.state_changed_at) = (state.into(), now_seconds);
    if state == Tombstone {
        let keys = Some(grant::Keys::KeyspaceId(id));
        for user in &mut policy.users {
            user.grants.retain(|grant| grant.keys != keys);
        }
        policy.quotas.retain(|quota| {
            quota
                .scope
                .iter()
                .all(|scope| scope.keyspace_id != Some(id))
        });
    }
    Ok(())
}
