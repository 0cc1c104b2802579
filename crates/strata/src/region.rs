//! `strata region`: inspects and manages regions.

mod merge;
mod move_peer;
mod replica;
mod verify;

use crate::args::{Global, RegionCommand};
use crate::connect::connect;
use crate::exit::{Failure, Outcome};
use crate::{output, text};
use replica::Replica;
use serde_json::{Value, json};
use strata_client::{RegionInfo, Scheduler};
use strata_storage::bootstrap::SYSTEM_REGION_ID;

/// Runs one subcommand.
pub async fn run(global: &Global, command: RegionCommand) -> Outcome {
    // Keys are checked before the cluster is contacted.
    let keys = match &command {
        RegionCommand::Find { key, hex } => vec![text::key(global, key, *hex)?],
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
            let json = json!(regions.iter().map(to_json).collect::<Vec<_>>());
            output::print(global.format, &json, || table(&regions))
        }
        RegionCommand::Show { id } => match client.scheduler().region_by_id(id).await {
            Ok(region) => show(global, client.scheduler(), &region).await,
            Err(strata_client::Error::NotFound(_)) => Err(Failure::No(missing(id))),
            Err(error) => Err(error.into()),
        },
        RegionCommand::Find { .. } => {
            print_one(global, &client.scheduler().region(&keys[0]).await?)
        }
        RegionCommand::Split { id, .. } => {
            let parts = match client.admin().split_region(id, &keys).await {
                Err(strata_client::Error::NotFound(_)) => {
                    return Err(Failure::error(missing(id)));
                }
                parts => parts?,
            };
            // Show no leaders, because the new regions have not elected any yet.
            let parts = parts.into_iter().map(|region| RegionInfo {
                region,
                leader: None,
            });
            let parts: Vec<RegionInfo> = parts.collect();
            let json = json!(parts.iter().map(to_json).collect::<Vec<_>>());
            output::print(global.format, &json, || table(&parts))
        }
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
            match client.admin().transfer_leader(id, to).await {
                Err(strata_client::Error::NotFound(_)) => {
                    return Err(Failure::error(missing(id)));
                }
                moved => moved?,
            }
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
async fn show(global: &Global, scheduler: &Scheduler, region: &RegionInfo) -> Outcome {
    let replicas = replica::query_all(global, scheduler, region).await?;
    let mut json = to_json(region);
    json["replicas"] = json!(replicas.iter().map(Replica::to_json).collect::<Vec<_>>());
    output::print(global.format, &json, || {
        format!(
            "{}\n\n{}",
            table(std::slice::from_ref(region)),
            replica::table(&replicas)
        )
    })
}

fn print_one(global: &Global, region: &RegionInfo) -> Outcome {
    output::print(global.format, &to_json(region), || {
        table(std::slice::from_ref(region))
    })
}

fn to_json(info: &RegionInfo) -> Value {
    let peer = |peer: &strata_proto::metapb::Peer| json!({ "peer_id": peer.id, "store_id": peer.store_id });
    let epoch = info.region.region_epoch.unwrap_or_default();
    json!({
        "region_id": info.region.id,
        "start_key_hex": hex::encode(&info.region.start_key),
        "end_key_hex": hex::encode(&info.region.end_key),
        "epoch": { "conf_ver": epoch.conf_ver, "version": epoch.version },
        "peers": info.region.peers.iter().map(peer).collect::<Vec<_>>(),
        "leader": info.leader.as_ref().map(peer),
    })
}

fn table(regions: &[RegionInfo]) -> String {
    let rows: Vec<Vec<String>> = regions
        .iter()
        .map(|info| {
            let epoch = info.region.region_epoch.unwrap_or_default();
            let stores: Vec<String> = info
                .region
                .peers
                .iter()
                .map(|peer| peer.store_id.to_string())
                .collect();
            vec![
                info.region.id.to_string(),
                bound(&info.region.start_key, "first"),
                bound(&info.region.end_key, "last"),
                match &info.leader {
                    Some(leader) => leader.store_id.to_string(),
                    None => "none".into(),
                },
                stores.join(","),
                format!("{}.{}", epoch.conf_ver, epoch.version),
            ]
        })
        .collect();
    output::table(
        &["region", "start", "end", "leader", "stores", "epoch"],
        &rows,
    )
}

/// Formats a region boundary. An empty boundary is the edge of the key space.
fn bound(key: &[u8], edge: &str) -> String {
    if key.is_empty() {
        format!("({edge})")
    } else {
        text::escape(key)
    }
}
