//! `strata store verify`: asks a store to verify its data files immediately.

use crate::args::Global;
use crate::exit::{Failure, Outcome, or_missing};
use crate::{output, progress};
use serde_json::json;
use strata_client::Admin;

/// Runs the command. If the store finds damaged files, the exit code is 1.
pub async fn run(global: &Global, admin: &Admin, id: u64) -> Outcome {
    let mut bar = None;
    let verified = admin.verify_store(id, |so_far| {
        let bar = bar.get_or_insert_with(|| progress::bar(Some(so_far.total_bytes)));
        bar.set_position(so_far.verified_bytes);
    });
    let verified = verified.await;
    bar.inspect(|bar| bar.finish_and_clear());
    // Report an unknown store with exit code 3, so that exit code 1 always means damaged files.
    // The other `store` subcommands use exit code 1 for an unknown store.
    let found = or_missing(verified, Failure::error(super::missing(id)))?;
    let damage = Some(&found.damage).filter(|damage| !damage.is_empty());
    let json = json!({
        "store_id": id,
        "verified_files": found.verified_files,
        "verified_bytes": found.verified_bytes,
        "damage": damage,
    });
    output::print(global.format, &json, || match damage {
        Some(damage) => format!(
            "store {id} is damaged: {}; `strata why` shows the repair",
            damage.replace(char::is_control, " ")
        ),
        None => format!(
            "store {id} is intact: verified {} ({})",
            output::count(found.verified_files, "file"),
            output::bytes(found.verified_bytes)
        ),
    })?;
    damage.map_or(Ok(()), |_| Err(Failure::Silent(1)))
}
