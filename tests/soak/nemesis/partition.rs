//! Network partitions between nodes. Clients can still reach every node.

use std::time::Duration;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};
use strata_tests::network::{between, ring};

const CUT: Duration = Duration::from_millis(1500);

fn five() -> NemesisOptions {
    NemesisOptions {
        nodes: 5,
        ..NemesisOptions::default()
    }
}

#[test]
fn nemesis_majority_keeps_serving_during_a_partition() {
    run_nemesis(five(), async |nemesis| {
        for _ in 0..3 {
            let order = nemesis.shuffled();
            nemesis.cut("two from three", &between(&order[..2], &order[2..]));
            // The majority continues to serve.
            nemesis.progress(200).await;
            nemesis.last(CUT).await;
            nemesis.heal_network();
            nemesis.progress(200).await;
        }
        nemesis.finish().await;
    });
}

/// Each of five nodes can reach only its two neighbours in a ring, whose order changes every round.
#[test]
fn nemesis_cluster_survives_ring_partitions() {
    run_nemesis(five(), async |nemesis| {
        for _ in 0..4 {
            let order = nemesis.shuffled();
            nemesis.cut("ring", &ring(&order));
            nemesis.last(CUT).await;
            nemesis.heal_network();
            nemesis.progress(200).await;
        }
        nemesis.finish().await;
    });
}
