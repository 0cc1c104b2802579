//! Packet loss and delay.

use rand::RngExt;
use std::time::Duration;
use strata_tests::Impairment;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};
use strata_tests::network::{Needs, between};

fn with_impairment() -> NemesisOptions {
    NemesisOptions {
        needs: Needs::Impairment,
        ..NemesisOptions::default()
    }
}

#[test]
fn nemesis_cluster_survives_packet_loss_and_delay() {
    run_nemesis(with_impairment(), async |nemesis| {
        for (delay, loss) in [(5, 0.0), (30, 0.02), (2, 0.10), (60, 0.05), (120, 0.0)] {
            nemesis.degrade_network(Impairment {
                delay: Duration::from_millis(delay),
                jitter: Duration::from_millis(delay),
                loss,
            });
            nemesis.last(Duration::from_millis(1500)).await;
            nemesis.break_connections();
            nemesis.progress(30).await;
        }
        nemesis.finish().await;
    });
}

/// Simulates bursts of packet loss by briefly cutting the links between random pairs of nodes. This
/// works even on kernels without netem.
#[test]
fn nemesis_cluster_survives_bursts_of_packet_loss() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        for _ in 0..25 {
            let order = nemesis.shuffled();
            nemesis.cut("a pair", &between(&order[..1], &order[1..2]));
            let burst = nemesis.random.random_range(30..400);
            nemesis.last(Duration::from_millis(burst)).await;
            nemesis.heal_network();
            nemesis.last(Duration::from_millis(50)).await;
        }
        nemesis.finish().await;
    });
}
