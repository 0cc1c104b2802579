//! Tests that run the commands of `strata why` exactly as it prints them.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;
use strata_tests::steps::membership::wait_for;
use strata_tests::{
    Cluster, ClusterOptions, Finished, ReservedPort, Running, SmallDisk, eventually,
    eventually_sync, strata,
};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

fn through(endpoint: &str, command: &str) -> Finished {
    let line = format!("--endpoints {endpoint} {command}");
    strata(&Vec::from_iter(line.split(' ')), b"")
}

fn json(endpoint: &str, command: &str) -> Value {
    let output = through(endpoint, &format!("--format json {command}"));
    serde_json::from_str(&output.stdout).unwrap_or_default()
}

/// Waits until `strata why` prints commands under this heading, and returns its output and the commands.
///
/// In its first tenth of a second, a node knows neither its own flags nor the others' conditions, and its
/// advice is less specific. So this waits until two runs in a row agree on the impacts and the commands.
async fn advice(endpoint: &str, heading: &str) -> (String, Vec<String>) {
    let mut previous = None;
    eventually_sync(heading, || {
        let text = through(endpoint, "why").stdout;
        let after = text
            .split_once(&format!("\n  {heading}:\n"))
            .ok_or(text.clone())?
            .1;
        let commands = after.lines().map_while(|line| line.strip_prefix("    "));
        let commands = Vec::from_iter(commands.map(str::to_owned));
        let impacts = text.lines().filter(|line| line.starts_with("  impact: "));
        let current = (String::from_iter(impacts), commands.clone());
        match previous.replace(current.clone()) == Some(current) {
            true => Ok((text, commands)),
            false => Err(text),
        }
    })
    .await
}

/// Runs the commands that `strata why` prints, each in its own shell. The nodes that those commands
/// start keep running until this is dropped.
struct Operator {
    nodes: Vec<Running>,
    ports: Vec<ReservedPort>,
    dir: TempDir,
}

impl Operator {
    fn new() -> Self {
        Operator {
            nodes: Vec::new(),
            ports: Vec::new(),
            dir: TempDir::new().unwrap(),
        }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    async fn follow(&mut self, commands: &[String]) {
        for command in commands {
            let port = ReservedPort::any().unwrap();
            let dir = self.dir.path().join(self.ports.len().to_string());
            let environment = [
                ("NEW_ADDR", port.address()),
                ("NEW_DIR", dir.display().to_string()),
                ("STRATA_SERVER_MEMORY_LIMIT", "1GiB".to_owned()),
            ];
            self.ports.push(port);
            let started = self.log().matches(" serving, ").count();
            let mut running = Running::shell(command, &environment, &self.dir.path().join("log"));
            let is_node = command.starts_with("strata node ");
            let code = eventually_sync(command, || match running.exit_code() {
                None if is_node && self.log().matches(" serving, ").count() > started => Ok(None),
                None => Err(self.log()),
                code => Ok(code),
            })
            .await;
            assert_eq!(code, (!is_node).then_some(0), "{command}\n{}", self.log());
            self.nodes.push(running);
        }
    }
}

async fn wait_for_no_problem(endpoint: &str, nodes: u64) {
    let expected = format!("no problems found: {nodes} of {nodes} nodes");
    eventually_sync(&expected, || {
        let why = through(endpoint, "why");
        why.stdout.starts_with(&expected).then_some(()).ok_or(why)
    })
    .await;
}

/// Waits until node `at` has a summary of node `of`, from which it learns that node's flags. A
/// healthy verdict needs only pulses, so it may come earlier.
async fn wait_for_summary(cluster: &Cluster, at: u64, of: u64) {
    eventually_sync("a summary", || {
        let page = cluster.page(at, &format!("/nodes/{of}"))?.body;
        anyhow::ensure!(page.contains("<dt>Started</dt>"), "{page}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_commands_replace_a_node_that_lost_its_disk() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for id in cluster.ids() {
        cluster
            .spec_mut(id)
            .args
            .extend(["--cluster-token".into(), "it's ours".into()]);
    }
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.wait_bootstrapped().await;
    let (lost, other) = (cluster.address(1), cluster.address(2));
    through(&other, "kv put key value").expect(0);

    // `strata debug discard` must refuse the directory of a member, and must not stop its node.
    let discard = format!("debug discard --data-dir {}", cluster.spec(1).dir.display());
    through(&other, &discard).expect(1);
    assert_eq!(cluster.node(1).ended(), None);

    wait_for_summary(&cluster, 2, 1).await;
    cluster.kill(1);
    eventually_sync("a dead store with its regions", || {
        let store = json(&other, "store show 1");
        let is_shown = store["health"] == "silent"
            && store.get("disk_available_bytes") == Some(&serde_json::Value::Null);
        (is_shown && store["regions"] == 6)
            .then_some(())
            .ok_or(store)
    })
    .await;
    through(&other, &discard).expect(1);
    std::fs::remove_dir_all(&cluster.spec(1).dir).unwrap();
    cluster.start_node(1);
    let mut commands = Vec::new();
    for endpoint in [&lost, &other] {
        let text;
        (text, commands) = eventually("the replacement in place", || async {
            let found = advice(endpoint, "to replace node 1").await;
            found
                .0
                .contains("debug discard")
                .then(|| found.clone())
                .ok_or(found.0)
        })
        .await;
        assert!(
            text.starts_with(&format!(
                "node 1 at {lost} is running, but has lost its data directory"
            )),
            "{text}"
        );
        assert!(!text.contains("another cluster"), "{text}");
    }
    let first = &json(&other, "why")["findings"][0];
    assert_eq!(
        (&first["kind"], &first["remedy"]["kind"]),
        (&"node-refused".into(), &"replace".into())
    );
    assert_eq!(
        (&first["remedy"]["store_id"], &first["remedy"]["commands"]),
        (&1.into(), &commands.clone().into())
    );

    let mut operator = Operator::new();
    operator.follow(&commands[..2]).await;
    let (text, remaining) = advice(&other, "to remove store 1").await;
    assert!(text.contains("store 4 has taken its address"), "{text}");
    assert_eq!(remaining.len(), 1, "{text}");
    operator.follow(&commands[2..]).await;
    assert!(
        operator.log().contains("so leave that node running"),
        "{}",
        operator.log()
    );
    wait_for_no_problem(&other, 3).await;
    assert_eq!(through(&lost, "kv get key").expect(0).stdout, "value\n");
    assert_eq!(json(&other, "store show 1")["regions"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_commands_correct_a_wrong_cluster_token() {
    let cause = "because it has another --cluster-token than node";
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    cluster
        .spec_mut(3)
        .args
        .extend(["--cluster-token".into(), "typo".into()]);
    cluster.start_all();
    let mut commands = Vec::new();
    for endpoint in cluster.endpoints() {
        let text;
        (text, commands) = advice(&endpoint, "to correct node 3").await;
        assert!(
            text.starts_with("the cluster has not bootstrapped"),
            "{text}"
        );
        assert!(text.contains(cause) && !text.contains("leader"), "{text}");
    }
    eventually_sync("a check that waits for the bootstrap", || {
        let began = Instant::now();
        let check = through(&cluster.address(1), "--timeout 2 why --check");
        let has_waited = check.code == 1 && began.elapsed() >= Duration::from_secs(2);
        has_waited.then_some(()).ok_or(check)
    })
    .await;
    let status = through(&cluster.address(1), "status").expect(3).stdout;
    assert!(
        status.contains(cause) && !status.contains("0.0.0.0:0"),
        "{status}"
    );
    assert_eq!(status.matches(" up\n").count(), 2, "{status}");
    let ready = cluster.page(1, "/readyz").unwrap().body;
    assert!(ready.contains(cause) && !ready.contains("typo"), "{ready}");
    let mut operator = Operator::new();
    operator.follow(&commands).await;
    wait_for_no_problem(&cluster.address(3), 3).await;
    through(&cluster.address(3), "kv put key value").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_told_to_start_a_node_that_runs_with_the_flags_of_another_cluster() {
    let mut cluster = Cluster::start().await;
    let (endpoint, taken) = (cluster.address(1), cluster.address(3));
    wait_for_no_problem(&endpoint, 3).await;
    wait_for_summary(&cluster, 1, 3).await;
    cluster.kill(3);
    let dir = TempDir::new().unwrap();
    let spec = cluster.spec_mut(3);
    spec.dir = dir.path().to_owned();
    spec.args = vec!["--initial-cluster".into(), format!("3={taken}")];
    cluster.start_node(3);
    let (text, commands) = advice(&endpoint, "to restore node 3, once its address is free").await;
    assert!(
        text.contains("runs with the bootstrap flags of another cluster")
            && !text.contains("start the node")
            && !text.contains("to start node"),
        "{text}"
    );
    cluster.kill(3);
    let mut operator = Operator::new();
    operator.follow(&commands).await;
    wait_for_no_problem(&endpoint, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_the_same_id_are_told_their_own() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for id in 1..=3 {
        cluster.spec_mut(id).id = 1;
        cluster.start_node(id);
    }
    for id in [2, 3] {
        let (text, commands) = advice(&cluster.address(1), &format!("to correct node {id}")).await;
        let cause = format!(
            "the node at {} was started with --id 1, but --initial-cluster lists it as {id}",
            cluster.address(id)
        );
        assert!(
            text.starts_with("the cluster has not bootstrapped") && text.contains(&cause),
            "{text}"
        );
        assert!(
            commands[1].starts_with(&format!("strata node --id={id} ")),
            "{text}"
        );
        assert!(commands[0].ends_with(&format!("node-{id}")), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_commands_relieve_full_disks() {
    if !SmallDisk::is_available() {
        return;
    }
    let options = ClusterOptions::default().with("STRATA_STORE_RESERVE_SPACE", "32MiB");
    let mut cluster = Cluster::prepare(options);
    let disks = [1, 2, 3].map(|id| {
        let disk = SmallDisk::mount(&cluster.spec(id).dir, 128 * MIB);
        cluster.spec_mut(id).enter = disk.enter();
        disk
    });
    cluster.start_all();
    cluster.wait_ready().await;
    let endpoint = cluster.address(1);
    through(&endpoint, "kv put before 1").expect(0);
    disks.iter().for_each(|disk| disk.fill_leaving(20 * MIB));
    wait_for(&cluster, "why", |why| {
        why["findings"][2]["kind"] == "disk-full"
    })
    .await;
    through(&endpoint, "--timeout 1 kv put refused 1").expect(3);

    let mut operator = Operator::new();
    for (heading, nodes) in [
        ("to add a node", 3),
        ("to add a node", 4),
        ("to replace node 1", 5),
    ] {
        wait_for(&cluster, "why", |why| why["answering"] == nodes).await;
        operator.follow(&advice(&endpoint, heading).await.1).await;
    }
    let endpoint = cluster.address(2);
    let client = cluster.client().await;
    eventually("a put", || client.put(b"after", b"2".to_vec())).await;
    assert_eq!(through(&endpoint, "kv get before").expect(0).stdout, "1\n");
    advice(&endpoint, "to remove store 2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_outside_a_healthy_cluster_is_told_what_it_is() {
    let mut cluster = Cluster::start().await;
    cluster.wait_bootstrapped().await;
    // The user makes a mistake, and adds a fourth node with a longer `--initial-cluster` instead of
    // `--join`.
    let added = cluster.prepare_join();
    let endpoint = cluster.address(added);
    let members = format!("{},4={endpoint}", cluster.spec(1).args[1]);
    cluster.spec_mut(added).args = vec!["--initial-cluster".into(), members];
    cluster.start_node(added);
    let (text, commands) = advice(&endpoint, "to correct node 4").await;
    assert!(
        text.contains("the cluster works without this node") && text.contains("--join"),
        "{text}"
    );
    let mut operator = Operator::new();
    operator.follow(&commands).await;
    wait_for_no_problem(&endpoint, 4).await;

    let (removed, member) = (cluster.address(3), cluster.address(1));
    through(&member, "--timeout 60 store drain 3").expect(0);
    eventually_sync("the removal", || {
        // In their first seconds, the members may lack each other's summaries. The check fails
        // then, because the cluster is not yet known to be healthy.
        let why = through(&removed, "why --check");
        let expected = format!("node 3 at {removed} was removed from the cluster");
        let is_told = why.code == 0 && why.stdout.starts_with(&expected);
        is_told.then_some(()).ok_or(why)
    })
    .await;
    // If the endpoints include the removed node as well as a member, `strata why` must only warn
    // about it, and report no problem.
    let both = format!("{removed},{member}");
    wait_for_no_problem(&both, 3).await;
    assert!(through(&both, "why").stderr.contains("was removed"));
    cluster.stop(3, Signal::SIGTERM).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_outnumber_a_serving_node_are_told_to_join_it() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let first = cluster.address(1);
    cluster.spec_mut(1).args = vec!["--initial-cluster".into(), format!("1={first}")];
    cluster.start_node(1);
    wait_for_no_problem(&first, 1).await;
    through(&first, "kv put key value").expect(0);
    // Node 1 has bootstrapped alone, and holds data. Nodes 2 and 3 now start with an
    // `--initial-cluster` of all three nodes, so the wrong flags are in the majority.
    cluster.start_node(2);
    cluster.start_node(3);
    let mut operator = Operator::new();
    for id in [2, 3] {
        let endpoint = cluster.address(id);
        let (text, commands) = advice(&endpoint, &format!("to correct node {id}")).await;
        assert!(!text.contains("node 1 at"), "{text}");
        assert!(commands[1].starts_with("strata node --join="), "{text}");
        operator.follow(&commands).await;
    }
    wait_for_no_problem(&first, 3).await;
    assert_eq!(through(&first, "kv get key").expect(0).stdout, "value\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_is_told_to_start_a_node_that_only_a_wrong_list_names() {
    let (mut cluster, unused) = (
        Cluster::prepare(ClusterOptions::default()),
        ReservedPort::any().unwrap(),
    );
    cluster.spec_mut(3).args[1] += &format!(",4={}", unused.address());
    cluster.start_all();
    let mut commands = Vec::new();
    for endpoint in cluster.endpoints() {
        let text;
        (text, commands) = advice(&endpoint, "to correct node 3").await;
        assert!(!text.contains("node 4"), "{text}");
    }
    let mut operator = Operator::new();
    operator.follow(&commands).await;
    wait_for_no_problem(&cluster.address(3), 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_waits_to_join_is_not_taken_for_a_stopped_one() {
    let (own, absent) = (ReservedPort::any().unwrap(), ReservedPort::any().unwrap());
    let dir = TempDir::new().unwrap();
    let (address, dir) = (own.address(), dir.path().display().to_string());
    let _node = Running::start(&[
        "node",
        "--join",
        &absent.address(),
        "--addr",
        &address,
        "--data-dir",
        &dir,
    ]);
    // The error for a connection to this node varies, so `why` runs often enough to see each kind.
    for command in ["why"; 20].into_iter().chain(["status"]) {
        let output = eventually_sync("a response of the node", || {
            let output = through(&address, command);
            let is_absent = ["Connection refused", "no response"]
                .iter()
                .any(|error| output.stderr.contains(error));
            if is_absent { Err(output) } else { Ok(output) }
        })
        .await;
        let error = output.expect(3).stderr;
        assert!(
            error.contains("waiting to join") && !error.contains("strata up"),
            "{error}"
        );
    }
    let stopped = through(&absent.address(), "status").expect(3);
    assert!(stopped.stderr.contains("strata up"), "{stopped:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn asker_is_told_of_an_advertised_address_that_it_cannot_reach() {
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    });
    let unused = ReservedPort::any().unwrap();
    let advertised = unused.address();
    cluster.spec_mut(1).args = [
        "--initial-cluster",
        &format!("1={advertised}"),
        "--advertise-addr",
        &advertised,
    ]
    .map(str::to_owned)
    .into();
    cluster.start_all();
    let verdict = format!(
        "the cluster is healthy, but clients on this machine cannot reach it at {advertised}\n"
    );
    // A probe through a forwarded port must pass, because the cluster itself works.
    eventually_sync(&verdict, || {
        let why = through(&cluster.address(1), "why --check");
        let is_told = why.code == 0 && why.stdout.starts_with(&verdict);
        is_told.then_some(()).ok_or(why)
    })
    .await;
    for command in ["why", "status"] {
        let output = through(&cluster.address(1), command).expect(0);
        let parts = [&advertised, "Connection refused", "--advertise-addr"];
        assert!(
            parts.iter().all(|part| output.stderr.contains(part)),
            "{output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_of_separate_clusters_are_named() {
    let options = || ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let (one, other) = tokio::join!(
        Cluster::start_with(options()),
        Cluster::start_with(options())
    );
    let warning = "another cluster is at this address, and is not shown";
    let both = format!("{},{}", one.address(1), other.address(1));
    assert!(through(&both, "status").expect(0).stderr.contains(warning));
    let alone = through(&one.address(1).replace("127.0.0.1", "localhost"), "status");
    assert!(!alone.expect(0).stderr.contains("warning"));
}
