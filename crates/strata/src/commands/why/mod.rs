//! `strata why`: prints the findings of the node that knows the most about the cluster. With a key
//! argument, it instead prints the key's lock and a latency breakdown for the key's region.

pub mod locks;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use strata_client::{RawClient, RegionInfo, Security};
use strata_diagnosis::findings::Kind;
use strata_diagnosis::pages::region::{SampledWrite, median_and_max_ms, summarize_calls};
use strata_diagnosis::pages::why::FindingEntry;
use strata_diagnosis::survey::{Diagnosis, Obstacle};
use strata_proto::stratapb::SchedulingResponse;
use tokio::time::{Instant, sleep};

use crate::args::{Global, WhyArgs};
use crate::commands::region::routing_key;
use crate::commands::scheduling;
use crate::connect::{self, connect};
use crate::diagnosis;
use crate::exit::{Context, Failure, Outcome};
use crate::http_get::region_page;
use crate::{output, text};

/// Timeout for fetching a page. It is short because nodes serve their pages from memory.
const PAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for querying the scheduler.
const SCHEDULER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before `--check` asks again for a verdict.
const VERDICT_PAUSE: Duration = Duration::from_millis(200);
/// The list of checks that is printed when nothing is wrong.
const CHECKS: &str = "quorum and leader of every region, replica lag, links, zones, disks, clocks, memory, open files, \
                         certificates, write stalls, elections, garbage collection, region sizes and hot ranges";

pub async fn run(global: &Global, args: &WhyArgs) -> Outcome {
    match &args.key {
        None => cluster(global, args.check).await,
        Some(key) => of_key(global, &text::key(global, key, args.hex)?, args).await,
    }
}

async fn cluster(global: &Global, checks: bool) -> Outcome {
    let security = connect::security(global)?;
    let deadline = Instant::now() + Duration::from_secs_f64(global.timeout);
    let mut result = diagnosis::diagnose(global).await?;
    // Nodes that have just started have no verdict yet, or have not even bootstrapped the cluster. A
    // check that failed then would fail after every start, so it waits.
    let is_undecided = |best: &Diagnosis| {
        let findings = &best.page.findings;
        (best.page.known == Some(false) && findings.is_empty())
            || (findings.iter()).any(|one| one.known_kind() == Some(Kind::NotBootstrapped))
    };
    while checks && result.as_ref().is_ok_and(is_undecided) && Instant::now() < deadline {
        sleep(VERDICT_PAUSE).await;
        result = diagnosis::diagnose(global).await?;
    }
    let best = result.map_err(|errors| {
        let advice = connect::advice(
            security.as_deref(),
            errors.obstacle == Obstacle::Forbidden,
            advice_without_diagnosis(errors.obstacle),
        );
        Failure::error(format!("no node returned a diagnosis ({errors}): {advice}"))
    })?;
    let moves = query_scheduler(global, strata_net::unpinned(&best.address), security).await;
    let page = &best.page;
    let is_healthy = page.known != Some(false) && page.healthy;
    print(global, &best, moves)?;
    if checks && !is_healthy {
        return Err(Failure::Silent(1));
    }
    Ok(())
}

fn advice_without_diagnosis(obstacle: Obstacle) -> &'static str {
    match obstacle {
        Obstacle::Removed => "specify the current nodes with --endpoints, and stop the removed one",
        Obstacle::NotHttp => diagnosis::JOINING_ADVICE,
        Obstacle::Forbidden | Obstacle::Other => "start a node, or specify others with --endpoints",
    }
}

/// Fetches the scheduling state. Returns `None` if the scheduler is unavailable; the findings then
/// explain why.
async fn query_scheduler(
    global: &Global,
    address: &str,
    security: Option<Arc<Security>>,
) -> Option<SchedulingResponse> {
    let query = async {
        RawClient::connect_with(&[address], connect::options(global), security)
            .await
            .ok()?
            .admin()
            .scheduling()
            .await
            .ok()
    };
    tokio::time::timeout(SCHEDULER_TIMEOUT, query).await.ok()?
}

fn print(global: &Global, best: &Diagnosis, moves: Option<SchedulingResponse>) -> Outcome {
    let why = &best.page;
    let mut json = json!(why);
    json["unreachable"] = json!(best.unreachable);
    if let Some(moves) = &moves {
        json["scheduling"] = scheduling::summary_json(moves);
    }
    let is_stuck = moves.as_ref().is_some_and(|moves| !moves.stuck.is_empty());
    let found = &why.findings;
    // `known` is false until the node has enough information from the other nodes to diagnose the
    // cluster.
    let is_known = why.known.unwrap_or(true);
    let text = match found.is_empty() {
        true if is_stuck => "a repair or drain is stuck".to_owned(),
        true if !is_known => {
            "not known yet: the node has just started; try again in a few seconds".to_owned()
        }
        // The survey's warnings give the errors and the advice.
        true if !best.unreachable.is_empty() => format!(
            "the cluster is healthy, but clients on this machine cannot reach it at {}",
            Vec::from_iter(best.unreachable.keys().map(String::as_str)).join(", ")
        ),
        true => format!(
            "no problems found: {} of {} nodes are responding\nchecked: {CHECKS}",
            why.answering, why.nodes
        ),
        false => shown(found),
    };
    output::print(global.format, &json, || {
        match moves.as_ref().and_then(scheduling::summary) {
            Some(summary) => format!("{text}\n\n{summary}"),
            None => text,
        }
    })
}

/// Formats the findings. A consequence is only a line under its cause, and no command is printed twice.
fn shown(findings: &[FindingEntry]) -> String {
    let (mut text, mut printed) = (String::new(), BTreeSet::new());
    for finding in findings {
        let FindingEntry {
            cause,
            notice,
            help,
            ..
        } = finding;
        if finding.caused_by.is_some() {
            text += &format!("\n  leads to: {cause}, so {notice}");
            continue;
        }
        text += &format!("\n\n{cause}\n  impact: {notice}\n  action: {help}");
        for choice in finding.remedy.choices() {
            if !choice.commands.is_empty() && printed.insert(&choice.commands) {
                text += &format!(
                    "\n  {}:\n    {}",
                    choice.purpose(),
                    choice.commands.join("\n    ")
                );
            }
        }
        text.extend(finding.since_ms.map(|ms| format!("\n  since: {}", ago(ms))));
    }
    text.trim_start().to_owned()
}

fn ago(since_ms: u64) -> String {
    let since = std::time::UNIX_EPOCH + Duration::from_millis(since_ms);
    format!(
        "{} ago",
        output::rounded(since.elapsed().unwrap_or_default())
    )
}

/// Prints the key's lock, and then the latencies of the calls and writes that were sampled on the
/// leader of the key's region.
async fn of_key(global: &Global, key: &[u8], args: &WhyArgs) -> Outcome {
    let hex = args.hex;
    let client = connect(global).await?;
    let keyspace_id = match &args.keyspace {
        Some(name) => Some(client.scheduler().load_keyspace(name).await?.id),
        None => None,
    };
    let raw_key = routing_key(key, keyspace_id, false);
    let transactional = locks::inspect(&client, key, keyspace_id).await;
    // A transactional key is routed by its encoded form, so it may be in a different region than
    // the raw key.
    let region = match transactional.region() {
        Some(region) => region.clone(),
        None => client.scheduler().region(&raw_key).await?,
    };
    let Some(leader) = region.leader else {
        return Err(Failure::error(format!(
            "region {} has no leader: run `strata why` for the cause",
            region.region.id
        )));
    };
    let address = client.scheduler().store(leader.store_id).await?.address;
    connect::wait_for_resolver(global, std::slice::from_ref(&address)).await?;
    let state = region_page(client.scheduler(), &address, region.region.id, PAGE_TIMEOUT)
        .await
        .context(format!("node {} at {address}", leader.store_id))?;
    let samples = state.write_samples;
    let stages = stages(&samples);
    let calls = summarize_calls(&state.call_samples);
    let json = json!({
        "region_id": region.region.id,
        "leader_store_id": leader.store_id,
        "stores": stores(&region),
        "transactional": transactional.json(hex),
        "calls": calls,
        "writes_sampled": samples.len(),
        "median_ms": stages.iter().cloned().collect::<serde_json::Map<_, _>>(),
    });
    output::print(global.format, &json, || {
        let head = format!(
            "region {}, led by node {}, with replicas on nodes {}{}",
            region.region.id,
            leader.store_id,
            output::ids(&stores(&region), ", "),
            transactional.text(hex)
        );
        let rows = calls.iter().map(|call| {
            vec![
                call.call.replace('_', " "),
                call.sampled.to_string(),
                json!(call.median_ms).to_string(),
                json!(call.max_ms).to_string(),
            ]
        });
        let table = output::table(
            &["call", "sampled", "median ms", "max ms"],
            &rows.collect::<Vec<_>>(),
        );
        let head = match calls.is_empty() {
            true => {
                format!("{head}\nno recent requests were sampled (1 in 64 is, and all slow ones)")
            }
            false => format!("{head}\n\n{table}"),
        };
        if samples.is_empty() {
            return head;
        }
        let rows: Vec<Vec<String>> = stages
            .iter()
            .map(|(name, ms)| vec![name.replace('_', " "), format!("{ms} ms")])
            .collect();
        format!(
            "{head}\n\nmedian latency by stage, over {} writes:\n\n{}",
            samples.len(),
            output::table(&["stage", "time"], &rows)
        )
    })
}

fn stores(region: &RegionInfo) -> Vec<u64> {
    region.region.stores().collect()
}

/// Returns the median time of each write stage in milliseconds, in stage order.
fn stages(samples: &[SampledWrite]) -> Vec<(String, Value)> {
    let names = [
        "inbox",
        "propose",
        "commit",
        "apply_queue",
        "apply_write",
        "reply",
    ];
    Vec::from(names.map(|name| {
        let micros = samples.iter().filter_map(|write| write.get(name).copied());
        let (median, _) = median_and_max_ms(micros);
        (name.to_owned(), json!(median))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_diagnosis::pages::region::SampledCall;

    #[test]
    fn call_samples_are_summarized_by_median_and_maximum_latency() {
        let sample = |call: &str, us: u64| SampledCall {
            call: call.to_owned(),
            us,
        };
        let samples = [
            sample("b", 9000),
            sample("a", 500),
            sample("b", 1000),
            sample("b", 2000),
        ];
        let expected = json!([
            { "call": "a", "sampled": 1, "median_ms": 0.5, "max_ms": 0.5 },
            { "call": "b", "sampled": 3, "median_ms": 2.0, "max_ms": 9.0 },
        ]);
        assert_eq!(json!(summarize_calls(&samples)), expected);
    }

    #[test]
    fn write_samples_are_summarized_by_median_latency_per_stage() {
        let sample = |us: u64| SampledWrite::from([("commit".into(), us), ("inbox".into(), 10)]);
        let found = stages(&[sample(9000), sample(1000), sample(2000)]);
        assert_eq!(found[0], ("inbox".to_owned(), json!(0.01)));
        assert_eq!(found[2], ("commit".to_owned(), json!(2.0)));
    }
}
