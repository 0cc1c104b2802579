//! Scenarios in which a leader's data is stale. Each returns whether the leader kept it to itself.

use strata_proto::eraftpb::MessageType;
use strata_raftstore::RegionResponse;
use strata_sim::{
    AttemptResult, CallId, CallOptions, ClientOperation, Cluster, Crash, FilterAction,
};

use super::sleep::puts_within;
use super::{SECOND, get_at, leader_at, move_leader, ms, started};

/// Lets store 1 lead the region of `k`, and serve its old value.
pub fn lead_on_store_1(cluster: &mut Cluster) {
    move_leader(cluster, "k", 1);
    cluster.put("k", "old");
    cluster.run_for(SECOND);
    assert_eq!(get_at(cluster, 1, "k", false), Ok(Some("old".into())));
}

/// Pauses store 1 and its clock, until just after another leader has overwritten `k`. The caller
/// must keep the other stores' Raft messages from store 1.
pub fn replace_paused_leader(cluster: &mut Cluster) {
    let resumes = cluster.now() + 5 * SECOND;
    cluster.pause_machine(1, 5 * SECOND);
    cluster.run_for(3 * SECOND);
    assert!(puts_within(cluster, 2, "k", SECOND));
    cluster.run_for(resumes - cluster.now());
    let region_id = cluster.region_of(b"k").id;
    assert!(cluster.store(1).entry(region_id).unwrap().leads());
}

/// Sends a get without waiting for its response.
pub fn start_get(cluster: &mut Cluster, store: u64, key: &str) -> CallId {
    let region_id = cluster.region_of(key.as_bytes()).id;
    let body = ClientOperation::Get(key.to_owned().into()).body(Default::default());
    cluster.call(store, region_id, body, &CallOptions::default())
}

fn drop_raft_messages_to_store_1(cluster: &mut Cluster) {
    cluster
        .network
        .add_filter(|envelope| match envelope.kind() {
            Some(_) if envelope.to == 1 => FilterAction::Drop,
            _ => FilterAction::Pass,
        });
}

/// The old leader reaches the other stores only with its rounds.
pub fn deposed_leader_is_declined(seed: u64) -> bool {
    let mut cluster = started(3, seed);
    lead_on_store_1(&mut cluster);
    drop_raft_messages_to_store_1(&mut cluster);
    replace_paused_leader(&mut cluster);
    get_at(&mut cluster, 1, "k", false).is_err()
}

/// The responses to a round are delayed until the leader has been replaced. They are true of the
/// read that they were asked about, but not of one that has arrived since.
pub fn late_response_confirms_no_later_read(seed: u64) -> bool {
    let mut cluster = started(3, seed);
    lead_on_store_1(&mut cluster);
    drop_raft_messages_to_store_1(&mut cluster);
    cluster.network.add_filter(|envelope| match envelope.to {
        1 => FilterAction::Delay(5 * SECOND + ms(40)),
        _ => FilterAction::Pass,
    });
    let early = start_get(&mut cluster, 1, "k");
    cluster.run_for(ms(10));
    replace_paused_leader(&mut cluster);
    let late = get_at(&mut cluster, 1, "k", false);
    cluster.wait_for(early);
    late.is_err()
}

/// The leader dies before its followers have learned that its last write is committed. Its
/// successor has a majority for its rounds, but cannot commit.
pub fn new_leader_waits_for_its_first_entry(seed: u64) -> bool {
    let mut cluster = started(3, seed);
    lead_on_store_1(&mut cluster);
    let region_id = cluster.region_of(b"k").id;
    let committed = cluster
        .store(1)
        .entry(region_id)
        .unwrap()
        .view
        .numbers()
        .committed;
    cluster
        .network
        .add_filter(move |envelope| match &envelope.message.message {
            Some(message) if envelope.from == 1 && message.commit > committed => FilterAction::Drop,
            Some(message)
                if envelope.to != 1 && message.msg_type() == MessageType::MsgAppendResponse =>
            {
                FilterAction::Drop
            }
            _ => FilterAction::Pass,
        });
    assert!(puts_within(&mut cluster, 1, "k", SECOND));
    cluster.crash_store(1, Crash::Kill);
    let leader = leader_at(&mut cluster, "k");
    let read = start_get(&mut cluster, leader, "k");
    !matches!(
        cluster.wait_for(read),
        AttemptResult::Responded(RegionResponse::Value(_))
    )
}
