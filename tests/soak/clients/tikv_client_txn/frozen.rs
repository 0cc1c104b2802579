//! Commits with the client's default settings while one node is frozen.

use super::frozen_node;
use std::time::{Instant, UNIX_EPOCH};
use strata_tests::{DEADLINE, eventually};
use tikv_client::{CheckLevel, TransactionClient, TransactionOptions};

/// Repeats a transaction on a new key until it commits.
async fn commit(client: &TransactionClient) {
    let begun = Instant::now();
    let attempts = eventually("a commit", || async {
        let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
        let mut txn = client.begin_with_options(options).await?;
        let key = format!("key-{}", UNIX_EPOCH.elapsed().unwrap().as_nanos());
        txn.put(key, "value").await?;
        txn.commit().await
    });
    tokio::time::timeout(DEADLINE, attempts)
        .await
        .expect("the client hangs");
    println!("committed in {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_commit_while_a_node_is_frozen() {
    let connect = async |endpoints| {
        let client = tokio::time::timeout(DEADLINE, TransactionClient::new(endpoints)).await;
        client.expect("the client hangs").unwrap()
    };
    let mut cluster = frozen_node::prepare().await;
    let running = connect(cluster.endpoints()).await;
    commit(&running).await;
    let healthy = frozen_node::freeze(&mut cluster).await;
    commit(&running).await;
    let new = connect(healthy).await;
    commit(&new).await;
    frozen_node::move_scheduler(&cluster).await;
    commit(&new).await;
}
