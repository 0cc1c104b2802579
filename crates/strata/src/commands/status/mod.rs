//! `strata status`: the whole cluster at a glance.
//!
//! The nodes' HTTP pages and the scheduler are queried concurrently. The scheduler runs on region
//! 1's leader. If the nodes show that region 1 cannot elect a leader, the command stops waiting for
//! the scheduler. It then prints the state of the nodes, with advice on what to do.

mod health;
mod regions;

use crate::args::Global;
use crate::commands::scheduling;
use crate::connect::{START_ADVICE, connect};
use crate::diagnosis::{JOINING_ADVICE, diagnose};
use crate::exit::{Failure, Outcome};
use crate::{figures, output};
pub use health::Observed;
use health::down_word;
use regions::Regions;
use serde_json::{Value, json};
use std::pin::pin;
use std::time::Duration;
use strata_diagnosis::findings::{Finding, Kind, Remedy, describe_backups, describe_topology};
use strata_diagnosis::pages::why::FindingEntry;
use strata_diagnosis::survey::{Diagnosis, Obstacle};
use strata_proto::metapb::Store;
use strata_proto::stratapb::{
    BackupLag, FailureDomains, SchedulingResponse, StatusResponse, StoreStatus, Topology,
    UsageReport, Version1Use,
};
use strata_storage::bootstrap::SYSTEM_REGION_ID;
use tokio::time::Instant;

/// Timeout of the whole command while the scheduler is down.
const OUTAGE_TIMEOUT: Duration = Duration::from_millis(1900);
/// Timeout of the whole command while region 1 has a majority but no leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Fetches the cluster status, the region counts, the scheduling state, the backups and the topology.
async fn query_scheduler(
    global: &Global,
) -> Result<
    (
        StatusResponse,
        Regions,
        SchedulingResponse,
        Vec<BackupLag>,
        Topology,
    ),
    Failure,
> {
    let client = connect(global).await?;
    let admin = client.admin();
    let status = admin.status().await?;
    let regions = Regions::query(&client, &status).await?;
    let scheduling = admin.scheduling().await?;
    let (backups, topology) = tokio::join!(admin.backups(), admin.topology());
    Ok((status, regions, scheduling, backups?, topology?))
}

/// Returns a shorter timeout for the whole command if the nodes show that the scheduler has no
/// leader, and `None` otherwise.
fn outage_timeout(found: &[Finding], diagnosis: &Diagnosis) -> Option<Duration> {
    found.iter().find_map(|finding| match finding.kind {
        Kind::CutOff if diagnosis.has_majority() != Some(true) => Some(OUTAGE_TIMEOUT),
        Kind::NotBootstrapped => Some(ELECTION_TIMEOUT),
        _ if !finding.regions.contains(&SYSTEM_REGION_ID) => None,
        Kind::NoMajority => Some(OUTAGE_TIMEOUT),
        Kind::NoLeader | Kind::RegionBlocked => Some(ELECTION_TIMEOUT),
        _ => None,
    })
}

/// Prints stores, leaders, regions and health.
pub async fn run(global: &Global) -> Outcome {
    let started = Instant::now();
    let mut scheduler_query = pin!(query_scheduler(global));
    // Holds the scheduler's response if the scheduler responds sooner than the nodes do.
    let mut early = None;
    let diagnosis = {
        let mut nodes_query = pin!(diagnose(global));
        loop {
            tokio::select! {
                nodes = &mut nodes_query => break nodes?,
                response = &mut scheduler_query, if early.is_none() => early = Some(response),
            }
        }
    };
    let is_joining = diagnosis
        .as_ref()
        .is_err_and(|error| error.obstacle == Obstacle::NotHttp);
    let diagnosis = diagnosis.ok();
    let listed = diagnosis.iter().flat_map(Diagnosis::findings);
    let mut found: Vec<Finding> = listed.filter_map(FindingEntry::known).collect();
    // The scheduler reports a restore itself. The finding outlasts it until the next summary.
    found.retain(|finding| finding.kind != Kind::RestoreIncomplete);
    let worst = found.iter().min_by_key(|finding| finding.kind).cloned();
    found.retain(|finding| !finding.kind.is_tolerable());
    let timeout = diagnosis
        .as_ref()
        .and_then(|diagnosis| outage_timeout(&found, diagnosis));
    let response = match (early, timeout) {
        (Some(response), _) => response,
        (None, None) => scheduler_query.await,
        (None, Some(time)) => {
            match tokio::time::timeout_at(started + time, scheduler_query).await {
                Ok(response) => response,
                Err(_) => Err(Failure::error(
                    "the scheduler is not responding: run `strata why` for the cause",
                )),
            }
        }
    };
    let (status, mut regions, moves, backups, topology) = match (response, &diagnosis) {
        (Ok(response), _) => response,
        (Err(_), Some(diagnosis)) if !found.is_empty() => {
            return print_outage(global, diagnosis, &found);
        }
        // The client cannot distinguish a node that waits to join from a stopped one.
        (Err(Failure::Error(line)), _) if is_joining => {
            return Err(Failure::error(line.replace(START_ADVICE, JOINING_ADVICE)));
        }
        (Err(failure), _) => return Err(failure),
    };
    let observed = Observed(diagnosis);
    found.extend(observed.undiagnosed(&status.stores));
    let mut problems = texts(&found);
    let unknown = observed.unknown_problems().into_iter();
    problems.extend(unknown.map(|(kind, cause)| (kind, cause.to_owned(), None)));
    let health = |store: &StoreStatus| observed.health(store);
    let is_down = |store: &&StoreStatus| !matches!(health(store), "up" | "draining");
    regions.omit_leaders(status.stores.iter().filter(is_down).filter_map(store_id));
    let is_removed = |store: &&StoreStatus| health(store) == "removed";
    let removed = status.stores.iter().filter(is_removed);
    let has_replicas = |id: &u64| moves.stores.is_none() || moves.replicas.contains_key(id);
    let removed: Vec<u64> = removed.filter_map(store_id).filter(has_replicas).collect();
    let leaderless = regions.leaderless;
    let silent = status
        .stores
        .iter()
        .filter(|store| !matches!(health(store), "up" | "draining" | "removed"))
        .count();
    let worst = worst.as_ref();
    let has_no_findings = problems.is_empty();
    let api_v1 = status.api_v1();
    let restore = status
        .restore
        .map(|marker| format!("{:016x}", marker.archive_id));
    let json = json!({
        "cluster_id": status.cluster_id,
        "level": status.level,
        "api_v1": scheduling::api_v1_name(api_v1),
        "scheduler_store_id": status.scheduler_store_id,
        "healthy": leaderless == 0 && silent == 0 && removed.is_empty() && has_no_findings && restore.is_none(),
        "incomplete_restore": restore,
        "backups": Value::from_iter(backups.iter().map(backup_json)),
        "stores": status.stores.iter().map(|store| store_json(store, &observed)).collect::<Vec<_>>(),
        "regions": {
            "count": regions.count,
            "without_leader": leaderless,
            "leaders_by_store": regions.leaders_by_store,
        },
        "findings": findings_json(&problems),
        "worst": worst,
        "topology": topology_json(&topology),
        "scheduling": scheduling::summary_json(&moves),
    });
    output::print(global.format, &json, || {
        let is_new = |worst: &&Finding| !found.iter().any(|finding| finding.kind == worst.kind);
        let worst = worst.filter(is_new).map_or(String::new(), |worst| {
            format!("\n\n- {worst}\n\nrun `strata why` for details")
        });
        let moving =
            scheduling::summary(&moves).map_or(String::new(), |line| format!("\n\n{line}"));
        let moving = moving + &scheduling::merge_advice(&status);
        let up = status.stores.iter().filter(|store| health(store) == "up");
        let replicas = scheduling::replicas_text(&moves, up.count())
            + "\n"
            + &describe_topology(&topology).join("\n");
        let backups = format!("\n\n{}", describe_backups(&backups).join("\n"));
        let restoring = restore.as_ref().map_or(String::new(), |id| {
            format!(
                "\n\nthe restore of archive {id} is incomplete: keep clients away. If it is no longer running, \
                 repeat `strata backup restore` with that archive and the same flags, or `strata undo`"
            )
        });
        let health = match (leaderless, silent) {
            (0, 0) if has_no_findings && restore.is_some() => "a restore is incomplete".to_string(),
            (0, 0) if has_no_findings && removed.is_empty() => "healthy".to_string(),
            (0, 0) if has_no_findings => fewer_replicas(&removed),
            (0, 0) => "something is wrong, see below".to_string(),
            (0, 1) => "1 store is not up".to_string(),
            (0, silent) => format!("{silent} stores are not up"),
            (1, _) => "1 region has no leader".to_string(),
            (leaderless, _) => format!("{leaderless} regions have no leader"),
        };
        format!(
            "cluster {}: {health}; {} regions; scheduler on store {}\n\n{}{replicas}{}{backups}{restoring}{moving}{}{}{worst}",
            status.cluster_id,
            regions.count,
            status.scheduler_store_id,
            store_table(&status.stores, &observed, None),
            api_v1_text(api_v1),
            findings_text(&problems),
            blocked_upgrade_text(&status, &observed)
        )
    })
}

fn topology_json(topology: &Topology) -> Value {
    let critical = |domains: &Option<FailureDomains>| {
        Some(Vec::from_iter(
            domains
                .as_ref()?
                .critical
                .iter()
                .map(|one| one.name.clone()),
        ))
    };
    let survives = topology.survival.as_ref().map(|survival| {
        json!({
            "nodes": survival.nodes,
            "critical_zones": critical(&survival.zones),
            "critical_hosts": critical(&survival.hosts),
        })
    });
    let trips = topology.round_trips.iter().map(|trip| json!({ "zones": [trip.zone, trip.other_zone], "ms": f64::from(trip.distance_us) / 1e3 }));
    json!({
        "survives": survives,
        "round_trips": Value::from_iter(trips),
        "leader_zone": topology.leader_zones,
    })
}

fn backup_json(BackupLag { report, lag_ms }: &BackupLag) -> Value {
    let report = report.clone().unwrap_or_default();
    json!({
        "repository_id": format!("{:016x}", report.repository_id),
        "location": report.location,
        "restorable_ts": Some(report.restorable_ts).filter(|ts| *ts != 0),
        "lag_seconds": *lag_ms as f64 / 1000.0,
    })
}

/// Returns the paragraph about the API v1 mode that is printed below the table.
fn api_v1_text(api_v1: Version1Use) -> &'static str {
    match api_v1 {
        Version1Use::Undecided => {
            "\n\nAPI v1 is undecided: it serves raw keys, and its first transactional write makes it transactional"
        }
        Version1Use::Transactional => {
            "\n\nAPI v1 is transactional: it serves transactions and raw keys"
        }
        Version1Use::Raw => {
            "\n\nAPI v1 is raw: its transactions fail, because their clients cannot decode region boundaries \
             between raw keys; use API v2 or another cluster for transactions"
        }
    }
}

/// Returns a message that the stores in `removed` were removed, leaving their regions with fewer
/// replicas.
fn fewer_replicas(removed: &[u64]) -> String {
    match removed {
        [id] => format!("store {id} was removed, and its regions have one fewer replica"),
        ids => {
            let ids = output::ids(ids, ", ");
            format!("stores {ids} were removed, and their regions have fewer replicas")
        }
    }
}

/// Returns a paragraph that names the store that is blocking an upgrade, or an empty string if
/// there is no such store. An unresponsive store blocks an upgrade because its current version is
/// unknown.
fn blocked_upgrade_text(status: &StatusResponse, observed: &Observed) -> String {
    let newest = status.stores.iter().map(|store| store.level).max();
    let is_away = |store: &&StoreStatus| matches!(observed.health(store), "silent" | "never seen");
    let waits = |store: &&StoreStatus| newest > Some(status.level) && is_away(store);
    let store = status.stores.iter().find(waits);
    let Some(id) = store.and_then(store_id) else {
        return String::new();
    };
    format!(
        "\n\nan upgrade is waiting for store {id}: start it with the same version as the others \
         or, if it is permanently lost, run `strata store forget {id}`"
    )
}

/// Prints the state of the nodes when the scheduler is unavailable, and returns an error.
fn print_outage(global: &Global, diagnosis: &Diagnosis, found: &[Finding]) -> Outcome {
    let has = |kind, id| {
        found
            .iter()
            .any(|one| (one.kind, one.store_id) == (kind, Some(id)))
    };
    let health = |id| match diagnosis.verdict(id) {
        Some(verdict) => down_word(&verdict).unwrap_or("up"),
        None if has(Kind::NodeSilent, id) => "silent",
        None => "up",
    };
    let stores = diagnosis.members().into_iter().map(|(id, address)| {
        json!({
            "store_id": id,
            "address": address,
            "health": health(id),
            "verdict": diagnosis.verdict(id),
        })
    });
    let json = json!({
        "cluster_id": null,
        "scheduler_store_id": null,
        "healthy": false,
        "stores": stores.collect::<Vec<_>>(),
        "findings": findings_json(&texts(found)),
    });
    output::print(global.format, &json, || {
        let row =
            |(id, address): (u64, String)| vec![id.to_string(), address, health(id).to_owned()];
        let rows = Vec::from_iter(diagnosis.members().into_iter().map(row));
        let table = output::table(&["store", "address", "health"], &rows);
        format!("{table}{}", findings_text(&texts(found)))
    })?;
    Err(Failure::error(
        "the cluster's scheduler is not responding: see above for the cause and the fix",
    ))
}

/// A finding's kind, its text, and its remedy if this version knows the kind.
type Problem<'a> = (&'a str, String, Option<&'a Remedy>);

fn texts(found: &[Finding]) -> Vec<Problem<'_>> {
    found
        .iter()
        .map(|finding| {
            (
                finding.kind.name(),
                finding.to_string(),
                Some(&finding.remedy),
            )
        })
        .collect()
}

fn findings_json(found: &[Problem]) -> Value {
    let findings = found.iter();
    findings
        .map(|(kind, text, remedy)| json!({ "kind": kind, "text": text, "remedy": remedy }))
        .collect()
}

/// Formats findings as a list. The caller appends the list to a table, which has no final newline.
fn findings_text(found: &[Problem]) -> String {
    let lines: Vec<String> = found
        .iter()
        .map(|(_, text, _)| format!("- {text}"))
        .collect();
    match lines.is_empty() {
        true => String::new(),
        false => format!("\n\n{}", lines.join("\n")),
    }
}

fn store_id(status: &StoreStatus) -> Option<u64> {
    status.store.as_ref().map(|store| store.id)
}

/// Iterates over the labels that the store was started with.
fn user_labels(store: &Store) -> impl Iterator<Item = (&str, &str)> {
    let labels = store.labels.iter();
    let labels = labels.map(|label| (label.key.as_str(), label.value.as_str()));
    labels.filter(|(key, _)| !key.starts_with("strata-"))
}

/// Formats a store as JSON. A figure that is not known is `null`.
pub fn store_json(status: &StoreStatus, observed: &Observed) -> Value {
    let store = status.store.clone().unwrap_or_default();
    let disk = status.stats.filter(|_| observed.is_reporting(status));
    let labels: Value = user_labels(&store).collect();
    json!({
        "store_id": store.id,
        "address": store.address,
        "health": observed.health(status),
        "verdict": observed.verdict(status),
        "labels": labels,
        "leaders": status.leader_count,
        "regions": status.stats.map(|stats| stats.region_count),
        "used_bytes": disk.map(|disk| disk.used_size),
        "disk_capacity_bytes": disk.map(|disk| disk.capacity),
        "disk_available_bytes": disk.map(|disk| disk.available),
        "last_report_ago_ms": status.last_report_ago_ms,
    })
}

/// Formats stores as a human-readable table, with their load if `usage` is given.
pub fn store_table(
    stores: &[StoreStatus],
    observed: &Observed,
    usage: Option<&UsageReport>,
) -> String {
    let rows: Vec<Vec<String>> = stores
        .iter()
        .map(|status| {
            let store = status.store.clone().unwrap_or_default();
            let labels = user_labels(&store).map(|(key, value)| format!("{key}={value}"));
            let labels = Vec::from_iter(labels).join(",");
            let stats = status.stats.unwrap_or_default();
            let bytes = |count| match observed.is_reporting(status) {
                true => output::bytes(count),
                false => "-".to_owned(),
            };
            let mut row = vec![
                store.id.to_string(),
                store.address,
                observed.health(status).into(),
                status.leader_count.to_string(),
                status
                    .stats
                    .map_or("-".into(), |stats| stats.region_count.to_string()),
                bytes(stats.available),
                bytes(stats.capacity),
                match status.last_report_ago_ms {
                    Some(ago) => format!("{:.1} s ago", ago as f64 / 1000.0),
                    None => "none".into(),
                },
                bytes(stats.used_size),
            ];
            if let Some(usage) = usage {
                row.extend(figures::rate_cells(usage.stores.get(&store.id)));
            }
            row.push(labels);
            row
        })
        .collect();
    let has_labels = (rows.iter()).any(|row| row.last().is_some_and(|labels| !labels.is_empty()));
    let mut head = vec![
        "store", "address", "health", "leaders", "regions", "free", "disk", "report", "used",
    ];
    if usage.is_some() {
        head.extend(figures::RATE_COLUMNS);
    }
    head.extend(has_labels.then_some("labels"));
    output::table(&head, &rows)
}
