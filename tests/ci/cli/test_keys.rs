//! Where `strata bench` and `strata check` put their keys, beside those of an application.

use serde_json::Value;
use strata_tests::{Cluster, eventually_sync, strata};

use super::lock_command::one_node;

fn run(cluster: &Cluster, line: &str) -> String {
    let line = format!(
        "--endpoints {} --timeout 2m {line}",
        cluster.endpoints_flag()
    );
    strata(&Vec::from_iter(line.split(' ')), b"")
        .expect(0)
        .stdout
}

fn report(cluster: &Cluster, line: &str) -> Value {
    run(cluster, &format!("{line} --format json"))
        .parse()
        .unwrap()
}

/// Splits the raw keys of API v1, and the transactional keys of API v2, at `user:4`.
async fn split_cluster() -> Cluster {
    let cluster = one_node().await;
    for flags in ["", " --txn --keyspace DEFAULT"] {
        let id = &report(&cluster, &format!("region find user:4{flags}"))["region_id"];
        run(&cluster, &format!("region split {id} --key user:4{flags}"));
    }
    eventually_sync("the new regions", || {
        let regions = report(&cluster, "region list");
        (regions.as_array().unwrap().len() == 8)
            .then_some(())
            .ok_or(regions)
    })
    .await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_uses_all_regions_until_an_application_has_keys_and_then_one_prefix() {
    let cluster = split_cluster().await;
    for (keys, read, write, regions) in [
        ("kv", "get", "put", 8),
        ("txn --keyspace DEFAULT", "txn-get", "txn-put", 2),
    ] {
        let bench = |kind: &str| {
            let size = "--keys 16 --seconds 1 --clients 1 --rate 20";
            report(&cluster, &format!("bench {kind} {size}"))
        };
        let scan = || run(&cluster, &format!("{keys} scan --keys-only"));
        bench(read);
        let spread = scan();
        let starts = spread
            .lines()
            .map(|key| key.split_once("strata-bench-").unwrap().0);
        assert_eq!(std::collections::BTreeSet::from_iter(starts).len(), regions);
        // The keys of an earlier benchmark are not an application's.
        bench(write);
        assert_eq!(scan(), spread);

        run(&cluster, &format!("{keys} put user:5 alice"));
        let before = scan();
        bench(&format!("{read} --loaded"));
        // This load has more keys than the earlier ones, so it cannot merely overwrite those.
        run(
            &cluster,
            &format!("bench {read} --keys 32 --seconds 1 --rate 20"),
        );
        bench(&format!("{read} --loaded"));
        run(
            &cluster,
            &format!("{keys} delete-range --prefix strata-bench/"),
        );
        assert_eq!(scan(), before);
        bench(&format!("{read} --single-region"));
        let users = |all: &str| all.lines().filter(|key| key.starts_with("user:")).count();
        assert_eq!(users(&scan()), users(&before));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_omits_regions_that_start_within_the_keys_of_an_application() {
    let cluster = split_cluster().await;
    for (keys, check, counts) in [
        ("kv", "check", [8, 6]),
        ("txn --keyspace DEFAULT", "check --txn", [2, 1]),
    ] {
        for expected in counts {
            let endpoints = cluster.endpoints_flag();
            let line =
                format!("{check} --seconds 1 --format json --timeout 2m --endpoints {endpoints}");
            // On a slow machine, a check can complete too few operations for a verdict.
            let report: Value = eventually_sync("a verdict", || {
                let checked = strata(&Vec::from_iter(line.split(' ')), b"");
                checked.stdout.parse().map_err(|_| checked)
            })
            .await;
            assert_eq!(report["regions"], expected, "{report}");
            run(&cluster, &format!("{keys} put user:5 alice"));
        }
    }
}
