//! A leader is killed under load.

use strata_tests::steps::regions::leader;
use strata_tests::{Cluster, Load, LoadOptions};

#[tokio::test(flavor = "multi_thread")]
async fn leader_killed_under_load_loses_no_writes() {
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    for key in [&b"a"[..], b"t"] {
        load.wait_for(300).await;
        let victim = leader(&cluster, key).await;
        cluster.kill(victim);
        load.wait_for(600).await;
        cluster.start_node(victim);
        cluster.wait_ready().await;
    }
    load.wait_for(300).await;
    let recorded = load.stop().await;
    recorded.assert_all(&cluster).await;
}
