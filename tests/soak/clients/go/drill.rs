//! Loses a cluster that was backed up continuously during faults, and restores it to random times.
//!
//! The expected data comes from the Go client's own record of its commits (`txn/ledger.go`).

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use strata_client::txn::ApiVersion;
use strata_client::{Scan, TxnClient};
use strata_keys::memcomparable;
use strata_tests::steps::clients::go_txn::program;
use strata_tests::steps::clients::txn_cluster;
use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Follower, Repository, eventually, has_tools, is_soak,
};

/// Each API version has its own bank.
const BANKS: [(&str, ApiVersion); 2] = [("v1", ApiVersion::V1), ("v2", ApiVersion::V2)];
const RESTORES: usize = 10;

/// A bank's writes by commit timestamp and key. An empty value is a deletion.
struct Ledger(BTreeMap<(u64, Bytes), Bytes>);

impl Ledger {
    fn read(path: &Path) -> Self {
        let commits: Vec<Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let mut writes = BTreeMap::new();
        for commit in commits {
            let ts = commit["commit_ts"].as_u64().unwrap();
            for (key, value) in commit["writes"].as_object().unwrap() {
                let value = value.as_str().unwrap().to_owned();
                let other = writes.insert((ts, key.clone().into()), value.into());
                assert_eq!(other, None, "two commits of {key} at {ts}");
            }
        }
        Self(writes)
    }

    fn timestamps(&self) -> impl Iterator<Item = u64> {
        self.0.keys().map(|(ts, _)| *ts)
    }

    fn pairs_at(&self, at: u64) -> BTreeMap<Bytes, Bytes> {
        let mut pairs = BTreeMap::new();
        for ((_, key), value) in self.0.iter().take_while(|((ts, _), _)| *ts <= at) {
            pairs.insert(key.clone(), value.clone());
        }
        pairs.retain(|_, value| !value.is_empty());
        pairs
    }
}

/// Waits until each bank has committed in every mode.
async fn progress(banks: &mut [ClientProgram]) {
    for bank in &mut *banks {
        bank.write_line("progress");
    }
    for bank in banks {
        bank.wait_for_line("progress").await;
    }
}

/// Waits until the scheduler confirms that a region begins at `key`, or that none does.
async fn expect_boundary(cluster: &Cluster, key: &str, exists: bool) {
    let (client, key) = (
        cluster.client().await,
        memcomparable::encode(key.as_bytes()),
    );
    eventually("the changed boundary", async || {
        let region = cluster.region_of(&client, &key).await.region;
        let is_expected = (region.start_key == key) == exists;
        is_expected.then_some(()).ok_or(region)
    })
    .await;
}

/// Splits and merges regions, and kills each node in turn. The follower runs during half of the
/// splits and merges, and is dead during the others. Returns the last follower.
async fn disturb(
    cluster: &mut Cluster,
    banks: &mut [ClientProgram],
    repository: &Repository,
    mut follower: Follower,
) -> Follower {
    let rounds = if is_soak() { 18 } else { 3 };
    for round in 0..rounds {
        let mut previous = Some(follower);
        for account in [1 + round, 21 + round] {
            let key = format!("account-{account:02}");
            txn_cluster::split(cluster, &key).await;
            expect_boundary(cluster, &key, true).await;
            progress(banks).await;
            txn_cluster::merge(cluster, &key).await;
            expect_boundary(cluster, &key, false).await;
            progress(banks).await;
            if let Some(previous) = previous.take() {
                previous.kill();
            }
        }
        follower = repository.follow(cluster);
        repository.wait_current(cluster).await;

        let (victim, client) = (1 + round % 3, cluster.client().await);
        eventually("the victim to lead accounts", async || {
            let key = memcomparable::encode(b"account-00");
            let region = cluster.region_of(&client, &key).await.region;
            client.admin().transfer_leader(region.id, victim).await
        })
        .await;
        progress(banks).await;
        assert_eq!(cluster.node(victim).ended(), None);
        cluster.kill(victim);
        progress(banks).await;
        // The backup must advance while the node is down.
        repository.wait_current(cluster).await;
        cluster.start_node(victim);
        cluster.wait_ready().await;
    }
    follower
}

/// Restores a time, or else the latest one, into a new cluster.
async fn check_restore(repository: &Repository, ledgers: &[Ledger], at: Option<u64>) {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let target = Cluster::start_with(options).await;
    let line = at.map_or("restore".into(), |at| format!("restore --at {at}"));
    repository.run(&target, &line).expect(0);
    let scheduler = target.client().await.scheduler().clone();
    for ((name, api), ledger) in BANKS.into_iter().zip(ledgers) {
        let client = TxnClient::new(scheduler.clone()).with_api_version(api);
        let scan = async || client.begin().await?.scan(Scan::default()).await;
        let found = BTreeMap::from_iter(eventually("a scan", scan).await);
        let expected = ledger.pairs_at(at.unwrap_or(u64::MAX));
        for key in expected.keys().chain(found.keys()) {
            assert_eq!(found.get(key), expected.get(key), "{line}: {name} {key:?}");
        }
        println!("{line}: {} keys of {name} match", found.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_of_a_lost_cluster_equal_the_commits_of_the_go_client() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = program("new").await;
    // After a failure, the repository and the ledgers stay for inspection.
    let dir = tempfile::tempdir().unwrap().keep();
    println!("the repository and the ledgers are in {}", dir.display());
    let repository = Repository::in_dir(&dir.join("repository"));
    let mut cluster = txn_cluster::for_bank().await;
    cluster.wait_bootstrapped().await;
    let mut banks = BANKS.map(|(name, _)| {
        let mut command = Command::new(&program);
        command.args(["ledger", name]).args(cluster.endpoints());
        command.env("LEDGER", dir.join(name));
        ClientProgram::start(&format!("go-ledger-{name}"), command)
    });
    for bank in &mut banks {
        bank.wait_for_line("progress").await;
    }
    let follower = repository.follow(&cluster);
    let first = *repository.wait_current(&cluster).await.start();
    let follower = disturb(&mut cluster, &mut banks, &repository, follower).await;
    for mut bank in banks {
        bank.write_line("stop");
        bank.wait_for_line("recorded").await;
        bank.succeeded().await;
    }

    let ledgers = BANKS.map(|(name, _)| Ledger::read(&dir.join(name)));
    let mut times = Vec::from_iter(ledgers.iter().flat_map(Ledger::timestamps));
    times.retain(|ts| *ts > first);
    times.sort_unstable();
    let last = *times.last().unwrap();
    repository.wait_restorable(&cluster, last).await;
    cluster.kill_all();
    follower.kill();
    repository.run(&cluster, "verify").expect(0);
    let data = cluster.spec(1).dir.clone();
    drop(cluster);
    assert!(!data.exists());

    // The times are spread over the run. Each is that of a commit, or the last one before it.
    let mut random = ChaCha8Rng::seed_from_u64(last);
    let span = times.len() / RESTORES;
    for part in 0..RESTORES {
        let at = times[part * span + random.random_range(0..span)] - part as u64 % 2;
        check_restore(&repository, &ledgers, Some(at)).await;
    }
    check_restore(&repository, &ledgers, None).await;
    std::fs::remove_dir_all(dir).unwrap();
}
