//! An isolated leader, and links that fail in one direction. Clients can still reach every node.

use std::time::Duration;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};
use strata_tests::network::{between, one_way};

const CUT: Duration = Duration::from_millis(1500);

/// The leader is isolated from the other nodes, but clients can still reach it.
#[test]
fn nemesis_isolated_leader_is_replaced_and_reported() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        for _ in 0..3 {
            let leader = nemesis.leader().await;
            let others = nemesis.others(&[leader]);
            nemesis.cut("the leader off", &between(&[leader], &others));
            nemesis.wait_for_new_leader(leader).await;
            nemesis.progress(200).await;
            nemesis.last(CUT).await;
            nemesis.heal_network();
            nemesis.progress(200).await;
        }
        let leader = nemesis.leader().await;
        let others = nemesis.others(&[leader]);
        nemesis.cluster.wait_for_pulses(leader).await;
        nemesis.cut(
            "one off, until both sides say so",
            &between(&[leader], &others),
        );
        let cluster = &nemesis.cluster;
        cluster.wait_finding(others[0], "node-silent").await;
        cluster.wait_finding(leader, "cut-off").await;
        nemesis.heal_network();
        let cluster = &nemesis.cluster;
        cluster.wait_no_finding(others[0], "node-silent").await;
        cluster.wait_no_finding(leader, "cut-off").await;
        nemesis.finish().await;
    });
}

/// In each round, links fail in one direction only: from the leader to all followers, from all
/// followers to the leader, or from one follower to the leader.
#[test]
fn nemesis_cluster_survives_one_way_partitions() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        for round in 0..6 {
            let leader = nemesis.leader().await;
            let others = nemesis.others(&[leader]);
            let cuts = match round % 3 {
                0 => one_way(leader, &others),
                1 => {
                    let back = others.iter().flat_map(|from| one_way(*from, &[leader]));
                    back.collect()
                }
                _ => one_way(others[0], &[leader]),
            };
            nemesis.cut("one way", &cuts);
            nemesis.last(CUT).await;
            nemesis.heal_network();
            nemesis.progress(200).await;
        }
        nemesis.finish().await;
    });
}
