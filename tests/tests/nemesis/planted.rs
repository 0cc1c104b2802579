//! Planted faults: the checks at the end of a nemesis run can fail.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use strata_tests::eventually;
use strata_tests::nemesis::{Nemesis, NemesisOptions, Probe, run_nemesis};
use strata_tests::network::between;

fn assert_found(findings: &[String], words: &str) {
    println!("{findings:#?}");
    assert!(
        findings.iter().any(|finding| finding.contains(words)),
        "no finding says {words:?}: {findings:#?}"
    );
}

/// Text of the linearizability checker for a violation.
const NO_ORDER: &str = "not linearizable";

/// Increases the digit behind the first `-` of the first value in some bytes; values of the
/// load are `CLIENT-NUMBER`.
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

/// Answers that a proxy alters on their way to clients.
#[test]
fn planted_fault_nemesis_altered_answer_is_found() {
    const ALTERED: isize = 10;
    // Signed: two proxies may both take the last turn.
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
        strata_tests::eventually_sync("answers to be altered", || {
            let left = armed.load(Ordering::Relaxed);
            (left <= 0).then_some(()).ok_or(left)
        })
        .await;
        nemesis.progress(100).await;
        nemesis.heal().await;
        assert_found(&nemesis.judge().await, NO_ORDER);
    });
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.expect("cp runs").success());
}

/// All nodes lose the acknowledged writes since a copy of their folders was made.
#[test]
fn planted_fault_nemesis_wiped_writes_are_found() {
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
        // The load may overwrite its shared keys before it reads them, which would hide their loss.
        let probe = nemesis.probe().await;
        nemesis.write_probe(&probe).await;
        nemesis.kill_all();
        for dir in dirs(nemesis) {
            std::fs::remove_dir_all(&dir).unwrap();
            let name = dir.file_name().expect("a folder of the cluster");
            copy(&copies.path().join(name), &dir);
        }
        nemesis.start_all();
        nemesis.progress(100).await;
        nemesis.heal().await;
        let findings = nemesis.judge().await;
        assert_found(&findings, "acknowledged writes are missing");
        assert_found(&findings, NO_ORDER);
    });
}

/// Stops a leader and its clock, as when its virtual machine is paused. Another node takes over and writes a
/// probe; then the old leader resumes, cut off from the others. Returns the old leader and the probe.
pub async fn pause_machine_of_leader(nemesis: &mut Nemesis) -> (u64, Probe) {
    // All clocks stand still until the cut is in place, so the leader cannot learn of a successor.
    let (leader, probe) = nemesis.freeze_with_leader().await;
    nemesis.pause(leader);
    let others = nemesis.others(&[leader]);
    nemesis.cut("the leader off", &between(&[leader], &others));
    for other in others {
        nemesis.set_rate(other, 0);
    }
    nemesis.another_leads(leader).await;
    nemesis.write_probe(&probe).await;
    nemesis.progress(300).await;
    nemesis.resume(leader);
    (leader, probe)
}

/// A paused machine stops the clock of the leader's lease, which is more drift than `raft.max-clock-drift`
/// allows. When the old leader goes on, cut off, its lease seems valid and its answers are stale.
#[test]
fn planted_fault_nemesis_clock_that_sleeps_is_found() {
    let options = NemesisOptions {
        // A leader transfer needs no clock, and would end the lease.
        environment: vec![("STRATA_SCHEDULER_BALANCE_DELAY".into(), "24h".into())],
        ..NemesisOptions::default()
    };
    run_nemesis(options, async |nemesis| {
        let (leader, probe) = pause_machine_of_leader(nemesis).await;
        let seen = eventually("a stale read", || nemesis.read_probe(&probe, leader)).await;
        assert_eq!(seen, None, "the old leader cannot know of the write");
        nemesis.heal().await;
        assert_found(&nemesis.judge().await, NO_ORDER);
    });
}
