//! Tests of the `Add` command.

use strata_proto::stratapb::{AddCommand, AddResult, AddStatus, DataCommand, SessionOperation};
use strata_raftstore::{ClusterLevel, EXPIRY_LEVEL, FLOOR_LEVEL};

use super::*;

fn add(amount: i64, ttl_seconds: u64) -> DataCommand {
    command(Body::Add(AddCommand {
        space: RawSpace::RawV1.into(),
        key: "a".into(),
        amount,
        ttl_seconds,
        // The leader decides this, whatever a client sends.
        limits_permanent: true,
    }))
}

fn execute(cluster: &mut Cluster, command: DataCommand) -> Outcome {
    cluster.call(cluster.region_of(b"a"), RequestBody::Write(vec![command]))
}

fn sum(outcome: Outcome) -> Result<i64, AddStatus> {
    match &written(outcome)[..] {
        [CommandOutcome::Add(AddResult { status: 0, sum })] => Ok(*sum),
        [CommandOutcome::Add(result)] => Err(result.status()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn add_changes_only_integers_and_never_overflows() {
    use AddStatus::{NotAnInteger, Overflow};
    let mut cluster = elected(3);
    for (value, amount, expected) in [
        ("41", 1, Ok(42)),
        ("-1", -1, Ok(-2)),
        ("+007", 0, Ok(7)),
        ("9223372036854775806", 1, Ok(i64::MAX)),
        ("9223372036854775807", 1, Err(Overflow)),
        ("-1", i64::MIN, Err(Overflow)),
        ("9223372036854775808", -1, Err(NotAnInteger)),
        ("", 1, Err(NotAnInteger)),
        ("-", 1, Err(NotAnInteger)),
        ("1\n", 1, Err(NotAnInteger)),
        ("1.0", 1, Err(NotAnInteger)),
        ("0x1", 1, Err(NotAnInteger)),
    ] {
        written(cluster.put("a", value));
        assert_eq!(sum(execute(&mut cluster, add(amount, 0))), expected);
        let stored = expected.map_or(value.to_owned(), |sum| sum.to_string());
        assert_eq!(cluster.get("a"), Some(stored));
    }
}

#[test]
fn counter_expires_by_the_first_ttl_that_it_gets() {
    for (level, expected) in [
        (EXPIRY_LEVEL, [1, 2, 3, 1, 2, 1]),
        (FLOOR_LEVEL, [1, 2, 3, 1, 2, 3]),
    ] {
        let mut cluster = Cluster::new(
            3,
            StoreOptions {
                cluster_level: ClusterLevel::new(level),
                ..StoreOptions::default()
            },
        );
        cluster.elect_all();
        let sums = [3, 0, 100, 0, 1, 1].map(|ttl| {
            let sum = sum(execute(&mut cluster, add(1, ttl))).unwrap();
            cluster.run(Duration::from_millis(1200));
            sum
        });
        assert_eq!(sums, expected, "at level {level}");
    }
}

#[test]
fn concurrent_adds_share_an_entry_and_see_each_other() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    written(cluster.put("a", "0"));
    let leader = cluster.leader(region_id).unwrap();
    let before = applied(&cluster, leader, region_id);
    let (sender, receiver) = std::sync::mpsc::channel();
    let events = (0..16).map(|_| {
        let sender = sender.clone();
        let request = Request {
            header: cluster.header(region_id),
            body: RequestBody::Write(vec![add(1, 0)]),
        };
        let reply = Reply::new(move |outcome| drop(sender.send(outcome)));
        StoreEvent::Request { request, reply }
    });
    cluster.events(leader, events.collect());
    let sums = Vec::from_iter((0..16).map(|_| sum(cluster.wait(&receiver)).unwrap()));
    assert_eq!(sums, Vec::from_iter(1..=16));
    assert_eq!(applied(&cluster, leader, region_id), before + 1);
}

/// An add that was refused may be retried after the value has changed, so that it would now
/// succeed. The retry must still get the original refusal.
#[test]
fn retry_gets_the_original_sum_or_refusal() {
    let mut cluster = elected(3);
    let opened = execute(&mut cluster, command(Body::OpenSession(Default::default())));
    let [CommandOutcome::SessionOpened(id)] = &written(opened)[..] else {
        panic!("no session was opened");
    };
    for (sequence, value, expected) in [(1, "1", Ok(2)), (2, "x", Err(AddStatus::NotAnInteger))] {
        let session = Some(SessionOperation {
            session_id: id.clone(),
            sequence,
            ..SessionOperation::default()
        });
        for value in [value, "10"] {
            written(cluster.put("a", value));
            let session = session.clone();
            let outcome = execute(
                &mut cluster,
                DataCommand {
                    session,
                    ..add(1, 0)
                },
            );
            assert_eq!(sum(outcome), expected);
        }
        assert_eq!(cluster.get("a").as_deref(), Some("10"));
    }
}
