//! Sessions expire according to the region clock, and are evicted when there are too many.

use super::*;

#[test]
fn session_is_expired_by_the_region_clock_in_the_log() {
    let mut replica = Replica::new();
    let idle = replica.open(1_000);
    let used = replica.open(1_000);
    assert_eq!(
        replica.one(6_000, append(&used, 1, "a")),
        CommandOutcome::Done
    );
    // One millisecond before its expiry, a session is still valid, and using it extends its life.
    assert_eq!(
        replica.one(10_999, append(&idle, 1, "b")),
        CommandOutcome::Done
    );
    // Apply an entry without commands, which advances the clock past the expiry of session `used`.
    // That session's record remains, because only session commands remove expired sessions.
    replica.index += 1;
    let task = EntriesTask {
        region_id: REGION,
        entries: vec![entry(replica.index, 1, 16_000, vec![])],
        proposals: vec![],
        committed: Duration::ZERO,
    };
    let output = replica
        .shard
        .apply(&replica.kv, vec![ApplyTask::Entries(task)])
        .unwrap();
    output.write(&replica.kv).unwrap();
    assert_eq!(replica.sessions(), 2);
    // A later leader with an older clock does not revive the session, because only the region clock
    // counts.
    let mut replica = replica.restart_with_clock(16_000);
    assert_eq!(
        replica.one(2, append(&used, 1, "a")),
        CommandOutcome::SessionExpired
    );
    assert_eq!(
        replica.one(2, append(&used, 2, "a")),
        CommandOutcome::SessionExpired
    );
    assert_eq!(replica.one(2, append(&idle, 1, "b")), CommandOutcome::Done);
    assert_eq!(replica.value("k").as_deref(), Some("ab"));
    assert_eq!(replica.sessions(), 1);
    assert_eq!(replica.metrics.sessions_expired.get(), 1);
}

#[test]
fn least_recently_used_session_is_evicted_at_the_limit() {
    let mut replica = Replica::new();
    let sessions: Vec<Bytes> = (1..=4).map(|clock_ms| replica.open(clock_ms)).collect();
    // This makes the first session the most recently used.
    assert_eq!(
        replica.one(5, append(&sessions[0], 1, "a")),
        CommandOutcome::Done
    );
    let mut replica = replica.restart();
    let fifth = replica.open(6);
    assert_eq!(replica.sessions(), 4);
    assert_eq!(
        replica.one(7, append(&sessions[1], 1, "x")),
        CommandOutcome::SessionExpired
    );
    for session in [&sessions[0], &fifth] {
        let next = if session == &fifth { 1 } else { 2 };
        assert_eq!(
            replica.one(8, append(session, next, "b")),
            CommandOutcome::Done
        );
    }
    // A lower session limit takes effect as soon as a command that carries it is applied.
    assert!(matches!(
        replica.one(9, open(1)),
        CommandOutcome::SessionOpened(_)
    ));
    assert_eq!(replica.sessions(), 1);
    assert!(matches!(
        replica.one(10, open(0)),
        CommandOutcome::SessionOpened(_)
    ));
    assert_eq!(replica.sessions(), 1);
}

/// The region clock stands still while the leader's clock is behind it, so all sessions get the
/// same expiry time. Eviction must still pick the least recently used session.
#[test]
fn active_session_is_not_evicted_while_the_clock_is_stopped() {
    let mut replica = Replica::new();
    let busy = replica.open(1000);
    for sequence in 1..=20 {
        // Short-lived clients, such as command-line tools, each open a session for one operation.
        for _ in 0..3 {
            let short = replica.open(7);
            let outcome = replica.one(7, append(&short, 1, ""));
            assert_eq!(outcome, CommandOutcome::Done);
        }
        if sequence % 5 == 0 {
            replica = replica.restart_with_clock(1000);
        }
        let outcome = replica.one(7, append(&busy, sequence, ""));
        assert_eq!(outcome, CommandOutcome::Done, "operation {sequence}");
    }
    assert_eq!(replica.sessions(), 4);
}
