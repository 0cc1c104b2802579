//! Pauses a leader with SIGSTOP. Reads that are sent to it stay pending, so the test also checks
//! what it responds right after it resumes.

use std::time::Duration;
use strata_tests::nemesis::{NemesisOptions, run_nemesis};

/// Duration of a pause. It is longer than a lease (360 ms) and an election (800 ms) together.
const STOPPED: Duration = Duration::from_millis(1500);

/// A leader that was paused for longer than its lease returns no stale values when it resumes.
#[test]
fn nemesis_leader_serves_no_stale_read_after_a_long_pause() {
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
