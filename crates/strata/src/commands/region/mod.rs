//! `strata region`: inspects and manages regions.

mod listing;
mod merge;
mod move_peer;
mod replica;
mod split;
pub mod verify;

use crate::args::{Global, RegionCommand};
use crate::connect::connect;
use crate::exit::{Failure, Outcome, or_missing};
use crate::{figures, output, text};
use listing::Listing;
use replica::Replica;
use serde_json::{Value, json};
use strata_client::{RawClient, RegionInfo};
use strata_keys::{Mode, PlainKey};
use strata_storage::bootstrap::SYSTEM_REGION_ID;

/// Runs one subcommand.
pub async fn run(global: &Global, command: RegionCommand) -> Outcome {
    // Keys are checked before the cluster is contacted.
    let keys = match &command {
        RegionCommand::Find { key, hex, .. } => vec![text::key(global, key, *hex)?],
        RegionCommand::Split { keys, hex, .. } => {
            let keys = keys.iter().map(|key| text::key(global, key, *hex));
            keys.collect::<Result<_, _>>()?
        }
        _ => Vec::new(),
    };
    let client = connect(global).await?;
    match command {
        RegionCommand::List => {
            let regions = client.scheduler().all_regions().await?;
            let usage = figures::query(global, &client.admin()).await;
            print(global, &Listing::new(usage), &regions)
        }
        RegionCommand::Show { id } => {
            let found = client.scheduler().region_by_id(id).await;
            let region = or_missing(found, Failure::No(missing(id)))?;
            show(global, &client, &region).await
        }
        RegionCommand::Find { keyspace, txn, .. } => {
            find(global, &client, &keys[0], keyspace.as_deref(), txn).await
        }
        RegionCommand::Split {
            id, keyspace, txn, ..
        } => split::run(global, &client, id, &keys, keyspace.as_deref(), txn).await,
        RegionCommand::Merge { id } => merge::run(global, client.admin(), id).await,
        RegionCommand::Verify { id, rate_limit, .. } => {
            verify::run(global, client.admin(), id, rate_limit).await
        }
        RegionCommand::AddPeer { id, to } => {
            move_peer::run(global, client.admin(), id, None, Some(to)).await
        }
        RegionCommand::RemovePeer { id, from } => {
            move_peer::run(global, client.admin(), id, Some(from), None).await
        }
        RegionCommand::MovePeer { id, from, to } => {
            move_peer::run(global, client.admin(), id, Some(from), Some(to)).await
        }
        RegionCommand::TransferLeader { id, to } => {
            let moved = client.admin().transfer_leader(id, to).await;
            or_missing(moved, Failure::error(missing(id)))?;
            let json = json!({ "region_id": id, "leader_store_id": to });
            output::print(global.format, &json, || {
                format!("region {id} is led by store {to}")
            })
        }
    }
}

fn missing(id: u64) -> String {
    match id {
        SYSTEM_REGION_ID => {
            "region 1 holds the scheduler and no keys: `strata status` shows its leader".to_owned()
        }
        _ => format!("region {id} does not exist: see `strata region list`"),
    }
}

/// Prints the region as `region list` does, and then the state of each replica, as reported by its
/// store.
async fn show(global: &Global, client: &RawClient, region: &RegionInfo) -> Outcome {
    let admin = client.admin();
    let (replicas, usage) = tokio::join!(
        replica::query_all(global, client.scheduler(), region),
        figures::query(global, &admin)
    );
    let (replicas, mut listing) = (replicas?, Listing::new(usage));
    // The usage of a large cluster omits its small, idle regions.
    if let Some(bytes) = replicas.iter().filter_map(Replica::size_bytes).max() {
        listing.sizes.entry(region.region.id).or_insert(bytes);
    }
    let mut json = listing.json(region);
    json["replicas"] = json!(replicas.iter().map(Replica::to_json).collect::<Vec<_>>());
    output::print(global.format, &json, || {
        format!(
            "{}\n\n{}",
            listing.table(std::slice::from_ref(region)),
            replica::table(&replicas)
        )
    })
}

async fn find(
    global: &Global,
    client: &RawClient,
    key: &[u8],
    keyspace: Option<&str>,
    is_txn: bool,
) -> Outcome {
    let (keyspace_id, listing) = look_up(client, keyspace).await?;
    let key = routing_key(key, keyspace_id, is_txn);
    let region = client.scheduler().region(&key).await?;
    print_one(global, &listing, &region)
}

/// Returns the ID of a keyspace, and a listing that knows its name.
async fn look_up(
    client: &RawClient,
    keyspace: Option<&str>,
) -> Result<(Option<u32>, Listing), Failure> {
    let mut listing = Listing::new(None);
    let Some(name) = keyspace else {
        return Ok((None, listing));
    };
    let id = client.scheduler().load_keyspace(name).await?.id;
    listing.names = listing.names.with(id, name);
    Ok((Some(id), listing))
}

fn print_one(global: &Global, listing: &Listing, region: &RegionInfo) -> Outcome {
    output::print(global.format, &listing.json(region), || {
        listing.table(std::slice::from_ref(region))
    })
}

/// Returns the form of a key that is compared with region boundaries.
pub fn routing_key(key: &[u8], keyspace_id: Option<u32>, is_txn: bool) -> Vec<u8> {
    let mode = if is_txn { Mode::Txn } else { Mode::Raw };
    let plain = PlainKey::of_user_key(mode, keyspace_id, key);
    plain.encode().into_bytes().into_owned()
}

fn print(global: &Global, listing: &Listing, regions: &[RegionInfo]) -> Outcome {
    let json: Value = regions.iter().map(|info| listing.json(info)).collect();
    output::print(global.format, &json, || listing.table(regions))
}
