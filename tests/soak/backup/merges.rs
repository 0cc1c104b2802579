//! The commands for merges, and a backup while regions merge.

use strata_keys::memcomparable::encode;
use strata_tests::eventually_sync;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn regions_merge_on_request_and_automatically_during_a_backup() {
    let options = ClusterOptions::default().stable();
    let cluster = Cluster::start_with(options.with("STRATA_SCHEDULER_MERGE_DELAY", "100ms")).await;
    cluster.wait_bootstrapped().await;
    let raw = cluster.client().await;
    let key = |number: u64| format!("k{number:02}").into_bytes();
    for number in 0..BULK_MIB {
        let (key, value) = (key(number), random_bytes(number, MIB));
        eventually("a put", || raw.put(&key, value.clone())).await;
    }
    let status = || json(&cluster, &["status"], b"");
    assert_eq!(status()["scheduling"]["merge"], true);
    run(&cluster, &["cluster", "set", "merge", "off"], b"").expect(0);
    for number in [2, 20] {
        split_at(&raw, &encode(&key(number)).into()).await;
    }
    let boundary = [Bytes::from(encode(b"p"))];
    eventually("a split", async || {
        let region = raw.scheduler().region(&boundary[0]).await?.region;
        if region.start_key != boundary[0] {
            raw.admin()
                .split_region_temporarily(region.id, &boundary)
                .await?;
        }
        anyhow::Ok(())
    })
    .await;
    eventually_sync("the recommendation", || {
        let done = run(&cluster, &["status"], b"");
        let advice = "1 small region could be merged: run `strata cluster set merge on`";
        done.stdout.contains(advice).then_some(()).ok_or(done)
    })
    .await;

    // The backup blocks after its first few values, because the test stops reading its output. The
    // merges below therefore affect regions that the backup has not finished reading.
    let mut backup = start(&cluster, &["backup", "create", "-"]);
    let (mut output, mut archive) = (backup.take_stdout(), vec![0; MIB]);
    output.read_exact(&mut archive).unwrap();
    for _ in 0..2 {
        let id = cluster.region_of(&raw, b"k").await.region.id.to_string();
        let merged = json(&cluster, &["region", "merge", &id], b"");
        assert_eq!(merged["start_key_hex"], "");
        assert_fails(
            run(&cluster, &["region", "merge", &id], b""),
            "does not exist",
        );
    }
    run(&cluster, &["cluster", "set", "merge", "on"], b"").expect(0);
    eventually("an automatic merge", async || {
        let regions = raw.scheduler().all_regions().await?;
        anyhow::ensure!(regions.len() == 6, "{regions:?}");
        Ok(())
    })
    .await;
    output.read_to_end(&mut archive).unwrap();
    backup.wait().expect(0);
    for (id, reason) in [("1", "scheduler"), ("2", "must stay"), ("7", "last region")] {
        assert_fails(run(&cluster, &["region", "merge", id], b""), reason);
    }
    assert_eq!(
        raw.scan(Scan {
            keys_only: true,
            ..Scan::default()
        })
        .await
        .unwrap()
        .len() as u64,
        BULK_MIB
    );
    drop(cluster);

    let target = one_node().await;
    run(&target, &["backup", "restore", "-"], &archive).expect(0);
    let restored = target.client().await;
    for number in 0..BULK_MIB {
        let value = restored.get(&key(number)).await.unwrap();
        assert!(value == Some(random_bytes(number, MIB)), "{number}");
    }
}
