//! `strata txn abort`: ends a transaction whose locks outlast its client.

use serde_json::json;
use strata_client::txn::{ApiVersion, Ending};
use strata_proto::stratapb::Version1Use;

use crate::args::Global;
use crate::commands::kv::space::Space;
use crate::exit::{Failure, Outcome};
use crate::output;

/// Ends the transaction that started at `holder`, in `space` or in all key spaces.
pub async fn run(global: &Global, space: Space<'_>, is_everywhere: bool, holder: u64) -> Outcome {
    let connection = space.connect(global).await?;
    let (client, mut ending) = (connection.txn(), None);
    if !is_everywhere || connection.raw.admin().status().await?.api_v1() != Version1Use::Raw {
        ending = client.abort(holder).await?;
    }
    if is_everywhere {
        let keyspaces = client.clone().with_api_version(ApiVersion::V2AllKeyspaces);
        ending = ending.max(keyspaces.abort(holder).await?);
    }
    let (outcome, commit_ts, text) = match ending {
        None => return Err(Failure::No(format!("transaction {holder} holds no lock"))),
        Some(Ending::Released) => (
            "released",
            None,
            "held only pessimistic locks, which are released",
        ),
        Some(Ending::RolledBack) => ("rolled-back", None, "is rolled back"),
        Some(Ending::Committed(at)) => (
            "committed",
            Some(at),
            "had already committed, so its remaining keys are committed",
        ),
    };
    let json = json!({ "start_ts": holder, "outcome": outcome, "commit_ts": commit_ts });
    output::print(global.format, &json, || {
        format!("transaction {holder} {text}")
    })
}
