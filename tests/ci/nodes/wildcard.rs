//! A node that listens on all addresses can call itself, as it must to split a region.

use strata_tests::Cluster;
use strata_tests::network::Router;
use strata_tests::steps::membership::run;

#[test]
fn node_on_the_ipv6_wildcard_creates_a_keyspace_with_and_without_ipv6() {
    for is_disabled in [0, 1] {
        Router::run(1, async move |router: &mut Router| {
            let options = router.cluster_options();
            let enter = &options.hosts.as_ref().unwrap()[0].enter;
            let set = format!("echo {is_disabled} >/proc/sys/net/ipv6/conf/all/disable_ipv6");
            let mut command = std::process::Command::new(&enter[0]);
            command.args(&enter[1..]).args(["sh", "-c", &set]);
            if !command.status().unwrap().success() {
                return strata_tests::skip("the kernel has no IPv6");
            }
            let mut cluster = Cluster::prepare(options);
            let spec = cluster.spec_mut(1);
            let advertised = std::mem::replace(&mut spec.address, "[::]:2379".to_owned());
            spec.args
                .extend(["--advertise-addr".into(), advertised.clone()]);
            cluster.start_node(1);
            cluster.spec_mut(1).address = advertised;
            cluster.wait_ready().await;
            run(&cluster, "keyspace create shop").expect(0);
        });
    }
}
