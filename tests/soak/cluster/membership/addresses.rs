//! Moves nodes to new addresses, starts clones, and repairs nodes whose command lines are outdated.

use std::fs;
use std::path::Path;
use std::process::Command;

use strata_tests::{Node, NodeSpec, ReservedPort, http_get, strata_binary};

use super::*;

/// A store that cannot be opened is repaired only once it counts as down.
const QUICK_REPAIRS: [(&str, &str); 2] = [
    ("STRATA_SCHEDULER_REPORT_INTERVAL", "500ms"),
    ("STRATA_SCHEDULER_STORE_DOWN_TIME", "2s"),
];

/// Runs `strata up` on new ports.
fn start_up(dir: &Path, nodes: u16) -> Up {
    Up::start_with(
        nodes,
        dir,
        6,
        &["--nodes", &nodes.to_string()],
        &QUICK_REPAIRS,
    )
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.unwrap().success());
}

fn truncate_tables(dir: &Path) {
    let files = fs::read_dir(dir.join("kv"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let tables = Vec::from_iter(files.filter(|file| file.extension() == Some("sst".as_ref())));
    assert!(!tables.is_empty());
    tables.iter().for_each(|file| fs::write(file, "").unwrap());
}

fn status(address: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&http_get(address, "/status")?.body)?)
}

/// Waits until the nodes know exactly these addresses, and exchange pulses with each other.
async fn wait_connected(addresses: &[String]) {
    for address in addresses {
        eventually_sync("all nodes to be connected", || {
            let status = status(address)?;
            let members = status["members"].as_object().expect("members");
            let is_known = |address: &String| members.values().any(|known| known == address);
            let is_empty = |key: &str| {
                status["connectivity"][key]
                    .as_array()
                    .is_some_and(Vec::is_empty)
            };
            anyhow::ensure!(members.len() == addresses.len(), "{status}");
            anyhow::ensure!(addresses.iter().all(is_known), "{status}");
            anyhow::ensure!(is_empty("silent") && is_empty("cut_links"), "{status}");
            anyhow::ensure!(http_get(address, "/readyz")?.status == 200, "{status}");
            Ok(())
        })
        .await;
    }
}

async fn wait_for_line(log: &Path, text: &str) {
    eventually_sync(text, || {
        let log = fs::read_to_string(log).unwrap();
        log.contains(text).then_some(()).ok_or(log)
    })
    .await;
}

/// Repeats a command until it succeeds, and returns its output.
async fn succeed(endpoints: &[String], command: &str) -> String {
    let command = format!("{command} --endpoints {}", endpoints.join(","));
    eventually_sync(&command, || {
        let finished = strata(&Vec::from_iter(command.split(' ')), b"");
        anyhow::ensure!(finished.code == 0, "{finished:?}");
        Ok(finished.stdout.trim().to_owned())
    })
    .await
}

async fn wait_for_replicas(endpoints: &[String]) {
    eventually("three replicas of each region", || async {
        let list = succeed(endpoints, "operator list --format json").await;
        let list: Value = serde_json::from_str(&list)?;
        anyhow::ensure!(list["regions_left"] == 0 && list["replicas"] == 3, "{list}");
        Ok(())
    })
    .await;
}

/// Leaves a stopped local cluster in `dir`, which has grown from one node to three.
async fn grow(dir: &Path) {
    start_up(dir, 1).stop();
    let up = start_up(dir, 3);
    succeed(&up.endpoints, "cluster set replicas 3").await;
    succeed(&up.endpoints, "kv put key original").await;
    wait_for_replicas(&up.endpoints).await;
    up.stop();
}

/// Gives a stopped node a new address, and updates all command lines.
fn move_node(cluster: &mut Cluster, id: u64) -> ReservedPort {
    let port = ReservedPort::any().unwrap();
    let old = std::mem::replace(&mut cluster.spec_mut(id).address, port.address());
    for other in cluster.ids() {
        for word in &mut cluster.spec_mut(other).args {
            *word = word.replace(&old, &port.address());
        }
    }
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn clone_is_refused_and_the_original_can_still_move() {
    let mut cluster = Cluster::start().await;
    wait_connected(&cluster.endpoints()).await;
    cluster.stop(3, Signal::SIGTERM).await;
    let (port, spec) = (ReservedPort::any().unwrap(), cluster.spec(3).clone());
    let clone = NodeSpec {
        address: port.address(),
        dir: spec.dir.with_extension("clone"),
        log: spec.log.with_extension("clone.out"),
        ..spec.clone()
    };
    copy(&spec.dir, &clone.dir);
    cluster.start_node(3);
    wait_connected(&cluster.endpoints()).await;

    let process = Node::start(&clone);
    let refusal = format!(
        "store 3 is already running at {}, so the process at {} is a clone",
        spec.address, clone.address
    );
    wait_for_line(&clone.log, &refusal).await;
    let refusing = || (1..=2).find(|id| cluster.output(*id).contains(&refusal));
    eventually_sync("a member to log the refusal", || refusing().ok_or(())).await;
    eventually_sync("a finding to name the clone", || {
        let why: Value = serde_json::from_str(&cluster.page(1, "/why")?.body)?;
        let names_clone = |found: &Value| {
            let cause = found["cause"].as_str().unwrap_or_default();
            found["kind"] == "copy-refused"
                && cause.contains(&format!("the process at {} ", clone.address))
                && cause.contains("is a clone")
        };
        let mut findings = why["findings"].as_array().into_iter().flatten();
        anyhow::ensure!(findings.any(names_clone), "{why}");
        Ok(())
    })
    .await;
    assert_ne!(http_get(&clone.address, "/readyz").unwrap().status, 200);
    wait_connected(&cluster.endpoints()).await;

    // The clone must not take the original's place while that moves.
    cluster.kill(3);
    succeed(&cluster.endpoints(), "kv put key value").await;
    let _port = move_node(&mut cluster, 3);
    cluster.start_node(3);
    wait_connected(&cluster.endpoints()).await;
    drop(process);
    assert_eq!(status(&cluster.address(3)).unwrap()["store_id"], 3);

    // A copy of a running node is often damaged.
    cluster.stop(3, Signal::SIGTERM).await;
    fs::remove_dir_all(&clone.dir).unwrap();
    copy(&spec.dir, &clone.dir);
    truncate_tables(&clone.dir);
    cluster.start_node(3);
    wait_connected(&cluster.endpoints()).await;
    let _process = Node::start(&clone);
    wait_for_line(
        &clone.log,
        "cannot rebuild its data: store 3 is already running",
    )
    .await;
    cluster.kill(1);
    assert_eq!(succeed(&cluster.endpoints(), "kv get key").await, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_grown_local_cluster_runs_beside_its_original() {
    let root = tempfile::tempdir().unwrap();
    let (dir, copied) = (root.path().join("original"), root.path().join("copy"));
    grow(&dir).await;
    let original = start_up(&dir, 3);
    wait_connected(&original.endpoints).await;
    // Freeze the nodes, so that no file changes during the copy.
    let signal_nodes = |signal| {
        for line in original
            .lines
            .iter()
            .filter(|line| line.starts_with("node "))
        {
            let pid = line.rsplit(' ').next().unwrap().parse().unwrap();
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
        }
    };
    signal_nodes(Signal::SIGSTOP);
    copy(&dir, &copied);
    signal_nodes(Signal::SIGCONT);
    wait_connected(&original.endpoints).await;

    let second = start_up(&copied, 3);
    wait_for_line(&copied.join("node-1.log"), "is already running").await;
    wait_connected(&second.endpoints).await;
    succeed(&second.endpoints, "kv put key copy").await;
    second.stop();
    wait_connected(&original.endpoints).await;
    assert_eq!(succeed(&original.endpoints, "kv get key").await, "original");
}

#[tokio::test(flavor = "multi_thread")]
async fn joined_node_finds_all_members_after_every_address_has_changed() {
    let mut cluster = Cluster::start().await;
    // Keep the replicas of region 1 on the initial nodes.
    succeed(&cluster.endpoints(), "operator pause").await;
    for _ in 0..2 {
        let id = cluster.join().await;
        cluster.spec_mut(id).args = vec!["--join".into(), cluster.address(1)];
    }
    wait_connected(&cluster.endpoints()).await;
    cluster.kill_all();
    let _ports = [1, 2, 3, 4, 5].map(|id| move_node(&mut cluster, id));
    // Without nodes 2 and 3, the store list cannot change.
    for id in [1, 4, 5] {
        cluster.start_node(id);
    }
    eventually_sync("the joined nodes to find each other", || {
        anyhow::ensure!(status(&cluster.address(4))?["members"]["5"] == cluster.address(5));
        Ok(())
    })
    .await;
    cluster.start_all();
    wait_connected(&cluster.endpoints()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repairs_need_no_current_command_line_and_repaired_nodes_can_move() {
    let mut options = ClusterOptions::default();
    for (name, value) in QUICK_REPAIRS {
        options = options.with(name, value);
    }
    let mut cluster = Cluster::start_with(options).await;
    let (endpoints, retired) = (cluster.endpoints(), ReservedPort::any().unwrap());
    wait_connected(&endpoints).await;
    succeed(&endpoints, "kv put key value").await;
    let binary = cluster.spec(1).dir.with_file_name("strata");
    for id in [1, 2] {
        cluster.stop(id, Signal::SIGTERM).await;
        let usual = cluster.spec(id).clone();
        truncate_tables(&usual.dir);
        if id == 1 {
            copy(&fs::canonicalize(strata_binary()).unwrap(), &binary);
            cluster.spec_mut(id).binary = Some(binary.clone());
            cluster.spec_mut(id).args = vec!["--join".into(), retired.address()];
        }
        succeed(&endpoints, "operator pause").await;
        cluster.start_node(id);
        wait_for_line(&usual.log, "scheduling is paused").await;
        // Replace the binary, as a package upgrade does. The repair must restart the new one.
        fs::remove_file(&binary).unwrap();
        std::os::unix::fs::symlink(fs::canonicalize(strata_binary()).unwrap(), &binary).unwrap();
        succeed(&endpoints, "operator resume").await;
        wait_for_line(&usual.log, "the repair is complete").await;
        let running = fs::read_link(format!("/proc/{}/exe", cluster.node(id).pid()));
        assert_eq!(running.unwrap(), fs::canonicalize(&binary).unwrap());
        wait_for_replicas(&endpoints).await;
        *cluster.spec_mut(id) = usual;
    }
    cluster.kill_all();
    let _ports = [1, 2, 3].map(|id| move_node(&mut cluster, id));
    cluster.start_node(1);
    cluster.start_node(2);
    assert_eq!(succeed(&cluster.endpoints(), "kv get key").await, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn up_repairs_and_replaces_the_first_node_of_a_grown_cluster() {
    let root = tempfile::tempdir().unwrap();
    let (dir, first) = (root.path(), root.path().join("node-1"));
    grow(dir).await;
    truncate_tables(&first);
    let up = start_up(dir, 3);
    wait_for_line(&dir.join("node-1.log"), "the repair is complete").await;
    wait_for_replicas(&up.endpoints).await;
    let repaired = status(&up.endpoints[0]).unwrap()["store_id"].clone();
    up.stop();

    fs::remove_dir_all(&first).unwrap();
    let up = start_up(dir, 3);
    succeed(&up.endpoints, &format!("store drain {repaired}")).await;
    up.stop();
    // The new node's number may have become a store ID.
    let up = start_up(dir, 4);
    wait_connected(&up.endpoints).await;
    assert_eq!(succeed(&up.endpoints, "kv get key").await, "original");
}
