//! `strata keyspace`: create, list, disable, enable and delete the keyspaces of API v2.

use super::{failure, report};
use crate::args::{Global, KeyspaceCommand};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::{figures, output};
use serde_json::{Value, json};
use strata_access::{DEFAULT_KEYSPACE, find_keyspace};
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{AccessPolicy, ChangeKeyspaceRequest, UsageReport, UsageScope};

/// Runs one subcommand.
pub async fn run(global: &Global, command: KeyspaceCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    let (action, name, id) = match command {
        KeyspaceCommand::List => {
            let policy = admin.access(false).await?.policy.unwrap_or_default();
            let usage = figures::query(global, &admin).await;
            return list(global, &listed(policy), usage);
        }
        KeyspaceCommand::Create { keyspace, id } => (Action::Create, keyspace.name, id),
        KeyspaceCommand::Disable(args) => (Action::Disable, args.name, None),
        KeyspaceCommand::Enable(args) => (Action::Enable, args.name, None),
        KeyspaceCommand::Delete(args) => (Action::Delete, args.name, None),
    };
    let request = ChangeKeyspaceRequest {
        action: action.into(),
        name: name.clone(),
        id,
    };
    let response = admin.change_keyspace(request).await.map_err(failure)?;
    let keyspace = (response.keyspace).ok_or_else(|| {
        Failure::error("the response names no keyspace: see `strata keyspace list`")
    })?;
    let (id, state) = (keyspace.id, state_name(&keyspace));
    let line = format!("keyspace {name} (ID {id}) is {state}");
    report(
        global,
        keyspace_json(&keyspace),
        line,
        &response.unconfirmed,
    )
}

/// Returns the keyspaces that exist, in the order of their IDs.
fn listed(policy: AccessPolicy) -> Vec<KeyspaceMeta> {
    let default = find_keyspace(&policy, DEFAULT_KEYSPACE);
    let all = default.into_iter().chain(policy.keyspaces);
    all.filter(|keyspace| keyspace.state() != KeyspaceState::Tombstone)
        .collect()
}

fn list(global: &Global, keyspaces: &[KeyspaceMeta], usage: Option<UsageReport>) -> Outcome {
    // A sum without some stores would look like lost data.
    let usage = usage.filter(|usage| usage.missing_stores.is_empty());
    let scopes = usage.unwrap_or_default().scopes;
    let (mut objects, mut rows) = (Vec::new(), Vec::new());
    for keyspace in keyspaces {
        let scope = Some(UsageScope {
            keyspace_id: Some(keyspace.id),
            ..UsageScope::default()
        });
        let used = scopes.iter().find(|used| used.scope == scope);
        let used = used.and_then(|used| used.figures.as_ref());
        let (bytes, keys) = used.map(|used| (used.bytes, used.keys)).unzip();
        let mut object = figures::with_rates(keyspace_json(keyspace), used);
        object["size_bytes"] = json!(bytes);
        object["keys"] = json!(keys);
        objects.push(object);
        let mut row = vec![
            keyspace.id.to_string(),
            keyspace.name.clone(),
            state_name(keyspace).to_owned(),
            figures::cell(bytes.map(output::bytes)),
            figures::cell(keys),
        ];
        row.extend(figures::rate_cells(used));
        rows.push(row);
    }
    let [reads, writes] = figures::RATE_COLUMNS;
    output::print(global.format, &json!(objects), || {
        output::table(
            &["id", "name", "state", "size", "keys", reads, writes],
            &rows,
        )
    })
}

fn keyspace_json(keyspace: &KeyspaceMeta) -> Value {
    json!({ "id": keyspace.id, "name": keyspace.name, "state": state_name(keyspace) })
}

fn state_name(keyspace: &KeyspaceMeta) -> &'static str {
    match keyspace.state() {
        KeyspaceState::Enabled => "enabled",
        KeyspaceState::Disabled => "disabled",
        KeyspaceState::Archived => "deleting",
        KeyspaceState::Tombstone => "deleted",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_includes_the_default_keyspace_and_omits_deleted_keyspaces() {
        let keyspace = |id, state: KeyspaceState| KeyspaceMeta {
            id,
            state: state.into(),
            ..KeyspaceMeta::default()
        };
        let policy = AccessPolicy {
            keyspaces: vec![
                keyspace(1, KeyspaceState::Tombstone),
                keyspace(2, KeyspaceState::Archived),
            ],
            ..AccessPolicy::default()
        };
        let listed = listed(policy);
        let states = listed.iter().map(|found| (found.id, state_name(found)));
        assert_eq!(Vec::from_iter(states), [(0, "enabled"), (2, "deleting")]);
    }
}
