//! Tests that idle regions sleep and do no work, and that a client request or a failure wakes them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use strata_proto::eraftpb::MessageType;
use strata_proto::raft_serverpb::{ExtraMessage, ExtraMessageType, RaftMessage};
use strata_raftstore::{PeerChange, PeerChangeKind, RequestBody, SYSTEM_REGION_ID};
use strata_sim::{AttemptResult, CallOptions, Cluster, ClusterOptions, Crash, FilterAction};

use crate::common::peers::change_peers;
use crate::common::sleep::{
    asleep, asleep_reading, asleep_with, awake, falls_asleep,
    follower_finds_its_leader_after_a_short_cut, isolated_leader_serves_no_stale_read, leaderless,
    puts_within, region_elects_after_a_one_way_cut, regions_elect_after_a_power_cut,
    regions_elect_after_a_quick_restart, total,
};
use crate::common::{
    SECOND, get_at, leader_at, move_leader, ms, put_body, seeds_or, stored, truncated,
};

type Sent = Rc<RefCell<Vec<(u64, Option<MessageType>)>>>;

/// From now on, records the region and type of every message that a user region sends.
fn record(cluster: &mut Cluster) -> Sent {
    let sent = Sent::default();
    let shared = sent.clone();
    cluster.network.add_filter(move |envelope| {
        let region_id = envelope.message.region_id;
        // The scheduler's reads of region 1 are confirmed in rounds between the stores.
        if region_id != SYSTEM_REGION_ID && envelope.message.strata_read_round.is_none() {
            shared.borrow_mut().push((region_id, envelope.kind()));
        }
        FilterAction::Pass
    });
    sent
}

fn take_heartbeats(sent: &Sent) -> usize {
    let kinds = sent.take().into_iter().map(|(_, kind)| kind);
    (kinds.filter(|kind| *kind == Some(MessageType::MsgHeartbeat))).count()
}

fn terms(cluster: &Cluster, store: u64) -> Vec<(u64, u64)> {
    let regions = cluster.regions().iter();
    let entries = regions.filter_map(|region| cluster.store(store).entry(region.id));
    let led = entries.filter(|entry| entry.leads());
    Vec::from_iter(led.map(|entry| (entry.region.id, entry.view.term())))
}

#[test]
fn idle_regions_send_no_messages_or_reports_and_get_no_ticks() {
    let mut cluster = asleep(60, 1);
    cluster.run_for(2 * SECOND);
    let sent = record(&mut cluster);
    let work = |cluster: &Cluster| {
        let reports = total(cluster, |metrics| metrics.region_heartbeats.get());
        (reports, total(cluster, |metrics| metrics.peer_ticks.get()))
    };
    let before = work(&cluster);
    cluster.run_for(5 * SECOND);
    let (reports, ticks) = work(&cluster);
    assert_eq!((sent.take(), reports), (vec![], before.0));
    // Region 1 never sleeps, so each of its three peers gets about 100 ticks in these five seconds.
    assert!(ticks - before.1 <= 303, "{} ticks", ticks - before.1);
    cluster.finish_clean();
}

#[test]
fn read_wakes_the_leader_which_renews_its_lease_only_while_reads_continue() {
    let mut cluster = asleep_reading(6, 2, true);
    let (leader, sent) = (leader_at(&mut cluster, "a"), record(&mut cluster));
    let rounds = |cluster: &Cluster| total(cluster, |metrics| metrics.read_index_rounds.get());
    cluster.run_for(SECOND);
    sent.take();
    let before = rounds(&cluster);
    assert_eq!(get_at(&mut cluster, leader, "a", false), Ok(None));
    assert!(falls_asleep(&mut cluster));
    assert_eq!((rounds(&cluster) - before, take_heartbeats(&sent)), (1, 2));

    for _ in 0..100 {
        assert_eq!(get_at(&mut cluster, leader, "a", false), Ok(None));
        cluster.run_for(ms(20));
    }
    assert_eq!(rounds(&cluster) - before, 2);
    assert!(falls_asleep(&mut cluster));
    cluster.finish_clean();
}

#[test]
fn busy_region_sends_one_round_of_heartbeats_after_its_last_write() {
    let mut cluster = asleep(6, 3);
    let (leader, sent) = (leader_at(&mut cluster, "a"), record(&mut cluster));
    for _ in 0..30 {
        assert!(puts_within(&mut cluster, leader, "a", SECOND));
        cluster.run_for(ms(70));
    }
    assert_eq!(take_heartbeats(&sent), 0);
    assert!(falls_asleep(&mut cluster));
    assert_eq!(take_heartbeats(&sent), 2);
    (1..=3).for_each(|id| assert_eq!(stored(&cluster, id, "a"), Some("new".into())));
    cluster.finish_clean();
}

/// Writes enough entries for a compaction. `obstruct` gets the leader's store and the region before
/// the writes are applied, and must defeat the check that follows them.
fn assert_log_is_compacted_before_sleep(obstruct: impl FnOnce(&mut Cluster, u64, u64)) {
    let mut options = ClusterOptions::new(3, 1);
    options.store.sweep_interval = 10_000_000 * SECOND;
    options.store.log_gc_tick_interval = 20 * SECOND;
    // The last write must not commit before `run_until` has noticed it.
    options.disk.sync = (ms(5), ms(5));
    let threshold = options.store.log_gc_threshold;
    let mut cluster = asleep_with(options);
    let (leader, region) = (leader_at(&mut cluster, "a"), cluster.region_of(b"a").id);
    let entries = |c: &Cluster| c.last_index(leader, region) - truncated(c, leader, region);
    while entries(&cluster) < threshold - 1 {
        assert!(puts_within(&mut cluster, leader, "a", SECOND));
    }
    cluster.call(
        leader,
        region,
        put_body("a2", "last"),
        &CallOptions::default(),
    );
    assert!(cluster.run_until(SECOND, |cluster| entries(cluster) == threshold));
    obstruct(&mut cluster, leader, region);
    assert_eq!(entries(&cluster), threshold);
    assert!(falls_asleep(&mut cluster));
    assert_eq!(
        (cluster.leader_of(region), entries(&cluster)),
        (Some(leader), 1)
    );
}

#[test]
fn leader_repeats_a_compaction_that_was_refused_during_a_transfer() {
    assert_log_is_compacted_before_sleep(|cluster, leader, region_id| {
        cluster
            .network
            .add_filter(|envelope| match envelope.kind() {
                Some(MessageType::MsgTimeoutNow) => FilterAction::Drop,
                _ => FilterAction::Pass,
            });
        let to_store_id = leader % 3 + 1;
        let transfer = RequestBody::TransferLeader { to_store_id };
        cluster.call(leader, region_id, transfer, &CallOptions::default());
        cluster.run_for(ms(100));
        // A wake-up makes the leader check its log at once.
        let peer = |store| {
            cluster
                .store(store)
                .entry(region_id)
                .map(|entry| entry.peer)
        };
        let wake_up = RaftMessage {
            region_id,
            from_peer: peer(to_store_id),
            to_peer: peer(leader),
            region_epoch: cluster.current_region(region_id).region_epoch,
            extra_msg: Some(ExtraMessage {
                r#type: ExtraMessageType::MsgRegionWakeUp.into(),
            }),
            ..RaftMessage::default()
        };
        cluster.inject(leader, wake_up);
        cluster.run_for(2 * SECOND);
    });
}

#[test]
fn leader_compacts_entries_that_were_applied_after_its_last_check() {
    assert_log_is_compacted_before_sleep(|cluster, leader, _| {
        let disk = cluster.store(leader).disk;
        cluster.store_mut(leader).disk.apply = (SECOND, SECOND);
        cluster.run_for(ms(800));
        assert_eq!(stored(cluster, leader, "a2"), None);
        cluster.store_mut(leader).disk = disk;
    });
}

#[test]
fn lost_append_is_sent_again_without_periodic_heartbeats() {
    let mut cluster = asleep(6, 4);
    let follower = leader_at(&mut cluster, "a") % 3 + 1;
    let filter = cluster
        .network
        .add_filter(move |envelope| match envelope.to == follower {
            true if envelope.message.region_id != SYSTEM_REGION_ID => FilterAction::Drop,
            _ => FilterAction::Pass,
        });
    cluster.put("a", "value");
    cluster.run_for(2 * SECOND);
    assert_eq!(stored(&cluster, follower, "a"), None);
    cluster.network.remove_filter(filter);
    assert!(falls_asleep(&mut cluster));
    assert_eq!(stored(&cluster, follower, "a"), Some("value".into()));
    cluster.finish_clean();
}

#[test]
fn active_regions_elect_leaders_first_and_elections_of_idle_regions_are_rate_limited() {
    let mut cluster = asleep(4500, 5);
    cluster.run_for(11 * SECOND);
    let dead = leader_at(&mut cluster, "a");
    assert!(puts_within(&mut cluster, dead, "a", SECOND));
    let in_use = cluster.region_of(b"a").id;
    cluster.crash_store(dead, Crash::Power);
    assert!(leaderless(&cluster) > 1200);
    let sent = record(&mut cluster);
    assert!(cluster.run_until(ms(900), |cluster| cluster.leader_of(in_use).is_some()));
    assert!(
        leaderless(&cluster) > 1200,
        "the other regions did not wait"
    );
    // A request to an idle region makes that region campaign immediately, ahead of the regions that
    // are queued for an election.
    let is_idle = |key: &String| {
        cluster
            .leader_of(cluster.region_of(key.as_bytes()).id)
            .is_none()
    };
    let idle = ('b'..='z').map(String::from).find(is_idle).unwrap();
    assert!(puts_within(&mut cluster, dead % 3 + 1, &idle, ms(700)));
    assert!(puts_within(&mut cluster, dead % 3 + 1, "a", ms(100)));
    while leaderless(&cluster) > 0 {
        sent.take();
        cluster.run_for(ms(50));
        let sent = sent.take().into_iter();
        let asked = sent.filter(|(_, kind)| *kind == Some(MessageType::MsgRequestPreVote));
        // Each of the two running stores lets 512 regions campaign at a time, and each region sends
        // pre-votes to two voters.
        assert!(asked.count() <= 2 * 512 * 2);
        assert!(cluster.now() < 60 * SECOND);
    }
    assert!(falls_asleep(&mut cluster));
    cluster.start_store(dead);
    assert!(falls_asleep(&mut cluster));
    assert_eq!(cluster.why_unconverged(), None);
}

#[test]
fn brief_pause_of_a_store_does_not_wake_idle_regions() {
    let mut cluster = asleep(30, 10);
    let sent = record(&mut cluster);
    for id in 1..=3 {
        cluster.pause_store(id, ms(1200));
        cluster.run_for(3 * SECOND);
    }
    assert_eq!(sent.take(), []);
    cluster.finish_clean();
}

#[test]
fn restart_of_one_store_does_not_depose_leaders_on_other_stores() {
    for (seed, outage) in seeds_or(0..6).zip([ms(0), ms(300), 3 * SECOND].into_iter().cycle()) {
        let mut cluster = asleep(30, seed);
        let before = [1, 2].map(|id| terms(&cluster, id));
        assert!(before.iter().all(|led| !led.is_empty()));
        cluster.crash_store(3, Crash::Power);
        cluster.run_for(outage);
        cluster.start_store(3);
        assert!(falls_asleep(&mut cluster));
        let after = [terms(&cluster, 1), terms(&cluster, 2)].concat();
        assert!(
            before.concat().iter().all(|led| after.contains(led)),
            "seed {seed}"
        );
        // Region 1 never sleeps, and may just be committing a range of timestamps.
        cluster.run_until(ms(200), |cluster| {
            !cluster
                .why_unconverged()
                .is_some_and(|why| why.starts_with("region 1 "))
        });
        assert_eq!(cluster.why_unconverged(), None);
        cluster.finish_clean();
    }
}

#[test]
fn sleeping_leader_steps_down_without_its_majority() {
    let mut cluster = asleep(3000, 6);
    cluster.crash_store(2, Crash::Power);
    cluster.crash_store(3, Crash::Power);
    assert!(leaderless(&cluster) < 2500);
    // Store 1 holds the leaders of some regions, and followers of other regions. The followers now
    // campaign, but cannot win. The leaders must still step down in time, despite these campaigns.
    cluster.run_for(6 * SECOND);
    assert_eq!(leaderless(&cluster), 3001);
    cluster.run_for(2 * SECOND);
    assert!((1..=128).contains(&awake(&cluster)), "{}", awake(&cluster));
    cluster.start_store(2);
    assert!(falls_asleep(&mut cluster));
    cluster.finish_clean();
}

#[test]
fn leaders_move_off_a_store_whose_raft_shards_are_stalled() {
    let mut cluster = asleep(30, 11);
    let led = Vec::from_iter(
        terms(&cluster, 1)
            .into_iter()
            .map(|(region_id, _)| region_id),
    );
    assert!(!led.is_empty());
    cluster.stall_shards(1, 5 * SECOND);
    cluster.run_for(4 * SECOND);
    assert!(led.iter().all(|id| cluster.leader_of(*id) > Some(1)));
    cluster.finish_clean();
}

#[test]
fn sleeping_leaders_move_off_a_hung_disk_even_without_client_requests() {
    for (seed, hung) in seeds_or(0..6).zip((1..=3).cycle()) {
        let mut cluster = asleep(30, seed);
        let led = terms(&cluster, hung);
        assert!(led.len() > 1, "seed {seed}");
        let (disk, never) = (&mut cluster.store_mut(hung).disk, 86_400 * SECOND);
        (disk.sync, disk.read, disk.worker) = ((never, never), (never, never), (never, never));
        let have_left = |cluster: &Cluster| {
            (led.iter()).all(|(id, _)| cluster.leader_of(*id).is_some_and(|store| store != hung))
        };
        assert!(cluster.run_until(10 * SECOND, have_left), "seed {seed}");
        assert!(puts_within(&mut cluster, hung % 3 + 1, "a", SECOND));
    }
}

#[test]
fn client_request_triggers_an_election_if_the_leaders_store_sends_only_pulses() {
    let mut cluster = asleep(6, 7);
    let (region_id, stuck) = (cluster.region_of(b"a").id, leader_at(&mut cluster, "a"));
    let filter = cluster.network.add_filter(move |envelope| {
        match envelope.message.region_id == region_id && envelope.from == stuck {
            true => FilterAction::Drop,
            false => FilterAction::Pass,
        }
    });
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.leader_of(region_id), Some(stuck));
    assert!(get_at(&mut cluster, stuck % 3 + 1, "a", false).is_err());
    assert!(
        cluster.run_until(3 * SECOND, |cluster| cluster.leader_of(region_id)
            != Some(stuck))
    );
    cluster.network.remove_filter(filter);
    cluster.finish_clean();
}

#[test]
fn peer_that_sleeps_through_its_removal_is_woken() {
    let mut cluster = asleep(6, 9);
    let (region_id, leader) = (cluster.region_of(b"a").id, leader_at(&mut cluster, "a"));
    let removed = leader % 3 + 1;
    let filter = cluster.network.add_filter(move |envelope| {
        match envelope.message.region_id == region_id && envelope.to == removed {
            true => FilterAction::Drop,
            false => FilterAction::Pass,
        }
    });
    let peer = cluster.store(removed).entry(region_id).unwrap().peer;
    let kind = PeerChangeKind::Remove;
    let changes = vec![PeerChange { kind, peer }];
    let body = RequestBody::ChangePeers { changes };
    let call = cluster.call(leader, region_id, body, &CallOptions::default());
    assert!(matches!(
        cluster.wait_for(call),
        AttemptResult::Responded(_)
    ));
    cluster.run_for(SECOND);
    let is_gone = |cluster: &Cluster| cluster.store(removed).entry(region_id).is_none();
    assert!(!is_gone(&cluster));
    cluster.network.remove_filter(filter);
    assert!(cluster.run_until(2 * SECOND, is_gone));
}

/// A follower is removed from its region, and later its leader is removed too. Only then does the
/// follower receive a delayed heartbeat from that leader.
#[test]
fn removed_follower_is_destroyed_despite_a_late_heartbeat_from_a_removed_leader() {
    let mut cluster = asleep(6, 12);
    let (region_id, leader) = (cluster.region_of(b"a").id, leader_at(&mut cluster, "a"));
    let (orphan, last) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    assert!(falls_asleep(&mut cluster));
    let delayed = Rc::new(RefCell::new(None));
    let first = delayed.clone();
    let filter = cluster.network.add_filter(move |envelope| {
        if envelope.message.region_id != region_id || envelope.to != orphan {
            return FilterAction::Pass;
        }
        first.borrow_mut().get_or_insert(envelope.message.clone());
        FilterAction::Drop
    });
    assert_eq!(get_at(&mut cluster, leader, "a", false), Ok(None));
    for (at, store) in [(leader, orphan), (last, leader)] {
        move_leader(&mut cluster, "a", at);
        let peer = cluster.store(store).entry(region_id).unwrap().peer;
        let kind = PeerChangeKind::Remove;
        assert!(change_peers(
            &mut cluster,
            at,
            region_id,
            vec![PeerChange { kind, peer }]
        ));
    }
    cluster.run_for(30 * SECOND);
    let is_gone = |cluster: &Cluster, store| cluster.store(store).entry(region_id).is_none();
    assert!(is_gone(&cluster, leader) && !is_gone(&cluster, orphan));
    cluster.network.remove_filter(filter);
    cluster.inject(orphan, delayed.take().unwrap());
    assert!(cluster.run_until(5 * SECOND, |cluster| is_gone(cluster, orphan)));
}

#[test]
fn sweep_visits_each_region_once_per_interval() {
    let mut options = ClusterOptions::new(3, 8);
    options.store.sweep_interval = Duration::from_secs(60);
    let mut cluster = asleep_with(options);
    let sent = record(&mut cluster);
    cluster.run_for(60 * SECOND);
    let mut sent = sent.take();
    sent.retain(|(_, kind)| *kind == Some(MessageType::MsgHeartbeat));
    sent.sort_unstable();
    let regions = cluster.regions()[1..].iter();
    let expected = Vec::from_iter(regions.flat_map(|region| [region.id; 2]));
    assert_eq!(Vec::from_iter(sent.iter().map(|(id, _)| *id)), expected);
    cluster.finish_clean();
}

#[test]
fn sleeping_leader_holds_no_lease() {
    seeds_or(0..5).for_each(|seed| assert!(isolated_leader_serves_no_stale_read(seed), "{seed}"));
}

#[test]
fn followers_notice_when_their_leader_restarts_quickly_or_stops_receiving_messages() {
    for seed in seeds_or(0..5) {
        assert!(regions_elect_after_a_quick_restart(seed), "{seed}");
        assert!(region_elects_after_a_one_way_cut(seed), "{seed}");
    }
}

#[test]
fn peers_without_a_leader_stay_awake() {
    seeds_or(0..5).for_each(|seed| assert!(regions_elect_after_a_power_cut(seed), "{seed}"));
}

#[test]
fn vote_request_wakes_the_leader() {
    for seed in seeds_or(0..10) {
        assert!(follower_finds_its_leader_after_a_short_cut(seed), "{seed}");
    }
}
