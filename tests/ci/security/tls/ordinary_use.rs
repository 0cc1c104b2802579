//! Tests ordinary uses that resemble cases which a security check refuses, and that must keep
//! working.

use std::time::Duration;

use strata_client::{Error, Options};
use strata_proto::PERMISSION_DENIED;
use strata_proto::stratapb::change_access_request::Change;
use strata_tests::{Impairment, Link, Proxy};

use super::*;

fn one_node(tls: bool) -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        tls,
        ..ClusterOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_may_have_the_scheme_that_the_cluster_uses() {
    for (scheme, tls) in [("https", true), ("http", false)] {
        let cluster = Cluster::start_with(one_node(tls)).await;
        let url = format!("{scheme}://{}/", cluster.address(1));
        let flags = tls.then(|| tls_flags(&cluster.certificates()));
        for line in ["kv put key value", "status", "why", "slow"] {
            let mut args = vec!["--endpoints", &url];
            args.extend(flags.iter().flatten().map(String::as_str));
            args.extend(line.split(' '));
            eventually_sync(line, || {
                let finished = strata(&args, b"");
                (finished.code == 0).then_some(()).ok_or(finished)
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_calls_itself_although_its_certificate_names_only_the_advertised_host() {
    let mut cluster = Cluster::prepare(one_node(true));
    let spec = cluster.spec_mut(1);
    // The node listens on 127.0.0.2, but its certificate names only 127.0.0.1, where a proxy
    // forwards the port to it.
    spec.address = spec.address.replace("127.0.0.1", "127.0.0.2");
    let proxy = Proxy::start(spec.address.clone()).await;
    let member = format!("1={}", proxy.address());
    spec.args = [
        "--initial-cluster",
        &member,
        "--advertise-addr",
        proxy.address(),
    ]
    .map(str::to_owned)
    .into();
    cluster.start_node(1);
    let flags = tls_flags(&cluster.certificates());
    let mut args = vec!["--endpoints", proxy.address(), "keyspace", "create", "shop"];
    args.extend(flags.iter().map(String::as_str));
    eventually_sync("a keyspace, which needs splits", || {
        let finished = strata(&args, b"");
        (finished.code == 0).then_some(()).ok_or(finished)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_client_may_take_longer_for_tls_than_a_node() {
    let options = one_node(true).with("STRATA_TRANSPORT_HANDSHAKE_TIME", "200ms");
    let cluster = Cluster::start_with(options).await;
    let link = Link::default();
    link.set_impairment(Impairment {
        delay: Duration::from_millis(300),
        ..Impairment::default()
    });
    let proxy = Proxy::between(cluster.address(1), link, Link::default()).await;
    let security = cluster.security.as_deref();
    let page = strata_net::http_get(proxy.address(), "/status", DEADLINE, security).await;
    assert_eq!(page.unwrap().0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn restricted_user_is_refused_only_outside_its_grants() {
    let cluster = Cluster::start_shared().await;
    let security = Arc::new(Security::read(cluster.certificates_of("alice")).unwrap());
    let options = Options {
        operation_timeout: DEADLINE / 4,
        ..Options::default()
    };
    let endpoints = cluster.endpoints();
    let connect = || RawClient::connect_with(&endpoints, options.clone(), Some(security.clone()));
    let (client, idle) = (connect().await.unwrap(), connect().await.unwrap());

    // Programs recognize a denied request by the beginning of its error message, so that must stay
    // the same. The rest lists the caller's grants, and must not reveal another user's.
    let refusal = client.put(b"other", "value").await.unwrap_err();
    let Error::Refused { message } = &refusal else {
        panic!("{refusal:?}");
    };
    assert!(message.starts_with(PERMISSION_DENIED), "{message}");
    let grants = message.split_once("grants: ").unwrap().1;
    assert!(
        grants.contains("alice/") && !grants.contains("bob"),
        "{message}"
    );

    client.put(b"alice/key", "value").await.unwrap();
    let keyspace = client.scheduler().keyspace("alice").await.unwrap();
    let own = client.clone().with_keyspace(keyspace);
    own.put(b"key", "value").await.unwrap();

    // A removed user must get a refusal instead of a timeout. That includes the idle client, which
    // must first ask the node for its cluster ID.
    cluster
        .change_access(Change::RemoveUser("alice".into()))
        .await;
    for client in [client, idle] {
        let refusal = client.get(b"alice/key").await.unwrap_err();
        assert!(matches!(refusal, Error::Refused { .. }), "{refusal:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_hidden_only_while_a_stranger_is_there() {
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let (client, address) = (cluster.client().await, cluster.address(3));
    let wait_published = async |expected: &str| {
        eventually(expected, || async {
            let published = client.scheduler().store(3).await?.address;
            anyhow::ensure!(published == expected, "{published}");
            Ok(())
        })
        .await;
    };

    // Clients must still get the address of a node that is merely down.
    cluster.kill(3);
    cluster.wait_finding(1, "node-silent").await;
    assert_eq!(client.scheduler().store(3).await.unwrap().address, address);

    // A node that is started without its volume is refused, and its address is hidden. Clients must
    // get the address again once the node is back on its real directory.
    let volume = cluster.spec(3).dir.clone();
    cluster.spec_mut(3).dir.set_extension("empty");
    cluster.start_node(3);
    wait_published("0.0.0.0:0").await;
    cluster.kill(3);
    cluster.spec_mut(3).dir = volume;
    cluster.start_node(3);
    wait_published(&address).await;
}
