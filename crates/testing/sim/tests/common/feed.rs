//! Scenarios of the change feed, each of which needs one of its guards.

use strata_planted_faults::Fault;
use strata_proto::eraftpb::MessageType;
use strata_raftstore::RequestBody;
use strata_sim::swarm::Plan;
use strata_sim::{
    CallOptions, Cluster, FeedSettings, FilterAction, TikvBehaviors, TxnSettings, TxnWorkload,
    Violation,
};

use super::SECOND;
use super::merge_steps::Checked;

/// The prefix of the keys that a test's own client may write.
pub const OWN: &str = "x\0\0\x07";

type Scenario = fn(u64) -> Checked;

/// The planted faults of the change feed, each with the scenario that detects it.
pub const FAULTS: &[(Fault, Scenario)] = &[
    (Fault::FeedWithoutMaxTs, commits_race_with_rounds),
    (Fault::FeedIgnoresLock, commits_race_with_rounds),
    (Fault::FeedIgnoresGap, journal_overflows),
    (Fault::FeedIgnoresInFlight, proposals_stall),
    (Fault::SurveyIgnoresInFlight, proposals_stall),
    (Fault::SurveyOfLeaderAlone, leader_is_deposed_unawares),
    (Fault::FeedFiltersByToTs, commits_race_with_rounds),
    (Fault::RecopyWithoutLatch, erasures_stall),
];

/// The same for the gateway of the HTTP API.
pub const GATEWAY_FAULTS: &[(Fault, Scenario)] = &[
    (Fault::WatcherGetsWholeBatch, gateways_serve),
    (Fault::FeedKnowsEarlierTime, gateways_serve),
];

/// Runs a follower and `clients` for four seconds, without faults.
pub fn calm(seed: u64, clients: u64, adjust: fn(&mut TxnSettings, &mut FeedSettings)) -> Cluster {
    calm_reading(seed, clients, false, adjust)
}

/// Like [`calm`], with or without leases.
pub fn calm_reading(
    seed: u64,
    clients: u64,
    lease_reads: bool,
    adjust: fn(&mut TxnSettings, &mut FeedSettings),
) -> Cluster {
    let mut plan = Plan::draw_feed(0);
    plan.settings.lease_reads = lease_reads;
    plan.strikes.clear();
    (plan.seed, plan.length_ms, plan.initial_level) = (seed, 4_000, None);
    (plan.stores, plan.replicas) = (3, 3);
    (plan.settings.slow_readers, plan.settings.tight) = (false, false);
    (plan.clients.plain, plan.clients.short_deadlines_percent) = (clients, 0);
    let mut txn = TxnSettings {
        v1: None,
        v2: Some(TxnWorkload::Register),
        life_time_ms: 10_000,
        lock_ttl_ms: 1_000,
        region_split_bytes: 1 << 40,
        slow_syncs: false,
        has_services: false,
        pessimistic_percent: 0,
        two_phase_percent: 0,
        stopped_percent: 0,
        long_permille: 0,
        lost_permille: 0,
        stragglers_permille: 0,
        duplicated_permille: 0,
        stalled_permille: 0,
        tikv: TikvBehaviors::default(),
        hides_locks: false,
        has_neighbor: false,
        has_aborts: false,
        has_conditions: false,
        has_expiry: false,
        feed: None,
    };
    let mut feed = FeedSettings {
        interval_ms: 10,
        page_records: 0,
        journal_bytes: 1 << 20,
        journal_ms: 60_000,
        has_watches: false,
        has_writer: false,
        has_crashes: false,
        has_undo: false,
        has_gateways: false,
    };
    adjust(&mut txn, &mut feed);
    txn.feed = Some(feed);
    plan.txn = Some(txn);
    plan.run_unchecked()
}

/// Commits the keys with these numbers, through a new client.
pub fn commit(cluster: &mut Cluster, numbers: std::ops::Range<u32>) {
    let (client, _) = cluster.feed_client();
    cluster.run_client(async move {
        let mut txn = client.begin().await.unwrap();
        for number in numbers {
            txn.put(format!("{OWN}{number:05}").as_bytes(), "v")
                .await
                .unwrap();
        }
        txn.commit().await.unwrap();
    });
}

pub fn verdict(cluster: &Cluster) -> Checked {
    match cluster.checker.violations().first() {
        Some(Violation::Feed(detail)) => Err(detail.clone()),
        Some(other) => panic!("{other}"),
        None => Ok(()),
    }
}

pub fn commits_race_with_rounds(seed: u64) -> Checked {
    verdict(&calm(seed, 4, |txn, _| txn.two_phase_percent = 30))
}

pub fn journal_overflows(seed: u64) -> Checked {
    verdict(&calm(seed, 4, |_, feed| {
        (feed.interval_ms, feed.journal_bytes) = (500, 300)
    }))
}

pub fn proposals_stall(seed: u64) -> Checked {
    verdict(&calm(seed, 1, |txn, _| txn.stalled_permille = 300))
}

pub fn erasures_stall(seed: u64) -> Checked {
    verdict(&calm(seed, 0, |txn, feed| {
        (txn.stalled_permille, feed.has_writer) = (500, true)
    }))
}

pub fn gateways_serve(seed: u64) -> Checked {
    verdict(&calm(seed, 1, |txn, feed| {
        (txn.v1, txn.v2) = (txn.v2, None);
        (feed.interval_ms, feed.has_gateways) = (500, true);
    }))
}

/// A leader does not learn of its successor, but still reaches region 1.
pub fn leader_is_deposed_unawares(seed: u64) -> Checked {
    let mut cluster = calm(seed, 0, |_, _| ());
    let region_id = cluster.region_of(OWN.as_bytes()).id;
    let old = cluster.leader_of(region_id).unwrap();
    let (to_store_id, mut is_cut) = (old % 3 + 1, false);
    cluster.network.add_filter(move |sent| {
        let is_own = sent.message.region_id == region_id;
        is_cut |= is_own && sent.kind() == Some(MessageType::MsgTimeoutNow);
        if is_own && is_cut && sent.to == old {
            FilterAction::Drop
        } else {
            FilterAction::Pass
        }
    });
    let transfer = RequestBody::TransferLeader { to_store_id };
    cluster.call(old, region_id, transfer, &CallOptions::default());
    cluster.run_for(SECOND / 10);
    commit(&mut cluster, 0..1);
    assert!(cluster.store(old).entry(region_id).unwrap().leads());
    cluster.run_for(3 * SECOND);
    verdict(&cluster)
}
