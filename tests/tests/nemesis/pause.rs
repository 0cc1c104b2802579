//! Pauses nodes with SIGSTOP and SIGCONT. Readers wait for each paused node, so that its responses
//! are checked when it resumes.

use std::time::Duration;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};

/// Duration of a pause. It exceeds a lease (360 ms) plus an election (800 ms).
const STOPPED: Duration = Duration::from_millis(1500);

/// A leader that was paused for longer than its lease returns no stale values when it resumes.
#[test]
fn nemesis_leader_paused_past_its_lease_serves_no_stale_read() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        for _ in 0..3 {
            let leader = nemesis.leader().await;
            nemesis.pause(leader);
            // Writes continue, so the paused node's state becomes stale.
            nemesis.wait_for_new_leader(leader).await;
            nemesis.progress(150).await;
            nemesis.last(STOPPED).await;
            nemesis.resume(leader);
            nemesis.progress(150).await;
        }
        nemesis.finish().await;
    });
}

#[test]
fn nemesis_cluster_survives_pausing_a_follower_or_a_majority() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        for round in 0..5 {
            let leader = nemesis.leader().await;
            let others = nemesis.others(&[leader]);
            let follower = nemesis.pick(&others);
            nemesis.pause(follower);
            if round % 2 == 1 {
                // Pausing the leader too leaves no majority, and its lease expires during the
                // pause.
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
