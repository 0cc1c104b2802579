//! Hand-written scenarios in which a merge could go wrong. They run both with and without a planted
//! fault.

use std::cell::RefCell;
use std::rc::Rc;

use strata_proto::eraftpb::MessageType;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{DataCommand, OpenSessionCommand, RawSpace, SessionOperation};
use strata_raftstore::{CommandOutcome, Error, PeerChangeKind, RegionResponse, RequestBody};
use strata_sim::{
    AttemptResult, CallOptions, ClientOperation, Cluster, ClusterOptions, Crash, FilterAction,
};
use strata_storage::read_apply_state;

use super::merge_steps::{
    Checked, Pair, SOURCE_KEY, TARGET_KEY, record, report_merged, request_of, require, status,
};
use super::{SECOND, get_at, move_leader, ms, put_body, started_with, stored};

const ALL: &[u64] = &[1, 2, 3];

fn get_body(key: &'static str) -> RequestBody {
    ClientOperation::Get(key.into()).body(RawSpace::RawV1)
}

fn is_tombstone(cluster: &Cluster, store: u64, region_id: u64) -> bool {
    record(cluster, store, region_id).state() == PeerState::Tombstone
}

fn counter(cluster: &Cluster, store: u64, name: &str) -> u64 {
    let metrics = cluster.store(store).core.as_ref().unwrap().metrics();
    let counters = metrics.snapshot();
    counters.iter().find(|one| one.0 == name).unwrap().2
}

/// One replica of the source region misses the `Freeze` entry. The frozen leader must refuse all
/// requests even though it holds a lease, and the source region must eventually thaw.
pub fn replica_is_cut_off(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let source = pair.source;
    pair.expect_on(ALL)?;
    pair.lose(move |e| e.message.region_id == source && e.to == 3);
    pair.step(Step::Freeze);
    pair.wait("the leader freezes", |c| {
        status(c, 1, source).frozen.is_some()
    })?;
    for body in [get_body(SOURCE_KEY), put_body(SOURCE_KEY, "lost")] {
        let result = pair.call(source, body);
        pair.wait("the checkers have run", |_| true)?;
        let is_refused = matches!(result, AttemptResult::Refused(Error::NotLeader { .. }));
        require(is_refused, "a frozen region responds with NotLeader")?;
    }
    pair.wait_until_abandoned()?;
    require(
        pair.cluster.get(SOURCE_KEY) == Some("old".into()),
        "the source serves again",
    )?;
    pair.finish()
}

/// The source region's leader is cut off just after it has sent the `Freeze` entry. Its lease is
/// still valid at that point.
pub fn leader_is_cut_off(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let source = pair.source;
    pair.expect_on(ALL)?;
    pair.lose(move |e| {
        e.message.region_id == source
            && e.to == 1
            && e.kind() == Some(MessageType::MsgAppendResponse)
    });
    let last = pair.cluster.last_index(1, source);
    let (_, body) = request_of(Step::Freeze, pair.attempt);
    pair.cluster.call(1, source, body, &CallOptions::default());
    pair.wait("the freeze is sent", |c| {
        c.last_index(2, source).min(c.last_index(3, source)) > last
    })?;
    pair.lose(move |e| e.message.region_id == source && (e.to == 1 || e.from == 1));
    assert_eq!(
        get_at(&mut pair.cluster, 1, SOURCE_KEY, false),
        Ok(Some("old".into()))
    );
    // Send a write to the follower that will become leader. That follower queues the write until it
    // wins the election. It then proposes the write before it has applied `Freeze`.
    for (from, to) in [(2, 3), (3, 2)] {
        pair.cluster.network.slow_down(from, to, (ms(20), ms(20)));
    }
    let candidate = move |c: &Cluster| {
        let has_no_leader = |id: &u64| c.store(*id).entry(source).unwrap().view.leader() == 0;
        [2, 3].into_iter().find(has_no_leader)
    };
    pair.wait("a follower campaigns", |c| candidate(c).is_some())?;
    let (store, options) = (candidate(&pair.cluster).unwrap(), CallOptions::default());
    let put = pair
        .cluster
        .call(store, source, put_body("k2", "x"), &options);
    let is_refused = matches!(pair.cluster.wait_for(put), AttemptResult::Refused(_));
    require(is_refused, "a write after the freeze is refused")?;
    pair.wait_until_abandoned()?;
    assert_eq!(counter(&pair.cluster, 2, "merges_abandoned_total"), 1);
    pair.finish()
}

/// A follower of the source receives a read, but takes the engine snapshot for it only after a
/// delay. During that delay, the merge completes and the target overwrites the key.
pub fn read_is_delayed(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let (source, target) = (pair.source, pair.target);
    pair.expect_on(ALL)?;
    pair.lose(move |e| e.message.region_id == target && e.to == 3);
    pair.cluster.store_mut(3).disk.read = (2 * SECOND, 2 * SECOND);
    let options = CallOptions {
        timeout: 5 * SECOND,
        replica_read: true,
    };
    let read = pair.cluster.call(3, source, get_body(SOURCE_KEY), &options);
    pair.wait("the read has its index", |c| {
        counter(c, 3, "reads_replica") > 0
    })?;
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[1, 2])?;
    pair.cluster.put(SOURCE_KEY, "new");
    assert!(pair.cluster.take_result(read).is_none());
    let result = pair.cluster.wait_for(read);
    require(
        matches!(result, AttemptResult::Refused(_)),
        "the read is refused",
    )?;
    pair.finish()
}

/// A store confirms the merge, applies `Absorb`, and loses power. Returns whether the store had to
/// replay `Absorb` after its restart.
pub fn power_is_cut_after_confirming(seed: u64) -> Checked<bool> {
    let mut pair = Pair::new(seed);
    let source = pair.source;
    pair.expect_on(ALL)?;
    pair.freeze()?;
    pair.cluster.store_mut(3).disk.apply = (ms(20), ms(20));
    pair.wait("store 3 absorbs", |c| is_tombstone(c, 3, source))?;
    pair.cluster.crash_store(3, Crash::Power);
    let replays = !is_tombstone(&pair.cluster, 3, source);
    pair.cluster.start_store(3);
    pair.wait_until_gone(ALL)?;
    require(
        stored(&pair.cluster, 3, SOURCE_KEY).is_some(),
        "the source's data is kept",
    )?;
    pair.finish().map(|()| replays)
}

/// Two merge attempts must fail. In the first, the target has just split. In the second, one of the
/// target's peers has no data yet.
pub fn target_is_not_ready(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let target = pair.target;
    pair.split(target, "k95");
    pair.cluster.run_for(ms(100));
    for _ in 0..2 {
        require(
            !pair.try_step(Step::Expect),
            "only the current neighbour expects",
        )?;
        require(
            !pair.try_step(Step::Freeze),
            "the source freezes only for its neighbour",
        )?;
        pair.renew_attempt();
    }
    pair.target = pair.cluster.region_of(TARGET_KEY.as_bytes()).id;
    let target = pair.target;
    move_leader(&mut pair.cluster, TARGET_KEY, 2);
    pair.change_target_on_store_3(PeerChangeKind::Remove);
    pair.lose(move |e| e.message.region_id == target && e.from == 3);
    pair.change_target_on_store_3(PeerChangeKind::AddVoter);
    pair.wait("the new peer waits for a snapshot", |c| {
        let regions = c.store(3).core.as_ref().unwrap().local_regions().load();
        regions.creating.contains_key(&target)
    })?;
    pair.renew_attempt();
    pair.expect_on(&[1, 2])?;
    pair.freeze()?;
    pair.wait_until_abandoned()?;
    pair.finish()
}

/// The source region's leader changes while the `Seal` entry is being replicated. Late and
/// duplicate requests for merge steps must do no harm.
pub fn leader_changes_during_the_seal(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let (source, target) = (pair.source, pair.target);
    pair.expect_on(ALL)?;
    let seal = pair.cluster.last_index(1, source) + 2;
    pair.lose(move |e| {
        let inner = e.message.message.as_ref();
        (e.message.region_id, e.to) == (source, 1)
            && e.kind() == Some(MessageType::MsgAppendResponse)
            && inner.is_some_and(|inner| inner.index >= seal)
    });
    pair.step(Step::Freeze);
    pair.wait("the seal is sent", |c| {
        c.last_index(2, source).min(c.last_index(3, source)) >= seal
    })?;
    // Send `Release`. A deposed scheduler might do this if its view of the regions is outdated.
    pair.try_step(Step::Release);
    let appends = pair
        .lose(move |e| e.message.region_id == target && e.kind() == Some(MessageType::MsgAppend));
    assert!(!status(&pair.cluster, 1, source).is_sealed);
    pair.cluster.crash_store(1, Crash::Power);
    pair.wait("a new leader commits the seal", |c| {
        c.leader_of(source)
            .is_some_and(|id| status(c, id, source).is_sealed)
    })?;
    pair.try_step(Step::Thaw);
    pair.cluster.network.remove_filter(appends);
    pair.cluster.start_store(1);
    pair.wait_until_gone(ALL)?;
    for step in [Step::Expect, Step::Absorb, Step::Release].repeat(2) {
        require(!pair.try_step(step), "a late step is refused")?;
    }
    pair.finish()
}

/// How a lagging replica catches up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    Log,
    Snapshot,
    /// The delayed entries arrive together with a snapshot.
    Both,
    /// The store loses power while it installs a snapshot of the target region. At that point, it
    /// has already replaced its replica of the source region with a tombstone.
    InterruptedSnapshot,
}

/// Store 3 misses `Absorb`, and then catches up. If `split_key` is set, it also misses a later
/// split at that key. Returns whether store 3 has installed a snapshot. If that is interrupted,
/// returns whether its beginning has survived the power cut.
pub fn store_misses_absorb(seed: u64, split_key: Option<&str>, catch_up: CatchUp) -> Checked<bool> {
    let by_snapshot = catch_up != CatchUp::Log;
    let mut pair = Pair::new(seed);
    let (source, target) = (pair.source, pair.target);
    if !by_snapshot {
        // Raise the log limits, so that the target's log is not compacted. Only the target's
        // leader, store 2, decides on compaction. It must restart for the new limits to take
        // effect.
        pair.cluster.store_mut(2).options.log_gc_count_limit = 1000;
        pair.cluster.store_mut(2).options.log_gc_threshold = 1000;
        pair.cluster.crash_store(2, Crash::Kill);
        pair.cluster.start_store(2);
        pair.cluster.run_for(2 * SECOND);
        move_leader(&mut pair.cluster, TARGET_KEY, 2);
    }
    pair.expect_on(ALL)?;
    let delayed = Rc::new(RefCell::new(Vec::new()));
    let kept = delayed.clone();
    let lost = pair.lose(move |e| {
        let is_lost = e.message.region_id == target && e.to == 3;
        if is_lost && e.kind() == Some(MessageType::MsgAppend) {
            kept.borrow_mut().push(e.message.clone());
        }
        is_lost
    });
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[1, 2])?;
    pair.cluster.put(SOURCE_KEY, "new");
    if let Some(key) = split_key {
        pair.split(target, key);
    }
    if by_snapshot {
        pair.compact_past_store_3()?;
    }
    pair.cluster.run_for(SECOND);
    require(
        !is_tombstone(&pair.cluster, 3, source),
        "the expected source is kept",
    )?;
    let installed = counter(&pair.cluster, 3, "snapshots_installed");
    let sent = counter(&pair.cluster, 2, "snapshots_sent");
    // A slow disk makes it more likely that the steps of the source and the target interleave.
    pair.cluster.store_mut(3).disk.sync = (ms(20), ms(40));
    pair.cluster.store_mut(3).disk.apply = (ms(1), ms(20));
    pair.cluster.network.remove_filter(lost);
    let mut has_survived = None;
    if catch_up == CatchUp::InterruptedSnapshot {
        let is_applying = |c: &Cluster| record(c, 3, target).state() == PeerState::Applying;
        pair.wait("the install begins", is_applying)?;
        pair.cluster.run_for(ms(50 * (seed / 5)));
        pair.cluster.crash_store(3, Crash::Power);
        // Seeds below 5 cut the power before the flush, so chance decides whether the records survive.
        let records = [
            is_tombstone(&pair.cluster, 3, source),
            is_applying(&pair.cluster),
        ];
        assert_eq!(records, [seed >= 5 || records[0]; 2], "seed {seed}");
        has_survived = Some(records[0]);
        pair.cluster.start_store(3);
    }
    if catch_up == CatchUp::Both {
        pair.wait("a snapshot is sent", |c| {
            counter(c, 2, "snapshots_sent") > sent
        })?;
        // The snapshot arrives within a millisecond. Vary the delay with the seed, so that the
        // snapshot arrives before the delayed entries in some runs, and after them in others.
        pair.cluster.run_for(ms(seed / 2) / 4);
        // For half of the seeds, deliver only the first eight delayed messages, so that store 3
        // still needs the snapshot.
        let count = [8, usize::MAX][seed as usize % 2];
        for message in delayed.take().into_iter().take(count) {
            pair.cluster.inject(3, message);
        }
    }
    pair.wait_until_gone(ALL)?;
    pair.wait("store 3 catches up", |c| c.why_unconverged().is_none())?;
    let has_installed = counter(&pair.cluster, 3, "snapshots_installed") > installed;
    pair.cluster.crash_store(3, Crash::Power);
    pair.cluster.start_store(3);
    pair.finish()
        .map(|()| has_survived.unwrap_or(has_installed))
}

/// Store 3 misses the `Expect` entry, and learns of the planned merge from a snapshot instead.
pub fn store_misses_expect(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let target = pair.target;
    let lost = pair.lose(move |e| e.message.region_id == target && e.to == 3);
    pair.expect_on(&[1, 2])?;
    pair.compact_past_store_3()?;
    pair.cluster.network.remove_filter(lost);
    pair.wait("store 3 installs", |c| {
        counter(c, 3, "snapshots_installed") > 0
    })?;
    pair.cluster.crash_store(3, Crash::Power);
    pair.cluster.start_store(3);
    require(
        status(&pair.cluster, 3, target).expects.is_some(),
        "store 3 expects the source",
    )?;
    pair.wait("store 3 catches up", |c| c.why_unconverged().is_none())?;
    pair.step(Step::Freeze);
    pair.wait_until_gone(ALL)?;
    pair.finish()
}

/// A follower's store applies the source region's `Seal` only after it has applied the target
/// region's `Absorb`. The store then restarts.
pub fn seal_is_applied_late(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let source = pair.source;
    pair.expect_on(ALL)?;
    let seal = pair.cluster.last_index(1, source) + 2;
    pair.cluster.network.add_filter(move |e| {
        let inner = e.message.message.as_ref();
        let is_seal = inner.is_some_and(|inner| inner.commit >= seal);
        match (e.message.region_id, e.to) == (source, 3) && is_seal {
            true => FilterAction::Delay(ms(250)),
            false => FilterAction::Pass,
        }
    });
    pair.freeze()?;
    pair.cluster.store_mut(3).disk.apply = (ms(200), ms(200));
    let is_sealed = move |c: &Cluster| {
        let state = read_apply_state(&c.store(3).engines.kv, source).unwrap();
        state.is_some_and(|state| state.is_sealed)
    };
    pair.wait("store 3 absorbs first", |c| {
        is_tombstone(c, 3, source) && !is_sealed(c)
    })?;
    pair.wait("store 3 applies the seal", is_sealed)?;
    pair.cluster.crash_store(3, Crash::Kill);
    pair.cluster.start_store(3);
    pair.wait_until_gone(ALL)?;
    pair.finish()
}

/// The target region's peer on store 3 is removed before it receives `Absorb`, so store 3 keeps a
/// leftover replica of the source region. The target then splits at the old boundary, and gets a
/// new peer on store 3. Finally, the target is asked to absorb the source a second time, and must
/// refuse.
pub fn merge_is_repeated(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let (source, target) = (pair.source, pair.target);
    pair.expect_on(ALL)?;
    let old_peer = pair.cluster.store(3).entry(target).unwrap().peer;
    pair.lose(move |e| e.message.to_peer == Some(old_peer));
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[1, 2])?;
    pair.change_target_on_store_3(PeerChangeKind::Remove);
    pair.split(target, "k5");
    pair.change_target_on_store_3(PeerChangeKind::AddVoter);
    pair.wait("the target returns", |c| c.why_unconverged().is_none())?;
    move_leader(&mut pair.cluster, TARGET_KEY, 3);
    assert!(status(&pair.cluster, 3, source).is_sealed);
    let epoch = pair.cluster.current_region(target).region_epoch;
    pair.attempt.target_version = epoch.unwrap().version;
    pair.step(Step::Expect);
    let until = pair.cluster.now() + SECOND;
    pair.wait("a second passes", |c| c.now() >= until)?;
    require(
        !pair.try_step(Step::Absorb),
        "the source is absorbed only once",
    )?;
    pair.step(Step::Release);
    report_merged(&mut pair.cluster, source);
    pair.wait_until_gone(ALL)?;
    require(
        stored(&pair.cluster, 3, SOURCE_KEY).is_none(),
        "the leftover data is cleared",
    )?;
    pair.finish()
}

/// Two stores do not learn that `Absorb` is committed, so they keep their replicas of the source.
/// One of these leftover replicas is the source's leader.
pub fn leftovers_have_a_leader(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let (source, target) = (pair.source, pair.target);
    pair.expect_on(ALL)?;
    let absorb = pair.cluster.last_index(2, target) + 1;
    pair.lose(move |e| {
        let inner = e.message.message.as_ref();
        let is_committed = inner.is_some_and(|inner| inner.commit >= absorb);
        let is_vote = e.kind() == Some(MessageType::MsgRequestPreVote);
        e.message.region_id == target && (is_committed || is_vote)
    });
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[2])?;
    pair.cluster.run_for(7 * SECOND);
    assert!(pair.cluster.leader_of(source).is_some());
    require(
        counter(&pair.cluster, 1, "stale_checks") > 0,
        "a frozen peer asks the scheduler",
    )?;
    report_merged(&mut pair.cluster, source);
    pair.cluster.run_for(SECOND);
    require(
        !is_tombstone(&pair.cluster, 1, source),
        "the expected source is kept",
    )?;
    pair.finish()
}

/// The source region's replica on store 3 stays frozen for a merge. Meanwhile, the other replicas
/// abandon the merge (`Thaw`) and split the region.
pub fn source_lags_behind_its_split(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let source = pair.source;
    pair.expect_on(ALL)?;
    pair.lose(move |e| e.message.region_id == source && e.from == 3);
    pair.freeze()?;
    pair.lose(move |e| e.message.region_id == source && e.to == 3);
    pair.wait_until_abandoned()?;
    let held = counter(&pair.cluster, 3, "messages_held");
    pair.split(source, "k3");
    pair.wait("store 3 holds a message", |c| {
        counter(c, 3, "messages_held") > held
    })?;
    pair.cluster.run_for(ms(200));
    require(
        status(&pair.cluster, 3, source).frozen.is_some(),
        "the live source is kept",
    )?;
    pair.finish()
}

/// The source region executes an operation, but the response is lost. After the merge, the client's
/// retry reaches the target region, whose copy of the client's session is outdated.
pub fn operation_is_retried(seed: u64) -> Checked {
    let outcome = |result| match result {
        AttemptResult::Responded(RegionResponse::Written(mut outcomes)) => outcomes.remove(0),
        other => panic!("not written: {other:?}"),
    };
    let (mut pair, opened) = Pair::prepared(seed, |pair| {
        let open = DataCommand {
            session: None,
            body: Some(Body::OpenSession(OpenSessionCommand::default())),
        };
        outcome(pair.call(pair.target, RequestBody::Write(vec![open])))
    });
    let CommandOutcome::SessionOpened(session_id) = opened else {
        panic!("no session: {opened:?}");
    };
    let mut append = ClientOperation::Append("k2".into(), "x".into()).body(RawSpace::RawV1);
    if let RequestBody::Write(commands) = &mut append {
        commands[0].session = Some(SessionOperation {
            session_id,
            sequence: 1,
            ..SessionOperation::default()
        });
    }
    assert_eq!(
        outcome(pair.call(pair.source, append.clone())),
        CommandOutcome::Done
    );
    pair.expect_on(ALL)?;
    pair.step(Step::Freeze);
    pair.wait_until_gone(ALL)?;
    let retried = outcome(pair.call(pair.target, append));
    require(
        stored(&pair.cluster, 2, "k2") == Some("x".into()),
        "the operation executes once",
    )?;
    assert_eq!(retried, CommandOutcome::SessionExpired);
    pair.finish()
}

/// The source region's clock is ahead of the target region's clock. A value has expired according
/// to the source's clock, and must not reappear after the merge.
pub fn clocks_differ(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    let source = pair.source;
    pair.cluster.store_mut(1).clock.step_wall(20_000);
    let put = ClientOperation::PutExpiring("k2".into(), "x".into(), 1).body(RawSpace::RawV1);
    assert!(matches!(
        pair.call(source, put),
        AttemptResult::Responded(_)
    ));
    pair.cluster.run_for(2 * SECOND);
    assert_eq!(get_at(&mut pair.cluster, 1, "k2", false), Ok(None));
    pair.expect_on(ALL)?;
    pair.freeze()?;
    let clock_ms = status(&pair.cluster, 3, source).clock_ms;
    pair.wait("the source is sealed", |c| status(c, 1, source).is_sealed)?;
    require(
        status(&pair.cluster, 1, source).clock_ms == clock_ms,
        "a frozen clock stands still",
    )?;
    pair.wait_until_gone(ALL)?;
    let value = get_at(&mut pair.cluster, 2, "k2", false);
    require(value == Ok(None), "an expired value does not reappear")?;
    // The merged region's clock is now ahead of its leader's wall clock.
    pair.source = pair.cluster.region_of(b"j").id;
    pair.renew_attempt();
    require(
        !pair.try_step(Step::Expect),
        "a region whose clock is ahead does not merge",
    )?;
    pair.finish()
}

/// The source region has split more often than the target region, so the source's epoch has the
/// higher version.
pub fn source_has_the_higher_version(seed: u64) -> Checked {
    let mut pair = Pair::new(seed);
    pair.split(pair.source, "k0");
    pair.cluster.run_for(ms(300));
    pair.renew_attempt();
    let before = pair.attempt.source_epoch.unwrap().version;
    assert!(before > pair.attempt.target_version);
    pair.expect_on(ALL)?;
    pair.step(Step::Freeze);
    pair.wait("the merge", |c| c.merged_regions() == 1)?;
    let epoch = pair.cluster.current_region(pair.target).region_epoch;
    require(
        epoch.unwrap().version > before,
        "the version of a key rises",
    )?;
    pair.finish()
}

/// A user requests two splits, both of which produce empty regions. The scheduler must never merge
/// across the permanent boundary. It may merge across the temporary boundary, but only after the
/// merge delay.
pub fn boundary_is_protected(seed: u64) -> Checked {
    let options = ClusterOptions::new(3, seed).with_scheduling();
    let mut cluster = started_with(options.with_merge_delay(60 * SECOND));
    assert!(cluster.run_until(30 * SECOND, |c| c.why_not_upgraded().is_none()));
    let is_boundary = |c: &Cluster, key: &str| c.regions().iter().any(|one| one.end_key == key);
    let region_id = cluster.region_of(b"d").id;
    cluster.split_region(region_id, vec!["d".into()]);
    assert!(cluster.run_until(5 * SECOND, |c| is_boundary(c, "d")
        && c.requests_have_ended()));
    cluster.split_temporarily(region_id, vec!["f".into()]);
    assert!(cluster.run_until(5 * SECOND, |c| is_boundary(c, "f")));
    cluster.run_for(50 * SECOND);
    require(is_boundary(&cluster, "f"), "a new boundary stays")?;
    assert!(cluster.run_until(30 * SECOND, |c| !is_boundary(c, "f")));
    cluster.run_for(30 * SECOND);
    require(is_boundary(&cluster, "d"), "a requested boundary stays")
}
