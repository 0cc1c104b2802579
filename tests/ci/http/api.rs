//! Provides clusters and faults for the Python tests in `tests/http_api`.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddUser, Role};
use strata_tests::steps::clients::txn_steps::Steps;
use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync, has_tools, is_soak};

fn one_node() -> ClusterOptions {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    options.stable()
}

#[tokio::test]
async fn routes_and_recipes_follow_the_specification() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    Steps::begin(&cluster).await.prewrite(&["held"]).await;
    let tests = [
        "faults.conflict",
        "recipes",
        "locks",
        "lock_waits",
        "watches",
        "waits",
        "routes",
        "bad_input",
        "tools",
    ];
    cluster.start_http_tests(&tests).succeeded().await;
    if is_soak() {
        // The prewrite would block scans in the first cluster.
        drop(cluster);
        let cluster = Cluster::start_stable().await;
        cluster.start_http_tests(&["fuzz"]).succeeded().await;
    }
}

#[tokio::test]
async fn counters_ttls_and_hints_work_from_the_start() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_stable().await;
    cluster.start_http_tests(&["counters"]).succeeded().await;
}

#[tokio::test]
async fn transactional_keys_expire_and_count_from_the_start() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_stable().await;
    cluster.start_http_tests(&["expiry"]).succeeded().await;
}

#[tokio::test]
async fn mistakes_are_reverted_beside_later_writes() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_with(one_node()).await;
    cluster.start_http_tests(&["reverts"]).succeeded().await;
}

#[tokio::test]
async fn key_browser_shows_keys_and_their_history() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_with(one_node()).await;
    cluster.start_http_tests(&["browser"]).succeeded().await;
}

#[tokio::test]
async fn arbitrary_keys_and_values_return_exactly_through_every_interface() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_with(one_node()).await;
    cluster.start_http_tests(&["round_trip"]).succeeded().await;
}

#[tokio::test]
async fn history_is_available_to_the_first_request() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    for test in ["first_calls.watch", "first_calls.date"] {
        let cluster = Cluster::start_with(one_node()).await;
        cluster.wait_bootstrapped().await;
        cluster.start_http_tests(&[test]).succeeded().await;
    }
}

#[tokio::test]
async fn users_have_their_own_grants_and_quotas() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_shared().await;
    let carol = AddUser {
        name: "carol".to_owned(),
        role: Role::Client.into(),
    };
    cluster.change_access(Change::AddUser(carol)).await;
    let tests = [
        "users",
        "lock_users",
        "recipes.transfer",
        "bad_input.browsers",
        "bad_input.hosts",
    ];
    cluster.start_http_tests(&tests).succeeded().await;
}

#[tokio::test]
async fn api_is_off_by_default_and_withstands_overload() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let options = one_node()
        .with("STRATA_SERVER_HTTP_HOSTS", "balancer.invalid")
        .with("STRATA_SERVER_MEMORY_LIMIT", "256MiB");
    let mut cluster = Cluster::start_with(options).await;
    cluster.start_http_tests(&["settings"]).succeeded().await;
    eventually_sync("the node to be ready", || {
        let response = cluster.page(1, "/readyz")?;
        anyhow::ensure!(response.status == 200, "{response:?}");
        Ok(())
    })
    .await;
    cluster.start_http_tests(&["overload"]).succeeded().await;
    let peak = cluster.node(1).peak_memory();
    assert!(peak < 256 << 20, "{peak} bytes exceed the memory limit");
}

#[tokio::test]
async fn watchers_are_limited_in_number_and_must_read() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_with(one_node()).await;
    for test in ["watch_limits.not_read", "watch_limits.excess"] {
        cluster.start_http_tests(&[test]).succeeded().await;
    }
}

#[tokio::test]
async fn waiting_requests_are_limited_and_end_when_their_node_stops() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start_with(one_node()).await;
    let test = cluster.start_http_tests(&["watch_limits.waiting"]);
    test.succeeded().await;
    let mut test = cluster.start_http_tests(&["watch_limits.stopping"]);
    test.wait_for_line("stop").await;
    kill(Pid::from_raw(cluster.node(1).pid() as i32), Signal::SIGTERM).unwrap();
    test.succeeded().await;
}

#[tokio::test]
async fn held_surveys_leave_streams_to_other_calls() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let options = one_node().with("STRATA_SERVER_MAX_CONNECTION_STREAMS", "16");
    let cluster = Cluster::start_with(options).await;
    let test = cluster.start_http_tests(&["watches.many_keys"]);
    test.succeeded().await;
}

#[tokio::test]
async fn backlogs_and_large_values_reach_their_watchers_on_a_small_node() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let options = one_node().with("STRATA_SERVER_MEMORY_LIMIT", "256MiB");
    let cluster = Cluster::start_with(options).await;
    for test in ["largest", "binary", "unread", "slow", "resumed", "idle"] {
        let test = format!("backlogs.{test}");
        cluster.start_http_tests(&[&test]).succeeded().await;
    }
}

#[tokio::test]
async fn watchers_behind_a_lock_delay_no_other_keyspace() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_with(one_node()).await;
    Steps::begin(&cluster).await.prewrite(&["held"]).await;
    let test = cluster.start_http_tests(&["backlogs.blocked"]);
    test.succeeded().await;
}

#[tokio::test]
async fn collected_versions_are_gone() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let cluster = Cluster::start_with(one_node().with("STRATA_GC_LIFE_TIME", "3s")).await;
    cluster
        .start_http_tests(&["faults.collected", "faults.too_old"])
        .succeeded()
        .await;
}

async fn move_leaders(cluster: &Cluster, store_id: u64) {
    let client = cluster.client().await;
    let admin = client.admin();
    for info in eventually("the regions", || client.scheduler().all_regions()).await {
        eventually("a transfer", || {
            admin.transfer_leader(info.region.id, store_id)
        })
        .await;
    }
}

#[tokio::test]
async fn stalled_watch_stays_open_on_a_node_that_reaches_a_majority() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    move_leaders(&cluster, 2).await;
    Steps::begin(&cluster).await.prewrite(&["held"]).await;
    let mut test = cluster.start_http_tests(&["faults.minority"]);
    test.wait_for_line("kill").await;
    cluster.kill(3);
    test.write_line("done");
    test.succeeded().await;
}

#[tokio::test]
async fn outage_makes_reads_unavailable_and_writes_unknown() {
    if !has_tools("HTTP API", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    // A frozen leader cannot refuse a write, or serve a read under its lease.
    move_leaders(&cluster, 2).await;
    let mut test = cluster.start_http_tests(&["faults.outage"]);
    for (request, signal) in [("freeze", Signal::SIGSTOP), ("resume", Signal::SIGCONT)] {
        test.wait_for_line(request).await;
        for id in [2, 3] {
            kill(Pid::from_raw(cluster.node(id).pid() as i32), signal).unwrap();
        }
        test.write_line("done");
    }
    test.succeeded().await;
}
