//! Runs `strata check` on a live cluster whose leaders are killed, and on history files.

use serde_json::Value;
use std::path::Path;
use std::process::Command;
use strata_tests::{Cluster, Finished, Running, eventually, eventually_sync, strata};

/// Starts a check that runs until it is interrupted, and writes its history to a file.
async fn start_check(cluster: &Cluster, file: &str) -> Running {
    let args = format!(
        "check --clients 6 --seconds 3600 --seed 7 --timeout 60 --format json --history {file} \
         --endpoints {}",
        cluster.endpoints_flag()
    );
    let check = Running::start(&args.split(' ').collect::<Vec<_>>());
    wait_for_writes(cluster).await;
    check
}

/// Waits until the running `strata check` has made several hundred more writes, which is enough to
/// write each of its keys many times.
async fn wait_for_writes(cluster: &Cluster) {
    let proposed = |id| cluster.metric(id, "strata_store_proposed_commands_total");
    let count = || cluster.running().into_iter().map(proposed).sum::<f64>();
    let goal = count() + 500.0;
    eventually_sync("writes", || (count() >= goal).then_some(()).ok_or(goal)).await;
}

fn json(finished: &Finished) -> Value {
    let report = serde_json::from_str(&finished.stdout);
    report.unwrap_or_else(|error| panic!("{error}: {finished:?}"))
}

/// Returns the store that leads the most regions.
async fn leading_store(cluster: &Cluster) -> u64 {
    let client = cluster.client().await;
    eventually("a region with a leader", || async {
        let regions = client.scheduler().all_regions().await;
        let regions = regions.map_err(|error| error.to_string())?;
        let leaders: Vec<u64> = regions
            .into_iter()
            .filter_map(|info| info.leader.map(|peer| peer.store_id))
            .collect();
        let counted = leaders
            .iter()
            .max_by_key(|id| leaders.iter().filter(|other| other == id).count());
        counted.copied().ok_or_else(|| "none".to_owned())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn strata_check_passes_while_leaders_are_killed() {
    let mut cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("run.jsonl");
    let file = file.to_str().unwrap().to_owned();
    let check = start_check(&cluster, &file).await;
    for _ in 0..2 {
        let victim = leading_store(&cluster).await;
        cluster.kill(victim);
        wait_for_writes(&cluster).await;
        cluster.start_node(victim);
        cluster.wait_ready().await;
        wait_for_writes(&cluster).await;
    }
    let finished = check.interrupt().await.expect(0);
    let report = json(&finished);
    assert_eq!(report["verdict"], "linearizable", "{report}");
    assert_eq!(report["violations"], serde_json::json!([]), "{report}");
    assert_eq!(report["replicas"]["regions_equal"], 6, "{report}");
    assert_eq!(
        report["replicas"]["regions_equal_as_a_whole"], 6,
        "{report}"
    );
    // The check counts the leader terms that it sees in all six regions. Without leader changes,
    // the count would be exactly six. A higher count proves that the check saw a leader change.
    assert!(report["leader_terms"].as_u64() > Some(6), "{report}");
    assert!(report["answered"].as_u64() > Some(200), "{report}");
    assert!(report["keys"].as_u64() >= Some(24), "{report}");
    assert_eq!(report["regions"], 6, "{report}");

    // Verifying the history file gives the same verdict.
    let verified = strata(&["check", "--verify", &file, "--format", "json"], b"").expect(0);
    let again = json(&verified);
    for field in ["operations", "answered", "unknown", "keys", "verdict"] {
        assert_eq!(again[field], report[field], "{field}");
    }

    // The check has deleted all of its keys.
    let client = cluster.client().await;
    let left = client.scan(strata_client::Scan::default()).await.unwrap();
    let left: Vec<_> = left
        .iter()
        .filter(|(key, _)| key.windows(13).any(|part| part == b"strata-check-"))
        .collect();
    assert_eq!(left, Vec::<&(bytes::Bytes, bytes::Bytes)>::new());

    // A stale read that is added to the history file is detected.
    let text = std::fs::read_to_string(&file).unwrap();
    let (key, first) = overwritten_value(&text);
    let stale = format!(
        "{{\"client\":99,\"invoked\":9000001,\"returned\":9000002,\"at\":[1,2],\"keys\":[{{\
         \"key\":{key},\"action\":\"get\",\"outcome\":{{\"value\":{first}}}}}]}}\n"
    );
    let mut lines: Vec<&str> = text.lines().skip(1).collect();
    let closing = lines.pop().unwrap();
    assert_eq!(closing, format!("{{\"operations\":{}}}", lines.len()));
    let operations = [&lines.join("\n"), "\n", &stale].concat();
    std::fs::write(&file, whole(&operations)).unwrap();
    let violated = strata(&["check", "--verify", &file], b"").expect(1);
    assert!(violated.stdout.contains("not linearizable"), "{violated:?}");
    let last = violated
        .stdout
        .trim_end()
        .lines()
        .last()
        .unwrap_or_default();
    assert!(
        last.contains("not explained: client 99 get"),
        "{violated:?}"
    );
}

/// Finds a value that was certainly overwritten: its put completed before another successful put to
/// the same key began. A read of this value at the end of the history is therefore stale. Returns
/// the key and the value as they appear in the history.
fn overwritten_value(text: &str) -> (Value, Value) {
    let operations: Vec<Value> = text
        .lines()
        .skip(1)
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let puts = operations.iter().filter(|of| {
        of["keys"].as_array().map(Vec::len) == Some(1)
            && of["keys"][0]["action"] == "put"
            && of["returned"].is_u64()
    });
    let puts: Vec<&Value> = puts.collect();
    let found = puts.iter().find(|first| {
        puts.iter().any(|later| {
            later["keys"][0]["key"] == first["keys"][0]["key"]
                && later["invoked"].as_u64() > first["returned"].as_u64()
        })
    });
    let first = &found.expect("a key that was put twice")["keys"][0];
    (first["key"].clone(), first["value"].clone())
}

/// All nodes are down when the load ends, and stay down.
#[tokio::test(flavor = "multi_thread")]
async fn strata_check_saves_and_verifies_history_when_all_nodes_are_down() {
    let mut cluster = Cluster::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("run.jsonl");
    let file = file.to_str().unwrap();
    let check = start_check(&cluster, file).await;
    cluster.kill_all();
    let finished = check.interrupt().await;
    let finished = finished.expect(3);
    assert!(
        finished.stderr.contains("could not be compared"),
        "{finished:?}"
    );
    let report = json(&finished);
    assert_eq!(report["verdict"], "linearizable", "{report}");
    let not_compared = report["replicas"]["not_compared"].as_array();
    assert_eq!(not_compared.map(Vec::len), Some(6), "{report}");
    let verified = strata(&["check", "--verify", file, "--format", "json"], b"").expect(0);
    let again = json(&verified);
    for field in ["operations", "answered", "unknown", "keys", "verdict"] {
        assert_eq!(again[field], report[field], "{field}");
    }
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.expect("cp runs").success());
}

/// All nodes lose acknowledged writes, and the clients observe the loss. The check must report it
/// even though the nodes are down when the check ends.
#[tokio::test(flavor = "multi_thread")]
async fn planted_fault_strata_check_detects_lost_writes_with_nodes_down() {
    let mut cluster = Cluster::start().await;
    let copies = tempfile::tempdir().unwrap();
    let ids = cluster.ids().into_iter();
    let dirs: Vec<_> = ids.map(|id| cluster.spec(id).dir.clone()).collect();
    cluster.kill_all();
    for dir in &dirs {
        copy(dir, copies.path());
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let file = copies.path().join("run.jsonl");
    let file = file.to_str().unwrap();
    let check = start_check(&cluster, file).await;
    cluster.kill_all();
    for dir in &dirs {
        std::fs::remove_dir_all(dir).unwrap();
        copy(&copies.path().join(dir.file_name().unwrap()), dir);
    }
    cluster.start_all();
    cluster.wait_ready().await;
    wait_for_writes(&cluster).await;
    cluster.kill_all();
    let finished = check.interrupt().await;
    let report = json(&finished.expect(1));
    assert_eq!(report["verdict"], "not linearizable", "{report}");
    strata(&["check", "--verify", file], b"").expect(1);
}

const HEAD: &str = "{\"format\":\"strata-history\",\"version\":2}\n";

/// Returns the text of a complete history file: a header, `operations` (one per line), and a
/// closing line.
fn whole(operations: &str) -> String {
    let count = operations.lines().count();
    format!("{HEAD}{operations}{{\"operations\":{count}}}\n")
}

/// Returns the history line of an operation on one key.
fn line(places: &str, key: &str) -> String {
    format!("{{\"client\":1,{places},\"at\":[1],\"keys\":[{{\"key\":\"k\",{key}}}]}}\n")
}

fn verify(text: &str) -> strata_tests::Finished {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("history.jsonl");
    std::fs::write(&file, text).unwrap();
    strata(&["check", "--verify", file.to_str().unwrap()], b"")
}

#[test]
fn strata_check_exits_with_code_1_if_the_history_has_a_violation() {
    let put = |places: &str, value: &str| {
        let key = format!("\"action\":\"put\",\"value\":\"{value}\",\"outcome\":\"done\"");
        line(places, &key)
    };
    let get = |places: &str, value: &str| {
        let key = format!("\"action\":\"get\",\"outcome\":{{\"value\":{value}}}");
        line(places, &key)
    };
    let good = [
        put("\"invoked\":1,\"returned\":2", "a"),
        put("\"invoked\":3,\"returned\":4", "b"),
        get("\"invoked\":5,\"returned\":6", "\"b\""),
    ]
    .concat();
    let finished = verify(&whole(&good)).expect(0);
    assert!(finished.stdout.contains("linearizable: "), "{finished:?}");
    let bad = good.replace("{\"value\":\"b\"}", "{\"value\":\"a\"}");
    let finished = verify(&whole(&bad)).expect(1);
    for part in [
        "3 operations (3 completed, 0 with unknown outcome) on 1 key",
        "not linearizable: key \"k\"",
        "not explained: client 1 get -> \"a\"",
    ] {
        assert!(finished.stdout.contains(part), "{part}: {finished:?}");
    }
    assert_eq!(finished.stderr, "");
    // An unfinished operation may or may not have taken effect.
    let open = line("\"invoked\":5", "\"action\":\"put\",\"value\":\"c\"");
    for (seen, code) in [("\"b\"", 0), ("\"c\"", 0), ("\"a\"", 1)] {
        let last = get("\"invoked\":6,\"returned\":7", seen);
        let head: Vec<&str> = good.lines().take(2).collect();
        let operations = format!("{}\n{open}{last}", head.join("\n"));
        verify(&whole(&operations)).expect(code);
    }
}

#[test]
fn bad_input_strata_check_rejects_an_invalid_history_file() {
    let good = line(
        "\"invoked\":1,\"returned\":2",
        "\"action\":\"get\",\"outcome\":{\"value\":null}",
    );
    let text = whole(&good);
    verify(&text).expect(0);
    verify(&[&text, "\n"].concat()).expect(0);
    for (text, report) in [
        (String::new(), "not a history"),
        (good.clone(), "not a history"),
        (text.replace("\"version\":2", "\"version\":7"), "version 7"),
        (text.replace("\"version\":2", "\"version\":1"), "version 1"),
        (text.replace("\"at\":[1]", "\"at\":1"), "line 2 is damaged"),
        (
            whole(&[&good[..], &good].concat()),
            "line 3 is damaged: position 1 is used twice",
        ),
        // The next four files are truncated: within the closing line, before the closing line,
        // within an operation, and before all operations.
        (
            text[..text.len() - 5].to_owned(),
            "truncated after 1 operations",
        ),
        ([HEAD, &good].concat(), "truncated after 1 operations"),
        (
            text[..HEAD.len() + 9].to_owned(),
            "truncated after 0 operations",
        ),
        (HEAD.to_owned(), "truncated after 0 operations"),
        (whole(""), "contains no operations"),
        (
            text.replace("{\"operations\":1}", "{\"operations\":2}"),
            "holds 1 operations, and its closing line says 2",
        ),
    ] {
        let finished = verify(&text).expect(3);
        assert!(finished.stderr.contains(report), "{report}: {finished:?}");
    }
    let missing = strata(&["check", "--verify", "/nowhere/history.jsonl"], b"").expect(3);
    assert!(
        missing
            .stderr
            .contains("/nowhere/history.jsonl cannot be read"),
        "{missing:?}"
    );
    let both = strata(&["check", "--verify", "f", "--clients", "3"], b"").expect(2);
    assert!(both.stderr.contains("--verify"), "{both:?}");
    for args in [["check", "--clients", "0"], ["check", "--seconds", "0"]] {
        strata(&args, b"").expect(2);
    }
}
