//! `strata slow`: lists the cluster's recent slow requests. Each node is asked for its own, so the
//! command needs neither a majority nor the scheduler.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use strata_diagnosis::pages::slow::{SlowPage, SlowRequest};
use strata_diagnosis::pages::status::StatusPage;
use strata_diagnosis::survey::{Obstacle, PageError};

use crate::args::{Global, SlowArgs};
use crate::diagnosis::diagnose;
use crate::exit::{Failure, Outcome};
use crate::http_get::{check_cluster, json_page, member_page};
use crate::{connect, output, text};

/// Timeout for a node's list. It is short because nodes serve it from memory.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The table omits stages that are shorter than this.
const STAGE_MS_MIN: f64 = 1.0;
/// Fewer skipped versions than this do not explain a slow scan.
const SKIPPED_VERSIONS_MIN: u32 = 1000;

/// The result of asking one node.
struct Node {
    /// `None` for an endpoint that neither responds nor has a member's address.
    store_id: Option<u64>,
    address: String,
    page: Result<SlowPage, PageError>,
}

pub async fn run(global: &Global, args: &SlowArgs) -> Outcome {
    let nodes = query(global).await?;
    let failed = || {
        nodes
            .iter()
            .filter_map(|node| Some((node, node.page.as_ref().err()?)))
    };
    let errors = Vec::from_iter(failed().map(|(node, error)| match node.store_id {
        Some(id) => format!("node {id} at {}: {error}", node.address.escape_debug()),
        None => format!("{}: {error}", node.address),
    }));
    let Some(page) = nodes.iter().find_map(|node| node.page.as_ref().ok()) else {
        let advice = connect::advice(
            connect::security(global)?.as_deref(),
            failed().any(|(_, error)| error.obstacle == Obstacle::Forbidden),
            "specify other nodes with --endpoints",
        );
        return Err(Failure::error(format!(
            "no node listed its slow requests ({}): {advice}",
            errors.join("; ")
        )));
    };
    for error in errors {
        output::note(&format!("warning: the list lacks {error}"));
    }
    let all = newest_first(&nodes);
    let (shown, omitted) = all.split_at(args.limit.get().min(all.len()));
    let missing = failed().map(|(node, error)| json!({ "store_id": node.store_id, "address": node.address, "error": error.text }));
    let json = json!({
        "threshold_ms": page.threshold_ms,
        "requests": Vec::from_iter(shown.iter().map(|request| to_json(request, args.hex))),
        "omitted": omitted.len(),
        "missing": Vec::from_iter(missing),
    });
    output::print(global.format, &json, || {
        if shown.is_empty() {
            return format!("no request took {} ms or longer", page.threshold_ms);
        }
        let head = [
            "time (UTC)",
            "ms",
            "node",
            "call",
            "outcome",
            "key",
            "caller",
            "stages (ms)",
        ];
        let table = output::table(
            &head,
            &Vec::from_iter(shown.iter().map(|request| row(request, args.hex))),
        );
        match omitted.len() {
            0 => table,
            count => format!("{table}\nand {count} older; raise --limit to see them"),
        }
    })
}

/// Asks the endpoints, and then the other members that they know.
async fn query(global: &Global) -> Result<Vec<Node>, Failure> {
    let security = connect::security(global)?;
    let security = security.as_deref();
    let listed = connect::listed_nodes(global).await?;
    let endpoints = listed.iter().map(async |address| {
        let (status, page) = tokio::join!(
            json_page::<StatusPage>(address, "/status", PAGE_TIMEOUT, security),
            json_page::<SlowPage>(address, "/slow", PAGE_TIMEOUT, security)
        );
        (address.clone(), status.unwrap_or_default(), page)
    });
    let (mut nodes, mut members) = (Vec::new(), BTreeMap::new());
    let mut cluster_id = None;
    let mut responses = join_all(endpoints).await;
    responses.sort_by_key(|(_, status, _)| status.majority_first());
    for (address, mut status, mut page) in responses {
        cluster_id = cluster_id.or(status.cluster_id);
        if let Err(other) = check_cluster(&status, cluster_id) {
            (status, page) = (StatusPage::default(), Err(other));
        }
        members.extend(status.members);
        let store_id = page.as_ref().map_or(status.store_id, |page| page.store_id);
        nodes.push(Node {
            store_id: (store_id != 0).then_some(store_id),
            address,
            page,
        });
    }
    for node in &mut nodes {
        let member = members
            .iter()
            .find(|(_, address)| **address == node.address);
        node.store_id = node.store_id.or(member.map(|(id, _)| *id));
    }
    // If one address of a name has failed, its node is reported below, under its advertised address.
    let is_pinned = |node: &Node| strata_net::unpinned(&node.address) != node.address;
    nodes.retain(|node| node.page.is_ok() || members.is_empty() || !is_pinned(node));
    // Several endpoints may lead to one node.
    let mut asked = BTreeSet::new();
    nodes.sort_by_key(|node| node.page.is_err());
    nodes.retain(|node| node.store_id.is_none_or(|id| asked.insert(id)));
    members.retain(|id, _| !asked.contains(id));
    // The other members' addresses must be checked against the cluster ID. An endpoint that has
    // lost its data does not know that ID, so it is taken from the diagnosis instead.
    if cluster_id.is_none() && !members.is_empty() {
        cluster_id = diagnose(global).await?.unwrap_or_default().cluster_id();
    }
    // Ignore the error, because the request to that name fails too.
    let _ = connect::wait_for_resolver(global, &Vec::from_iter(members.values().cloned())).await;
    let others = members
        .into_iter()
        .map(async |(id, address): (u64, String)| Node {
            store_id: Some(id),
            page: member_page(cluster_id, &address, "/slow", PAGE_TIMEOUT, security).await,
            address,
        });
    nodes.extend(join_all(others).await);
    Ok(nodes)
}

fn newest_first(nodes: &[Node]) -> Vec<&SlowRequest> {
    let pages = nodes.iter().filter_map(|node| node.page.as_ref().ok());
    let mut all = Vec::from_iter(pages.flat_map(|page| &page.requests));
    all.sort_by_key(|request| Reverse(request.at_ms));
    all
}

fn key_of(request: &SlowRequest) -> Option<Vec<u8>> {
    hex::decode(request.key.as_ref()?).ok()
}

fn to_json(request: &SlowRequest, as_hex: bool) -> Value {
    let mut json = json!(request);
    json["key"] = key_of(request).map_or(Value::Null, |key| text::to_json(&key, as_hex));
    json
}

fn row(request: &SlowRequest, as_hex: bool) -> Vec<String> {
    let at = i64::try_from(request.at_ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let mut key = key_of(request).map_or("-".to_owned(), |key| text::show(&key, as_hex));
    if request.key_truncated {
        key.push('…');
    }
    if request.keys > 1 {
        key += &format!(" and {} more", request.keys - 1);
    }
    if let Some(id) = request.keyspace_id {
        let name = request.keyspace.clone().unwrap_or_else(|| id.to_string());
        key += &format!(" in keyspace {name}");
    }
    let via = if request.forwarded { "via " } else { "" };
    let caller = format!(
        "{} {via}{}",
        request.user.as_deref().unwrap_or_default(),
        request.address
    );
    let stages = request
        .stages
        .iter()
        .filter(|stage| stage.duration_ms >= STAGE_MS_MIN)
        .map(|stage| format!("{} {:.0}", stage.name, stage.duration_ms));
    let skipped = request
        .skipped_versions
        .filter(|count| *count >= SKIPPED_VERSIONS_MIN);
    let stages = stages.chain(skipped.map(|count| format!("skipped {count} versions")));
    vec![
        at.unwrap_or_default().strftime("%FT%T%.3fZ").to_string(),
        format!("{:.0}", request.duration_ms),
        request.store_id.to_string(),
        request.call.clone(),
        request.outcome.clone(),
        key,
        caller.trim_start().to_owned(),
        Vec::from_iter(stages).join(", "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_escapes_the_key_and_omits_short_stages() {
        let request = json!({
            "at_ms": 1500, "duration_ms": 940.2, "store_id": 2, "call": "kv_prewrite", "outcome": "served",
            "key": "611bfd", "key_truncated": true, "keys": 3, "keyspace_id": 7,
            "user": "shop", "address": "127.0.0.1:9", "forwarded": true, "new": 4, "skipped_versions": 9000,
            "stages": [{ "name": "commit", "duration_ms": 940.0 }, { "name": "other", "duration_ms": 0.2 }],
        });
        let request: SlowRequest = serde_json::from_value(request).unwrap();
        assert_eq!(to_json(&request, false)["new"], 4);
        let expected = "1970-01-01T00:00:01.500Z|940|2|kv_prewrite|served|a\\x1b\\xfd… and 2 more in keyspace 7|\
                        shop via 127.0.0.1:9|commit 940, skipped 9000 versions";
        assert_eq!(row(&request, false).join("|"), expected);
        assert_eq!(to_json(&request, false)["key"], json!({ "hex": "611bfd" }));
    }

    #[test]
    fn lists_are_merged_despite_old_nodes_and_malformed_entries() {
        let pages = [
            Ok(json!({ "requests": [{ "at_ms": 1 }, 7, { "at_ms": 3 }] })),
            Err(Obstacle::Other.because("HTTP status 404")),
            Ok(json!({ "requests": [{ "at_ms": 2 }] })),
        ];
        let nodes = pages.map(|page| Node {
            store_id: None,
            address: String::new(),
            page: page.map(|page| serde_json::from_value(page).unwrap()),
        });
        let times = newest_first(&nodes)
            .into_iter()
            .map(|request| to_json(request, false)["at_ms"].as_u64());
        assert_eq!(Vec::from_iter(times.flatten()), [3, 2, 1]);
    }
}
