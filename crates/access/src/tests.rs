//! Tests of the policy and its rules. The server's tests send every command over a socket.

mod changes;
mod feed;
mod quotas;
mod ranges;
mod tokens;

use std::sync::Arc;

use bytes::Bytes;
use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AccessPolicy, AddUser, ChangeGrant, PutKeyspace, Role, change_grant};

use super::*;

fn add(name: &str, role: Role) -> Change {
    Change::AddUser(AddUser {
        name: name.to_owned(),
        role: role.into(),
    })
}

fn prefix(user: &str, prefix: &[u8]) -> ChangeGrant {
    ChangeGrant {
        user: user.to_owned(),
        keys: Some(change_grant::Keys::Prefix(Bytes::copy_from_slice(prefix))),
        read_only: false,
    }
}

fn keyspace(name: &str, id: u32, previous: Option<KeyspaceState>, state: KeyspaceState) -> Change {
    Change::PutKeyspace(PutKeyspace {
        id,
        name: name.to_owned(),
        state: state.into(),
        previous: previous.map(i32::from),
    })
}

#[track_caller]
fn change(policy: &mut AccessPolicy, change: Change) {
    *policy = apply(policy, &change, 7).unwrap().expect("a new version");
}

/// Returns a policy with access control enabled, and a user "app" that has the client role.
fn enabled() -> AccessPolicy {
    let mut policy = AccessPolicy::default();
    change(&mut policy, add("app", Role::Client));
    change(&mut policy, Change::Enable(true));
    policy
}

fn permissions(policy: &AccessPolicy, user: &str) -> Permissions {
    Permissions::new(Arc::new(policy.clone()), user)
}
