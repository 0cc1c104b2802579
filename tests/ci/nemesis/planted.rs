//! Planted faults, which prove that the checks at the end of a nemesis run can fail.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use strata_tests::eventually;
use strata_tests::nemesis::pause_machine_of_leader;
use strata_tests::nemesis::{Nemesis, NemesisOptions, run_nemesis};

fn assert_found(findings: &[String], expected: &str) {
    println!("{findings:#?}");
    assert!(
        findings.iter().any(|finding| finding.contains(expected)),
        "no finding says {expected:?}: {findings:#?}"
    );
}

/// The text with which the linearizability checker reports a violation.
const NOT_LINEARIZABLE: &str = "not linearizable";

/// Finds the first value in `bytes` that the load has written, and corrupts it. Such values have
/// the form `CLIENT-NUMBER`, and this function increments the first digit of `NUMBER`.
fn alter_value(bytes: &mut [u8]) -> bool {
    let digit = |byte: &u8| byte.is_ascii_digit();
    for place in 1..bytes.len().saturating_sub(3) {
        let around = [&bytes[place - 1], &bytes[place + 1], &bytes[place + 2]];
        if bytes[place] == b'-' && around.into_iter().all(digit) {
            bytes[place + 1] = b'0' + (bytes[place + 1] - b'0' + 1) % 10;
            return true;
        }
    }
    false
}

/// A proxy alters responses before they reach the clients.
#[test]
fn planted_fault_nemesis_detects_altered_responses() {
    const ALTERED: isize = 10;
    // The number of responses that remain to be altered. The counter is signed, because it becomes
    // negative if two proxies both read the value 1 and then both decrement the counter.
    let armed = Arc::new(AtomicIsize::new(0));
    let altered = armed.clone();
    let options = NemesisOptions {
        alter_responses: Some(Arc::new(move |bytes| {
            if altered.load(Ordering::Relaxed) > 0 && alter_value(bytes) {
                altered.fetch_sub(1, Ordering::Relaxed);
            }
        })),
        ..NemesisOptions::default()
    };
    run_nemesis(options, async move |nemesis| {
        nemesis.progress(300).await;
        armed.store(ALTERED, Ordering::Relaxed);
        strata_tests::eventually_sync("responses to be altered", || {
            let left = armed.load(Ordering::Relaxed);
            (left <= 0).then_some(()).ok_or(left)
        })
        .await;
        nemesis.progress(100).await;
        nemesis.heal().await;
        assert_found(&nemesis.verify().await, NOT_LINEARIZABLE);
    });
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.expect("cp runs").success());
}

/// All nodes are rolled back to a copy of their data directories, and so lose acknowledged writes.
#[test]
fn planted_fault_nemesis_detects_lost_writes() {
    run_nemesis(NemesisOptions::default(), async |nemesis| {
        let copies = tempfile::tempdir().unwrap();
        let dirs = |nemesis: &Nemesis| -> Vec<_> {
            let ids = nemesis.ids().into_iter();
            ids.map(|id| nemesis.cluster.spec(id).dir.clone()).collect()
        };
        nemesis.kill_all();
        for dir in dirs(nemesis) {
            copy(&dir, copies.path());
        }
        nemesis.start_all();
        nemesis.progress(500).await;
        // Write a key that the load never touches. The load's own keys are not enough: the load may
        // overwrite them before it reads them, and the linearizability check would then miss the
        // lost writes.
        let probe = nemesis.probe().await;
        nemesis.write_probe(&probe).await;
        nemesis.kill_all();
        for dir in dirs(nemesis) {
            std::fs::remove_dir_all(&dir).unwrap();
            let name = dir.file_name().expect("a data directory");
            copy(&copies.path().join(name), &dir);
        }
        nemesis.start_all();
        nemesis.progress(100).await;
        nemesis.heal().await;
        let findings = nemesis.verify().await;
        assert_found(&findings, "acknowledged writes are missing");
        assert_found(&findings, NOT_LINEARIZABLE);
    });
}

/// Pausing the leader's machine stops its clock. With `raft.read-mode = "lease"`, the isolated old
/// leader then considers its lease valid, and serves stale reads.
#[test]
fn planted_fault_nemesis_detects_stale_read_after_a_paused_clock() {
    let options = NemesisOptions {
        // Disable leader balancing. A leader transfer works even while the clocks are frozen, and
        // would end the lease that this test relies on.
        environment: vec![
            ("STRATA_SCHEDULER_BALANCE_DELAY".into(), "24h".into()),
            ("STRATA_RAFT_READ_MODE".into(), "lease".into()),
        ],
        ..NemesisOptions::default()
    };
    run_nemesis(options, async |nemesis| {
        let (leader, probe) = pause_machine_of_leader(nemesis).await;
        let seen = eventually("a stale read", || nemesis.read_probe(&probe, leader)).await;
        assert_eq!(seen, None, "the old leader cannot know of the write");
        nemesis.heal().await;
        assert_found(&nemesis.verify().await, NOT_LINEARIZABLE);
    });
}
