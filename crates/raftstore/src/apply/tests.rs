//! Tests for applying entries: outcomes, command order and fatal errors.

mod admin;
mod fuzz;

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use strata_proto::eraftpb::{Entry, EntryType};
use strata_proto::metapb::RegionEpoch;
use strata_proto::raft_cmdpb::AdminRequest;
use strata_proto::stratapb::{
    CompareAndSwapCommand, DataCommand, EntryCommand, Mutation, RawSpace, SessionOperation,
    WriteCommand, data_command::Body,
};
use strata_raft::EntryId;
use strata_storage::{
    Cf, Durability, EngineKind, MemEngine, ReadView, WriteBatch, keys, raw_value,
};

use super::*;
use crate::error::Error;
use crate::message::apply::{EntriesTask, Proposal, Waiting};
use crate::metrics::write_stages::WriteTimes;
use crate::request::{CommandOutcome, RegionResponse, Reply};
use crate::system::{SystemView, SystemViewError, SystemWrites};

struct NoSystem;

impl SystemStateMachine for NoSystem {
    fn apply(
        &self,
        _: &dyn SystemView,
        _: &[u8],
        _: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        Err(SystemViewError("not the system region".to_owned()))
    }
}

const REGION: u64 = 7;

fn shard() -> (ApplyShard, MemEngine) {
    let mut shard = ApplyShard::new(1, 64 << 20, Arc::new(NoSystem), Arc::default());
    let region = Region {
        id: REGION,
        start_key: Bytes::from_static(b"b"),
        end_key: Bytes::from_static(b"m"),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: 3,
        }),
        ..Region::default()
    };
    let state = RaftApplyState {
        applied_index: 5,
        applied_term: 5,
        ..RaftApplyState::default()
    };
    shard.add_region(Arc::new(region), state);
    (shard, MemEngine::new(EngineKind::Kv))
}

fn put(key: &str, value: &str, ttl_seconds: u64) -> DataCommand {
    let mutation = Mutation {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
        ttl_seconds,
    };
    let write = WriteCommand {
        space: RawSpace::RawV1.into(),
        mutations: vec![mutation],
    };
    DataCommand {
        session: None,
        body: Some(Body::Write(write)),
    }
}

fn cas(key: &str, expected: Option<&str>, value: &str) -> DataCommand {
    let copy = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let cas = CompareAndSwapCommand {
        space: RawSpace::RawV1.into(),
        key: copy(key),
        expected: expected.map(copy),
        value: Some(copy(value)),
        ttl_seconds: 0,
    };
    DataCommand {
        session: None,
        body: Some(Body::CompareAndSwap(cas)),
    }
}

fn entry(index: u64, term: u64, clock_ms: u64, version: u64, commands: Vec<DataCommand>) -> Entry {
    let command = EntryCommand {
        leader_clock_ms: clock_ms,
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version,
        }),
        commands,
        admin: None,
    };
    Entry {
        index,
        term,
        data: command.encode_to_vec().into(),
        ..Entry::default()
    }
}

fn waiting(commands: usize) -> (Waiting, Receiver<Result<RegionResponse, Error>>) {
    let (sender, receiver) = channel();
    let reply = Some(Reply::new(move |result| drop(sender.send(result))));
    (
        Waiting::Write {
            commands,
            reply,
            deadline: Duration::MAX,
            times: WriteTimes::default(),
        },
        receiver,
    )
}

fn proposal(term: u64, index: u64, waiting: Vec<Waiting>) -> Proposal {
    Proposal {
        id: EntryId { term, index },
        waiting,
    }
}

/// Applies, writes, and delivers the replies, as a driver does.
fn drive(
    shard: &mut ApplyShard,
    kv: &MemEngine,
    entries: Vec<Entry>,
    proposals: Vec<Proposal>,
) -> Vec<Applied> {
    let task = ApplyTask::Entries(EntriesTask {
        region_id: REGION,
        entries,
        proposals,
        committed: Duration::ZERO,
    });
    let output = shard.apply(kv, vec![task]).unwrap();
    output.write(kv).unwrap();
    for (reply, result) in output.replies {
        reply.deliver(result);
    }
    output.applied
}

fn value(kv: &MemEngine, key: &str) -> Option<Vec<u8>> {
    let stored = kv
        .get(Cf::Raw, &keys::raw_key(RawSpace::RawV1, key.as_bytes()))
        .unwrap()?;
    Some(raw_value::decode(&stored).unwrap().value.to_vec())
}

#[test]
fn entry_with_a_stale_epoch_only_advances_the_clock() {
    let (mut shard, kv) = shard();
    let (first, first_response) = waiting(1);
    let (second, second_response) = waiting(1);
    let commands = vec![put("c", "1", 0), put("d", "2", 0)];
    let applied = drive(
        &mut shard,
        &kv,
        vec![entry(6, 6, 9000, 2, commands)],
        vec![proposal(6, 6, vec![first, second])],
    );
    for response in [first_response, second_response] {
        match response.try_recv().unwrap() {
            Err(Error::EpochNotMatch { current, .. }) => assert_eq!(current[0].id, REGION),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((value(&kv, "c"), value(&kv, "d")), (None, None));
    assert_eq!(applied[0].state.applied_index, 6);
    assert_eq!(applied[0].state.region_clock_ms, 9000);
}

#[test]
fn overwritten_proposal_fails_as_a_stale_command() {
    let (mut shard, kv) = shard();
    let (lost, lost_response) = waiting(1);
    let (kept, kept_response) = waiting(1);
    let entries = vec![
        entry(6, 7, 1000, 3, vec![put("c", "theirs", 0)]),
        entry(7, 7, 1000, 3, vec![put("d", "ours", 0)]),
    ];
    let proposals = vec![proposal(6, 6, vec![lost]), proposal(7, 7, vec![kept])];
    drive(&mut shard, &kv, entries, proposals);
    let lost = lost_response.try_recv().unwrap();
    assert!(
        matches!(lost, Err(Error::StaleCommand { region_id: REGION })),
        "{lost:?}"
    );
    let kept = kept_response.try_recv().unwrap();
    assert!(
        matches!(&kept, Ok(RegionResponse::Written(done)) if done[..] == [CommandOutcome::Done])
    );
    assert_eq!(value(&kv, "c").as_deref(), Some(&b"theirs"[..]));
}

#[test]
fn command_outside_the_region_does_not_affect_later_commands() {
    let (mut shard, kv) = shard();
    let (mine, response) = waiting(4);
    let commands = vec![
        put("c", "1", 0),
        put("z", "2", 0),
        cas("a", None, "3"),
        cas("c", Some("1"), "4"),
    ];
    drive(
        &mut shard,
        &kv,
        vec![entry(6, 6, 1, 3, commands)],
        vec![proposal(6, 6, vec![mine])],
    );
    let Ok(RegionResponse::Written(outcomes)) = response.try_recv().unwrap() else {
        panic!("not written")
    };
    assert_eq!(outcomes[0], CommandOutcome::Done);
    assert!(matches!(&outcomes[1], CommandOutcome::KeyNotInRegion { key, .. } if &key[..] == b"z"));
    assert!(matches!(
        &outcomes[2],
        CommandOutcome::KeyNotInRegion { .. }
    ));
    assert!(matches!(
        &outcomes[3],
        CommandOutcome::CompareAndSwap {
            succeeded: true,
            ..
        }
    ));
    assert_eq!(value(&kv, "c").as_deref(), Some(&b"4"[..]));
    assert_eq!((value(&kv, "z"), value(&kv, "a")), (None, None));
}

/// Expiry is evaluated against the maximum of the leaders' clocks, which never decreases.
#[test]
fn expiry_uses_the_highest_leader_clock_in_the_log() {
    let (mut shard, kv) = shard();
    let entries = vec![
        entry(6, 6, 10_000, 3, vec![put("c", "1", 5)]),
        entry(
            7,
            6,
            14_999,
            3,
            vec![cas("c", Some("1"), "2"), put("c", "3", 5)],
        ),
        // A leader with an older clock leaves the region clock unchanged.
        entry(8, 7, 2_000, 3, vec![put("d", "4", 5)]),
        entry(
            9,
            7,
            19_999,
            3,
            vec![cas("d", None, "5"), cas("c", None, "6")],
        ),
    ];
    let (last, response) = waiting(2);
    let applied = drive(&mut shard, &kv, entries, vec![proposal(7, 9, vec![last])]);
    assert_eq!(applied[0].state.region_clock_ms, 19_999);
    let Ok(RegionResponse::Written(outcomes)) = response.try_recv().unwrap() else {
        panic!("not written")
    };
    for outcome in outcomes {
        assert_eq!(
            outcome,
            CommandOutcome::CompareAndSwap {
                succeeded: true,
                previous: None
            }
        );
    }
}

/// A replica that applies all entries in one batch ends up identical to one that applies them one
/// by one.
#[test]
fn batching_does_not_change_the_result() {
    let entries: Vec<Entry> = (0..40)
        .map(|at| {
            let key = ["c", "d", "e"][at % 3];
            let commands = vec![
                cas(key, None, "first"),
                put(key, &at.to_string(), at as u64 % 3),
            ];
            entry(6 + at as u64, 6, 1000 * at as u64, 3, commands)
        })
        .collect();
    let (mut whole, whole_kv) = shard();
    drive(&mut whole, &whole_kv, entries.clone(), vec![]);
    let (mut single, single_kv) = shard();
    for entry in entries {
        drive(&mut single, &single_kv, vec![entry], vec![]);
    }
    let dump = |kv: &MemEngine| {
        let mut pairs = Vec::new();
        for cf in [Cf::Raw, Cf::Raft] {
            kv.scan(
                cf,
                &[],
                None,
                strata_storage::Direction::Forward,
                &mut |key, value| {
                    pairs.push((cf, key.to_vec(), value.to_vec()));
                    std::ops::ControlFlow::Continue(())
                },
            )
            .unwrap();
        }
        pairs
    };
    assert_eq!(dump(&whole_kv), dump(&single_kv));
}

#[test]
fn unknown_or_corrupt_entries_stop_the_store() {
    let admin = EntryCommand {
        admin: Some(AdminRequest::default()),
        ..EntryCommand::default()
    };
    let unknown = |data: Vec<u8>, entry_type: EntryType| Entry {
        index: 6,
        term: 6,
        data: data.into(),
        entry_type: entry_type.into(),
        ..Entry::default()
    };
    let cases = [
        (unknown(admin.encode_to_vec(), EntryType::EntryNormal), true),
        (unknown(vec![], EntryType::EntryConfChangeV2), false),
        (unknown(vec![0xff; 9], EntryType::EntryNormal), false),
    ];
    for (entry, newer) in cases {
        let (mut shard, kv) = shard();
        let task = ApplyTask::Entries(EntriesTask {
            region_id: REGION,
            entries: vec![entry],
            proposals: vec![],
            committed: Duration::ZERO,
        });
        let expected = if newer {
            ApplyError::UnknownEntry {
                region_id: REGION,
                index: 6,
            }
        } else {
            ApplyError::CorruptEntry {
                region_id: REGION,
                index: 6,
            }
        };
        assert_eq!(shard.apply(&kv, vec![task]).unwrap_err(), expected);
    }
}

#[test]
#[should_panic(expected = "entry 8 follows applied index 5")]
fn gap_in_the_entries_stops_the_store() {
    let (mut shard, kv) = shard();
    drive(&mut shard, &kv, vec![entry(8, 6, 1, 3, vec![])], vec![]);
}

#[test]
fn full_batch_defers_the_remaining_entries_to_the_next_batch() {
    let (mut shard, kv) = shard();
    shard.max_batch_bytes = 100;
    let long = "v".repeat(120);
    let (first, first_response) = waiting(1);
    let (last, last_response) = waiting(1);
    let task = |entries, proposals| {
        ApplyTask::Entries(EntriesTask {
            region_id: REGION,
            entries,
            proposals,
            committed: Duration::ZERO,
        })
    };
    let all: Vec<Entry> = (6..9)
        .map(|index| entry(index, 5, 1, 3, vec![put(&format!("c{index}"), &long, 0)]))
        .collect();
    let bytes: Vec<usize> = all.iter().map(|entry| entry.data.len()).collect();
    let mut tasks = vec![
        task(
            all,
            vec![proposal(5, 6, vec![first]), proposal(5, 8, vec![last])],
        ),
        task(vec![entry(9, 5, 1, 3, vec![put("d", "x", 0)])], Vec::new()),
    ];
    for (round, index) in (6..9).enumerate() {
        let output = shard.apply(&kv, tasks).unwrap();
        assert_eq!(output.applied.len(), 1, "entry {index}");
        assert_eq!(output.applied[0].state.applied_index, index);
        assert_eq!(output.applied[0].entry_bytes, bytes[round]);
        assert_eq!(value(&kv, &format!("c{index}")), None, "not written yet");
        output.write(&kv).unwrap();
        for (reply, result) in output.replies {
            reply.deliver(result);
        }
        assert!(first_response.try_recv().is_ok() == (index == 6));
        assert!(last_response.try_recv().is_ok() == (index == 8));
        tasks = output.rest;
    }
    assert_eq!(tasks.len(), 1, "only the second task remains");
    let output = shard.apply(&kv, tasks).unwrap();
    assert_eq!(output.applied[0].state.applied_index, 9);
    assert!(output.rest.is_empty());
}

#[test]
fn values_in_responses_count_towards_the_batch_size() {
    let (mut shard, kv) = shard();
    shard.max_batch_bytes = 1000;
    let long = "v".repeat(800);
    drive(
        &mut shard,
        &kv,
        vec![entry(6, 5, 1, 3, vec![put("c", &long, 0)])],
        Vec::new(),
    );
    let failing: Vec<Entry> = (7..12)
        .map(|index| entry(index, 5, 1, 3, vec![cas("c", Some("other"), "new")]))
        .collect();
    let mut tasks = vec![ApplyTask::Entries(EntriesTask {
        region_id: REGION,
        entries: failing,
        proposals: Vec::new(),
        committed: Duration::ZERO,
    })];
    let mut applied = Vec::new();
    while !tasks.is_empty() {
        let output = shard.apply(&kv, tasks).unwrap();
        applied.push(output.applied[0].state.applied_index);
        tasks = output.rest;
    }
    assert_eq!(applied, [8, 10, 11]);
}

/// A quick batch stops at the first entry that may be slow to apply, judging by the entry's
/// commands rather than its size. That entry and all later entries are left for a normal batch.
#[test]
fn quick_batch_stops_before_an_entry_that_may_be_slow() {
    let session = DataCommand {
        session: Some(SessionOperation::default()),
        ..put("c", "session", 0)
    };
    let change = Entry {
        entry_type: EntryType::EntryConfChangeV2.into(),
        ..entry(7, 5, 0, 3, Vec::new())
    };
    let admin = EntryCommand {
        admin: Some(AdminRequest::default()),
        ..EntryCommand::default()
    };
    let admin = Entry {
        data: admin.encode_to_vec().into(),
        ..entry(7, 5, 0, 3, Vec::new())
    };
    let slow = [
        entry(7, 5, 0, 3, vec![put("c", "1", 0), cas("c", Some("1"), "2")]),
        entry(7, 5, 0, 3, vec![session]),
        change,
        admin,
    ];
    for slow in slow {
        let (mut shard, kv) = shard();
        let task = |entries: &[Entry]| {
            let task = ApplyTask::Entries(EntriesTask {
                region_id: REGION,
                entries: entries.to_vec(),
                proposals: Vec::new(),
                committed: Duration::ZERO,
            });
            vec![task]
        };
        let entries = [
            entry(6, 5, 0, 3, vec![put("c", "quick", 0)]),
            slow,
            entry(8, 5, 0, 3, vec![put("d", "later", 0)]),
        ];
        let output = shard.apply_quick(&kv, task(&entries), 1 << 20).unwrap();
        assert_eq!(output.applied[0].state.applied_index, 6);
        let [ApplyTask::Entries(rest)] = &output.rest[..] else {
            panic!("{:?}", output.rest);
        };
        let indices: Vec<u64> = rest.entries.iter().map(|entry| entry.index).collect();
        assert_eq!(indices, [7, 8]);
        output.write(&kv).unwrap();
        assert_eq!(value(&kv, "c").as_deref(), Some(&b"quick"[..]));
        // A quick batch that starts with the slow entry applies nothing.
        let output = shard.apply_quick(&kv, output.rest, 1 << 20).unwrap();
        assert!(output.applied.is_empty() && output.batch.is_empty());
        assert_eq!(output.rest.len(), 1);
    }
}

#[test]
fn quick_batch_ends_at_its_size_limit() {
    let (mut shard, kv) = shard();
    let entries = (6..16).map(|index| entry(index, 5, 0, 3, vec![put("c", "value", 0)]));
    let task = ApplyTask::Entries(EntriesTask {
        region_id: REGION,
        entries: entries.collect(),
        proposals: Vec::new(),
        committed: Duration::ZERO,
    });
    let output = shard.apply_quick(&kv, vec![task], 1).unwrap();
    assert_eq!(output.applied[0].state.applied_index, 6);
    let output = shard.apply_quick(&kv, output.rest, 1 << 20).unwrap();
    assert_eq!(output.applied[0].state.applied_index, 15);
    assert!(output.rest.is_empty());
}

/// The first batch of a snapshot install must be synced, and so must a batch that writes a
/// tombstone. In both cases, the Raft log is deleted afterwards. The apply shard leaves the sync to
/// the log GC worker.
#[test]
fn crash_rule_install_and_tombstone_batches_are_always_synced() {
    let changes = |batch: &mut WriteBatch| batch.put(Cf::Raft, b"state".to_vec(), b"new".to_vec());
    let region = Arc::new(Region {
        id: REGION,
        ..Region::default()
    });
    let mut batch = WriteBatch::new();
    changes(&mut batch);
    let begin = ApplyTask::BeginInstall {
        region,
        state: RaftApplyState::default(),
        merge: Box::default(),
        batch: batch.clone(),
    };
    let destroy = ApplyTask::Destroy {
        region_id: REGION,
        batch,
    };
    for task in [begin, destroy] {
        let (mut shard, kv) = shard();
        let shown = format!("{task:?}");
        let output = shard.apply_quick(&kv, vec![task], 1 << 20).unwrap();
        output.write(&kv).unwrap();
        assert_eq!(kv.get_durable(Cf::Raft, b"state"), Ok(None), "{shown}");
        let (region_id, then) = (REGION, output.applied[0].changes[0].after_flush().unwrap());
        let engines = strata_storage::Engines::new(kv.clone(), MemEngine::new_pair().raft);
        let mut worker = crate::LogGcWorker::new(engines);
        worker.push(&crate::RegionJob::Flush { region_id, then });
        let done = worker.step_flushes().unwrap();
        assert_eq!(done, [crate::JobDone::Flushed { region_id, then }]);
        assert_eq!(kv.unsynced_len(), 0, "{shown}");
    }
}
