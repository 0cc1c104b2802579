//! Small disks that fill up under load.

use std::collections::BTreeMap;
use strata_tests::eventually_sync;
use strata_tests::nemesis::{ClientsOptions, NemesisOptions, run_nemesis};

const MIB: u64 = 1 << 20;
const DISK: u64 = 512 * MIB;
/// The disk space that each node reserves. A node treats its disk as full when less than this
/// amount is free. The test fills all disks until only three quarters of the reserve is free.
const RESERVE: u64 = 128 * MIB;
/// The time limit for a node to react to its full disk, measured in client responses. The node must
/// pause its replicas or exit before the clients have received this many responses.
const RESPONSES_MAX: usize = 100_000;

fn small_disks() -> NemesisOptions {
    let environment = [
        ("STRATA_STORE_RESERVE_SPACE", "128MiB"),
        ("STRATA_STORE_SPACE_CHECK_INTERVAL", "50ms"),
        // Use small log files, so that they are deleted early.
        ("STRATA_STORAGE_LOG_FILE_SIZE", "4MiB"),
    ];
    let own = environment.map(|(key, value)| (key.to_string(), value.to_string()));
    NemesisOptions {
        small_disks: BTreeMap::from([1, 2, 3].map(|id| (id, DISK))),
        environment: own.to_vec(),
        clients: ClientsOptions {
            value_padding: 2048,
            ..ClientsOptions::default()
        },
        ..NemesisOptions::default()
    }
}

/// First, one node's disk is filled completely. That node pauses its replicas, or exits if a write
/// fails before it can pause them. The other nodes continue, and the node rejoins once it has
/// space.
///
/// Then all disks become nearly full, so the leaders refuse writes. Once space is freed, they
/// accept writes again without a restart.
#[test]
fn nemesis_cluster_recovers_from_full_disks_under_load() {
    run_nemesis(small_disks(), async |nemesis| {
        for _ in 0..2 {
            let leader = nemesis.leader().await;
            let others = nemesis.others(&[leader]);
            let follower = nemesis.pick(&others);
            let logged = nemesis.cluster.output(follower).len();
            nemesis.fill_disk(follower, 0);
            nemesis.progress(200).await;
            let mut responses = 0;
            while !nemesis.is_out(follower)
                && !nemesis.cluster.output(follower)[logged..].contains("pausing this store's")
            {
                assert!(responses < RESPONSES_MAX, "the node ignores its full disk");
                nemesis.progress(50).await;
                responses += 50;
            }
            nemesis.disk(follower).empty();
            // The node may have exited after it paused its replicas, so wait until it has either
            // resumed or exited.
            eventually_sync("the node to resume or exit", || {
                let output = nemesis.cluster.output(follower);
                let has_resumed = output[logged..].contains("resuming this store's");
                (nemesis.is_out(follower) || has_resumed)
                    .then_some(())
                    .ok_or("no line yet")
            })
            .await;
            nemesis.start_all();
            nemesis.cluster.wait_ready().await;

            // Fill all disks. If only one were full, the leaders would move to the other nodes and
            // keep accepting writes.
            let refused = nemesis.writes_refused_for_space();
            for id in nemesis.ids() {
                nemesis.fill_disk(id, RESERVE * 3 / 4);
            }
            eventually_sync("a refused write", || {
                (nemesis.writes_refused_for_space() > refused)
                    .then_some(())
                    .ok_or(refused)
            })
            .await;
            for id in nemesis.ids() {
                nemesis.disk(id).empty();
            }
            let probe = nemesis.probe().await;
            nemesis.write_probe(&probe).await;
            nemesis.progress(100).await;
        }
        nemesis.finish().await;
    });
}
