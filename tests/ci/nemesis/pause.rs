//! Pauses a leader with SIGSTOP. Reads that are sent to it stay pending, so the test also checks
//! what it responds right after it resumes.

use std::time::Duration;
use strata_tests::nemesis::{ClientsOptions, NemesisOptions, pause_machine_of_leader, run_nemesis};

/// Duration of a pause. It is longer than an election (800 ms).
const STOPPED: Duration = Duration::from_millis(1500);

/// A leader that was replaced during a pause returns no stale values when it resumes.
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

/// Pauses the leader's machine together with its clock. With leases, this causes stale reads (see
/// `planted`). By default, reads stay fresh and timestamps never go backwards.
#[test]
fn nemesis_leader_serves_no_stale_read_after_its_clock_was_paused() {
    let options = NemesisOptions {
        clients: ClientsOptions {
            timestamps: true,
            ..ClientsOptions::default()
        },
        ..NemesisOptions::default()
    };
    run_nemesis(options, async |nemesis| {
        let (leader, probe) = pause_machine_of_leader(nemesis).await;
        // The isolated node cannot reach a majority, so the read may block. The check passes if the
        // read times out, so a slow machine cannot cause a failure.
        let read = nemesis.read_probe(&probe, leader);
        let seen = tokio::time::timeout(Duration::from_secs(1), read).await;
        assert!(!matches!(seen, Ok(Ok(_))), "a stale read: {seen:?}");
        nemesis.heal().await;
        // A lease read may also have been served after the timeout.
        let metric = |name| nemesis.cluster.metric(leader, name);
        assert_eq!(metric("strata_store_reads_lease_total"), 0.0);
        assert!(metric("strata_store_reads_confirmed_total") > 0.0);
        nemesis.finish().await;
    });
}
