//! Commands and clients that find another cluster at an address that their own cluster advertises.

use std::collections::BTreeSet;
use std::io::{Read, Write};

use strata_client::{Error, Options, RawClient, Timestamps, TxnClient};
use strata_proto::stratapb::change_cluster_request::Change;
use strata_tests::{
    Cluster, ClusterOptions, Finished, Host, Proxy, ReservedPort, eventually, eventually_sync,
    strata,
};

use super::help_examples::entries;
use Expected::{Fails, Local, NeedsAddress, Prints};

const CAUSE: &str = "another cluster is at";
/// A word that appears only in the other cluster's names, keys and values. Output that contains it
/// has come from the wrong cluster.
const FOREIGN: &str = "foreign";

enum Expected {
    /// The command succeeds, and prints this text.
    Prints(&'static str),
    /// The endpoint's cluster refuses the command with this text.
    Fails(&'static str),
    /// The command needs an advertised address, so it fails with [`CAUSE`].
    NeedsAddress,
    /// The command and its subcommands take no endpoints.
    Local,
}

/// Every command of `strata` with its expected result, in the order in which the test runs them.
/// `DIR` stands for the directory with the files of [`prepare`].
#[rustfmt::skip]
const COMMANDS: &[(&str, Expected)] = &[
    ("up", Local), ("node", Local), ("config", Local), ("cert", Local), ("debug", Local),
    ("completions", Local), ("man", Local), ("version", Local), ("init", Local),
    ("backup salvage", Local),

    ("kv get key", NeedsAddress),
    ("kv put key new", NeedsAddress),
    ("kv ttl key", NeedsAddress),
    ("kv append key new", NeedsAddress),
    ("kv add counter 1", NeedsAddress),
    ("kv delete key", NeedsAddress),
    ("kv scan", NeedsAddress),
    ("kv list k", NeedsAddress),
    ("kv delete-range --prefix k", NeedsAddress),
    ("kv cas new --absent --new new", NeedsAddress),
    ("kv import DIR/rows.json", NeedsAddress),
    ("kv export", NeedsAddress),
    ("txn --keyspace shop", NeedsAddress),
    ("txn get --keyspace shop key", NeedsAddress),
    ("txn put --keyspace shop key new", NeedsAddress),
    ("txn add --keyspace shop counter 1", NeedsAddress),
    ("txn touch --keyspace shop key --ttl 1h", NeedsAddress),
    ("txn ttl --keyspace shop key", NeedsAddress),
    ("txn show --keyspace shop 461373440000000001", NeedsAddress),
    ("txn delete --keyspace shop key", NeedsAddress),
    ("txn delete-range --keyspace shop --prefix k", NeedsAddress),
    ("txn scan --keyspace shop", NeedsAddress),
    ("txn list --keyspace shop k", NeedsAddress),
    ("txn history --keyspace shop key", NeedsAddress),
    ("txn watch --keyspace shop key --snapshot", NeedsAddress),
    ("txn abort --keyspace shop 461373440000000001", NeedsAddress),
    ("txn import --keyspace shop DIR/rows.json", NeedsAddress),
    ("txn export --keyspace shop", NeedsAddress),
    ("lock --keyspace shop job -- true", NeedsAddress),

    ("backup create DIR/new.strata", NeedsAddress),
    ("backup follow DIR/new --once", NeedsAddress),
    ("backup status DIR/repository", Prints("OWN_ID")),
    ("backup verify DIR/own.strata", Prints("OWN_ID")),
    ("backup release DIR/repository", Prints("")),
    ("backup restore DIR/own.strata --overwrite", NeedsAddress),
    ("backup abandon", Fails("no restore is incomplete")),
    ("undo --to -1s --keyspace shop --yes", NeedsAddress),

    ("bench put --seconds 1 --keys 10 --clients 1", NeedsAddress),
    ("bench get --seconds 1 --keys 10", NeedsAddress),
    ("bench batch-put --seconds 1 --keys 100 --single-region", NeedsAddress),
    ("bench batch-get --seconds 1 --keys 100 --single-region", NeedsAddress),
    ("bench scan --seconds 1 --keys 1000 --single-region", NeedsAddress),
    ("bench txn-get --seconds 1 --keys 10", NeedsAddress),
    ("bench txn-put --seconds 1 --keys 10", NeedsAddress),
    ("bench transfer --seconds 1 --keys 10", NeedsAddress),
    ("bench timestamp --seconds 1", NeedsAddress),
    ("check --seconds 1", NeedsAddress),
    ("check --seconds 1 --txn", NeedsAddress),

    ("status", Prints("OWN_ID")),
    ("why", Prints("")),
    ("why key", NeedsAddress),
    ("slow", Prints("")),
    ("usage", Prints("native")),
    ("region list", Prints("")),
    ("region show 2", Prints(CAUSE)),
    ("region find key", Prints("")),
    ("region verify 2", Prints("")),
    ("region split 2 --key b", Prints("")),
    ("region merge 3", Fails("boundary")),
    ("region transfer-leader 1 --to 1", Prints("")),
    ("region move-peer 2 --from 1 --to 9", Fails("store 9")),
    ("region add-peer 2 --to 9", Fails("store 9")),
    ("region remove-peer 2 --from 1", Fails("too few")),
    ("store list", Prints("")),
    ("store show 1", Prints("")),
    ("store verify 1", NeedsAddress),
    ("store drain 1 --no-wait", Fails("nowhere to go")),
    ("store forget 1", Fails("was active")),

    ("operator pause", Prints("")),
    ("operator list", Prints("paused")),
    ("operator resume", Prints("")),
    ("operator pause", Prints("")),
    ("cluster set replicas 1", Prints("")),
    ("cluster set merge off", Prints("")),
    ("cluster get merge", Prints("off")),
    ("cluster set leader-zone native", Fails("no store is in zone")),
    ("cluster set http-api on", Prints("")),
    ("cluster get http-api", Prints("on")),
    ("cluster set api-v1 raw", Prints("")),
    ("cluster get api-v1", Prints("raw")),

    ("user add added", Prints("")),
    ("user grant added --prefix granted", Prints("")),
    ("user list", Prints("granted")),
    ("tenant add blog", Prints("is shown only once")),
    ("token create added", Prints("")),
    ("token list", Prints("added")),
    ("token revoke 5f1c09a7e3b2d864", Fails("5f1c09a7e3b2d864")),
    ("user revoke shop --keyspace shop", Prints("")),
    ("user remove shop", Prints("")),
    ("user remove shop", Fails("does not exist")),
    ("auth common-name last", Prints("")),
    ("auth enable", Fails("plaintext")),
    ("auth disable", Prints("")),
    ("auth status", Prints("")),
    ("quota set 1GiB --prefix limited", Prints("")),
    ("quota list", Prints("limited")),
    ("quota remove --keyspace shop", Prints("")),
    ("keyspace create created", Prints("")),
    ("keyspace list", Prints("created")),
    ("keyspace enable closed", Prints("")),
    ("keyspace disable shop", Prints("")),
    ("keyspace delete shop", Prints("")),
];

/// Commands that print a cluster's data and settings. Their output has no statistics, so if it is
/// the same before and after the test, no command has changed that cluster.
const STATE: &[&str] = &[
    "kv scan",
    "txn scan --keyspace shop",
    "txn scan --keyspace DEFAULT",
    "user list",
    "token list",
    "auth status",
    "cluster get",
    "region find a",
    "region find z",
    "region find --keyspace DEFAULT z",
];

fn is_check(line: &str) -> bool {
    line.starts_with("check")
}

fn run(endpoint: &str, line: &str) -> Finished {
    // A `strata check` that fails spends half of its timeout on cleaning up, so it gets a short
    // one.
    let timeout = if is_check(line) { "10" } else { "60" };
    let flags = ["--endpoints", endpoint, "--timeout", timeout];
    let args = Vec::from_iter(flags.into_iter().chain(line.split(' ')));
    let is_script = line.starts_with("txn --");
    strata(&args, if is_script { b"put key new\n" } else { b"" })
}

fn printed(finished: &Finished) -> String {
    format!("{}{}", finished.stdout, finished.stderr)
}

/// Returns the commands that `--help` lists, except those that only group others.
fn listed_commands(path: &[&str]) -> Vec<String> {
    let help = strata(&[path, &["--help"]].concat(), b"").expect(0).stdout;
    let mut found = Vec::new();
    if !help.contains("<COMMAND>\n") {
        found.push(path.join(" "));
    }
    for name in entries(&help, "Commands:") {
        if name != "help" {
            found.extend(listed_commands(&[path, &[name]].concat()));
        }
    }
    found
}

#[test]
fn every_command_is_run_through_a_forwarded_port_or_is_local() {
    let begins = |line: &str, words: &str| format!("{line} ").starts_with(&format!("{words} "));
    let listed = BTreeSet::from_iter(listed_commands(&[]));
    assert!(listed.len() > 90, "{listed:?}");
    let mut missing = listed.clone();
    for (line, expected) in COMMANDS {
        match expected {
            Local => missing.retain(|command| !begins(command, line)),
            // A line covers only the most specific command that it begins with. For example,
            // `txn get` does not cover `txn`.
            _ => {
                let command = listed.iter().rfind(|command| begins(line, command));
                missing.remove(command.expect(line));
            }
        }
    }
    assert!(missing.is_empty(), "add these to COMMANDS: {missing:?}");
}

fn one_node() -> ClusterOptions {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    options.stable()
}

/// Starts a cluster of one node at `address`.
async fn cluster_at(address: &str) -> Cluster {
    let hosts = Some(vec![Host::at(address.to_owned())]);
    let cluster = Cluster::start_with(ClusterOptions {
        hosts,
        ..one_node()
    })
    .await;
    cluster.wait_bootstrapped().await;
    cluster
}

/// Creates the objects that the commands refer to, and others whose names contain `word`.
fn prepare(cluster: &Cluster, word: &str) {
    for line in [
        "keyspace create shop",
        "keyspace create closed",
        "keyspace disable closed",
        &format!("keyspace create {word}"),
        &format!("user add {word}"),
        "user add shop",
        "user grant shop --keyspace shop",
        "quota set 1GiB --keyspace shop",
        &format!("kv put key {word}"),
        &format!("txn put --keyspace shop key {word}"),
    ] {
        run(&cluster.address(1), line).expect(0);
    }
}

/// Restarts a cluster's only node on another port. It still advertises the old address, as a node
/// in a container does.
pub(super) async fn forward(cluster: &mut Cluster, port: &ReservedPort) {
    cluster.kill(1);
    let spec = cluster.spec_mut(1);
    let advertised = std::mem::replace(&mut spec.address, port.address());
    spec.args.extend(["--advertise-addr".into(), advertised]);
    cluster.start_node(1);
    let client = cluster.client().await;
    eventually("a leader of each region", || async {
        let regions = client.scheduler().all_regions().await?;
        anyhow::ensure!(!regions.is_empty() && regions.iter().all(|one| one.leader.is_some()));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_through_a_forwarded_port_use_only_the_cluster_of_the_endpoint() {
    let [advertised, port] = [(); 2].map(|()| ReservedPort::any().unwrap());
    let (advertised, endpoint) = (advertised.address(), port.address());
    let dir = tempfile::tempdir().unwrap();
    let in_dir = |line: &str| line.replace("DIR", dir.path().to_str().unwrap());
    let mut own = cluster_at(&advertised).await;
    prepare(&own, "native");
    for line in [
        "kv export DIR/rows.json",
        "backup create DIR/own.strata",
        "backup follow DIR/repository --once",
    ] {
        run(&advertised, &in_dir(line)).expect(0);
    }
    let own_id = own.client().await.scheduler().cluster_id().to_string();
    forward(&mut own, &port).await;

    // Nothing is at the advertised address yet.
    run(&endpoint, "user add early").expect(0);
    assert!(run(&endpoint, "user list").stdout.contains("early"));
    run(&endpoint, "keyspace create early").expect(0);
    assert!(run(&endpoint, "status").stdout.contains(&own_id));

    // The other cluster gets the same bootstrap flags, so that only its random cluster ID
    // distinguishes it.
    let other = cluster_at(&advertised).await;
    prepare(&other, FOREIGN);
    let other_id = other.client().await.scheduler().cluster_id().to_string();
    let state = || {
        Vec::from_iter(
            STATE
                .iter()
                .map(|line| run(&advertised, line).expect(0).stdout),
        )
    };
    let before = state();

    let verify = |(line, expected): &(&str, Expected)| {
        let (succeeds, text) = match expected {
            Prints(text) => (true, text.replace("OWN_ID", &own_id)),
            Fails(text) => (false, (*text).to_owned()),
            NeedsAddress => (false, CAUSE.to_owned()),
            Local => return,
        };
        let finished = run(&endpoint, &in_dir(line));
        let all = printed(&finished);
        // No output may contain the other cluster's data. Its ID may appear only in the error that
        // explains the mix-up.
        let shows_other = all.contains(FOREIGN) || all.contains(&other_id) && text != CAUSE;
        let is_expected = (finished.code == 0) == succeeds && all.contains(&text);
        assert!(is_expected && !shows_other, "{line}: {finished:?}");
    };
    std::thread::scope(|scope| {
        for command in COMMANDS {
            match is_check(command.0) {
                true => drop(scope.spawn(|| verify(command))),
                false => verify(command),
            }
        }
    });
    assert_eq!(state(), before);
    let keyspaces = run(&advertised, "keyspace list").stdout;
    let states = keyspaces
        .lines()
        .skip(1)
        .map(|row| row.split_whitespace().nth(2).unwrap());
    assert!(
        states.eq(["enabled", "enabled", "disabled", "enabled"]),
        "{keyspaces}"
    );
    let quotas = run(&advertised, "quota list").stdout;
    assert!(
        quotas.contains("shop") && !quotas.contains("limited"),
        "{quotas}"
    );
    assert!(!run(&advertised, "operator list").stdout.contains("paused"));
    let shop = own.client().await.scheduler().load_keyspace("shop").await;
    assert!(shop.is_err(), "{shop:?}");

    // Another cluster listens at the advertised address, but the HTTP API needs no route to its own node.
    eventually_sync("the HTTP API to serve its own cluster", || {
        let mut socket = std::net::TcpStream::connect(&endpoint).unwrap();
        let request = b"GET /api/kv/key HTTP/1.0\r\nHost: localhost\r\n\r\n";
        socket.write_all(request).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        assert!(!response.contains(FOREIGN), "{response}");
        response.ends_with("native").then_some(()).ok_or(response)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_checks_the_cluster_again_when_it_reconnects() {
    let [advertised, port] = [(); 2].map(|()| ReservedPort::any().unwrap());
    let mut own = cluster_at(&advertised.address()).await;
    // The node will later move to `port`, and another cluster will take its advertised address. The
    // client's first endpoint then still leads to its own cluster.
    let endpoints = [port.address(), advertised.address()];
    let options = Options {
        operation_timeout: strata_tests::DEADLINE / 4,
        ..Options::default()
    };
    let client = RawClient::connect(&endpoints, options).await.unwrap();
    let transactions = TxnClient::new(client.scheduler().clone());
    client.put(b"key", "native").await.unwrap();
    transactions.timestamp().await.unwrap();

    // After an ordinary restart at the same address, the client must reconnect and work as before.
    own.kill(1);
    own.start_node(1);
    own.wait_ready().await;
    assert_eq!(client.get(b"key").await.unwrap().unwrap(), "native");

    forward(&mut own, &port).await;
    let other = cluster_at(&advertised.address()).await;
    let admin = client.admin();
    admin.change_cluster(Change::Paused(true)).await.unwrap();
    assert!(
        !run(&other.address(1), "operator list")
            .stdout
            .contains("paused")
    );
    assert!(admin.scheduling().await.unwrap().stores.unwrap().paused);
    let own_id = client.scheduler().cluster_id();
    assert_eq!(admin.status().await.unwrap().cluster_id, own_id);

    let mut timestamps = Timestamps::new(client.scheduler());
    for error in [
        client.put(b"key", "new").await.unwrap_err(),
        timestamps.take(1).await.unwrap_err(),
    ] {
        let is_clear = matches!(&error, Error::Refused { message } if message.contains(CAUSE));
        assert!(is_clear, "{error:?}");
    }
    let error = transactions.timestamp().await.unwrap_err();
    assert!(error.to_string().contains(CAUSE), "{error:?}");
    assert_eq!(other.client().await.get(b"key").await.unwrap(), None);
}

/// Asserts that `strata why` and `strata status` report this `problem` of the endpoint's own cluster.
/// They must never show the healthy one-node cluster that is at one of its advertised addresses.
async fn assert_outage(endpoint: &str, problem: &str) {
    for line in ["why", "status"] {
        eventually_sync(line, || {
            let all = printed(&run(endpoint, line));
            assert!(!all.contains("1 of 1 nodes"), "{all}");
            all.contains(problem).then_some(()).ok_or(all)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnosis_ignores_another_cluster_at_the_address_of_a_member() {
    let other = Cluster::start_with(one_node()).await;
    other.wait_bootstrapped().await;

    // Only node 2 runs. The proxy rewrites its responses, so that they give the other cluster's
    // address as that of node 1. Node 2 itself never contacts that address.
    let mut own = Cluster::prepare(ClusterOptions::default());
    let (from, to) = (own.address(1), other.address(1));
    assert_eq!(from.len(), to.len());
    let proxy = Proxy::altering(own.address(2), move |bytes| {
        while let Some(at) = bytes
            .windows(from.len())
            .position(|at| at == from.as_bytes())
        {
            bytes[at..][..to.len()].copy_from_slice(to.as_bytes());
        }
    })
    .await;
    let check = async |problem| {
        assert_outage(proxy.address(), problem).await;
        eventually_sync("the cause", || {
            let slow = run(proxy.address(), "slow").stderr;
            slow.contains(CAUSE).then_some(()).ok_or(slow)
        })
        .await;
    };

    // First check a node that has no cluster ID yet, because its cluster has not been bootstrapped.
    own.start_node(2);
    own.wait_finding(2, "not-bootstrapped").await;
    check("has not bootstrapped").await;

    own.start_all();
    own.wait_bootstrapped().await;
    own.kill(1);
    own.kill(3);
    check("no majority").await;

    // If the user's own endpoints lead to two clusters, the diagnosis describes the one that works,
    // which a client would choose too.
    let both = format!("{},{}", own.address(2), other.address(1));
    eventually_sync("the working cluster", || {
        let why = run(&both, "why").stdout;
        (!why.is_empty() && !why.contains("node 3"))
            .then_some(())
            .ok_or(why)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_has_lost_its_data_still_leads_to_the_diagnosis_of_its_cluster() {
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    cluster.kill(3);
    std::fs::remove_dir_all(&cluster.spec(3).dir).unwrap();
    cluster.start_node(3);
    eventually_sync("the cause", || {
        let why = run(&cluster.address(3), "why").stdout;
        why.contains("has lost its data directory")
            .then_some(())
            .ok_or(why)
    })
    .await;
    eventually_sync("the lists of all nodes", || {
        let slow = run(&cluster.address(3), "slow");
        slow.stderr.is_empty().then_some(()).ok_or(slow)
    })
    .await;
}
