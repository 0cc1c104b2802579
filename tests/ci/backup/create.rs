//! Backups of clusters that change during the backup.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use strata_client::{Timestamp, TxnError};
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{CommitRequest, Context, Mutation, PrewriteRequest};
use strata_proto::pdpb::GetGcStateRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::eventually_sync;

use super::*;

const ACCOUNTS: u64 = 20;
const OPENING_BALANCE: i64 = 100;

/// Returns the key of an account. The two prefixes put the accounts in different initial regions.
fn account(number: u64) -> Vec<u8> {
    format!("{}/{number:02}", ["account", "zone"][number as usize % 2]).into_bytes()
}

fn balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Runs transfers until `stop` is set, and counts the committed transfers in `done`.
async fn transfer(client: &TxnClient, first: u64, done: &AtomicU64, stop: &AtomicBool) {
    for turn in (first..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let result = client.run(async |txn| {
            for (number, amount) in [(turn, -7), (turn + 1 + turn % 5, 7)] {
                let key = account(number % ACCOUNTS);
                let before = balance(&txn.get(&key).await?.unwrap());
                txn.put(&key, (before + amount).to_string()).await?;
            }
            Ok(())
        });
        done.fetch_add(u64::from(result.await.is_ok()), Ordering::Relaxed);
    }
}

/// Returns the name and timestamp of the only service safe point, if any.
async fn hold(
    cluster: &Cluster,
    client: &RawClient,
) -> Result<Option<(String, Timestamp)>, tonic::Status> {
    let address = format!("http://{}", cluster.address(cluster.running()[0]));
    let mut pd = PdClient::connect(address)
        .await
        .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let mut request = GetGcStateRequest::default();
    request.header.get_or_insert_default().cluster_id = client.scheduler().cluster_id();
    let mut barriers = pd
        .get_gc_state(request)
        .await?
        .into_inner()
        .gc_state
        .unwrap()
        .gc_barriers;
    Ok(barriers
        .pop()
        .map(|hold| (hold.barrier_id, Timestamp::from_version(hold.barrier_ts))))
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_stays_consistent_during_transfers_and_a_node_failure() {
    let options = ClusterOptions {
        nodes: 4,
        ..ClusterOptions::default()
    };
    // Disable balancing, because the test moves a region itself.
    let options = options.with("STRATA_SCHEDULER_BALANCE_DELAY", "24h");
    let mut source = Cluster::start_with(options.with("STRATA_GC_LIFE_TIME", "1s")).await;
    let raw = source.client().await;
    let client = transactions(&raw, ApiVersion::V1);
    commit_bulk(&client).await;
    for number in 0..ACCOUNTS {
        commit(&client, &account(number), OPENING_BALANCE.to_string()).await;
    }
    eventually("a put", || raw.put(b"raw", "before the start")).await;

    let (done, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let more_transfers = async || {
        let goal = done.load(Ordering::Relaxed) + 30;
        eventually_sync("transfers", || {
            (done.load(Ordering::Relaxed) >= goal)
                .then_some(())
                .ok_or(())
        })
        .await;
    };
    let backup = async {
        more_transfers().await;
        let mut backup = start(&source, &["backup", "create", "-"]);
        let mut output = backup.take_stdout();
        let held = eventually("the hold", async || {
            hold(&source, &raw).await.ok().flatten().ok_or(())
        })
        .await
        .1;
        let head = tokio::task::spawn_blocking(move || {
            let mut head = vec![0; MIB];
            output.read_exact(&mut head).unwrap();
            (head, output)
        });
        let (mut archive, mut output) = head.await.unwrap();
        commit(&client, b"after", "the snapshot").await;

        // The backup is now blocked partway through the bulk data, and has not read any account
        // yet.
        let boundary = Bytes::from(encode(b"0bulk/40"));
        split_at(&raw, &boundary).await;
        let region = source.region_of(&raw, &boundary).await;
        let from = region.leader.unwrap().store_id;
        let to = (1..=4).find(|id| region.region.peers.iter().all(|peer| peer.store_id != *id));
        eventually("a move", async || {
            match raw
                .admin()
                .move_peer(region.region.id, Some(from), to)
                .await
            {
                Ok(None) => Ok(()),
                other => Err(other),
            }
        })
        .await;
        more_transfers().await;
        let earlier = client.snapshot(Timestamp::from_version(held.version() - 1));
        eventually("GC to reach the hold", async || {
            match earlier.get(&account(0)).await {
                Err(TxnError::Refused(_)) => Ok(()),
                other => Err(other),
            }
        })
        .await;
        let at_start = eventually("a scan", async || {
            client.snapshot(held).scan(Scan::default()).await
        })
        .await;
        let leader = source
            .region_of(&raw, &encode(&account(0)))
            .await
            .leader
            .unwrap();
        source.kill(leader.store_id);

        let rest = tokio::task::spawn_blocking(move || {
            output.read_to_end(&mut archive).unwrap();
            backup.wait().expect(0);
            archive
        });
        let archive = rest.await.unwrap();
        stop.store(true, Ordering::Relaxed);
        (archive, at_start)
    };
    let ((archive, at_start), ..) = tokio::join!(
        backup,
        transfer(&client, 0, &done, &stop),
        transfer(&client, 7, &done, &stop)
    );
    drop(source);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bank.strata");
    std::fs::write(&file, archive).unwrap();
    assert!(
        strata(&["backup", "verify", text(&file)], b"")
            .expect(0)
            .stdout
            .contains("intact")
    );
    let target = one_node().await;
    run(&target, &["backup", "restore", text(&file)], b"").expect(0);
    let raw = target.client().await;
    let restored = snapshot(&transactions(&raw, ApiVersion::V1)).await;
    let accounts = restored
        .iter()
        .filter(|(key, _)| !key.starts_with(b"0bulk/"));
    let balances = Vec::from_iter(accounts.map(|(_, value)| balance(value)));
    assert_eq!(
        (balances.len() as u64, balances.iter().sum()),
        (ACCOUNTS, ACCOUNTS as i64 * OPENING_BALANCE)
    );
    assert!(
        restored == at_start,
        "the restored data is not the snapshot"
    );
    assert_eq!(raw.get(b"raw").await.unwrap().unwrap(), "before the start");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_aborted_backup_keeps_the_previous_archive() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable().with("STRATA_GC_LIFE_TIME", "1s")).await;
    let raw = cluster.client().await;
    let client = transactions(&raw, ApiVersion::V2);
    commit(&client, b"key", vec![0; 100_000]).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup.strata");
    run(&cluster, &["backup", "create", text(&file)], b"").expect(0);
    assert_eq!(
        std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let earlier = std::fs::read(&file).unwrap();

    // At this rate the backup would take a day.
    let slow = ["backup", "create", text(&file), "--rate-limit", "1B"];
    let backup = start(&cluster, &slow);
    let prefix = format!(
        "backup-{}",
        json(&cluster, &["backup", "verify", text(&file)], b"")["archive_id"]
            .as_str()
            .unwrap()
    );
    let new_hold = async |old: &str| {
        eventually("a hold", async || {
            hold(&cluster, &raw)
                .await
                .ok()
                .flatten()
                .filter(|(name, _)| name != old)
                .ok_or(())
        })
        .await
    };
    let (service, held) = new_hold(&prefix).await;
    eventually("GC to pass the snapshot", async || {
        // Remove the service safe points of both backups. The first backup has finished, but its
        // safe point may still exist: a backup tries to remove its safe point only for a limited
        // time.
        for service in [&prefix, &service] {
            let release = raw
                .scheduler()
                .hold_timestamp(service, held, Duration::ZERO);
            let _ = release.await;
        }
        match client.snapshot(held).get(b"key").await {
            Err(TxnError::Refused(_)) => Ok(()),
            other => Err(other.map(drop)),
        }
    })
    .await;
    assert_fails(backup.wait(), "safe point has expired");

    let backup = start(&cluster, &slow);
    new_hold(&service).await;
    assert_fails(backup.interrupt().await, "interrupted");
    assert!(std::fs::read(&file).unwrap() == earlier);
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1);
}

/// Leaves locks on keys of one region, as if the transaction's client had died. If `commits` is
/// true, the primary key is committed first.
async fn abandon_locks(cluster: &Cluster, raw: &RawClient, keys: &[&'static str], commits: bool) {
    let client = transactions(raw, ApiVersion::V1);
    let info = cluster.region_of(raw, &encode(keys[0].as_bytes())).await;
    let context = Some(Context {
        region_id: info.region.id,
        region_epoch: info.region.region_epoch,
        peer: info.leader,
        ..Context::default()
    });
    let mut store = TikvClient::connect(format!("http://{}", cluster.address(1)))
        .await
        .unwrap();
    let start_version = client.timestamp().await.unwrap().version();
    let put = |key: &&'static str| Mutation {
        key: (*key).into(),
        value: "new".into(),
        ..Mutation::default()
    };
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: keys.iter().map(put).collect(),
        primary_lock: keys[0].into(),
        start_version,
        lock_ttl: 1,
        ..PrewriteRequest::default()
    };
    let response = store.kv_prewrite(prewrite).await.unwrap().into_inner();
    assert!(
        response.region_error.is_none() && response.errors.is_empty(),
        "{response:?}"
    );
    if commits {
        let commit_version = client.timestamp().await.unwrap().version();
        let commit = CommitRequest {
            context,
            start_version,
            keys: vec![keys[0].into()],
            commit_version,
        };
        let response = store.kv_commit(commit).await.unwrap().into_inner();
        assert!(
            response.region_error.is_none() && response.error.is_none(),
            "{response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_resolves_abandoned_locks() {
    let source = one_node().await;
    let raw = source.client().await;
    let large = Bytes::from(vec![7; 5 * MIB]);
    commit(&transactions(&raw, ApiVersion::V1), b"large", large.clone()).await;
    abandon_locks(&source, &raw, &["primary", "", "queued"], true).await;
    abandon_locks(&source, &raw, &["failed", "large"], false).await;
    let target = one_node().await;
    run(
        &target,
        &["backup", "restore", "-"],
        &archive_of(&source, &[]),
    )
    .expect(0);
    let new = |key: &'static str| (Bytes::from(key), Bytes::from("new"));
    let restored = snapshot(&transactions(&target.client().await, ApiVersion::V1)).await;
    assert!(
        restored
            == [
                new(""),
                ("large".into(), large),
                new("primary"),
                new("queued")
            ]
    );
}
