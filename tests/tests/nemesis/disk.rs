//! Small disks that run full under load.

use std::collections::BTreeMap;
use strata_tests::eventually_sync;
use strata_tests::nemesis::{ClientsOptions, NemesisOptions, run_nemesis};

const MIB: u64 = 1 << 20;
const DISK: u64 = 512 * MIB;
/// Space that must stay free. With less, leaders refuse writes. The node's followers still write, and three
/// quarters of this must last until the test frees the disk, even if the test stalls.
const RESERVE: u64 = 128 * MIB;
/// Responses after which a node must have used up the space that its files had preallocated.
const RESPONSES_MAX: usize = 100_000;

fn small_disks() -> NemesisOptions {
    let environment = [
        ("STRATA_STORE_RESERVE_SPACE", "128MiB"),
        ("STRATA_STORE_SPACE_CHECK_INTERVAL", "50ms"),
        // Log files are deleted early.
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

/// A full disk ends one node; the others go on, and it starts again when there is space. Then the disks are
/// nearly full: leaders refuse writes, and accept them again without a restart.
#[test]
fn nemesis_disk_full_under_load() {
    run_nemesis(small_disks(), async |nemesis| {
        for _ in 0..2 {
            let leader = nemesis.leader().await;
            let others = nemesis.others(&[leader]);
            let follower = nemesis.pick(&others);
            nemesis.fill_disk(follower, 0);
            nemesis.progress(200).await;
            let mut responses = 0;
            while !nemesis.is_out(follower) {
                assert!(responses < RESPONSES_MAX, "the node survives a full disk");
                nemesis.progress(50).await;
                responses += 50;
            }
            nemesis.disk(follower).empty();
            nemesis.start_all();
            nemesis.cluster.wait_ready().await;

            // On all nodes, because leaders move away from a single full one.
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
