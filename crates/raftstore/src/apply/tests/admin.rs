//! Tests for the checks that all admin commands share.

use strata_proto::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use strata_proto::metapb::Peer;
use strata_proto::raft_cmdpb::{
    AdminCmdType, BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request, CompactLogRequest,
    SplitRequest,
};

use super::*;

const COMMANDS: [AdminCmdType; 3] = [
    AdminCmdType::CompactLog,
    AdminCmdType::BatchSplit,
    AdminCmdType::ChangePeerV2,
];

/// Applies a valid command with the given epoch to a region with `conf_ver` 1 and `version` 3.
fn apply_admin(
    cmd_type: AdminCmdType,
    (conf_ver, version): (u64, u64),
    is_conf_change: bool,
) -> Result<ApplyOutput, ApplyError> {
    let peer = |id| Peer {
        id,
        store_id: id,
        ..Peer::default()
    };
    let (mut shard, kv) = shard();
    Arc::make_mut(&mut shard.peers.get_mut(&REGION).unwrap().region).peers = vec![peer(1)];
    let change_type = ConfChangeType::AddLearnerNode.into();
    let admin = AdminRequest {
        cmd_type: cmd_type.into(),
        compact_log: Some(CompactLogRequest {
            compact_index: 5,
            compact_term: 5,
            ..CompactLogRequest::default()
        }),
        splits: Some(BatchSplitRequest {
            requests: vec![SplitRequest {
                split_key: "g".into(),
                new_region_id: 100,
                new_peer_ids: vec![101],
                ..SplitRequest::default()
            }],
            right_derive: true,
            ..BatchSplitRequest::default()
        }),
        change_peer_v2: Some(ChangePeerV2Request {
            changes: vec![ChangePeerRequest {
                change_type,
                peer: Some(peer(2)),
            }],
        }),
        ..AdminRequest::default()
    };
    let command = EntryCommand {
        leader_clock_ms: 9,
        region_epoch: Some(RegionEpoch { conf_ver, version }),
        commands: Vec::new(),
        admin: Some(admin),
    };
    let mut entry = Entry {
        index: 6,
        term: 6,
        data: command.encode_to_vec().into(),
        ..Entry::default()
    };
    if is_conf_change {
        let change = ConfChangeV2 {
            changes: vec![ConfChangeSingle {
                change_type,
                node_id: 2,
            }],
            context: entry.data.clone(),
            ..ConfChangeV2::default()
        };
        entry.data = change.encode_to_vec().into();
        entry.set_entry_type(EntryType::EntryConfChangeV2);
    }
    let task = EntriesTask {
        region_id: REGION,
        entries: vec![entry],
        proposals: Vec::new(),
        committed: Duration::ZERO,
    };
    shard.apply(&kv, vec![ApplyTask::Entries(task)])
}

#[test]
fn admin_command_takes_effect_only_if_the_whole_epoch_matches() {
    for cmd_type in COMMANDS {
        for epoch in [(1, 3), (0, 3), (1, 2)] {
            let is_conf_change = cmd_type == AdminCmdType::ChangePeerV2;
            let output = apply_admin(cmd_type, epoch, is_conf_change).unwrap();
            let Applied { state, changes, .. } = &output.applied[0];
            let took_effect = state.truncated_index > 0
                || !matches!(changes[..], [] | [RegionChange::Conf { region: None, .. }]);
            assert_eq!(took_effect, epoch == (1, 3), "{cmd_type:?} at {epoch:?}");
            assert_eq!((state.applied_index, state.region_clock_ms), (6, 9));
            assert_eq!(output.durability(), Durability::Unsynced);
        }
    }
}

#[test]
fn admin_command_in_the_wrong_kind_of_entry_stops_the_store_even_with_a_stale_epoch() {
    for cmd_type in COMMANDS {
        let is_conf_change = cmd_type != AdminCmdType::ChangePeerV2;
        let cause = apply_admin(cmd_type, (0, 0), is_conf_change).err();
        let (region_id, index) = (REGION, 6);
        assert_eq!(cause, Some(ApplyError::UnknownEntry { region_id, index }));
    }
}
