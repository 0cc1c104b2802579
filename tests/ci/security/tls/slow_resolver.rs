//! Tests with a DNS resolver that takes longer than the timeout of a connection attempt.

use std::process::Command;

use strata_tests::tls_flags;
use strata_tests::{Cluster, ClusterOptions, eventually_sync, resolver, strata_binary};

#[tokio::test(flavor = "multi_thread")]
async fn cluster_and_cli_work_with_a_slow_resolver() {
    let environment = resolver(&["127.0.0.1"], 5);
    let mut cluster = Cluster::prepare(ClusterOptions {
        tls: true,
        environment: environment.clone(),
        ..ClusterOptions::default()
    });
    let by_name = |text: &String| text.replace("127.0.0.1", "localhost");
    for id in cluster.ids() {
        let spec = cluster.spec_mut(id);
        spec.args
            .extend(["--advertise-addr".into(), spec.address.clone()]);
        spec.args = spec.args.iter().map(by_name).collect();
    }
    cluster.start_all();
    cluster.wait_ready().await;
    for args in [&["kv", "put", "k", "v"][..], &["status"], &["why"]] {
        let mut command = Command::new(strata_binary());
        command
            .envs(environment.clone())
            .args(tls_flags(&cluster.certificates()))
            .args([
                "--timeout",
                "60",
                "--endpoints",
                &by_name(&cluster.address(1)),
            ])
            .args(args);
        // Retry, because the CLI's own deadlines can expire on a busy machine. A retry cannot pass
        // by reusing an earlier lookup, because each run has to resolve the names again.
        eventually_sync("the command to succeed", || {
            let output = command.output().unwrap();
            output.status.success().then_some(()).ok_or(output)
        })
        .await;
    }
}

#[test]
fn cli_reports_that_name_resolution_timed_out() {
    let port = strata_tests::ReservedPort::any().unwrap();
    let endpoint = port.address().replace("127.0.0.1", "localhost");
    let output = Command::new(strata_binary())
        .envs(resolver(&["127.0.0.1"], 60))
        .args([
            "--timeout",
            "0.1",
            "--endpoints",
            &endpoint,
            "kv",
            "get",
            "k",
        ])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("cannot resolve localhost"),
        "{output:?}"
    );
}
