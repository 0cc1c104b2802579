//! Operator commands and diagnostics on a cluster with transactions.

use bytes::Bytes;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use strata_client::txn::{ApiVersion, CommitMode};
use strata_client::{RawClient, TxnClient, TxnError, TxnOptions};
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{self, MvccInfo};
use strata_proto::pdpb::UpdateServiceGcSafePointRequest;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::stratapb::{SetApiV1Request, Version1Use};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, Finished, eventually, eventually_sync, http_get, strata,
};

use strata_tests::Up;
use strata_tests::steps::snapshot::{leader_of, leave_behind, random_bytes, reached, short_logs};

/// The prefix that API v2 clients add to a transactional key.
const V2_PREFIX: &[u8] = b"x\0\0\0";

fn one_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
    .stable()
}

/// Flushes the only node's data by restarting the node. Region size estimates count only flushed
/// data.
async fn flush(cluster: &mut Cluster) {
    cluster.stop(1, Signal::SIGTERM).await;
    cluster.start_node(1);
    cluster.wait_ready().await;
}

fn run(cluster: &Cluster, args: &str) -> Finished {
    let line = format!(
        "--endpoints {} --timeout 60 {args}",
        cluster.endpoints_flag()
    );
    strata(&Vec::from_iter(line.split(' ')), b"")
}

/// Retries a command until it prints JSON that passes the check.
async fn json_where(cluster: &Cluster, args: &str, check: impl Fn(&Value) -> bool) -> Value {
    eventually_sync(args, || {
        let done = run(cluster, &format!("{args} --format json"));
        serde_json::from_str(&done.stdout)
            .ok()
            .filter(&check)
            .ok_or(done)
    })
    .await
}

/// Retries a command until it prints this text.
async fn prints(cluster: &Cluster, args: &str, text: &str) {
    eventually_sync(text, || {
        let done = run(cluster, args);
        done.stdout.contains(text).then_some(()).ok_or(done)
    })
    .await;
}

fn transactions(client: &RawClient, api: ApiVersion) -> TxnClient {
    TxnClient::new(client.scheduler().clone()).with_api_version(api)
}

/// Writes one key in a transaction, and returns the commit timestamp.
async fn commit(client: &TxnClient, key: &[u8], value: impl Into<Bytes>) -> u64 {
    let value = value.into();
    let committed = eventually("a commit", async || {
        let mut transaction = client.begin().await?;
        transaction.put(key, value.clone()).await?;
        transaction.commit().await
    });
    committed.await.version()
}

/// Returns the MVCC records of an API v1 key.
async fn records(client: &RawClient, key: &[u8]) -> Result<MvccInfo, strata_client::Error> {
    let region = client.scheduler().region(&encode(key)).await?;
    let found = client
        .admin()
        .inspect_key(&region, kvrpcpb::ApiVersion::V1, key, DEADLINE / 4)
        .await;
    Ok(found?.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_has_the_highest_level_and_no_api_v1_mode_yet() {
    let dir = tempfile::tempdir().unwrap();
    let up = Up::start_in(dir.path(), 6, &[]);
    for endpoint in &up.endpoints {
        let status: Value =
            serde_json::from_str(&http_get(endpoint, "/status").unwrap().body).unwrap();
        assert_eq!(
            status["level"].as_u64(),
            Some(status["supported_level"].as_u64().unwrap())
        );
    }
    let endpoints = up.endpoints.join(",");
    let status = strata(
        &["--endpoints", &endpoints, "--timeout", "60", "status"],
        b"",
    )
    .expect(0);
    assert!(status.stdout.contains("API v1 is undecided"), "{status:?}");
    up.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_api_v1_transaction_on_a_raw_cluster_gets_a_clear_error() {
    let cluster = Cluster::start_stable().await;
    let client = cluster.client().await;
    run(&cluster, "cluster set api-v1 both").expect(2);
    assert_eq!(
        run(&cluster, "cluster set api-v1 raw").expect(0).stdout,
        "API v1 is raw\n"
    );
    let refused = run(&cluster, "cluster set api-v1 transactional").expect(3);
    assert!(refused.stderr.contains("already raw"), "{refused:?}");
    json_where(&cluster, "status", |status| status["api_v1"] == "raw").await;
    prints(&cluster, "status", "use API v2 or another cluster").await;
    commit(&transactions(&client, ApiVersion::V2), b"other", "1").await;
    // Wait until every node knows that API v1 is in raw mode. `cluster set` waits only briefly for
    // the nodes to persist the setting, so some nodes may not have it yet.
    for id in cluster.ids() {
        eventually("a node to know the decision", || async {
            let address = format!("http://{}", cluster.address(id));
            let request = SetApiV1Request {
                api_v1: Version1Use::Raw.into(),
            };
            let mut node = StrataClient::connect(address).await?;
            anyhow::Ok(node.set_api_v1(request).await?)
        })
        .await;
    }
    let v1 = transactions(&client, ApiVersion::V1).begin().await.unwrap();
    let refused = v1.get(b"key").await.unwrap_err();
    assert!(
        matches!(&refused, TxnError::Refused(text) if text.contains("use API v2")),
        "{refused}"
    );
    json_where(&cluster, "why key", |why| why["transactional"] == json!([])).await;
    prints(&cluster, "why other", "API v2: the key is not locked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_large_raw_data_set_requires_an_explicit_api_v1_mode() {
    let options = one_node().with("STRATA_STORE_REGION_SPLIT_SIZE", "1GiB");
    let mut cluster = Cluster::start_with(options).await;
    let client = cluster.client().await;
    for number in 0..72 {
        let key = format!("raw/{number}");
        eventually("a put", || {
            client.put(key.as_bytes(), random_bytes(number, 1 << 20))
        })
        .await;
    }
    flush(&mut cluster).await;
    let v1 = transactions(&client, ApiVersion::V1);
    let refusal = eventually("a refusal", async || {
        match v1
            .run(async |transaction| transaction.put(b"key", "1").await)
            .await
            .unwrap_err()
        {
            TxnError::Refused(text) => Ok(text),
            other => Err(other),
        }
    });
    let refusal = refusal.await;
    assert!(
        refusal.contains("strata cluster set api-v1 transactional"),
        "{refusal}"
    );
    json_where(&cluster, "status", |status| status["api_v1"] == "undecided").await;
    run(&cluster, "cluster set api-v1 transactional").expect(0);
    commit(&v1, b"key", "1").await;
    let refused = run(&cluster, "cluster set api-v1 raw").expect(3);
    assert!(
        refused.stderr.contains("already transactional"),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn why_command_shows_the_holder_and_the_waiter_of_a_lock() {
    let cluster = Cluster::start_with(one_node()).await;
    let v1 = transactions(&cluster.client().await, ApiVersion::V1);
    commit(&v1, b"account:2", "0").await;
    let mut options = TxnOptions::pessimistic().with_commit_mode(CommitMode::TwoPhase);
    options.lock_ttl = DEADLINE * 2;
    let mut holder = v1.begin_with(options.clone()).await.unwrap();
    holder.put(b"account:1", "1").await.unwrap();
    holder.put(b"account:2", "2").await.unwrap();
    let mut waiter = v1.begin_with(options).await.unwrap();
    let (holder_ts, waiter_ts) = (
        holder.start_timestamp().version(),
        waiter.start_timestamp().version(),
    );
    let waiting = tokio::spawn(async move {
        while let Err(TxnError::Locked { .. }) = waiter.lock_keys(&[b"account:2"]).await {}
        waiter.rollback().await;
    });
    let has_waiter = |why: &Value| why["transactional"][0]["waiters"][0]["start_ts"] == waiter_ts;
    let why = json_where(&cluster, "why account:2", has_waiter).await;
    let lock = &why["transactional"][0]["lock"];
    assert_eq!(
        (&lock["start_ts"], &lock["kind"], &lock["primary"]),
        (
            &json!(holder_ts),
            &json!("pessimistic"),
            &json!("account:1")
        )
    );
    assert!(
        lock["age_ms"].as_u64().unwrap() < lock["ttl_ms"].as_u64().unwrap(),
        "{lock}"
    );
    prints(
        &cluster,
        "why account:2",
        &format!("waiting: transaction {waiter_ts}"),
    )
    .await;
    assert!(cluster.metric(1, "strata_txn_lock_waits_total") >= 1.0);
    holder.commit().await.unwrap();
    waiting.await.unwrap();
    prints(&cluster, "why account:2", "API v1: the key is not locked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_removes_versions_and_locks_once_a_service_safe_point_is_gone() {
    let cluster = Cluster::start_with(one_node().with("STRATA_GC_LIFE_TIME", "1s")).await;
    let client = cluster.client().await;
    let v1 = transactions(&client, ApiVersion::V1);
    run(&cluster, "cluster set api-v1 transactional").expect(0);
    let url = format!("http://{}", cluster.address(1));
    let pd = PdClient::connect(url.clone()).await.unwrap();
    let hold = async |ttl| {
        let safe_point = v1.timestamp().await?.version();
        let request = UpdateServiceGcSafePointRequest {
            service_id: "backup".into(),
            ttl,
            safe_point,
            header: None,
        };
        let response = pd
            .clone()
            .update_service_gc_safe_point(request)
            .await?
            .into_inner();
        anyhow::ensure!(
            response.min_safe_point <= safe_point,
            "too late: {response:?}"
        );
        Ok(())
    };
    eventually("a service safe point", || hold(3600)).await;
    let mut newest = 0;
    for value in ["1", "2", "3"] {
        newest = commit(&v1, b"key", value).await;
    }
    let tikv = TikvClient::connect(url).await.unwrap();
    let start_version = v1.timestamp().await.unwrap().version();
    eventually("an abandoned lock", async || {
        let info = cluster.region_of(&client, b"abandoned").await;
        let context = kvrpcpb::Context {
            region_id: info.region.id,
            region_epoch: info.region.region_epoch,
            peer: info.leader,
            ..Default::default()
        };
        let request = kvrpcpb::PrewriteRequest {
            context: Some(context),
            mutations: vec![kvrpcpb::Mutation {
                key: "abandoned".into(),
                ..Default::default()
            }],
            primary_lock: "abandoned".into(),
            start_version,
            // The lock never expires, so only a GC round removes it.
            lock_ttl: u64::MAX,
            ..Default::default()
        };
        let response = tikv.clone().kv_prewrite(request).await?.into_inner();
        anyhow::ensure!(
            response.region_error.is_none() && response.errors.is_empty(),
            "{response:?}"
        );
        Ok(())
    })
    .await;

    prints(
        &cluster,
        "why",
        "behind because of the safe point of service \"backup\"",
    )
    .await;
    assert!(records(&client, b"key").await.unwrap().writes.len() >= 3);
    assert!(records(&client, b"abandoned").await.unwrap().lock.is_some());

    eventually("the service safe point to be removed", || hold(0)).await;
    eventually("garbage to be collected", async || {
        let (key, abandoned) = (
            records(&client, b"key").await?,
            records(&client, b"abandoned").await?,
        );
        let versions = Vec::from_iter(key.writes.iter().map(|write| write.commit_ts));
        anyhow::ensure!(
            versions == [newest] && abandoned == MvccInfo::default(),
            "{key:?}, {abandoned:?}"
        );
        anyhow::ensure!(cluster.metric(1, "strata_gc_deleted_versions_total") >= 2.0);
        anyhow::ensure!(cluster.metric(1, "strata_gc_resolved_locks_total") >= 1.0);
        Ok(())
    })
    .await;
    cluster.wait_no_finding(1, "gc-held-up").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_cluster_splits_regions_only_at_encoded_keys() {
    let mut cluster =
        Cluster::start_with(one_node().with("STRATA_STORE_REGION_SPLIT_SIZE", "512KiB")).await;
    let client = cluster.client().await;
    run(&cluster, "cluster set api-v1 transactional").expect(0);
    let keys =
        (0..48).flat_map(|number| [format!("customer/{number:02}"), format!("d{number:02}")]);
    let pairs: Vec<_> = (0..)
        .zip(keys)
        .map(|(number, key)| (key.into(), random_bytes(number, 32 << 10)))
        .collect();
    eventually("a batch", || client.batch_put(pairs.clone(), 0)).await;
    // After the flush, the region proposes its first split. Some of the proposed split keys are
    // short keys, and others are `customer/` keys. A memcomparable-encoded boundary can separate
    // the short keys. No such boundary can separate the `customer/` keys, because they share their
    // first eight bytes.
    flush(&mut cluster).await;
    let region_id = async |key: &[u8]| cluster.region_of(&client, key).await.region.id;
    eventually("a split between short keys", async || {
        let (first, last) = (region_id(b"d00").await, region_id(b"d47").await);
        (first != last).then_some(()).ok_or(first)
    })
    .await;
    prints(
        &cluster,
        "why",
        "cannot be split: its raw keys share their first eight bytes (customer)",
    )
    .await;
    assert_eq!(
        region_id(b"customer/00").await,
        region_id(b"customer/47").await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn api_v2_transactions_survive_a_raft_snapshot_and_a_restart() {
    const KEYS: u64 = 120;
    let key = |number: u64| format!("key/{number:03}").into_bytes();
    // The values are too long to inline in a write record, so both the default and the write column
    // family have data.
    let value = |number| random_bytes(number, 300);
    let mut cluster = Cluster::start_with(short_logs(&[]).stable()).await;
    let client = cluster.client().await;
    let v2 = transactions(&client, ApiVersion::V2);
    let older = commit(&v2, &key(0), "older").await;
    let stored = encode(&[V2_PREFIX, &key(0)].concat());
    let (leader, region) = leader_of(&cluster, &client, &stored).await;
    let victim = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(victim);
    for number in 0..KEYS {
        commit(&v2, &key(number), value(number)).await;
    }
    leave_behind(&cluster, &client, victim, &stored).await;
    cluster.start_node(victim);
    reached(&cluster, victim, region, "snapshots_received", 1).await;
    cluster.wait_caught_up(victim).await;

    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready().await;
    eventually("the replica to lead", async || {
        client.admin().transfer_leader(region, victim).await
    })
    .await;
    let snapshot = v2.snapshot(eventually("a timestamp", || v2.timestamp()).await);
    for number in 0..KEYS {
        let key = key(number);
        assert_eq!(
            eventually("a read", || snapshot.get(&key)).await,
            Some(value(number))
        );
    }

    cluster.stop(victim, Signal::SIGTERM).await;
    let dir = cluster.spec(victim).dir.display().to_string();
    let keys = |args: &str| {
        let args = ["debug", "keys", "--data-dir", &dir, "--hex"]
            .into_iter()
            .chain(args.split(' '));
        strata(&Vec::from_iter(args), b"").expect(0)
    };
    assert!(keys("--cf default2 --limit 1000").stdout.lines().count() as u64 >= KEYS);
    for empty in ["--cf lock2", "--cf write"] {
        assert_eq!(keys(empty).stdout, "");
    }
    let own = keys("--cf write2 --keyspace-id 0 --start 6b65792f303037").stdout;
    assert!(own.starts_with("6b65792f303037\t@"), "{own}");
    assert_eq!(keys("--cf write2 --keyspace-id 1").stdout, "");
    // `debug keys` prints the flags that fetch the next page. These flags must work even if the
    // page ends between two versions of one key.
    let first = String::from_iter(
        [V2_PREFIX, &key(0)]
            .concat()
            .iter()
            .map(|byte| format!("{byte:02x}")),
    );
    let page = keys("--cf write2 --limit 1");
    let (_, rest) = page.stderr.trim().split_once("continue with ").unwrap();
    let next = keys(&format!("--cf write2 {rest}")).stdout;
    assert!(
        page.stdout.starts_with(&format!("{first}\t@")) && !next.contains(&page.stdout),
        "{page:?}"
    );
    assert!(next.contains(&format!("{first}\t@{older}\t")), "{next}");
}
