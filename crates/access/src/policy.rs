//! The names and limits in a policy, and lookups in it.

use std::collections::BTreeSet;

use bytes::Bytes;
use strata_keys::{Mode, prefix_end};
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, CommonNames, Role, User};

/// The keyspace with ID 0. It always exists, and is not recorded in the policy.
pub const DEFAULT_KEYSPACE: &str = "DEFAULT";
/// The highest keyspace ID. Region boundaries use the encoded key format only for keyspace IDs
/// below 65,536. The end key of a keyspace is the start key of the next ID, so the highest ID plus
/// one must also be below 65,536.
pub const KEYSPACE_ID_MAX: u32 = 0xfffe;
/// Maximum length of the prefix of a grant or a quota.
pub const PREFIX_BYTES_MAX: usize = 1024;
const USER_NAME_BYTES_MAX: usize = 255;
const KEYSPACE_NAME_BYTES_MAX: usize = 64;

/// Checks that a user's name is one line of text, so that it fits in a certificate and in an HTTP
/// header.
///
/// # Errors
/// The name is invalid. The message describes a valid name.
pub fn check_user_name(name: &str) -> Result<(), String> {
    let is_valid = (1..=USER_NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(char::is_control)
        && name.trim() == name;
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "a user's name must have 1 to {USER_NAME_BYTES_MAX} bytes, no control characters, and \
             no space at either end"
        )
    })
}

/// Returns the name of a keyspace, or else its ID.
#[must_use]
pub fn keyspace_name(policy: &AccessPolicy, id: u32) -> String {
    match keyspace_record(policy, id) {
        Some(keyspace) => keyspace.name.clone(),
        None if id == 0 => DEFAULT_KEYSPACE.to_owned(),
        None => id.to_string(),
    }
}

/// Names a prefix of a keyspace in one line of plain text. `keyspace` is empty for API v1.
#[must_use]
pub fn name_of(keyspace: &str, prefix: &[u8]) -> String {
    match (keyspace, prefix) {
        ("", []) => "all of API v1".to_owned(),
        ("", _) => format!("prefix {}", shown(prefix)),
        (_, []) => format!("keyspace {keyspace:?}"),
        _ => format!("prefix {} of keyspace {keyspace:?}", shown(prefix)),
    }
}

/// Checks that a keyspace's name has only the characters that PD accepts.
///
/// # Errors
/// The name is invalid. The message describes a valid name.
pub fn check_keyspace_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_valid =
        (1..=KEYSPACE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
    is_valid.then_some(()).ok_or_else(|| {
        format!(
            "a keyspace's name must have 1 to {KEYSPACE_NAME_BYTES_MAX} ASCII letters, digits, \
             hyphens or underscores"
        )
    })
}

/// Returns the name that the command line uses for a role.
#[must_use]
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Client => "client",
        Role::Viewer => "viewer",
        Role::Admin => "admin",
        Role::Node => "node",
    }
}

/// Returns `Ok` with a user's index in the policy. If the user does not exist, returns `Err` with
/// the index at which to insert the user.
pub(crate) fn user_position(policy: &AccessPolicy, name: &str) -> Result<usize, usize> {
    (policy.users).binary_search_by(|user| user.name.as_str().cmp(name))
}

/// Returns whether the last of a certificate's common names is its user. A policy that version
/// 0.4.0 has enabled keeps the first, so that an upgrade locks nobody out.
#[must_use]
pub fn uses_last_name(policy: &AccessPolicy) -> bool {
    policy.last_common_name.unwrap_or(!policy.enabled)
}

/// Returns the user of a certificate: one of `names` if it has several, and otherwise `name`.
#[must_use]
pub fn user_name<'a>(
    policy: &AccessPolicy,
    name: &'a str,
    names: Option<&'a CommonNames>,
) -> &'a str {
    match names {
        Some(names) if uses_last_name(policy) => &names.last,
        Some(names) => &names.first,
        None => name,
    }
}

/// Returns the user with this name.
#[must_use]
pub fn find_user<'a>(policy: &'a AccessPolicy, name: &str) -> Option<&'a User> {
    Some(&policy.users[user_position(policy, name).ok()?])
}

/// Returns the keyspace with this name, which may be `DEFAULT`. Ignores deleted keyspaces.
#[must_use]
pub fn find_keyspace(policy: &AccessPolicy, name: &str) -> Option<KeyspaceMeta> {
    if name == DEFAULT_KEYSPACE {
        return Some(KeyspaceMeta {
            name: name.to_owned(),
            ..KeyspaceMeta::default()
        });
    }
    let mut named = (policy.keyspaces.iter()).filter(|keyspace| keyspace.name == name);
    (named.find(|keyspace| keyspace.state() != KeyspaceState::Tombstone)).cloned()
}

/// Returns the record of the keyspace with this ID. The record may be a tombstone.
#[must_use]
pub fn keyspace_record(policy: &AccessPolicy, id: u32) -> Option<&KeyspaceMeta> {
    let position = (policy.keyspaces).binary_search_by_key(&id, |keyspace| keyspace.id);
    Some(&policy.keyspaces[position.ok()?])
}

/// Returns the keyspace with this ID if it is disabled or deleted.
pub(crate) fn closed_keyspace(policy: &AccessPolicy, id: u32) -> Option<&KeyspaceMeta> {
    keyspace_record(policy, id).filter(|found| found.state() != KeyspaceState::Enabled)
}

/// Returns the ranges of a keyspace's raw and transactional keys, in that order.
#[must_use]
pub fn keyspace_ranges(id: u32) -> [(Bytes, Bytes); 2] {
    Mode::ALL.map(|mode| mode.range(id, b"").into_pair())
}

/// Returns the range of the keys with a prefix. An empty end is unbounded.
pub(crate) fn prefix_range(prefix: &Bytes) -> (Bytes, Bytes) {
    (prefix.clone(), prefix_end(prefix).into())
}

/// Returns the key ranges of the prefixes that some client may write.
#[must_use]
pub fn writable_prefixes(policy: &AccessPolicy) -> BTreeSet<(Bytes, Bytes)> {
    let grants = policy.users.iter().flat_map(|user| &user.grants);
    let ranges = grants.filter_map(|grant| match &grant.keys {
        Some(Keys::Prefix(prefix)) if !grant.read_only => Some(prefix_range(prefix)),
        _ => None,
    });
    ranges.collect()
}

/// Formats a key or prefix for a message.
#[must_use]
pub fn shown(key: &[u8]) -> String {
    const BYTES_MAX: usize = 128;
    let rest = if key.len() > BYTES_MAX { "..." } else { "" };
    format!(
        "\"{}{rest}\"",
        key[..key.len().min(BYTES_MAX)].escape_ascii()
    )
}

/// Returns how many users have exactly this role.
pub(crate) fn count_role(policy: &AccessPolicy, role: Role) -> usize {
    let users = policy.users.iter();
    users.filter(|user| user.role() == role).count()
}
