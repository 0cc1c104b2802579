//! A leader whose disk is slow, but works, while a follower catches up.

use std::time::{Duration, Instant};

use strata_tests::steps::log_fetch::with_unread_log;

/// One fetch needs longer than the three seconds after which a single read counts as hanging.
#[tokio::test(flavor = "multi_thread")]
async fn long_fetch_of_the_log_is_no_hang_while_it_advances() {
    let (mut cluster, shim) = with_unread_log(40).await;
    shim.slow_fetches();
    let began = Instant::now();
    cluster.start_node(2);
    cluster.assert_replicas_equal().await;
    assert!(began.elapsed() >= Duration::from_secs(8), "no slow reads");
    let output = cluster.output(3);
    assert!(!output.contains("disk hangs"), "{output}");
}
