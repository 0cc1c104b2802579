//! Runs CLI commands against a cluster, and checks arguments, exit codes and output formats.

use strata_tests::{Cluster, ClusterOptions, Finished, eventually_sync, strata};

struct Shell {
    endpoints: String,
}

impl Shell {
    fn run(&self, args: &[&str], input: &[u8]) -> Finished {
        strata(
            &[&["--endpoints", &self.endpoints, "--timeout", "60"], args].concat(),
            input,
        )
    }

    fn ok(&self, args: &[&str]) -> String {
        self.run(args, b"").expect(0).stdout
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn add_counts_from_the_first_moment_of_a_cluster() {
    let mut cluster = Cluster::prepare(ClusterOptions::default().stable());
    cluster.start_all();
    cluster.client().await;
    let shell = Shell {
        endpoints: cluster.address(2),
    };
    assert_eq!(shell.ok(&["kv", "add", "n", "5", "--ttl", "1h"]), "5\n");
    assert_eq!(
        shell.ok(&["kv", "add", "n", "-7", "--format", "json"]),
        "{\"sum\":-2}\n"
    );
    assert_eq!(shell.ok(&["kv", "get", "n"]), "-2\n");
    assert_ne!(shell.ok(&["kv", "ttl", "n"]), "no expiry\n");
    assert_eq!(
        shell.ok(&["kv", "add", "n", "1", "--keyspace", "DEFAULT"]),
        "1\n"
    );

    shell.run(&["kv", "add", "n", "1.5"], b"").expect(2);
    shell.ok(&["kv", "put", "n", "five"]);
    let refused = shell.run(&["kv", "add", "n", "1"], b"").expect(3);
    assert!(refused.stderr.contains("not a decimal"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn kv_commands_read_and_write_keys() {
    let cluster = Cluster::start_stable().await;
    let shell = Shell {
        endpoints: cluster.address(2),
    };
    shell.ok(&["kv", "put", "greeting", "hello"]);
    assert_eq!(shell.ok(&["kv", "get", "greeting"]), "hello\n");
    shell.run(&["kv", "get", "absent"], b"").expect(1);
    shell
        .run(&["kv", "put", "piped", "-"], b"from\nstdin")
        .expect(0);
    assert_eq!(shell.ok(&["kv", "get", "piped"]), "from\nstdin\n");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), b"\x00\xff").unwrap();
    shell.ok(&[
        "kv",
        "put",
        "filed",
        "--file",
        file.path().to_str().unwrap(),
    ]);
    assert_eq!(shell.ok(&["kv", "get", "66696c6564", "--hex"]), "00ff\n");
    // `kv get` appends a newline to the value. The newline would corrupt a binary value in a pipe
    // or file, so the command suggests `--raw`.
    let shown = shell.run(&["kv", "get", "filed"], b"").expect(0);
    assert!(shown.stderr.contains("--raw"), "{shown:?}");
    let dir = tempfile::tempdir().unwrap();
    let [copy, absent] = ["copy", "absent"].map(|name| dir.path().join(name));
    shell.ok(&["kv", "get", "filed", "--file", copy.to_str().unwrap()]);
    assert_eq!(std::fs::read(&copy).unwrap(), b"\x00\xff");
    let name = absent.to_str().unwrap();
    shell
        .run(&["kv", "get", "absent", "--file", name], b"")
        .expect(1);
    assert!(!absent.exists());
    let raw = shell
        .run(&["kv", "get", "greeting", "--raw"], b"")
        .expect(0);
    assert_eq!((&*raw.stdout, &*raw.stderr), ("hello", ""));
    let with_comma = format!("{},", cluster.address(1));
    strata(&["--endpoints", &with_comma, "kv", "get", "greeting"], b"").expect(0);
    strata(&["--endpoints", ",", "kv", "get", "greeting"], b"").expect(2);
    shell.ok(&["kv", "delete", "piped"]);
    shell.run(&["kv", "get", "piped"], b"").expect(1);

    shell
        .run(&["kv", "cas", "lock", "--old", "x", "--new", "y"], b"")
        .expect(1);
    shell.ok(&["kv", "cas", "lock", "--absent", "--new", "a"]);
    shell
        .run(&["kv", "cas", "lock", "--absent", "--new", "b"], b"")
        .expect(1);
    shell.ok(&["kv", "cas", "lock", "--old", "a", "--new", "b"]);
    assert_eq!(shell.ok(&["kv", "get", "lock"]), "b\n");
    shell.ok(&["kv", "cas", "s", "--absent", "--new", "a", "--ttl", "1h"]);
    let ttl: u64 = shell.ok(&["kv", "ttl", "s"]).trim().parse().unwrap();
    assert!((1..=3600).contains(&ttl), "{ttl}");
    shell
        .run(&["kv", "cas", "s", "--old", "b", "--delete"], b"")
        .expect(1);
    shell.ok(&["kv", "cas", "s", "--old", "a", "--delete"]);
    shell.run(&["kv", "get", "s"], b"").expect(1);

    shell.ok(&["kv", "append", "journal", "one"]);
    shell
        .run(&["kv", "append", "journal", "-"], b"\ntwo\n")
        .expect(0);
    assert_eq!(shell.ok(&["kv", "get", "journal"]), "one\ntwo\n\n");

    shell.run(&["kv", "append", "journal"], b"").expect(2);
    let done = shell.ok(&["kv", "append", "journal", "x", "--format", "json"]);
    assert_eq!(done.trim(), r#"{"ok":true}"#);

    shell.run(&["kv", "get"], b"").expect(2);
    shell.run(&["kv", "get", "--hex", "0"], b"").expect(2);
    shell.run(&["kv", "scan", "b", "a"], b"").expect(3);
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_cross_regions_in_both_directions() {
    let cluster = Cluster::start_stable().await;
    let shell = Shell {
        endpoints: cluster.endpoints_flag(),
    };
    // Write keys on both sides of every initial region boundary.
    let client = cluster.client().await;
    let mut all: Vec<Vec<u8>> = Vec::new();
    for info in client.scheduler().all_regions().await.unwrap() {
        for name in 0..70 {
            all.push([&info.region.start_key[..], format!("{name:03}").as_bytes()].concat());
        }
    }
    all.sort();
    let pairs = all
        .iter()
        .map(|key| (key.clone().into(), key.clone().into()));
    client.batch_put(pairs.collect(), 0).await.unwrap();
    let hex = |key: &Vec<u8>| {
        key.iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let scan = |args: &[&str]| -> Vec<String> {
        let args = [&["kv", "--hex", "scan", "--keys-only"], args].concat();
        shell.ok(&args).lines().map(str::to_string).collect()
    };
    let forward: Vec<String> = all.iter().map(hex).collect();
    let mut reverse = forward.clone();
    reverse.reverse();
    assert_eq!(scan(&[]), forward);
    assert_eq!(scan(&["--reverse"]), reverse);
    assert_eq!(scan(&["--limit", "100"]), forward[..100]);
    assert_eq!(scan(&["--limit", "100", "--reverse"]), reverse[..100]);
    let (from, to) = (&forward[50], &forward[300]);
    assert_eq!(scan(&[from, to]), forward[50..300]);
    let mut part = forward[50..300].to_vec();
    part.reverse();
    assert_eq!(scan(&[from, to, "--reverse"]), part);
    assert_eq!(scan(&[from, from]), Vec::<String>::new());
    let sum = client.checksum(b"", b"").await.unwrap();
    assert_eq!(sum.pairs, all.len() as u64);
    shell.ok(&["kv", "--hex", "delete-range", from, to]);
    assert_eq!(scan(&[]), [&forward[..50], &forward[300..]].concat());
    let rest = client.checksum(b"", b"").await.unwrap();
    assert_eq!(rest.pairs, sum.pairs - 250);
    assert_ne!(rest.crc64, sum.crc64);
    assert_eq!(cluster.assert_replicas_equal().await, rest.pairs);
}

/// During an outage, the surviving nodes promptly report what is wrong.
#[tokio::test(flavor = "multi_thread")]
async fn status_reports_the_cause_of_an_outage() {
    let mut cluster = Cluster::start().await;
    let endpoints = cluster.endpoints_flag();
    let args = ["--endpoints", &endpoints, "status"];
    let json_status = || -> serde_json::Value {
        let json = strata(&[&args[..], &["--format", "json"]].concat(), b"");
        serde_json::from_str(&json.stdout).unwrap_or_default()
    };
    // Retry, because a single run may report a slow node as unresponsive.
    let eventually_says = async |parts: &[&str], code: i32| {
        eventually_sync(parts[0], || {
            let status = strata(&args, b"");
            let is_said = parts.iter().all(|part| status.stdout.contains(part));
            (is_said && status.code == code).then_some(()).ok_or(status)
        })
        .await
    };
    eventually_says(&[": healthy; "], 0).await;
    eventually_sync("a ready node without findings", || {
        let (ready, json) = (cluster.page(1, "/readyz").unwrap().status, json_status());
        (ready == 200 && json["findings"] == serde_json::json!([]))
            .then_some(())
            .ok_or(json)
    })
    .await;
    cluster.kill(3);
    let silent = format!("node 3 at {} is not responding", cluster.address(3));
    eventually_says(
        &[silent.as_str(), "become unavailable if another node fails"],
        0,
    )
    .await;
    cluster.kill(2);
    eventually_says(&["6 regions have no majority", "without node 2 or 3"], 3).await;
    eventually_sync("the same finding in JSON", || {
        let json = json_status();
        (json["findings"][0]["kind"] == "no-majority")
            .then_some(())
            .ok_or(json)
    })
    .await;
    eventually_sync("the last node to become unready", || {
        let status = cluster.page(1, "/readyz").unwrap().status;
        (status == 503).then_some(()).ok_or(status)
    })
    .await;
    // Wait until node 1 itself reports that the majority is lost. From then on, its status page
    // must show the outage, so the test fetches the page without retries.
    eventually_sync("the node's own finding", || {
        let kinds = cluster
            .findings(1)
            .map_err(|error| vec![error.to_string()])?;
        let is_first = kinds.first().is_some_and(|kind| kind == "no-majority");
        is_first.then_some(()).ok_or(kinds)
    })
    .await;
    let page = cluster.page(1, "/").unwrap().body;
    let sentence = "No key can be read or written.</h1>";
    assert!(page.contains(sentence), "{page}");
    let why = eventually_sync("`why` to name both nodes", || {
        let why = strata(&["--endpoints", &endpoints, "why"], b"");
        let cause = "6 regions have no majority without node 2 or 3\n";
        if why.stdout.starts_with(cause) {
            Ok(why)
        } else {
            Err(why)
        }
    });
    let why = why.await.expect(0).stdout;
    assert!(
        why.contains("action: start the unresponsive nodes"),
        "{why}"
    );
    for id in [2, 3] {
        cluster.start_node(id);
    }
    eventually_sync("nothing to be wrong", || {
        let kinds = cluster
            .findings(1)
            .map_err(|error| vec![error.to_string()])?;
        let is_over = !kinds.iter().any(|kind| kind.starts_with("no"));
        is_over.then_some(()).ok_or(kinds)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_and_store_commands_show_state_and_transfer_leaders() {
    let cluster = Cluster::start_stable().await;
    let shell = Shell {
        endpoints: cluster.endpoints_flag(),
    };
    let json = |args: &[&str]| -> serde_json::Value {
        let args = [args, &["--format", "json"]].concat();
        serde_json::from_str(&shell.ok(&args)).unwrap()
    };
    // Retry, because regions may already serve requests before every store has reported to the
    // scheduler.
    let status = eventually_sync("all stores in the status", || {
        let status = json(&["status"]);
        match status["stores"].as_array().map(Vec::len) {
            Some(3) => Ok(status),
            _ => Err(status),
        }
    })
    .await;
    assert_eq!(status["regions"]["count"], 6, "{status}");
    assert!(shell.ok(&["status"]).contains("6 regions"));
    let regions = json(&["region", "list"]);
    assert_eq!(regions.as_array().unwrap().len(), 6);
    let found = json(&["region", "find", "a-key"]);
    assert_eq!(found["region_id"], 2, "the first region has the first id");
    assert_eq!(json(&["region", "show", "2"])["region_id"], 2);
    for to in ["1", "2", "3"] {
        let moved = json(&["region", "transfer-leader", "2", "--to", to]);
        assert_eq!(moved["leader_store_id"].to_string(), to);
        let shown = json(&["region", "show", "2"]);
        assert_eq!(shown["leader"]["store_id"].to_string(), to, "{shown}");
    }
    // Each store reports the progress of its own replica.
    let shown = json(&["region", "show", "2"]);
    let replicas = shown["replicas"].as_array().unwrap();
    assert_eq!(replicas.len(), 3, "{shown}");
    for replica in replicas {
        assert_eq!(replica["role"], "voter", "{shown}");
        assert!(replica["last_index"].as_u64() > Some(5), "{shown}");
        assert!(replica["applied_index"].is_u64(), "{shown}");
    }
    assert!(shell.ok(&["region", "show", "2"]).contains("committed"));
    shell.run(&["region", "show", "4711"], b"").expect(1);
    shell
        .run(&["region", "transfer-leader", "2", "--to", "9"], b"")
        .expect(3);
    shell
        .run(&["region", "transfer-leader", "1", "--to", "9"], b"")
        .expect(3);
    for to in ["1", "2"] {
        shell.ok(&["region", "transfer-leader", "1", "--to", to]);
        assert_eq!(json(&["status"])["scheduler_store_id"].to_string(), to);
    }
    assert_eq!(json(&["store", "list"]).as_array().unwrap().len(), 3);
    assert_eq!(json(&["store", "show", "3"])["address"], cluster.address(3));
    shell.run(&["store", "show", "9"], b"").expect(1);
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_reports_operation_counts_and_resource_use() {
    let mut cluster = Cluster::start_stable().await;
    let pids: Vec<String> = (1..=3)
        .map(|id| cluster.node(id).pid().to_string())
        .collect();
    let shell = Shell {
        endpoints: cluster.endpoints_flag(),
    };
    let bench = |args: &[&str]| -> serde_json::Value {
        let size = [
            "--clients",
            "16",
            "--seconds",
            "1",
            "--keys",
            "600",
            "--format",
            "json",
        ];
        let args = [&["bench"], args, &size].concat();
        serde_json::from_str(&shell.ok(&args)).unwrap()
    };
    for kind in ["put", "get"] {
        eventually_sync("calls to all regions", || {
            let report = bench(&[kind]);
            assert!(report["operations"].as_u64().unwrap() > 0, "{report}");
            assert_eq!(report["wrong_answers"], 0, "{report}");
            assert_eq!(report["errors"], 0, "{report}");
            (report["regions"] == 6).then_some(()).ok_or(report)
        })
        .await;
    }
    assert_eq!(bench(&["put", "--single-region"])["regions"], 1);
    // With `--loaded`, the benchmark skips writing its keys, so the CPU time covers only the reads.
    let report = eventually_sync("measurable CPU time", || {
        let report = bench(&["get", "--loaded", "--server-pids", &pids.join(",")]);
        assert_eq!(report["wrong_answers"], 0, "{report}");
        match report["servers"]["cpu_us_per_op"].as_f64().unwrap() > 0.0 {
            true => Ok(report),
            false => Err(report),
        }
    })
    .await;
    let servers = &report["servers"];
    assert_eq!(servers["resident_bytes"].as_array().unwrap().len(), 3);
    assert!(report["longest_gap_us"].as_u64().unwrap() > 0, "{report}");
    let command = report["command"].as_array().unwrap();
    assert!(command.contains(&"--loaded".into()), "{report}");
    for (kind, flag) in [
        ("batch-put", "--batch"),
        ("batch-get", "--batch"),
        ("scan", "--limit"),
    ] {
        let report = bench(&[kind, flag, "20"]);
        let calls = report["calls"].as_u64().unwrap();
        assert!(calls > 0, "{report}");
        assert_eq!(report["operations"], calls * 20, "{report}");
        assert_eq!(report["failures"], 0, "{report}");
        assert_eq!(report["connections"], 1, "{report}");
    }
    // One second at this rate schedules forty calls. However slow the machine is, each must be
    // counted as completed, failed or unsent.
    let report = bench(&["put", "--rate", "40"]);
    let count = |name: &str| report[name].as_u64().unwrap();
    let counted = count("calls") + count("errors") + count("unsent");
    assert_eq!(counted, 40, "{report}");
    // A scan limit of 101 is rejected, because 600 keys in six regions leave only 100 keys per
    // region.
    let args = ["bench", "scan", "--keys", "600", "--limit", "101"];
    shell.run(&args, b"").expect(2);
    cluster.assert_replicas_equal().await;
}
