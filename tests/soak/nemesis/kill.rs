//! Kills random nodes with SIGKILL.

use rand::seq::SliceRandom;
use std::time::Duration;
use strata_tests::eventually_sync;
use strata_tests::nemesis::{Nemesis, NemesisOptions, run_nemesis};

/// Kills one, two or all three nodes at a time, and restarts them.
async fn kill_random_nodes(nemesis: &mut Nemesis) {
    // Shuffle a fixed list of victim counts, so that every seed covers one, two and three
    // victims.
    let mut victims = [1, 1, 2, 2, 3, 3];
    victims.shuffle(&mut nemesis.random);
    for count in victims {
        let order = nemesis.shuffled();
        match count {
            1 => nemesis.kill(order[0]),
            2 => {
                nemesis.kill(order[0]);
                nemesis.kill(order[1]);
            }
            _ => nemesis.kill_all(),
        }
        nemesis.last(Duration::from_millis(400)).await;
        nemesis.start_all();
        nemesis.progress(200).await;
    }
}

#[test]
fn nemesis_cluster_survives_kills_of_random_nodes() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        kill_random_nodes(nemesis).await;
        nemesis.finish().await;
    });
}

#[test]
fn nemesis_cluster_with_blob_files_survives_kills_of_random_nodes() {
    let options = NemesisOptions {
        environment: vec![
            ("STRATA_STORAGE_MIN_BLOB_SIZE".into(), "1B".into()),
            ("STRATA_STORAGE_FLUSH_INTERVAL".into(), "200ms".into()),
            ("STRATA_RAFT_LOG_GC_TICK_INTERVAL".into(), "200ms".into()),
        ],
        ..NemesisOptions::default()
    };
    run_nemesis(options, async |nemesis| {
        for id in nemesis.ids() {
            let engine = nemesis.cluster.spec(id).dir.join("kv");
            eventually_sync("a blob file", || {
                let mut files = std::fs::read_dir(&engine).unwrap().flatten();
                let blob = files.find(|file| file.path().extension() == Some("blob".as_ref()));
                blob.map(drop).ok_or(id)
            })
            .await;
        }
        kill_random_nodes(nemesis).await;
        nemesis.finish().await;
    });
}

/// In a five-node cluster, two successive leaders are killed, and the remaining majority continues
/// to serve.
#[test]
fn nemesis_five_nodes_survive_two_successive_leader_kills() {
    let options = NemesisOptions {
        nodes: 5,
        ..NemesisOptions::default()
    };
    run_nemesis(options, async |nemesis| {
        for _ in 0..4 {
            let first = nemesis.leader().await;
            nemesis.kill(first);
            // Kill the successor as soon as it is elected.
            let second = nemesis.wait_for_new_leader(first).await;
            nemesis.kill(second);
            nemesis.progress(300).await;
            nemesis.start_all();
            nemesis.last(Duration::from_millis(500)).await;
        }
        nemesis.finish().await;
    });
}
