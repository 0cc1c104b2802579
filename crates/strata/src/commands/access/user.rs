//! `strata user`: add and remove users, and grant them keys.

use super::{report, send};
use crate::args::{Global, GrantArgs, UserCommand};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use serde_json::{Value, json};
use strata_access::{DEFAULT_KEYSPACE, role_name};
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{
    AccessPolicy, AddUser, ChangeGrant, Grant, Role, User, change_grant, grant,
};

/// Runs one subcommand.
pub async fn run(global: &Global, command: UserCommand) -> Outcome {
    let (change, json, line) = match command {
        UserCommand::List => {
            let admin = connect(global).await?.admin();
            let policy = admin.access(false).await?.policy.unwrap_or_default();
            return output::print(global.format, &list_json(&policy), || table(&policy));
        }
        UserCommand::Add { name, role } => {
            let json = json!({ "name": name, "role": role_name(role) });
            let line = format!("user {name:?} has the role {}", role_name(role));
            let role = role.into();
            (Change::AddUser(AddUser { name, role }), json, line)
        }
        UserCommand::Remove { name } => {
            let json = json!({ "name": name, "removed": true });
            let line = format!("user {name:?} is removed");
            (Change::RemoveUser(name), json, line)
        }
        UserCommand::Grant { grant, read_only } => {
            let (change, mut json, keys) = parse_grant(global, grant, read_only)?;
            json["read_only"] = json!(read_only);
            let verbs = if read_only { "read" } else { "read and write" };
            let line = format!("user {:?} may {verbs} {keys}", change.user);
            (Change::Grant(change), json, line)
        }
        UserCommand::Revoke(grant) => {
            let (change, mut json, keys) = parse_grant(global, grant, false)?;
            json["revoked"] = json!(true);
            let line = format!("user {:?} no longer has a grant for {keys}", change.user);
            (Change::Revoke(change), json, line)
        }
    };
    let admin = connect(global).await?.admin();
    let response = send(&admin, change).await?;
    report(global, json, line, &response.unconfirmed)
}

/// Parses the arguments of a grant. Returns the request, the grant as JSON, and a description of
/// the granted keys.
fn parse_grant(
    global: &Global,
    args: GrantArgs,
    read_only: bool,
) -> Result<(ChangeGrant, Value, String), Failure> {
    let keys = match args.keyspace {
        Some(name) => change_grant::Keys::Keyspace(name),
        None => {
            let prefix = args.prefix.unwrap_or_default();
            change_grant::Keys::Prefix(text::key(global, &prefix, args.hex)?)
        }
    };
    let (mut json, description) = describe(&keys, args.hex);
    json["name"] = json!(args.name);
    let change = ChangeGrant {
        user: args.name,
        keys: Some(keys),
        read_only,
    };
    Ok((change, json, description))
}

/// Describes the keys of a grant as a JSON object and as text.
fn describe(keys: &change_grant::Keys, hex: bool) -> (Value, String) {
    match keys {
        change_grant::Keys::Prefix(prefix) => (
            json!({ "prefix": text::to_json(prefix, hex) }),
            format!("prefix \"{}\"", text::show(prefix, hex)),
        ),
        change_grant::Keys::Keyspace(name) => {
            (json!({ "keyspace": name }), format!("keyspace {name}"))
        }
    }
}

/// Like [`describe`], for a grant that is stored in the policy. Such a grant refers to its keyspace
/// by ID instead of by name.
fn describe_recorded(policy: &AccessPolicy, grant: &Grant) -> (Value, String) {
    let keys = match &grant.keys {
        Some(grant::Keys::Prefix(prefix)) => change_grant::Keys::Prefix(prefix.clone()),
        Some(grant::Keys::KeyspaceId(id)) => {
            let found = policy.keyspaces.iter().find(|keyspace| keyspace.id == *id);
            // A keyspace that is missing from the policy must be DEFAULT, because the policy lists
            // all others.
            let name = found.map_or(DEFAULT_KEYSPACE, |keyspace| keyspace.name.as_str());
            change_grant::Keys::Keyspace(name.to_owned())
        }
        None => return (json!({}), "unknown to this version".to_owned()),
    };
    describe(&keys, false)
}

fn list_json(policy: &AccessPolicy) -> Value {
    let grant_json = |grant: &Grant| {
        let (mut json, _) = describe_recorded(policy, grant);
        json["read_only"] = json!(grant.read_only);
        json
    };
    let user_json = |user: &User| {
        let grants: Value = user.grants.iter().map(grant_json).collect();
        json!({ "name": user.name, "role": role_name(user.role()), "grants": grants })
    };
    policy.users.iter().map(user_json).collect()
}

/// Formats a table with one row for each grant, and one for each user who has no grants.
fn table(policy: &AccessPolicy) -> String {
    let mut rows = Vec::new();
    for user in &policy.users {
        let row = |keys: &str, access: &str| {
            let cells = [user.name.as_str(), role_name(user.role()), keys, access];
            Vec::from(cells.map(str::to_owned))
        };
        match (user.role(), user.grants.is_empty()) {
            (Role::Client | Role::Viewer, true) => rows.push(row("none", "")),
            (Role::Client | Role::Viewer, false) => {}
            _ => rows.push(row("all", "read-write")),
        }
        for grant in &user.grants {
            let access = if grant.read_only {
                "read-only"
            } else {
                "read-write"
            };
            rows.push(row(&describe_recorded(policy, grant).1, access));
        }
    }
    output::table(&["user", "role", "keys", "access"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn user_list_shows_each_grant_and_escapes_prefixes() {
        let granted = |keys, read_only| Grant {
            keys: Some(keys),
            read_only,
        };
        let user = User {
            name: "shop".into(),
            grants: vec![
                granted(grant::Keys::Prefix(Bytes::from_static(b"\x1b\xff")), true),
                granted(grant::Keys::KeyspaceId(0), false),
            ],
            ..User::default()
        };
        let policy = AccessPolicy {
            users: vec![user],
            ..AccessPolicy::default()
        };
        assert_eq!(
            Vec::from_iter(table(&policy).lines().skip(1)),
            [
                r#"shop  client  prefix "\x1b\xff"  read-only"#,
                "shop  client  keyspace DEFAULT   read-write",
            ]
        );
        let grants = json!([
            { "prefix": { "hex": "1bff" }, "read_only": true },
            { "keyspace": "DEFAULT", "read_only": false },
        ]);
        assert_eq!(list_json(&policy)[0]["grants"], grants);
    }
}
