//! `strata store`: inspect, verify, drain and remove stores.

mod verify;

use crate::args::{Global, StoreCommand};
use crate::commands::scheduling::stuck;
use crate::commands::status::{Observed, store_json, store_table};
use crate::connect::connect;
use crate::exit::{Failure, Outcome, or_missing};
use crate::{figures, output};
use serde_json::{Value, json};
use std::time::Duration;
use strata_client::Admin;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::{StoreStatus, UsageReport};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Runs one subcommand.
pub async fn run(global: &Global, command: StoreCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    let observed = Observed::default();
    let (json, text) = match command {
        StoreCommand::List => {
            let stores = admin.status().await?.stores;
            let usage = figures::query(global, &admin).await;
            let json: Value = stores
                .iter()
                .map(|store| to_json(store, usage.as_ref()))
                .collect();
            (json, store_table(&stores, &observed, usage.as_ref()))
        }
        StoreCommand::Show { id } => {
            let mut stores = admin.status().await?.stores;
            stores.retain(|store| store.store.as_ref().is_some_and(|store| store.id == id));
            let [store] = &stores[..] else {
                return Err(Failure::No(missing(id)));
            };
            let usage = figures::query(global, &admin).await;
            let table = store_table(&stores, &observed, usage.as_ref());
            (to_json(store, usage.as_ref()), table)
        }
        StoreCommand::Verify { id } => return verify::run(global, &admin, id).await,
        StoreCommand::Drain {
            id,
            no_wait,
            cancel,
        } => {
            let change = if cancel {
                Change::CancelDrain(id)
            } else {
                Change::Drain(id)
            };
            or_missing(admin.change_cluster(change).await, Failure::No(missing(id)))?;
            let (state, advice) = if cancel {
                ("kept", "")
            } else if no_wait {
                ("draining", ": `strata operator list` shows the progress")
            } else {
                let is_replaced = wait_until_removed(&admin, id).await?;
                // Tell the user to wait two minutes before stopping the node, because TiKV's Go
                // client refreshes its list of members only once a minute.
                match is_replaced {
                    true => (
                        "removed",
                        "; another store has its address, so leave that node running",
                    ),
                    false => (
                        "removed",
                        "; if its node is running, stop and disable it in two minutes, once clients \
                         have learned the other addresses",
                    ),
                }
            };
            let json = json!({ "store_id": id, "state": state });
            (json, format!("store {id} is {state}{advice}"))
        }
        StoreCommand::Forget { id } => {
            or_missing(admin.forget_store(id).await, Failure::No(missing(id)))?;
            let json = json!({ "store_id": id, "left_out": true });
            (json, format!("store {id} is permanently removed"))
        }
    };
    output::print(global.format, &json, || text)
}

fn to_json(status: &StoreStatus, usage: Option<&UsageReport>) -> Value {
    let rates = usage.and_then(|usage| usage.stores.get(&status.store.as_ref()?.id));
    figures::with_rates(store_json(status, &Observed::default()), rates)
}

/// Waits until a drained store is removed. Returns whether another member has taken over its
/// address.
async fn wait_until_removed(admin: &Admin, id: u64) -> Result<bool, Failure> {
    let mut shown = String::new();
    loop {
        let scheduling = admin.scheduling().await.map_err(|error| {
            Failure::error(format!(
                "{error}; the drain continues: repeat the command to wait for it"
            ))
        })?;
        let records = scheduling.stores.iter().flat_map(|list| &list.records);
        let mut stores = records.flat_map(|record| &record.store);
        let store = stores.clone().find(|store| store.id == id);
        match store.map(|store| (store.node_state(), &store.address)) {
            Some((NodeState::Removed, address)) => {
                return Ok(stores.any(|other| {
                    other.address == *address && other.node_state() != NodeState::Removed
                }));
            }
            Some((NodeState::Removing, _)) => {}
            _ => {
                return Err(Failure::error(format!(
                    "the drain of store {id} was cancelled"
                )));
            }
        }
        let left = output::count(
            scheduling.replicas.get(&id).copied().unwrap_or(0),
            "replica",
        );
        let line = format!("store {id}: {left} left{}", stuck(&scheduling));
        if line != shown {
            output::note(&line);
            shown = line;
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

/// Returns the message for an unknown store.
pub fn missing(id: u64) -> String {
    format!("store {id} does not exist: see `strata store list`")
}
