//! Pauses nodes with SIGSTOP and resumes them with SIGCONT. Reads that are sent to a paused node
//! stay pending, so the test also checks what the node responds right after it resumes.

use std::time::Duration;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};

/// Duration of a pause. It is longer than an election (800 ms).
const STOPPED: Duration = Duration::from_millis(1500);

#[test]
fn nemesis_cluster_survives_pausing_a_follower_or_a_majority() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        for round in 0..5 {
            let leader = nemesis.leader().await;
            let others = nemesis.others(&[leader]);
            let follower = nemesis.pick(&others);
            nemesis.pause(follower);
            if round % 2 == 1 {
                // Pause the leader too, so that no majority is running.
                nemesis.last(Duration::from_millis(100)).await;
                nemesis.pause(leader);
            }
            nemesis.last(STOPPED).await;
            nemesis.resume_all();
            nemesis.progress(150).await;
        }
        nemesis.finish().await;
    });
}
