//! A client opens connections and never closes them.

use std::sync::Arc;

use strata_client::{Connection, Security};
use strata_proto::kvrpcpb::RawGetRequest;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::tls_flags;
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, Finished, eventually, eventually_sync, strata,
};

const LIMIT: usize = 32;

async fn start(nodes: u64, tls: bool) -> Cluster {
    let options = ClusterOptions {
        nodes,
        tls,
        ..ClusterOptions::default()
    };
    Cluster::start_with(options.with("STRATA_SERVER_MAX_CONNECTIONS", LIMIT)).await
}

fn run(cluster: &Cluster, command: &str) -> Finished {
    let mut args = vec![
        format!("--endpoints={}", cluster.endpoints_flag()),
        "--timeout=60".to_owned(),
    ];
    if cluster.security.is_some() {
        args.extend(tls_flags(&cluster.certificates_of("admin")));
    }
    strata(
        &Vec::from_iter(args.iter().map(String::as_str).chain(command.split(' '))),
        b"",
    )
}

/// Opens more connections to node 1 than it has slots, with one call on each.
async fn leak(cluster: &Cluster) -> Vec<TikvClient<Connection>> {
    let shop = |_| Arc::new(Security::read(cluster.certificates_of("shop")).unwrap());
    let security = cluster.security.clone().map(shop);
    let mut leaked = Vec::new();
    let mut refused = 0;
    for _ in 0..3 * LIMIT {
        let connection = Connection::with_security(&cluster.address(1), DEADLINE, security.clone());
        let mut client = TikvClient::new(connection.unwrap());
        let response = client.raw_get(RawGetRequest::default()).await;
        refused +=
            usize::from(response.is_err_and(|status| status.message().contains("max-connections")));
        leaked.push(client);
    }
    assert!(refused > LIMIT, "only {refused} calls were refused");
    leaked
}

async fn wait_until_named(cluster: &Cluster, client: &str) {
    eventually_sync("the client to be named", || {
        let why = run(cluster, "why");
        why.stdout
            .contains(&format!("of them from {client}"))
            .then_some(())
            .ok_or(why)
    })
    .await;
}

/// Waits until node 1 has free slots again. It still reports the refusals for a while.
async fn wait_until_freed(cluster: &Cluster) {
    eventually_sync("free slots", || {
        let why = run(cluster, "why");
        let is_freed = why.code == 0 && !why.stdout.contains("connections are open");
        is_freed.then_some(()).ok_or(why)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_client_finds_the_cause_at_once_and_after_the_leak_has_ended() {
    let cluster = start(1, false).await;
    let healthy = run(&cluster, "why --check").expect(0).stdout;
    assert!(healthy.starts_with("no problems found"), "{healthy}");
    let leaked = leak(&cluster).await;
    let why = run(&cluster, "why --check").expect(0).stdout;
    assert!(why.contains("of them from 127."), "{why}");
    drop(leaked);
    eventually_sync("the past refusal", || {
        let why = run(&cluster, "why");
        let is_named = why.stdout.contains("a client was refused");
        is_named.then_some(()).ok_or(why)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaked_connections_do_not_keep_out_peers_probes_or_management_commands() {
    for tls in [false, true] {
        assert_reserve_is_usable(start(3, tls).await).await;
    }
}

async fn assert_reserve_is_usable(mut cluster: Cluster) {
    cluster.wait_for_pulses(1).await;
    cluster.kill(3);
    let leaked = leak(&cluster).await;
    let client = if cluster.security.is_some() {
        "user \"shop\""
    } else {
        "127."
    };
    wait_until_named(&cluster, client).await;
    assert_eq!(cluster.page(1, "/healthz").unwrap().status, 200);
    // The only majority now needs new connections from node 3 to node 1.
    cluster.kill(2);
    cluster.start_node(3);
    eventually_sync("a write to region 1", || {
        let paused = run(&cluster, "operator pause");
        (paused.code == 0).then_some(()).ok_or(paused)
    })
    .await;
    assert!(cluster.metric(1, "strata_connections_refused_total") > 0.0);
    drop(leaked);
    wait_until_freed(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_user_frees_its_connection_slots() {
    let cluster = start(1, true).await;
    for command in [
        "user add node --role node",
        "user add admin --role admin",
        "user add shop",
        "auth enable",
    ] {
        run(&cluster, command).expect(0);
    }
    let _leaked = leak(&cluster).await;
    wait_until_named(&cluster, "user \"shop\"").await;
    run(&cluster, "user remove shop").expect(0);
    wait_until_freed(&cluster).await;
    let client = cluster.client().await;
    eventually("a put", || client.put(b"k", "v")).await;
}
