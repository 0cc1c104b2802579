//! The Go client's transactions under access control and faults.

use std::process::Command;
use strata_keys::memcomparable;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};
use strata_tests::network::between;
use strata_tests::steps::clients::go::secure;
use strata_tests::steps::clients::go_txn::{API_VERSIONS, program, start};
use strata_tests::steps::flipped_bit;
use strata_tests::steps::full_disk::FullDisk;
use strata_tests::{
    APPLICATIONS, ClientProgram, Cluster, eventually, eventually_sync, has_tools, strata,
};

/// Each user runs two programs: one on the user's key prefix, and one in the user's keyspace.
#[tokio::test]
async fn go_applications_share_a_cluster_while_a_node_restarts() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = program("new").await;
    let mut cluster = Cluster::start_shared().await;
    let mut programs = Vec::new();
    for (user, neighbor) in APPLICATIONS {
        for api in API_VERSIONS {
            let mut command = Command::new(&program);
            command.args(["sharing", api]).args(cluster.endpoints());
            command.env("APPLICATION", user).env("NEIGHBOR", neighbor);
            secure(&mut command, cluster.certificates_of(user));
            let name = format!("go-sharing-{user}-{api}");
            programs.push(ClientProgram::start(&name, command));
        }
    }
    cluster.check_sharing_programs(programs).await;
}

/// Waits until the nodes exchange pulses (liveness messages), and then transfers leaders. Node
/// `scheduler` becomes the leader of region 1, and node `keys` becomes the leader for the test
/// program's keys.
async fn place_leaders(cluster: &Cluster, scheduler: u64, keys: u64) {
    let client = cluster.client().await;
    for id in cluster.ids() {
        cluster.wait_for_pulses(id).await;
    }
    let key = memcomparable::encode(b"key-0000");
    let region_id = cluster.region_of(&client, &key).await.region.id;
    let admin = client.admin();
    for (region_id, to) in [(1, scheduler), (region_id, keys)] {
        eventually("a transfer", || admin.transfer_leader(region_id, to)).await;
    }
}

/// Asks a test program to commit `value` and read it back. The program must be running the
/// `defaults` subcommand.
async fn commit(running: &mut ClientProgram, value: &str) {
    running.write_line(value);
    running.wait_for_line("committed").await;
}

#[tokio::test]
async fn go_transactions_continue_after_a_bit_flip_corrupts_the_leaders_data() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = program("new").await;
    let mut cluster = flipped_bit::written(3, "txn").await;
    let file = flipped_bit::restart_corrupted_as_leader(&mut cluster).await;
    let mut running = start(&program, "defaults", "v1", &cluster);
    running.write_line("scan");
    let values = (0..flipped_bit::KEYS).flat_map(flipped_bit::value);
    let sum: u64 = values.map(u64::from).sum();
    let expected = format!("{} values with the sum {sum}", flipped_bit::KEYS);
    assert_eq!(running.wait_for_line("scanned ").await, expected);
    flipped_bit::wait_until_why_names(&cluster, &file).await;
    commit(&mut running, "later").await;
    running.write_line("stop");
    running.succeeded().await;
    assert_eq!(cluster.node(flipped_bit::VICTIM).ended(), None);
}

#[tokio::test]
async fn go_transactions_continue_while_the_disk_of_their_leader_is_full() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = program("new").await;
    let mut scenario = FullDisk::start().await;
    place_leaders(&scenario.cluster, FullDisk::NODE, FullDisk::NODE).await;
    let mut running = start(&program, "defaults", "v1", &scenario.cluster);
    commit(&mut running, "before").await;
    scenario.fill().await;
    commit(&mut running, "during").await;
    scenario.explain_and_enlarge().await;
    commit(&mut running, "later").await;
    running.write_line("stop");
    running.succeeded().await;
}

#[test]
fn go_transactions_continue_while_the_scheduler_cannot_reach_the_region_leader() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let program = runtime.block_on(program("new"));
    run_nemesis(NemesisOptions::light(), async move |nemesis| {
        let cluster = &nemesis.cluster;
        place_leaders(cluster, 1, 2).await;
        let mut running = start(&program, "defaults", "v1", cluster);
        commit(&mut running, "before").await;

        nemesis.cut("the scheduler from a leader", &between(&[1], &[2]));
        commit(&mut running, "during").await;
        let cluster = &nemesis.cluster;
        let (one, other) = (cluster.address(1), cluster.address(2));
        let cause = format!("the link between node 1 at {one} and node 2 at {other} is cut");
        for id in cluster.ids() {
            cluster.wait_finding(id, "link-cut").await;
            for command in ["why", "status"] {
                eventually_sync("the link to be named", || {
                    let text = strata(&["--endpoints", &cluster.address(id), command], b"").stdout;
                    let is_named = text.contains(&cause) && !text.contains("not responding");
                    is_named.then_some(()).ok_or(text)
                })
                .await;
            }
        }
        commit(&mut running, "later").await;
        running.write_line("stop");
        running.succeeded().await;
        nemesis.heal_network();
        nemesis.finish().await;
    });
}
