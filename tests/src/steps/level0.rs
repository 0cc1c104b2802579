//! Fills level 0 of a node's data engine.

use crate::steps::flipped_bit::{VICTIM, key, run, value, written};
use crate::{Cluster, eventually, eventually_sync};

pub fn set(cluster: &mut Cluster, name: &str, value: &str) {
    let environment = &mut cluster.spec_mut(VICTIM).environment;
    environment.push((name.into(), value.into()));
}

/// Starts three nodes. After its next restart, the victim has tiny memtables and no reclaim rounds.
pub async fn start() -> Cluster {
    let mut cluster = written(3, "kv").await;
    set(&mut cluster, "STRATA_STORAGE_WRITE_BUFFER_SIZE", "64KiB");
    set(&mut cluster, "STRATA_STORE_EXPIRY_INTERVAL", "1h");
    cluster
}

/// Returns the number of the victim's tables that hold values.
pub fn tables(cluster: &Cluster) -> usize {
    let files = std::fs::read_dir(cluster.spec(VICTIM).dir.join("kv")).unwrap();
    (files.flatten())
        .filter(|file| file.path().extension().is_some_and(|end| end == "sst"))
        .filter(|file| file.metadata().is_ok_and(|file| file.len() > 64 << 10))
        .count()
}

/// Overwrites a memtable's worth of keys until the victim has `count` tables.
pub async fn fill_level0(cluster: &Cluster, count: usize) {
    let client = cluster.client().await;
    let pairs = Vec::from_iter((0..40).map(|number| (key(number), value(number))));
    eventually("level 0 to fill", || async {
        client.batch_put(pairs.clone(), 0).await?;
        let found = tables(cluster);
        anyhow::ensure!(found >= count, "only {found} tables");
        Ok(())
    })
    .await;
}

pub async fn succeed(cluster: &Cluster, command: &str) {
    eventually_sync(command, || {
        let done = run(cluster, &Vec::from_iter(command.split(' ')));
        (done.code == 0).then_some(()).ok_or(done)
    })
    .await;
}

pub async fn wait_for_lines(cluster: &Cluster, text: &str, count: usize) {
    eventually_sync(text, || {
        let found = cluster.output(VICTIM).matches(text).count();
        (found >= count).then_some(()).ok_or(found)
    })
    .await;
}
