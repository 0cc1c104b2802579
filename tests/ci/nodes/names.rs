//! One host name with the addresses of several nodes.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use strata_tests::{Cluster, ClusterOptions, Host, eventually_sync, resolver, strata_binary};

/// Returns the output of a command whose endpoint `name` resolves to `addresses`. Repeats it until
/// it succeeds, because its deadlines can expire on a busy machine. Each run starts afresh.
async fn succeed(name: &str, addresses: &[&str], line: &str) -> String {
    let mut command = Command::new(strata_binary());
    command.envs(resolver(addresses, 0));
    command.args(["--endpoints", name]).args(line.split(' '));
    let output = eventually_sync(line, || {
        let output = command.output().unwrap();
        match output.status.success() {
            true => Ok([output.stdout, output.stderr].concat()),
            false => Err(output),
        }
    });
    String::from_utf8(output.await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn unready_or_frozen_first_address_leads_to_the_next() {
    const ADDRESSES: [&str; 2] = ["127.0.0.2", "127.0.0.1"];
    let options = ClusterOptions {
        nodes: 1,
        replicas: Some(1),
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start_with(options.clone()).await;
    let at = |host: &str| cluster.address(1).replace("127.0.0.1", host);
    let name = at("kv.test");
    // This node waits for ever for the other node of its cluster.
    let mut first = Cluster::prepare(ClusterOptions {
        hosts: Some(vec![Host::at(at("127.0.0.2")), Host::at(at("127.0.0.3"))]),
        ..options
    });
    first.start_node(1);
    eventually_sync("the unready node", || first.page(1, "/status")).await;

    // A machine with both families is one node, even if it listens on only one of them.
    for line in ["kv put key value", "status", "why", "slow"] {
        let output = succeed(&name, &["::1", "127.0.0.1"], line).await;
        assert!(!output.contains("::1"), "{output}");
    }
    for is_frozen in [false, true] {
        if is_frozen {
            kill(Pid::from_raw(first.node(1).pid() as i32), Signal::SIGSTOP).unwrap();
        }
        for line in ["kv get key", "status", "why --check", "slow"] {
            succeed(&name, &ADDRESSES, line).await;
        }
        let id = cluster.prepare_join();
        let spec = cluster.spec_mut(id);
        spec.args = vec!["--join".into(), name.clone()];
        spec.environment.extend(resolver(&ADDRESSES, 0));
        cluster.start_node(id);
        cluster.wait_ready().await;
    }
}
