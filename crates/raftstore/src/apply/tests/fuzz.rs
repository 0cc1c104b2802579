//! Two replicas apply entries with arbitrary bytes. They must produce the same result, or stop at
//! the same entry with the same error. They must never panic.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use strata_mutator::{Mutator, run};
use strata_proto::eraftpb::{ConfChangeV2, Entry, EntryType};
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::raft_cmdpb::{
    AdminCmdType, AdminRequest, ChangePeerRequest, ChangePeerV2Request, CompactLogRequest,
};
use strata_proto::stratapb::{
    AddCommand, AppendCommand, CompareAndSwapCommand, DataCommand, DeleteRangeCommand,
    EntryCommand, Mutation, OpenSessionCommand, RawSpace, SessionOperation, SystemCommand,
    WriteCommand, data_command::Body,
};
use strata_storage::{EngineKind, MemEngine};

use crate::apply::sessions::session_id;
use crate::apply::*;
use crate::message::apply::EntriesTask;
use crate::system::{SystemView, SystemViewError, SystemWrites};

const REGION: u64 = 7;
const SYSTEM: u64 = 1;

/// A system state machine that stores each request, using the request's length as the key.
struct RecordingStateMachine;

impl SystemStateMachine for RecordingStateMachine {
    fn apply(
        &self,
        view: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        let key = (request.len() as u64).to_be_bytes().to_vec();
        let before = view.get(&key)?.unwrap_or_default();
        writes.put(key, request.to_vec());
        Ok(before)
    }
}

fn region(id: u64) -> Region {
    let peer = |store_id| Peer {
        id: id * 10 + store_id,
        store_id,
        ..Peer::default()
    };
    Region {
        id,
        start_key: Bytes::from_static(b"b"),
        end_key: Bytes::from_static(b"m"),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: 3,
        }),
        peers: (1..=3).map(peer).collect(),
        ..Region::default()
    }
}

fn replica() -> (ApplyShard, MemEngine) {
    let mut shard = ApplyShard::new(1, 64 << 20, Arc::new(RecordingStateMachine), Arc::default());
    let state = RaftApplyState {
        applied_index: 5,
        applied_term: 5,
        truncated_index: 5,
        truncated_term: 5,
        ..RaftApplyState::default()
    };
    for id in [SYSTEM, REGION] {
        shard.add_region(Arc::new(region(id)), state);
    }
    (shard, MemEngine::new(EngineKind::Kv))
}

fn bodies() -> Vec<Body> {
    let key = Bytes::from_static(b"key");
    let value = Bytes::from_static(b"value");
    let space = RawSpace::RawV1.into();
    vec![
        Body::Write(WriteCommand {
            space,
            mutations: vec![Mutation {
                key: key.clone(),
                value: Some(value.clone()),
                ttl_seconds: 9,
            }],
        }),
        Body::DeleteRange(DeleteRangeCommand {
            space,
            start_key: Bytes::from_static(b"c"),
            end_key: Bytes::from_static(b"z"),
        }),
        Body::CompareAndSwap(CompareAndSwapCommand {
            space,
            key: key.clone(),
            expected: Some(value.clone()),
            value: None,
            ttl_seconds: 0,
        }),
        Body::Add(AddCommand {
            space,
            key: key.clone(),
            amount: i64::MAX,
            ttl_seconds: 1,
            limits_permanent: true,
        }),
        Body::Append(AppendCommand {
            space,
            key,
            value: value.clone(),
            max_value_bytes: 1_000,
        }),
        Body::OpenSession(OpenSessionCommand {
            ttl_ms: 1_000,
            max_sessions: 4,
            owner: 0,
        }),
        Body::System(SystemCommand { request: value }),
    ]
}

/// Returns a valid entry command, as a leader would propose it.
fn command(mutator: &mut Mutator, index: u64) -> EntryCommand {
    let bodies = bodies();
    let count = 1 + mutator.number() % 3;
    let commands = (0..count).map(|_| DataCommand {
        session: mutator.one_in(3).then(|| SessionOperation {
            session_id: session_id(REGION, index - 1, 0).to_vec().into(),
            sequence: 1,
            ..SessionOperation::default()
        }),
        body: Some(mutator.pick(&bodies).clone()),
    });
    EntryCommand {
        leader_clock_ms: index * 100,
        region_epoch: region(REGION).region_epoch,
        commands: commands.collect(),
        admin: None,
    }
}

fn admin(request: AdminRequest) -> EntryCommand {
    EntryCommand {
        leader_clock_ms: 7,
        region_epoch: region(REGION).region_epoch,
        commands: Vec::new(),
        admin: Some(request),
    }
}

fn compact_log(index: u64) -> EntryCommand {
    admin(AdminRequest {
        cmd_type: AdminCmdType::CompactLog.into(),
        compact_log: Some(CompactLogRequest {
            compact_index: index - 1,
            compact_term: 5,
            ..CompactLogRequest::default()
        }),
        ..AdminRequest::default()
    })
}

/// Returns an encoded conf change with a matching context.
fn conf_change() -> Vec<u8> {
    use strata_proto::eraftpb::{ConfChangeSingle, ConfChangeType};
    let peer = Peer {
        id: REGION * 10 + 4,
        store_id: 4,
        ..Peer::default()
    };
    let context = admin(AdminRequest {
        cmd_type: AdminCmdType::ChangePeerV2.into(),
        change_peer_v2: Some(ChangePeerV2Request {
            changes: vec![ChangePeerRequest {
                change_type: ConfChangeType::AddLearnerNode.into(),
                peer: Some(peer),
            }],
        }),
        ..AdminRequest::default()
    });
    let change = ConfChangeV2 {
        transition: 0,
        changes: vec![ConfChangeSingle {
            change_type: ConfChangeType::AddLearnerNode.into(),
            node_id: peer.id,
        }],
        context: context.encode_to_vec().into(),
    };
    change.encode_to_vec()
}

fn entry(mutator: &mut Mutator, index: u64) -> Entry {
    let (kind, data) = match mutator.number() % 8 {
        0 => (EntryType::EntryConfChangeV2, conf_change()),
        1 => (EntryType::EntryNormal, compact_log(index).encode_to_vec()),
        _ => (
            EntryType::EntryNormal,
            command(mutator, index).encode_to_vec(),
        ),
    };
    let data = match mutator.number() % 6 {
        0 => mutator.bytes(&data),
        1 => data,
        _ => mutator.message(&data),
    };
    let mut entry = Entry {
        index,
        term: 6,
        data: data.into(),
        ..Entry::default()
    };
    entry.set_entry_type(kind);
    entry
}

fn apply_one(
    (shard, kv): &mut (ApplyShard, MemEngine),
    region_id: u64,
    entry: &Entry,
) -> Result<ApplyOutput, ApplyError> {
    let task = ApplyTask::Entries(EntriesTask {
        region_id,
        entries: vec![entry.clone()],
        proposals: Vec::new(),
        committed: Duration::ZERO,
    });
    let output = shard.apply(kv, vec![task])?;
    output
        .write(kv)
        .expect("the in-memory engine accepts every batch");
    Ok(output)
}

#[test]
fn fuzz_replicas_handle_arbitrary_entries_identically() {
    let (mut applied, mut refused, mut changed) = (0, 0, 0);
    run("entries", 3_000, |mutator| {
        let (mut one, mut other) = (replica(), replica());
        let region_id = if mutator.one_in(5) { SYSTEM } else { REGION };
        for index in 6..14 {
            let entry = entry(mutator, index);
            let (first, second) = (
                apply_one(&mut one, region_id, &entry),
                apply_one(&mut other, region_id, &entry),
            );
            match (first, second) {
                (Ok(first), Ok(second)) => {
                    applied += 1;
                    assert_eq!(first.batch, second.batch, "{entry:?}");
                    assert_eq!(first.applied, second.applied, "{entry:?}");
                    changed += u64::from(!first.applied[0].changes.is_empty());
                    let state = first.applied[0].state;
                    assert_eq!(state.applied_index, index);
                    assert!(state.truncated_index < index, "{state:?}");
                }
                (Err(first), Err(second)) => {
                    refused += 1;
                    assert_eq!(first, second);
                    let known = matches!(
                        first,
                        ApplyError::CorruptEntry { .. } | ApplyError::UnknownEntry { .. }
                    );
                    assert!(known, "{first}");
                    // A real process would stop here.
                    break;
                }
                (first, second) => panic!("{first:?} and {second:?} of {entry:?}"),
            }
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            applied > 3_000 && refused > 500,
            "{applied} applied, {refused} refused"
        );
        assert!(changed > 50, "{changed} changes of a region");
    }
}
