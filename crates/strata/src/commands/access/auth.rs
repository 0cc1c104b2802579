//! `strata auth`: enable, disable and inspect access control.

use super::{describe, report};
use crate::args::{AuthCommand, Global};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::output;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use strata_access::{user_name, uses_last_name};
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AccessPolicy, StoreAccess};

/// Runs one subcommand.
pub async fn run(global: &Global, command: AuthCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    let enabled = match command {
        AuthCommand::Enable => true,
        AuthCommand::Disable => false,
        AuthCommand::CommonName { position } => {
            let response = admin
                .change_access(Change::LastCommonName(position == "last"))
                .await?;
            let text = format!("a certificate's user is its {position} common name");
            return report(
                global,
                json!({ "common_name": position }),
                text,
                &response.unconfirmed,
            );
        }
        AuthCommand::Status => {
            let response = admin.access(true).await?;
            let (policy, stores) = (response.policy.unwrap_or_default(), response.stores);
            let json = status_json(&policy, &stores);
            return output::print(global.format, &json, || status_text(&policy, &stores));
        }
    };
    let response = admin.change_access(Change::Enable(enabled)).await?;
    if enabled && !response.unconfirmed.is_empty() {
        return Err(Failure::error(format!(
            "access control is enabled, but may not be enforced everywhere: {}; repeat the command \
             until it succeeds",
            describe(&response.unconfirmed).join(", ")
        )));
    }
    let json = json!({ "enabled": enabled });
    report(global, json, summary(enabled), &response.unconfirmed)
}

fn summary(enabled: bool) -> String {
    let state = if enabled { "enabled" } else { "disabled" };
    format!("access control is {state}")
}

/// Returns the name of each caller that a store has recently refused, with the reason. While access
/// control is disabled, returns the callers that would have been refused.
fn refused(stores: &[StoreAccess]) -> BTreeSet<(&str, &str)> {
    let callers = stores.iter().flat_map(|store| &store.refused);
    callers
        .map(|caller| (caller.name.as_str(), caller.reason.as_str()))
        .collect()
}

/// Returns `None` if `name` is empty. An empty name means that the caller or node has no name.
fn known(name: &str) -> Option<&str> {
    (!name.is_empty()).then_some(name)
}

fn status_json(policy: &AccessPolicy, stores: &[StoreAccess]) -> Value {
    let store_json = |store: &StoreAccess| match store.error.is_empty() {
        true => json!({
            "store_id": store.store_id,
            "user": known(user_name(policy, &store.user, store.user_names.as_ref())),
            "requires_tls": store.requires_tls,
            "version": store.version,
        }),
        false => json!({ "store_id": store.store_id, "error": store.error }),
    };
    let callers: Value = (refused(stores).into_iter())
        .map(|(name, reason)| json!({ "name": known(name), "reason": reason }))
        .collect();
    let stores: Value = stores.iter().map(store_json).collect();
    json!({
        "enabled": policy.enabled,
        "common_name": if uses_last_name(policy) { "last" } else { "first" },
        "version": policy.version,
        "stores": stores,
        "refused": callers,
    })
}

fn status_text(policy: &AccessPolicy, stores: &[StoreAccess]) -> String {
    let shown = |name: &str| known(name).unwrap_or("-").to_owned();
    let row = |store: &StoreAccess| {
        let (tls, version) = match (store.error.is_empty(), store.requires_tls) {
            (true, true) => ("yes", store.version.to_string()),
            (true, false) => ("no", store.version.to_string()),
            (false, _) => ("-", format!("unknown: {}", store.error)),
        };
        vec![
            store.store_id.to_string(),
            shown(user_name(policy, &store.user, store.user_names.as_ref())),
            tls.to_owned(),
            version,
        ]
    };
    let rows = Vec::from_iter(stores.iter().map(row));
    let table = output::table(&["store", "user", "TLS required", "policy version"], &rows);
    let callers = refused(stores).into_iter();
    let callers =
        Vec::from_iter(callers.map(|(name, reason)| vec![shown(name), reason.to_owned()]));
    let verb = if policy.enabled { "are" } else { "would be" };
    let callers = match callers.is_empty() {
        true => format!("no recent callers {verb} refused"),
        false => format!(
            "recent callers that {verb} refused:\n{}",
            output::table(&["user", "reason"], &callers)
        ),
    };
    let (summary, version) = (summary(policy.enabled), policy.version);
    format!("{summary} (policy version {version})\n\n{table}\n\n{callers}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::stratapb::RefusedCaller;

    #[test]
    fn status_merges_refused_callers_from_all_stores_and_names_unresponsive_stores() {
        let store = |store_id| StoreAccess {
            store_id,
            refused: vec![RefusedCaller {
                name: "shop".into(),
                reason: "unknown".into(),
            }],
            ..StoreAccess::default()
        };
        let silent = StoreAccess {
            store_id: 3,
            error: "no response".into(),
            ..StoreAccess::default()
        };
        let (policy, stores) = (AccessPolicy::default(), [store(1), store(2), silent]);
        let json = status_json(&policy, &stores);
        assert_eq!(
            json["refused"],
            json!([{ "name": "shop", "reason": "unknown" }])
        );
        assert_eq!(json["stores"][2]["error"], "no response");
        let text = status_text(&policy, &stores);
        assert_eq!(text.matches("shop").count(), 1, "{text}");
        assert!(text.contains("unknown: no response"), "{text}");
    }
}
