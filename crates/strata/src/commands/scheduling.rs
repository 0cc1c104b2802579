//! `strata operator` and `strata cluster`: inspect and control the scheduler.

use crate::args::{ClusterCommand, Global, OperatorCommand, Setting};
use crate::connect::connect;
use crate::exit::Outcome;
use crate::output;
use serde_json::{Value, json};
use strata_client::Admin;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::{
    OperatorStatus, SchedulingResponse, SnapshotShortage, StatusResponse, Version1Use,
};

/// The value of `leader-zone` that states no preference.
const NO_ZONE: &str = "none";

pub async fn cluster(global: &Global, command: ClusterCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    let setting = match command {
        ClusterCommand::Get { name } => return get(global, &admin, name.as_deref()).await,
        ClusterCommand::Set(setting) => setting,
    };
    let (json, text) = match setting {
        Setting::Replicas { count } => {
            admin.change_cluster(Change::Replicas(count as u32)).await?;
            let text = format!(
                "each region gets {}: `strata operator list` shows the progress",
                output::count(count, "replica")
            );
            (json!({ "replicas": count }), text)
        }
        Setting::Merge { state } => {
            let is_on = state == "on";
            admin.change_cluster(Change::Merges(is_on)).await?;
            (
                json!({ "merge": is_on }),
                format!("automatic merging is {state}"),
            )
        }
        Setting::LeaderZone { zones } => {
            let zones = Vec::from_iter(
                zones
                    .split(',')
                    .filter(|_| zones != NO_ZONE)
                    .map(str::to_owned),
            );
            admin.set_leader_zones(&zones).await?;
            let text = match zones.first() {
                Some(zone) => {
                    format!("leaders move to zone {zone}: `strata status` shows the progress")
                }
                None => "leaders may be in any zone".to_owned(),
            };
            (json!({ "leader_zone": zones }), text)
        }
        Setting::HttpApi { state } => {
            let is_on = state == "on";
            let unconfirmed = admin.set_http_api(is_on).await?;
            for id in &unconfirmed {
                output::note(&format!(
                    "warning: store {id} has not confirmed the change, and adopts it when it reconnects"
                ));
            }
            let json = json!({ "http_api": is_on, "unconfirmed": unconfirmed });
            (json, format!("the HTTP API is {state}"))
        }
        Setting::ApiV1 { mode } => {
            admin.set_api_v1(mode).await?;
            let name = api_v1_name(mode);
            (json!({ "api_v1": name }), format!("API v1 is {name}"))
        }
    };
    output::print(global.format, &json, || text)
}

async fn get(global: &Global, admin: &Admin, only: Option<&str>) -> Outcome {
    let list = admin.scheduling().await?.stores.unwrap_or_default();
    let api_v1 = api_v1_name(admin.status().await?.api_v1());
    let on_or_off = |is_on: bool| if is_on { "on" } else { "off" }.to_owned();
    let http_api = admin.http_api().await?;
    let zones = admin.topology().await?.leader_zones;
    let zones_text = if zones.is_empty() {
        NO_ZONE.to_owned()
    } else {
        zones.join(",")
    };
    let mut json = json!({});
    let mut lines = Vec::new();
    for (name, value, text) in [
        ("replicas", json!(list.replicas), list.replicas.to_string()),
        ("merge", json!(list.merges), on_or_off(list.merges)),
        ("leader-zone", json!(zones), zones_text),
        ("http-api", json!(http_api), on_or_off(http_api)),
        ("api-v1", json!(api_v1), api_v1.to_owned()),
    ] {
        match only {
            None => lines.push(format!("{name:<12} {text}")),
            Some(only) if only == name => lines.push(text),
            Some(_) => continue,
        }
        json[name.replace('-', "_")] = value;
    }
    output::print(global.format, &json, || lines.join("\n"))
}

/// Returns the name of an API v1 mode.
pub fn api_v1_name(api_v1: Version1Use) -> &'static str {
    match api_v1 {
        Version1Use::Undecided => "undecided",
        Version1Use::Raw => "raw",
        Version1Use::Transactional => "transactional",
    }
}

pub async fn operator(global: &Global, command: OperatorCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    let (paused, text) = match command {
        OperatorCommand::List => return list(global, &admin.scheduling().await?),
        OperatorCommand::Pause => (
            true,
            "scheduling is paused: nothing is repaired until `strata operator resume`",
        ),
        OperatorCommand::Resume => (false, "scheduling is resumed"),
    };
    admin.change_cluster(Change::Paused(paused)).await?;
    output::print(global.format, &json!({ "paused": paused }), || {
        text.to_owned()
    })
}

fn list(global: &Global, scheduling: &SchedulingResponse) -> Outcome {
    let entry = |operator: &OperatorStatus| {
        json!({
            "region_id": operator.region_id,
            "reason": operator.reason,
            "from_stores": operator.from_stores,
            "to_stores": operator.to_stores,
            "step": operator.step,
            "age_ms": operator.age_ms,
        })
    };
    let row = |operator: &OperatorStatus| {
        vec![
            operator.region_id.to_string(),
            operator.reason.clone(),
            output::ids(&operator.from_stores, ","),
            output::ids(&operator.to_stores, ","),
            operator.step.clone(),
            format!("{} s", operator.age_ms / 1000),
        ]
    };
    let shortage = |shortage: &SnapshotShortage| {
        json!({
            "region_id": shortage.region_id,
            "store_id": shortage.store_id,
            "needed_bytes": shortage.needed_bytes,
        })
    };
    let mut json = summary_json(scheduling);
    json["snapshot_shortages"] = scheduling.snapshot_shortages.iter().map(shortage).collect();
    json["operators"] = scheduling.operators.iter().map(entry).collect();
    output::print(global.format, &json, || {
        let mut summary =
            summary(scheduling).unwrap_or_else(|| "no operators are running".to_owned());
        summary.extend(scheduling.snapshot_shortages.iter().map(shortage_line));
        let rows: Vec<_> = scheduling.operators.iter().map(row).collect();
        let table = output::table(&["region", "reason", "from", "to", "step", "age"], &rows);
        if rows.is_empty() {
            summary
        } else {
            format!("{table}\n\n{summary}")
        }
    })
}

/// Returns a line that says why a region's snapshot cannot be sent, and what to do about it.
fn shortage_line(shortage: &SnapshotShortage) -> String {
    format!(
        "\nthe snapshot of region {} does not fit on store {}: free up {} on its disk, raise its memory limit, or split the region",
        shortage.region_id,
        shortage.store_id,
        output::bytes(shortage.needed_bytes)
    )
}

fn is_paused(scheduling: &SchedulingResponse) -> bool {
    scheduling.stores.as_ref().is_some_and(|list| list.paused)
}

pub fn summary_json(scheduling: &SchedulingResponse) -> Value {
    json!({
        "paused": is_paused(scheduling),
        "replicas": scheduling.stores.as_ref().map(|list| list.replicas),
        "merge": scheduling.stores.as_ref().is_some_and(|list| list.merges),
        "running": scheduling.operators.len(),
        "regions_left": scheduling.regions_left,
        "stuck": Some(&scheduling.stuck).filter(|stuck| !stuck.is_empty()),
    })
}

/// Summarizes the scheduling state in one line, or returns `None` if there is nothing to report.
pub fn summary(scheduling: &SchedulingResponse) -> Option<String> {
    let (running, left) = (scheduling.operators.len() as u64, scheduling.regions_left);
    if left == 0 && is_paused(scheduling) {
        return Some("scheduling is paused: run `strata operator resume`".to_owned());
    }
    (running > 0 || left > 0).then(|| {
        format!(
            "{} running, {} left to change{}",
            output::count(running, "operator"),
            output::count(left, "region"),
            stuck(scheduling)
        )
    })
}

/// Returns a paragraph with the number of replicas. It recommends three if `stores_up` allows that.
pub fn replicas_text(scheduling: &SchedulingResponse, stores_up: usize) -> String {
    let Some(list) = &scheduling.stores else {
        return String::new();
    };
    let advice = if list.replicas < 3 && stores_up >= 3 {
        ", so the cluster does not survive the loss of a disk: run `strata cluster set replicas 3`"
    } else {
        ""
    };
    let replicas = output::count(list.replicas.into(), "replica");
    format!("\n\neach region is set to {replicas}{advice}")
}

/// Returns a paragraph that recommends merging regions, or an empty string if none can be merged.
pub fn merge_advice(status: &StatusResponse) -> String {
    match status.regions.map_or(0, |counts| counts.mergeable) {
        0 => String::new(),
        regions => format!(
            "\n\n{} could be merged: run `strata cluster set merge on`",
            output::count(regions, "small region")
        ),
    }
}

/// Returns the reason why scheduling is stuck, as a clause to append to a line. Returns an empty
/// string if nothing is stuck.
pub fn stuck(scheduling: &SchedulingResponse) -> String {
    match scheduling.stuck.as_str() {
        "" => String::new(),
        stuck => format!("; {stuck}"),
    }
}
