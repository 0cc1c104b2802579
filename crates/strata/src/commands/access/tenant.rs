//! `strata tenant add`: creates an application's keyspace, user, grant and token.

use strata_access::find_keyspace;
use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_grant::Keys;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{
    AccessPolicy, AddUser, ChangeGrant, ChangeKeyspaceRequest, Role, User, grant,
};

use super::{failure, send, token};
use crate::args::{Global, TenantCommand};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::output;

/// Runs one subcommand.
pub async fn run(global: &Global, TenantCommand::Add { name, ttl }: TenantCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    let policy = admin.access(false).await?.policy.unwrap_or_default();
    if let Some(reason) = clash(&policy, &name) {
        return Err(Failure::error(format!(
            "{reason}: choose another name, or use `strata user grant` and `strata token create`"
        )));
    }
    // The user comes first, so that `clash` can tell an interrupted command from another's keyspace.
    let user = AddUser {
        name: name.clone(),
        role: Role::Client.into(),
    };
    send(&admin, Change::AddUser(user)).await?;
    if find_keyspace(&policy, &name).is_none() {
        let request = ChangeKeyspaceRequest {
            action: Action::Create.into(),
            name: name.clone(),
            id: None,
        };
        admin.change_keyspace(request).await.map_err(failure)?;
    }
    let grant = ChangeGrant {
        user: name.clone(),
        keys: Some(Keys::Keyspace(name.clone())),
        read_only: false,
    };
    send(&admin, Change::Grant(grant)).await?;
    output::note(&format!("user {name:?} may read and write keyspace {name}"));
    token::create(global, &admin, name, ttl).await
}

/// Returns why a name is taken, unless only an interrupted command can have taken it. A new token must not
/// get another user's rights, or another application's data.
fn clash(policy: &AccessPolicy, name: &str) -> Option<String> {
    let keyspace = find_keyspace(policy, name);
    let own = keyspace.as_ref().map(|it| grant::Keys::KeyspaceId(it.id));
    let is_shared = |user: &User| user.grants.iter().any(|grant| grant.keys == own);
    let user = policy.users.iter().find(|user| user.name == name);
    let is_in_use = user.is_some_and(|user| {
        let has_token = policy.tokens.iter().any(|token| token.user == name);
        user.role() != Role::Client || !user.grants.is_empty() || has_token
    });
    if is_in_use {
        return Some(format!("user {name:?} exists"));
    }
    let is_taken = keyspace?.state() != KeyspaceState::Enabled
        || user.is_none()
        || policy.users.iter().any(is_shared);
    is_taken.then(|| format!("keyspace {name} exists"))
}
