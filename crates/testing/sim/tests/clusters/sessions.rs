//! Tests that every write is executed exactly once when clerks (clients with sessions) retry lost
//! requests.
//!
//! The first four scenarios come from MIT 6.824 lab 3A.

use std::time::Duration;

use crate::common::{
    SECOND, appends, check_appends, get_at, leader_at, move_leader, ms, short_logs, started,
    started_with, stored, truncated,
};
use crate::runners::run_clerks;
use bytes::Bytes;
use strata_mutator::by_tier;
use strata_proto::stratapb::{
    DataCommand, OpenSessionCommand, RawSpace, SessionOperation, data_command::Body,
};
use strata_raftstore::{CommandOutcome, RegionResponse, RequestBody, StoreOptions};
use strata_sim::swarm::Plan;
use strata_sim::{
    AttemptResult, CallOptions, ClientOperation, Cluster, ClusterOptions, Counters, FaultKind,
    Scenario, Workload,
};
use strata_storage::{Cf, Direction, ReadView, keys};

#[test]
fn appends_of_one_client_execute_exactly_once() {
    run_clerks(31, |scenario| scenario.clients = 1);
}

#[test]
fn appends_of_many_clients_execute_exactly_once() {
    run_clerks(32, |_| {});
}

#[test]
fn many_clients_append_exactly_once_on_an_unreliable_network() {
    run_clerks(33, |scenario| scenario.unreliable = true);
}

/// Five clerks append to one key while messages, requests and responses are lost. The value must
/// contain each append exactly once, and each clerk's appends in order.
#[test]
fn concurrent_appends_to_the_same_key_execute_exactly_once() {
    let mut cluster = started(3, 34);
    cluster
        .network
        .set_conditions(strata_sim::NetworkConditions::unreliable());
    cluster.options.client_loss = 0.1;
    let (clerks, appends) = (5, 10);
    let key = Bytes::from_static(b"k");
    for _ in 0..clerks {
        let clerk = cluster.add_clerk(None);
        for number in 0..appends {
            let piece = format!("{clerk}.{number};");
            cluster.order(clerk, ClientOperation::Append(key.clone(), piece.into()));
        }
    }
    let done = cluster.run_until(60 * SECOND, Cluster::clients_are_idle);
    assert!(done, "the clerks are not done");
    cluster.heal();
    let pieces = check_appends(&mut cluster);
    assert_eq!(pieces, clerks * appends);
    cluster.finish_clean();
}

/// Checks that no add is counted twice. The simulator's final checks verify the sums, so this test
/// only selects plans with events that could repeat an add, and makes adds their main load.
#[test]
fn sums_are_exact_under_faults_splits_merges_and_upgrades() {
    let reached = [
        (FaultKind::Split, (|all| all.splits) as fn(&Counters) -> u64),
        (FaultKind::Merge, |all| all.merges),
        (FaultKind::Upgrade, |all| all.upgrades),
    ];
    for (kind, count) in reached {
        let plans = (0..500).map(Plan::draw);
        let plans = plans.filter(|plan| plan.strikes.iter().any(|strike| strike.kind == kind));
        // In some plans, other faults prevent the split, merge or upgrade, or leave no time for
        // adds and their retries. Those plans would prove nothing, so they do not count.
        let useful = plans.filter(|plan| {
            let mut plan = plan.clone();
            plan.mix.add = 60;
            let mut cluster = plan.run_unchecked();
            let counters = cluster.finish_clean().counters;
            count(&counters) > 0
                && counters.duplicates_suppressed > 0
                && cluster.sums.acknowledged() > 100
        });
        let wanted = by_tier(1, 10);
        assert_eq!(useful.take(wanted).count(), wanted, "{kind:?}");
    }
}

/// Five clerks add to one key while messages, requests and responses are lost. They never abandon
/// an add, so the total is known.
#[test]
fn concurrent_adds_count_exactly_once() {
    let mut cluster = started(3, 35);
    cluster
        .network
        .set_conditions(strata_sim::NetworkConditions::unreliable());
    cluster.options.client_loss = 0.1;
    for _ in 0..5 {
        let clerk = cluster.add_clerk(None);
        for amount in 1..=10 {
            cluster.order(clerk, ClientOperation::Add("k~counter".into(), amount));
        }
    }
    assert!(cluster.run_until(60 * SECOND, Cluster::clients_are_idle));
    cluster.heal();
    let report = cluster.finish_clean();
    assert_eq!(stored(&cluster, 1, "k~counter"), Some("275".into()));
    assert!(report.counters.duplicates_suppressed > 0);
}

/// Sessions expire while their clerks are working. An operation that has not been sent yet
/// continues in a new session. An operation that has already been sent reports an unknown outcome.
#[test]
fn clerks_continue_after_their_sessions_expire() {
    let mut scenario = Scenario {
        mix: appends(),
        clerks: true,
        clients: 6,
        unreliable: true,
        partitions: true,
        ..Scenario::new(45)
    };
    scenario.store.max_sessions_per_region = 2;
    scenario.store.session_ttl = ms(300);
    let mut cluster = scenario.run_rounds();
    cluster.finish_clean();
    assert!(check_appends(&mut cluster) > 0);
}

/// The session table holds one session per clerk, regardless of how many operations the clerk
/// executes.
#[test]
fn session_table_holds_one_session_per_clerk() {
    let mut cluster = started(3, 46);
    let limit = StoreOptions::default().max_sessions_per_region;
    assert!(limit > 3);
    for _ in 0..5 {
        let keys = vec![vec![Bytes::from_static(b"k")]];
        let mut workload = Workload::new(keys, appends());
        workload.left = Some(20);
        cluster.add_clerk(Some(workload));
    }
    assert!(cluster.run_until(30 * SECOND, Cluster::clients_are_idle));
    cluster.run_for(Duration::from_millis(500));
    let region = cluster.region_of(b"k").id;
    for store in 1..=3 {
        assert_eq!(sessions_on(&cluster, store, region), 5, "store {store}");
    }
    cluster.finish_clean();
}

/// Counts the session records of a region in a store's data engine.
fn sessions_on(cluster: &Cluster, store: u64, region_id: u64) -> usize {
    let (start, end) = keys::session_range(region_id);
    let mut count = 0;
    let kv = &cluster.store(store).engines.kv;
    kv.scan(
        Cf::Raft,
        &start,
        Some(&end),
        Direction::Forward,
        &mut |_, _| {
            count += 1;
            std::ops::ControlFlow::Continue(())
        },
    )
    .unwrap();
    count
}

/// Sends a session command to a store, without retries.
fn in_session(
    cluster: &mut Cluster,
    store: u64,
    session: Option<(&Bytes, u64)>,
    operation: Option<&ClientOperation>,
) -> CommandOutcome {
    let mut commands = match operation.map(|operation| operation.body(RawSpace::RawV1)) {
        Some(RequestBody::Write(commands)) => commands,
        Some(other) => panic!("{other:?} is not a write"),
        None => vec![DataCommand {
            session: None,
            body: Some(Body::OpenSession(OpenSessionCommand::default())),
        }],
    };
    commands[0].session = session.map(|(session_id, sequence)| SessionOperation {
        session_id: session_id.clone(),
        sequence,
        ..SessionOperation::default()
    });
    let region = cluster.region_of(b"k").id;
    let body = RequestBody::Write(commands);
    let call = cluster.call(store, region, body, &CallOptions::default());
    match cluster.wait_for(call) {
        AttemptResult::Responded(RegionResponse::Written(outcomes)) if outcomes.len() == 1 => {
            outcomes[0].clone()
        }
        other => panic!("store {store}: {other:?}"),
    }
}

/// Reads the key at its leader without recording the read in the history. A recorded read would
/// look like a violation, because the history lacks the writes that `in_session` sent.
fn value_at(cluster: &mut Cluster, leader: u64) -> Option<Bytes> {
    get_at(cluster, leader, "k", false).expect("the leader reads")
}

/// A replica learns of a session only from a snapshot, and then becomes leader. It must return the
/// original response to a repeated operation, without executing it again.
#[test]
fn new_leader_deduplicates_retries_using_sessions_from_a_snapshot() {
    let mut cluster = started_with(ClusterOptions {
        store: short_logs(10),
        ..ClusterOptions::new(3, 59)
    });
    let region = cluster.region_of(b"k").id;
    let leader = leader_at(&mut cluster, "k");
    let away = leader % 3 + 1;
    cluster.network.isolate(away, &[1, 2, 3]);
    let session = match in_session(&mut cluster, leader, None, None) {
        CommandOutcome::SessionOpened(session) => session,
        other => panic!("not opened: {other:?}"),
    };
    let append = |value: &'static str| ClientOperation::Append("k".into(), value.into());
    let outcome = in_session(
        &mut cluster,
        leader,
        Some((&session, 1)),
        Some(&append("a")),
    );
    assert_eq!(outcome, CommandOutcome::Done);
    // A compare-and-swap reveals a duplicate execution, because it would fail the second time.
    let swap = ClientOperation::CompareAndSwap {
        key: "k".into(),
        expected: Some("a".into()),
        new: Some("b".into()),
    };
    let verdict = in_session(&mut cluster, leader, Some((&session, 2)), Some(&swap));
    let seen = CommandOutcome::CompareAndSwap {
        succeeded: true,
        previous: Some("a".into()),
    };
    assert_eq!(verdict, seen);
    cluster.run_for(2 * SECOND);
    for number in 0..40 {
        cluster.put(&format!("k{number}"), "v");
    }
    cluster.run_for(SECOND);
    let last = cluster.last_index(away, region);
    let compacted = truncated(&cluster, leader, region);
    assert!(compacted > last, "compacted {compacted}, last {last}");
    cluster.network.heal();
    let installed = cluster.run_until(10 * SECOND, |cluster| {
        truncated(cluster, away, region) >= compacted && stored(cluster, away, "k39").is_some()
    });
    assert!(installed, "store {away} got no snapshot");

    move_leader(&mut cluster, "k", away);
    let again = in_session(&mut cluster, away, Some((&session, 2)), Some(&swap));
    assert_eq!(again, seen, "the retry gets the stored response");
    assert_eq!(value_at(&mut cluster, away), Some("b".into()));
    let next = in_session(&mut cluster, away, Some((&session, 3)), Some(&append("c")));
    assert_eq!(next, CommandOutcome::Done);
    assert_eq!(value_at(&mut cluster, away), Some("bc".into()));
    let report = cluster.finish_clean();
    assert!(report.snapshots > 0, "no store needed a snapshot");
}
