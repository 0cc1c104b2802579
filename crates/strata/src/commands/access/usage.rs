//! `strata usage` and `strata quota`: who uses what, and how much they may store.

use serde_json::{Value, json};
use strata_access::{find_scope, scope_name};
use strata_client::internal::usage_report;
use strata_diagnosis::findings::describe_old_versions;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AccessPolicy, ChangeQuota, ScopeReport, UsageReport, UsageScope};

use super::report;
use crate::args::{Global, QuotaCommand, UsageArgs};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::{output, text};

/// Runs `strata usage`.
pub async fn run(global: &Global, args: UsageArgs) -> Outcome {
    let is_scoped = args.prefix.is_some() || args.keyspace.is_some();
    let prefix = text::key(global, &args.prefix.unwrap_or_default(), args.hex)?;
    let client = connect(global).await?;
    let mut scope = None;
    if is_scoped {
        // Only administrators may read the whole policy.
        let (name, mut policy) = (args.keyspace.unwrap_or_default(), AccessPolicy::default());
        if !name.is_empty() {
            match client.scheduler().load_keyspace(&name).await {
                Err(strata_client::Error::NotFound(_)) => {}
                found => policy.keyspaces.push(found?),
            }
        }
        let found = find_scope(&policy, &name, prefix);
        scope = Some(found.map_err(Failure::error)?);
    }
    print(global, &usage_report(&client.admin(), scope).await?)
}

/// Runs a subcommand of `strata quota`.
pub async fn quota(global: &Global, command: QuotaCommand) -> Outcome {
    let (args, limit_bytes) = match command {
        QuotaCommand::Set { size, scope } => (scope, Some(size)),
        QuotaCommand::Remove(scope) => (scope, None),
        QuotaCommand::List => {
            let mut usage = usage_report(&connect(global).await?.admin(), None).await?;
            usage.scopes.retain(|row| row.quota_bytes.is_some());
            return print(global, &usage);
        }
    };
    let prefix = text::key(global, &args.prefix.unwrap_or_default(), args.hex)?;
    let keyspace = args.keyspace.unwrap_or_default();
    let row = ScopeReport {
        scope: Some(UsageScope {
            keyspace_id: None,
            prefix: prefix.clone(),
        }),
        keyspace: keyspace.clone(),
        quota_bytes: limit_bytes,
        ..ScopeReport::default()
    };
    let admin = connect(global).await?.admin();
    let changed = admin
        .change_access(Change::Quota(ChangeQuota {
            keyspace,
            prefix,
            limit_bytes,
        }))
        .await;
    let response = changed.map_err(|error| match error {
        strata_client::Error::NotFound(_) => Failure::No(format!("{error}: see `strata usage`")),
        error => error.into(),
    })?;
    let line = match limit_bytes {
        Some(bytes) => format!("{} may store {}", scope_name(&row), output::bytes(bytes)),
        None => format!("{} no longer has a quota", scope_name(&row)),
    };
    report(global, quota_json(&row), line, &response.unconfirmed)
}

fn quota_json(row: &ScopeReport) -> Value {
    json!({
        "keyspace": Some(&row.keyspace).filter(|name| !name.is_empty()),
        "prefix": text::to_json(&row.scope.clone().unwrap_or_default().prefix, false),
        "quota_bytes": row.quota_bytes,
    })
}

fn print(global: &Global, usage: &UsageReport) -> Outcome {
    for (id, reason) in &usage.missing_stores {
        let reason = text::escape(reason.as_bytes());
        output::note(&format!(
            "warning: the figures omit any regions that store {id} leads ({reason})"
        ));
    }
    let scopes = usage.scopes.iter().map(|row| {
        let (mut json, figures) = (quota_json(row), row.figures.unwrap_or_default());
        json["id"] = json!(Some(&row.id).filter(|id| !id.is_empty()));
        json["users"] = json!(row.users);
        json["bytes"] = json!(figures.bytes);
        json["keys"] = json!(figures.keys);
        json["reads_per_second"] = json!(figures.reads_per_second);
        json["writes_per_second"] = json!(figures.writes_per_second);
        json["quota_exceeded"] = json!(row.is_over_quota);
        if row.is_over_quota {
            json["old_version_bytes"] = json!(row.old_bytes);
            json["old_versions_remain_seconds"] = json!(row.old_for_seconds);
        }
        json
    });
    let json = json!({
        "scopes": Value::from_iter(scopes),
        "missing_stores": Vec::from_iter(usage.missing_stores.keys()),
    });
    output::print(global.format, &json, || {
        let head = [
            "scope", "size", "keys", "reads/s", "writes/s", "quota", "users", "id",
        ];
        let table = output::table(
            &head,
            &Vec::from_iter(
                usage
                    .scopes
                    .iter()
                    .map(|row| cells(row, usage.missing_stores.is_empty())),
            ),
        );
        let notes = usage.scopes.iter().filter_map(|row| {
            Some(format!(
                "\n{}: {}",
                scope_name(row),
                describe_old_versions(row)?
            ))
        });
        table + &String::from_iter(notes)
    })
}

fn cells(row: &ScopeReport, is_complete: bool) -> Vec<String> {
    let known = |count: u64, text: String| match count {
        _ if is_complete => text,
        0 => "unknown".to_owned(),
        _ => format!("at least {text}"),
    };
    let figures = row.figures.unwrap_or_default();
    let state = if row.is_over_quota { " (exceeded)" } else { "" };
    vec![
        scope_name(row),
        known(figures.bytes, output::bytes(figures.bytes)),
        known(figures.keys, figures.keys.to_string()),
        figures.reads_per_second.to_string(),
        figures.writes_per_second.to_string(),
        row.quota_bytes.map(output::bytes).unwrap_or_default() + state,
        row.users.join(", "),
        row.id.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::UsageFigures;

    use super::*;

    #[test]
    fn incomplete_figures_are_unknown_or_lower_bounds() {
        for (bytes, keys, is_complete, expected) in [
            (0, 0, true, ["0 B", "0"]),
            (0, 0, false, ["unknown", "unknown"]),
            (2048, 3, true, ["2.0 KiB", "3"]),
            (2048, 3, false, ["at least 2.0 KiB", "at least 3"]),
        ] {
            let row = ScopeReport {
                figures: Some(UsageFigures {
                    bytes,
                    keys,
                    ..UsageFigures::default()
                }),
                ..ScopeReport::default()
            };
            assert_eq!(cells(&row, is_complete)[1..3], expected);
        }
    }
}
