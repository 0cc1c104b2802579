//! The prefixes and keyspaces whose usage is listed.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_keys::{Mode, Space};
use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, Role, ScopeReport, UsageReport, UsageScope};

use crate::policy::{keyspace_name, keyspace_ranges, name_of, prefix_range};
use crate::{Denied, Permissions};

/// Maximum number of users that a listed scope names.
const USERS_MAX: usize = 4;

/// Returns the ranges of a scope's raw and transactional keys, in that order. An empty end is
/// unbounded.
#[must_use]
pub fn scope_ranges(scope: &UsageScope) -> [(Bytes, Bytes); 2] {
    let keyspace = scope.keyspace_id.map(keyspace_ranges).unwrap_or_default();
    keyspace.map(|(start, _)| prefix_range(&[start, scope.prefix.clone()].concat().into()))
}

/// Returns whether a scope holds a key. A key of API v2 starts with its mode and keyspace.
pub(crate) fn contains(scope: &UsageScope, is_api_v2: bool, key: &[u8]) -> bool {
    // Raw and transactional keys have the same layout.
    let (id, rest) = Space::new(Mode::Txn, is_api_v2).user_key(key);
    id.is_some() == is_api_v2 && id == scope.keyspace_id && rest.starts_with(&scope.prefix)
}

/// Returns a row that has only a scope and the name of its keyspace.
#[must_use]
pub fn named_scope(policy: &AccessPolicy, scope: UsageScope) -> ScopeReport {
    let name = |id| keyspace_name(policy, id);
    ScopeReport {
        keyspace: scope.keyspace_id.map(name).unwrap_or_default(),
        scope: Some(scope),
        ..ScopeReport::default()
    }
}

/// Returns a row without figures for API v1, and for each keyspace, granted prefix and quota.
#[must_use]
pub fn listed_scopes(policy: &AccessPolicy) -> BTreeMap<UsageScope, ScopeReport> {
    let mut rows = BTreeMap::new();
    let row = |scope: &UsageScope, id| ScopeReport {
        id,
        ..named_scope(policy, scope.clone())
    };
    let whole = |keyspace_id| UsageScope {
        keyspace_id,
        prefix: Bytes::new(),
    };
    rows.insert(whole(None), row(&whole(None), "api-v1".to_owned()));
    let live = policy
        .keyspaces
        .iter()
        .filter(|known| known.state() != KeyspaceState::Tombstone);
    for id in live.map(|keyspace| keyspace.id).chain([0]) {
        rows.insert(
            whole(Some(id)),
            row(&whole(Some(id)), format!("keyspace-{id}")),
        );
    }
    for user in &policy.users {
        for (position, grant) in user.grants.iter().enumerate() {
            let scope = match &grant.keys {
                Some(Keys::Prefix(prefix)) => UsageScope {
                    keyspace_id: None,
                    prefix: prefix.clone(),
                },
                Some(Keys::KeyspaceId(id)) => whole(Some(*id)),
                None => continue,
            };
            // A hash of the prefix would be more stable, but anyone could guess the prefix from it.
            let id = format!("grant-{}-{position}", user.id);
            let users = &mut rows
                .entry(scope)
                .or_insert_with_key(|scope| row(scope, id))
                .users;
            if users.len() < USERS_MAX {
                users.push(user.name.clone());
            }
        }
    }
    for quota in &policy.quotas {
        let entry = rows.entry(quota.scope.clone().unwrap_or_default());
        let row = entry.or_insert_with_key(|scope| row(scope, format!("quota-{}", quota.id)));
        (row.quota_bytes, row.is_over_quota) = (Some(quota.limit_bytes), quota.is_exceeded);
    }
    rows
}

/// Names a row's scope in one line of plain text.
#[must_use]
pub fn scope_name(row: &ScopeReport) -> String {
    name_of(
        &row.keyspace,
        row.scope.as_ref().map_or(&[], |scope| &scope.prefix),
    )
}

impl Permissions {
    /// Checks that the caller may see the usage of a scope, which needs a grant for all of its keys.
    ///
    /// # Errors
    /// The caller lacks that grant.
    pub fn admit_usage(&self, scope: &UsageScope) -> Result<(), Denied> {
        let is_granted = self
            .grants(scope.keyspace_id.is_some())
            .is_none_or(|grants| {
                scope_ranges(scope)
                    .iter()
                    .all(|(start, end)| grants.readable.covers(start, end))
            });
        self.check_role(if is_granted {
            Role::Client
        } else {
            Role::Admin
        })
    }

    /// Removes what concerns other applications, unless the caller is an administrator.
    pub fn clip_usage(&self, usage: &mut UsageReport) {
        if !self.has_role(Role::Admin) {
            usage.scopes.retain_mut(|row| {
                row.users.clear();
                row.scope
                    .as_ref()
                    .is_some_and(|scope| self.admit_usage(scope).is_ok())
            });
            usage.stores.clear();
            usage.regions.clear();
        }
    }
}
