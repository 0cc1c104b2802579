//! A backup beside transactions that keep their locks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use strata_backup::{CreateOptions, Error, Progress, Selection, Stage};
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{CommitRequest, Context};
use strata_proto::tikvpb::tikv_client::TikvClient;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn backup_has_every_commit_and_omits_only_undecided_transactions() {
    let ((cluster, _), target) = &tokio::join!(node(), one_node());
    ok(cluster, "txn put a/0 old");
    let mut omitted = Vec::new();
    for (prefix, reached) in [
        ("a/", Reached::Prewrite),
        ("b/", Reached::SecondariesOnly),
        ("c/", Reached::PrimaryCommit),
    ] {
        let holder = abandon(cluster, prefix, 2, reached).await;
        omitted.extend((prefix < "c/").then_some(holder));
    }
    let acknowledged = abandon(cluster, "d/", 2, Reached::AsyncPrewrite).await;
    ok(cluster, "txn put orders/1 paid");

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("archive");
    let (address, file) = (cluster.address(1), text(&file));
    let create = [
        "backup",
        "create",
        file,
        "--endpoints",
        &address,
        "--timeout=0.2",
    ];
    // The short timeout may also expire on a busy machine.
    let advice = format!("txn abort {acknowledged}");
    strata_tests::eventually_sync("a refusal", || {
        let done = strata(&create, b"").expect(3);
        done.stderr.contains(&advice).then_some(()).ok_or(done)
    })
    .await;
    ok(cluster, &advice);
    let done = strata_tests::eventually_sync("a backup", || {
        let done = strata(&create, b"");
        if done.code == 0 { Ok(done) } else { Err(done) }
    })
    .await;
    assert_eq!(done.stderr.matches("txn abort").count(), 2, "{done:?}");
    ok(target, &format!("backup restore {file}"));
    assert_eq!(
        ok(target, "txn scan"),
        "a/0 old c/0 new c/1 new d/0 new d/1 new orders/1 paid z 0"
    );
    // The omitted transactions still have their locks.
    for holder in omitted {
        assert!(done.stderr.contains(&holder), "{done:?}");
        ok(cluster, &format!("txn abort {holder}"));
    }
}

/// Runs a function at the first warning.
struct OnWarning(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Progress for OnWarning {
    fn begin(&self, _: Stage, _: Option<u64>) {}

    fn advance(&self, _: u64) {}

    fn warn(&self, _: &str) {
        self.0
            .lock()
            .unwrap()
            .take()
            .into_iter()
            .for_each(|run| run());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_fails_if_an_omitted_transaction_commits_before_its_snapshot() {
    let (cluster, client) = &node().await;
    let raw = cluster.client().await;
    let impatient = strata_client::Options {
        operation_timeout: Duration::from_secs(1),
        ..raw.scheduler().options().clone()
    };
    let impatient = RawClient::new(raw.scheduler().with_options(impatient));
    let store = TikvClient::connect(format!("http://{}", cluster.address(1)))
        .await
        .unwrap();
    // The short timeout may also expire on a busy machine. The test then repeats with other keys.
    for number in 0..100 {
        let prefix = format!("a{number}/");
        let primary = Bytes::from(format!("{prefix}0"));
        let holder = abandon(cluster, &prefix, 2, Reached::Prewrite).await;
        let region = cluster.region_of(&raw, &encode(&primary)).await.region;
        let commit = CommitRequest {
            context: Some(Context {
                region_id: region.id,
                region_epoch: region.region_epoch,
                ..Context::default()
            }),
            start_version: holder.parse().unwrap(),
            keys: vec![primary],
            commit_version: client.timestamp().await.unwrap().version(),
        };
        let mut store = store.clone();
        let commit_primary = move || {
            let runtime = tokio::runtime::Handle::current();
            let response =
                tokio::task::block_in_place(|| runtime.block_on(store.kv_commit(commit)));
            let response = response.unwrap().into_inner();
            assert_eq!((response.region_error, response.error), (None, None));
        };
        let options = CreateOptions {
            archive_id: number,
            selection: Selection {
                prefix: prefix.into(),
                ..Selection::default()
            },
            at: None,
            allow_erased: false,
            rate_limit: None,
            progress: Arc::new(OnWarning(Mutex::new(Some(Box::new(commit_primary))))),
        };
        let created = strata_backup::create(&impatient, options, std::io::sink()).await;
        if let Error::LateCommit(start_ts) = created.expect_err("a partial transaction") {
            return assert_eq!(start_ts.to_string(), holder);
        }
    }
    panic!("every backup has failed for another reason");
}
