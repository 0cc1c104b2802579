//! Tests that a command or a client which cannot use the cluster reports the real cause.

use strata_client::{Admin, Options, TxnClient};
use strata_proto::etcdserverpb::RangeRequest;
use strata_proto::etcdserverpb::kv_client::KvClient;
use strata_tests::{Cluster, ClusterOptions, ReservedPort, eventually, eventually_sync, strata};

use super::forwarded_port::forward;

async fn one_node() -> Cluster {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable()).await;
    cluster.wait_bootstrapped().await;
    cluster
}

/// Repeats a command until its error message contains `words`, and returns that message. Every run
/// must fail, but on a busy machine, a run may time out before it learns the cause.
async fn error_with(endpoints: &str, line: &str, words: &str) -> String {
    let line = format!("--endpoints {endpoints} --timeout 1 {line}");
    eventually_sync(&line, || {
        let error = strata(&Vec::from_iter(line.split(' ')), b"")
            .expect(3)
            .stderr;
        error.contains(words).then(|| error.clone()).ok_or(error)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn command_names_the_advertised_address_that_it_cannot_reach() {
    let (mut cluster, port) = (one_node().await, ReservedPort::any().unwrap());
    let advertised = cluster.address(1);
    forward(&mut cluster, &port).await;
    let cause = format!("{advertised}: this machine cannot reach that address: Connection refused");
    for line in ["kv get k", "kv put k v", "txn put k v", "lock k -- true"] {
        let error = error_with(&port.address(), line, &cause).await;
        assert!(error.contains("--advertise-addr"), "{error}");
    }
    // If the user has chosen the unreachable address as an endpoint, the error must not blame the
    // cluster's `--advertise-addr`.
    let error = error_with(&advertised, "kv get k", "Connection refused").await;
    assert!(error.contains("no node responded"), "{error}");
    assert!(!error.contains("--advertise-addr"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn command_says_that_the_cluster_has_not_formed() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    cluster.start_node(1);
    for endpoints in [cluster.address(1), cluster.endpoints_flag()] {
        let error = error_with(&endpoints, "kv put k v", "has not formed").await;
        assert!(error.contains("strata why"), "{error}");
        assert!(
            !error.contains("strata up") && !error.contains("no node"),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_client_reports_that_tls_has_become_mandatory() {
    let mut cluster = one_node().await;
    let scheduler = cluster.client().await.scheduler().with_options(Options {
        operation_timeout: std::time::Duration::from_secs(1),
        ..Options::default()
    });
    let (admin, txn) = (Admin::new(scheduler.clone()), TxnClient::new(scheduler));
    eventually("a timestamp", || txn.timestamp()).await;
    cluster.kill(1);
    cluster.secure_node(1, "off");
    cluster.start_node(1);
    // Both timestamp requests and administrative calls must name the cause, because a continuous
    // backup makes both.
    eventually("the reason", async || {
        let errors = [
            txn.timestamp().await.unwrap_err().to_string(),
            admin.status().await.unwrap_err().to_string(),
        ];
        let is_named = errors.iter().all(|error| error.contains("only TLS"));
        is_named.then_some(()).ok_or(errors)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_of_etcd_learns_what_this_server_is() {
    const WORDS: &str = "StrataKV, not etcd";
    let cluster = one_node().await;
    let url = format!("http://{}", cluster.address(1));
    let channel = tonic::transport::Channel::from_shared(url).unwrap();
    let channel = channel.connect().await.unwrap();
    let request = |key: &'static str| RangeRequest { key: key.into() };
    let mut etcd = KvClient::new(channel.clone());
    let refusal = etcd.range(request("config/limit")).await.unwrap_err();
    assert!(refusal.message().contains(WORDS), "{refusal}");
    // `etcdctl endpoint health` reads the key `health`. Unlike other etcd requests, that read must
    // succeed.
    eventually("a health check", async || {
        etcd.clone().range(request("health")).await
    })
    .await;
    let safe_point = request("/any/prefix/tidb/store/gcworker/saved_safe_point");
    eventually("the safe point", async || {
        etcd.clone().range(safe_point.clone()).await
    })
    .await;

    let mut grpc = tonic::client::Grpc::new(channel);
    for (path, is_etcd) in [
        ("/etcdserverpb.KV/Put", true),
        ("/etcdserverpb.Watch/Watch", true),
        ("/etcdserverpb.Lease/LeaseGrant", true),
        ("/v3lockpb.Lock/Lock", true),
        ("/pdpb.PD/GetMinTS", false),
    ] {
        grpc.ready().await.unwrap();
        let codec = strata_proto::codec::BoundedCodec::<RangeRequest, RangeRequest>::default();
        let call = grpc.unary(
            tonic::Request::new(request("k")),
            path.parse().unwrap(),
            codec,
        );
        let refusal = call.await.unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::Unimplemented, "{path}");
        assert_eq!(refusal.message().contains(WORDS), is_etcd, "{path}");
    }
    for (path, is_etcd) in [("/v3/kv/range", true), ("/v2/keys/k", true), ("/x", false)] {
        let page = cluster.page(1, path).unwrap();
        assert_eq!((page.status, page.body.contains(WORDS)), (404, is_etcd));
    }
}
