//! What one caller may do under one version of the policy.

use std::sync::Arc;

use bytes::Bytes;
use strata_keys::{Mode, Space};
use strata_proto::PERMISSION_DENIED;
use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::refusal::{KEYSPACE_DELETED, KEYSPACE_DISABLED};
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, Grant, Role};
use strata_raftstore::KeyRanges;

use crate::policy::{
    closed_keyspace, find_user, keyspace_name, keyspace_ranges, name_of, prefix_range, role_name,
    shown,
};

/// Maximum number of grants that a refusal lists.
const GRANTS_SHOWN: usize = 3;

/// Why a call is refused. The message reveals only the request's keys and the caller's own grants.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{PERMISSION_DENIED}: {0}")]
pub struct Denied(pub String);

/// The keys that a client may use in one API version. Each grant has its own range.
#[derive(Clone, Debug, Default)]
pub struct Grants {
    /// The keys that the client may read.
    pub readable: KeyRanges,
    /// The readable keys that the client may also write.
    pub writable: KeyRanges,
}

impl Grants {
    fn new(ranges: Vec<((Bytes, Bytes), &Grant)>) -> Self {
        let writable = ranges.iter().filter(|(_, grant)| !grant.read_only);
        Grants {
            writable: KeyRanges::new(writable.map(|(range, _)| range.clone())),
            readable: KeyRanges::new(ranges.into_iter().map(|(range, _)| range)),
        }
    }
}

/// A caller's role and grants.
#[derive(Debug)]
pub struct Permissions {
    policy: Arc<AccessPolicy>,
    /// The caller's name, or an empty string if the caller has none.
    name: String,
    /// The caller's role, or `None` for an unknown user.
    role: Option<Role>,
    /// The owner ID that is recorded in the caller's sessions. It is 0 unless the caller is a
    /// client or a viewer.
    pub(crate) session_owner: u64,
    /// The grants in API v1 and v2, or `None` if the caller may use all keys.
    grants: Option<[Grants; 2]>,
}

impl Permissions {
    /// Looks up a caller. While access control is disabled, everyone has the highest role.
    #[must_use]
    pub fn new(policy: Arc<AccessPolicy>, name: &str) -> Self {
        let user = find_user(&policy, name);
        let role = match policy.enabled {
            true => user.map(|user| user.role()),
            false => Some(Role::Node),
        };
        let is_admin = role.is_some_and(|role| role.includes(Role::Admin));
        let client = user.filter(|_| !is_admin);
        let (mut v1, mut v2) = (Vec::new(), Vec::new());
        for grant in client.iter().flat_map(|client| &client.grants) {
            match &grant.keys {
                Some(Keys::Prefix(prefix)) => v1.push((prefix_range(prefix), grant)),
                Some(Keys::KeyspaceId(id)) if closed_keyspace(&policy, *id).is_none() => {
                    v2.extend(keyspace_ranges(*id).map(|range| (range, grant)));
                }
                Some(Keys::KeyspaceId(_)) | None => {}
            }
        }
        Permissions {
            name: name.to_owned(),
            session_owner: client.map_or(0, |client| client.id),
            grants: (!is_admin).then(|| [v1, v2].map(Grants::new)),
            role,
            policy,
        }
    }

    /// Returns the policy.
    #[must_use]
    pub fn policy(&self) -> &AccessPolicy {
        &self.policy
    }

    /// Returns whether the caller has this role or a higher one.
    #[must_use]
    pub fn has_role(&self, role: Role) -> bool {
        self.role.is_some_and(|own| own.includes(role))
    }

    /// Checks that the caller has this role or a higher one.
    ///
    /// # Errors
    /// The caller has a lower role, or is unknown.
    pub fn check_role(&self, role: Role) -> Result<(), Denied> {
        match self.has_role(role) {
            true => Ok(()),
            false => Err(self.denied(format!("does not have the role {}", role_name(role)))),
        }
    }

    /// Checks that the caller may make the calls of TiKV's clients itself. Their responses reveal the
    /// bounds of all regions, so a viewer reads only through the HTTP API.
    ///
    /// # Errors
    /// The caller is a viewer.
    pub fn admit_client_calls(&self) -> Result<(), Denied> {
        match self.role {
            Some(Role::Viewer) => {
                Err(self.denied("is a viewer, and reads the keys of its grants only over HTTP"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the caller may split regions. The refusal names no role, because the Go client
    /// tries a split before a large commit, and does not need it to succeed.
    ///
    /// # Errors
    /// The caller is not an administrator.
    pub fn admit_split(&self) -> Result<(), Denied> {
        let refusal =
            |_| self.denied("may not split regions, which split by themselves as they grow");
        self.check_role(Role::Admin).map_err(refusal)
    }

    /// Checks the range of a whole scan, which only StrataKV's own client sends with each page. If it
    /// has no granted key, an empty result would suggest that the data is gone.
    ///
    /// # Errors
    /// The caller may read no key of the range.
    pub fn admit_whole_scan(&self, is_api_v2: bool, range: &KeyRange) -> Result<(), Denied> {
        let (keys, start, end) = (self.keys(is_api_v2), &range.start_key, &range.end_key);
        match keys.scan()? {
            Some(readable) if readable.clip(start, end, false).next().is_none() => {
                keys.read([start])
            }
            _ => Ok(()),
        }
    }

    /// Returns the caller's grants in an API version, or `None` if the caller may use all keys.
    #[must_use]
    pub fn grants(&self, is_api_v2: bool) -> Option<&Grants> {
        Some(&self.grants.as_ref()?[usize::from(is_api_v2)])
    }

    pub(crate) fn denied(&self, reason: impl std::fmt::Display) -> Denied {
        let name = &self.name;
        Denied(match self.role {
            Some(_) => format!("user {name:?} {reason}"),
            None if name.is_empty() => "the caller has no certificate with a valid name".to_owned(),
            None => format!("user {name:?} does not exist"),
        })
    }

    fn own_grants(&self) -> &[Grant] {
        find_user(&self.policy, &self.name).map_or(&[], |user| &user.grants)
    }

    fn denied_with_grants(&self, reason: &str) -> Denied {
        let grants = self.own_grants();
        let mut names = Vec::from_iter(grants.iter().take(GRANTS_SHOWN).filter_map(|grant| {
            let keys = match grant.keys.as_ref()? {
                Keys::Prefix(prefix) => name_of("", prefix),
                Keys::KeyspaceId(id) => name_of(&keyspace_name(&self.policy, *id), b""),
            };
            Some(keys + if grant.read_only { " (read-only)" } else { "" })
        }));
        match grants.len() {
            0 => names.push("none".to_owned()),
            1..=GRANTS_SHOWN => {}
            count => names.push(format!("and {} more", count - GRANTS_SHOWN)),
        }
        self.denied(format!("{reason}; grants: {}", names.join(", ")))
    }

    /// Returns a checker for the caller's access to the keys of an API version.
    pub(crate) fn keys(&self, is_api_v2: bool) -> KeyChecks<'_> {
        KeyChecks {
            permissions: self,
            grants: self.grants(is_api_v2),
            is_api_v2,
        }
    }
}

/// Checks which keys of one API version a caller may access.
pub(crate) struct KeyChecks<'a> {
    permissions: &'a Permissions,
    grants: Option<&'a Grants>,
    is_api_v2: bool,
}

impl<'a> KeyChecks<'a> {
    pub(crate) fn read<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>) -> Result<(), Denied> {
        self.inside(self.grants.map(|grants| &grants.readable), "read", keys)
    }

    pub(crate) fn write<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<(), Denied> {
        self.inside(self.grants.map(|grants| &grants.writable), "write", keys)
    }

    /// Like [`KeyChecks::write`], for a command that may add data. Nobody may add data to a
    /// disabled or deleted keyspace, even while access control is disabled.
    pub(crate) fn add<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Bytes> + Clone,
    ) -> Result<(), Denied> {
        self.write(keys.clone())?;
        match self.is_api_v2 {
            true => keys.into_iter().try_for_each(|key| self.check_open(key)),
            false => Ok(()),
        }
    }

    /// Like [`KeyChecks::add`], for a command that writes locks. Also checks that `primary` and all
    /// `keys` lie in the same grant.
    pub(crate) fn lock<'k>(
        &self,
        primary: &'k Bytes,
        keys: impl Iterator<Item = &'k Bytes> + Clone,
    ) -> Result<(), Denied> {
        self.add(keys.clone().chain([primary]))?;
        let Some(Grants { writable, .. }) = self.grants else {
            return Ok(());
        };
        let (grant, mut keys) = (writable.position(primary), keys);
        match keys.find(|key| writable.position(key) != grant) {
            None => Ok(()),
            Some(key) => Err(self.permissions.denied(format!(
                "may not write keys {} and {} in one transaction, because they lie in different \
                 grants",
                shown(primary),
                shown(key)
            ))),
        }
    }

    pub(crate) fn read_range(&self, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        self.covered(
            self.grants.map(|grants| &grants.readable),
            "read",
            start,
            end,
        )
    }

    pub(crate) fn write_range(&self, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        self.covered(
            self.grants.map(|grants| &grants.writable),
            "write",
            start,
            end,
        )
    }

    /// Returns the ranges that the caller may scan. The scan must be limited to them. A scan that
    /// extends beyond the grants is not refused, because clients send an unbounded scan to every
    /// region in turn.
    ///
    /// Refuses the scan only if the caller has no grant at all. Without that error, revoked access
    /// would look like an empty result.
    pub(crate) fn scan(&self) -> Result<Option<&'a KeyRanges>, Denied> {
        match self.grants {
            Some(grants) if grants.readable.is_empty() => {
                Err(self.permissions.denied_with_grants(match self.is_api_v2 {
                    true => "has no grant for an enabled keyspace",
                    false => "has no grant for a prefix",
                }))
            }
            grants => Ok(grants.map(|grants| &grants.readable)),
        }
    }

    /// If a scan lies within one keyspace, checks that the caller has a grant for that keyspace. An
    /// API v2 client scans only its own keyspace. If it got an empty page instead of an error, it
    /// would conclude that there is no more data.
    pub(crate) fn check_keyspace(
        &self,
        start: &Bytes,
        end: &Bytes,
        reverse: bool,
    ) -> Result<(), Denied> {
        let (lower, upper) = if reverse { (end, start) } else { (start, end) };
        let is_confined = |id| {
            let mut ranges = keyspace_ranges(id).into_iter();
            ranges.any(|(first, limit)| first <= *lower && lower < upper && *upper <= limit)
        };
        match self.grants.and(self.split(lower).0) {
            Some(id) if is_confined(id) => self.read([lower]),
            _ => Ok(()),
        }
    }

    fn inside<'k>(
        &self,
        ranges: Option<&KeyRanges>,
        verb: &str,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<(), Denied> {
        match ranges.and_then(|ranges| keys.into_iter().find(|key| !ranges.contains(key))) {
            None => Ok(()),
            Some(key) => {
                self.check_open(key)?;
                Err(self.outside_grants(verb, key, |key| match key {
                    [] => "keys".to_owned(),
                    key => format!("key {}", shown(key)),
                }))
            }
        }
    }

    fn covered(
        &self,
        ranges: Option<&KeyRanges>,
        verb: &str,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), Denied> {
        match ranges.is_none_or(|ranges| ranges.covers(start, end)) {
            true => Ok(()),
            false => Err(self.outside_grants(verb, start, |start| {
                let end = self.split(end).1;
                format!("all keys from {} to {}", shown(start), shown(end))
            })),
        }
    }

    /// Returns the keyspace of a key, and the key as its application writes it.
    fn split<'k>(&self, key: &'k [u8]) -> (Option<u32>, &'k [u8]) {
        // Raw and transactional keys have the same layout.
        Space::new(Mode::Txn, self.is_api_v2).user_key(key)
    }

    /// Names the keyspace of a refused key, because a wrong one is the usual cause. Another user's
    /// keyspace appears by its ID, so that trying IDs reveals no names.
    fn outside_grants(&self, verb: &str, key: &[u8], describe: impl Fn(&[u8]) -> String) -> Denied {
        let (id, key) = self.split(key);
        let mut own = self.permissions.own_grants().iter();
        let place = match id {
            None if self.is_api_v2 => "API v2".to_owned(),
            None => "API v1, without a keyspace".to_owned(),
            Some(id) if id == 0 || own.any(|grant| grant.keys == Some(Keys::KeyspaceId(id))) => {
                name_of(&keyspace_name(&self.permissions.policy, id), b"")
            }
            Some(id) => format!("the keyspace with ID {id}"),
        };
        self.permissions
            .denied_with_grants(&format!("may not {verb} {} in {place}", describe(key)))
    }

    fn check_open(&self, key: &[u8]) -> Result<(), Denied> {
        let (id, _) = self.split(key);
        let closed = id.and_then(|id| closed_keyspace(&self.permissions.policy, id));
        closed.map_or(Ok(()), |keyspace| {
            let wording = match keyspace.state() {
                KeyspaceState::Disabled => KEYSPACE_DISABLED,
                _ => KEYSPACE_DELETED,
            };
            Err(Denied(wording.about(keyspace.id, "")))
        })
    }
}
