//! The commands for applications that share a cluster: `tenant`, `user`, `token`, `auth`, `keyspace`,
//! `usage` and `quota`.

pub mod auth;
pub mod keyspace;
pub mod tenant;
pub mod token;
pub mod usage;
pub mod user;

use crate::args::Global;
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use strata_access::check_level;
use strata_client::Admin;
use strata_proto::stratapb::ChangeAccessResponse;
use strata_proto::stratapb::change_access_request::Change;

/// The stores that have not confirmed a change, as a map from store ID to the reason.
type Unconfirmed = BTreeMap<u64, String>;

/// Makes a change that may need a higher cluster level. An older node cannot say that it does.
async fn send(admin: &Admin, change: Change) -> Result<ChangeAccessResponse, Failure> {
    let result = admin.change_access(change.clone()).await;
    if let Err(strata_client::Error::Refused { .. }) = result
        && let Ok(status) = admin.status().await
    {
        check_level(&change, status.level).map_err(Failure::error)?;
    }
    result.map_err(failure)
}

/// Prints the result of a change, and a warning for each store that has not confirmed it.
fn report(global: &Global, mut json: Value, line: String, unconfirmed: &Unconfirmed) -> Outcome {
    for store in describe(unconfirmed) {
        output::note(&format!(
            "warning: {store}; it adopts the change once it reaches another store"
        ));
    }
    json["unconfirmed_stores"] = json!(Vec::from_iter(unconfirmed.keys()));
    output::print(global.format, &json, || line)
}

fn describe(unconfirmed: &Unconfirmed) -> Vec<String> {
    let describe = |(id, reason): (&u64, &String)| {
        let reason = text::escape(reason.as_bytes());
        format!("store {id} has not confirmed the change ({reason})")
    };
    unconfirmed.iter().map(describe).collect()
}

/// Converts the error from a policy change to a `Failure`. A missing user, token, grant or keyspace is a
/// negative result (exit code 1).
fn failure(error: strata_client::Error) -> Failure {
    match &error {
        strata_client::Error::NotFound(name) => {
            let command = match error.refusal() {
                Some(strata_client::Refusal::NoKeyspace) => "keyspace",
                _ if name.starts_with("token") => "token",
                _ => "user",
            };
            Failure::No(format!("{error}: see `strata {command} list`"))
        }
        strata_client::Error::Unknown { last } => {
            Failure::error(format!("outcome unknown ({last}): see `strata user list`"))
        }
        _ => error.into(),
    }
}
