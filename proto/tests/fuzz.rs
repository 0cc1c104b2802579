//! Fuzzes the decoding of every message that is read from the network or from disk.
//!
//! The test generates its own corpus. It discovers a message's fields by trying each field number:
//! a field exists if it survives decoding and re-encoding. It then builds an example with every
//! field set, several levels deep.
//!
//! For any input, decoding must:
//!
//! * terminate,
//! * use memory proportional to the input's size, whatever lengths the input declares, and
//! * either fail or return a message that survives a round trip.

use prost::Message;
use strata_mutator::memory::{CountingAllocator, peak_of};
use strata_mutator::wire::{self, Field, Value};
use strata_mutator::{Mutator, run};
use strata_proto::{
    eraftpb, errorpb, kvrpcpb, metapb, pdpb, raft_cmdpb, raft_serverpb, stratapb, tikvpb,
};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Number of cases per message type.
const CASES: u64 = 400;
/// Highest field number to try.
const FIELD_MAX: u32 = 70;
/// Nesting depth of a generated example message.
const DEPTH: u32 = 5;
/// Memory allowed per byte of input. An empty message in a list takes two bytes on the wire and a
/// few hundred in memory, and lists grow by doubling.
const BYTES_PER_BYTE: usize = 1_000;
/// Memory allowed for any input, regardless of its size.
const BYTES_AT_LEAST: usize = 64 << 10;

fn within(path: &[u32], bytes: Vec<u8>) -> Vec<u8> {
    path.iter().rev().fold(bytes, |bytes, number| {
        wire::write(&[Field {
            number: *number,
            value: Value::Bytes(bytes),
        }])
    })
}

/// Wraps `bytes` in the nested fields that `path` lists, and decodes the result as an `M`. Returns
/// the size of the re-encoded message, or `None` if decoding fails.
fn kept<M: Message + Default>(path: &[u32], bytes: Vec<u8>) -> Option<usize> {
    let message = M::decode(&within(path, bytes)[..]).ok()?;
    Some(message.encoded_len())
}

/// Returns whether `M` has this field at this path.
fn knows<M: Message + Default>(path: &[u32], field: &Field) -> bool {
    let bytes = wire::write(std::slice::from_ref(field));
    kept::<M>(path, bytes) > kept::<M>(path, Vec::new())
}

/// Builds an example of the message that is nested at `path` in `M`, with every field set.
fn example<M: Message + Default>(path: &mut Vec<u32>, depth: u32) -> Vec<Field> {
    let mut fields = Vec::new();
    for number in 1..=FIELD_MAX {
        // Try each scalar type. The value "a" is accepted by string and bytes fields but not by
        // message fields, because it is not a valid encoded message.
        let plain = [
            Value::Varint(1),
            Value::Fixed64(f64::to_bits(1.5)),
            Value::Fixed32(f32::to_bits(1.5)),
            Value::Bytes(b"a".to_vec()),
        ];
        let mut plain = plain.into_iter().map(|value| Field { number, value });
        if let Some(field) = plain.find(|field| knows::<M>(path, field)) {
            fields.push(field);
            continue;
        }
        let empty = Field {
            number,
            value: Value::Bytes(Vec::new()),
        };
        if depth > 0 && knows::<M>(path, &empty) {
            path.push(number);
            let value = Value::Bytes(wire::write(&example::<M>(path, depth - 1)));
            path.pop();
            fields.push(Field { number, value });
        }
    }
    fields
}

fn try_bytes<M: Message + Default + PartialEq>(name: &str, bytes: &[u8]) -> bool {
    let (decoded, peak) = peak_of(|| M::decode(bytes));
    let bound = BYTES_AT_LEAST + BYTES_PER_BYTE * bytes.len();
    let length = bytes.len();
    assert!(
        peak <= bound,
        "{name}: {length} bytes cost {peak}: {bytes:02x?}"
    );
    let Ok(message) = decoded else {
        return false;
    };
    let again = message.encode_to_vec();
    assert_eq!(again.len(), message.encoded_len(), "{name}: {bytes:02x?}");
    // NaN is not equal to itself, so fall back on comparing the encodings.
    let same =
        M::decode(&again[..]).is_ok_and(|back| back == message || back.encode_to_vec() == again);
    assert!(same, "{name} does not survive a round trip: {bytes:02x?}");
    true
}

/// Returns either a field whose declared length far exceeds the input, or very deeply nested
/// messages.
fn oversized_length_or_nesting(mutator: &mut Mutator) -> Vec<u8> {
    let number = rand_field(mutator);
    if mutator.one_in(2) {
        return within(&[number; 200], Vec::new());
    }
    let mut bytes = within(&[number], Vec::new());
    bytes.pop();
    bytes.extend([0xff, 0xff, 0xff, 0xff, *mutator.pick(&[0x01, 0x07, 0x0f])]);
    bytes
}

fn rand_field(mutator: &mut Mutator) -> u32 {
    *mutator.pick(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10])
}

fn fuzz<M: Message + Default + PartialEq>(name: &str) {
    let corpus = wire::write(&example::<M>(&mut Vec::new(), DEPTH));
    assert!(try_bytes::<M>(name, &corpus), "{name}: no example");
    let (mut accepted, mut refused) = (0, 0);
    run(name, CASES, |mutator| {
        for bytes in [
            mutator.message(&corpus),
            mutator.bytes(&corpus),
            mutator.noise(40),
            oversized_length_or_nesting(mutator),
        ] {
            if try_bytes::<M>(name, &bytes) {
                accepted += 1;
            } else {
                refused += 1;
            }
        }
    });
    println!(
        "{name}: {} bytes, {accepted} taken, {refused} refused",
        corpus.len()
    );
    if corpus.len() > 20 && strata_mutator::is_whole_run() {
        assert!(
            accepted * 10 > refused && refused > 0,
            "{name}: {accepted}, {refused}"
        );
    }
}

#[test]
fn generated_examples_include_deeply_nested_fields() {
    let encoded = wire::write(&example::<raft_serverpb::RaftMessage>(
        &mut Vec::new(),
        DEPTH,
    ));
    let message = raft_serverpb::RaftMessage::decode(&encoded[..]).unwrap();
    assert_eq!((message.region_id, message.is_tombstone), (1, true));
    assert_eq!(message.to_peer.map(|peer| peer.store_id), Some(1));
    let inner = message.message.unwrap();
    assert_eq!((inner.term, inner.entries.len()), (1, 1));
    assert_eq!(&inner.entries[0].data[..], b"a");
    let meta = inner.snapshot.unwrap().metadata.unwrap();
    assert_eq!(meta.conf_state.unwrap().voters, [1]);
}

macro_rules! fuzz_messages {
    ($($test:ident: $($package:ident :: { $($message:ident),+ $(,)? }),+;)+) => {
        $(#[test]
        fn $test() {
            $($(fuzz::<$package::$message>(stringify!($message));)+)+
        })+
    };
}

fuzz_messages! {
    fuzz_raft_messages:
        raft_serverpb::{RaftMessage},
        eraftpb::{Message, Entry, Snapshot, HardState, ConfState, ConfChange, ConfChangeV2},
        stratapb::{StoreHello, StoreReply, MemberAddresses};
    fuzz_snapshot_messages:
        stratapb::{SnapshotFrame, SnapshotReply, SnapshotMeta, SnapshotChunk, SnapshotProgress};
    fuzz_entry_messages:
        stratapb::{EntryCommand, DataCommand, SystemRequest, SystemResponse},
        raft_cmdpb::{AdminRequest};
    fuzz_state_messages:
        raft_serverpb::{RaftLocalState, RegionLocalState},
        stratapb::{RaftApplyState, StoreIdent, StoreIncarnation, RunRecord, ClientSession},
        metapb::{Region, Store};
    fuzz_raw_requests:
        kvrpcpb::{
            RawGetRequest, RawBatchGetRequest, RawGetKeyTtlRequest, RawPutRequest,
            RawBatchPutRequest, RawDeleteRequest, RawBatchDeleteRequest, RawDeleteRangeRequest,
            RawScanRequest, RawBatchScanRequest, RawCompareAndSwapRequest, RawChecksumRequest,
        };
    fuzz_raw_responses:
        kvrpcpb::{
            RawGetResponse, RawBatchGetResponse, RawPutResponse, RawScanResponse,
            RawCompareAndSwapResponse, RawChecksumResponse,
        },
        errorpb::{Error};
    fuzz_batch_messages:
        tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
    fuzz_scheduler_messages:
        pdpb::{
            GetMembersRequest, GetMembersResponse, TsoRequest, TsoResponse, GetRegionRequest,
            GetRegionByIdRequest, GetRegionResponse, GetStoreRequest, GetStoreResponse,
            GetAllStoresRequest, GetAllStoresResponse, ScanRegionsRequest, ScanRegionsResponse,
            GetClusterInfoRequest, GetClusterInfoResponse, AllocIdRequest, AllocIdResponse,
            RegionHeartbeatRequest, ScatterRegionRequest, SplitAndScatterRegionsRequest,
        };
    fuzz_strata_service_messages:
        stratapb::{
            OpenSessionRequest, OpenSessionResponse, ExecuteRequest, ExecuteResponse,
            RegionReports, WatchRegionsRequest, WatchRegionsResponse, TransferLeaderRequest,
            TransferLeaderResponse, StatusRequest, StatusResponse, MovePeerRequest,
            MergeRegionRequest, MergeRegionResponse,
            VerifyRegionRequest, Comparison, ChecksumReplicaRequest,
            UsageRequest, ClusterUsage, MeasureUsageRequest, StoreUsage,
            VerifyStoreRequest, VerifyStoreResponse, ReplaceStoreRequest, ReplaceStoreResponse,
            BackupReport,
            DumpRequest, DumpResponse, LoadRequest, UpdateRestore, ArchiveHeader, ArchiveTrailer,
            ErasuresRequest, ErasureList,
        };
    fuzz_feed_messages:
        stratapb::{ChangesRequest, ChangesResponse, SurveyRequest, SurveyResponse, FeedPosition};
    fuzz_access_messages:
        stratapb::{
            AccessPolicy, ChangeAccessRequest, ChangeAccessResponse, GetAccessRequest,
            GetAccessResponse, ChangeKeyspaceRequest, ChangeKeyspaceResponse, SyncAccessRequest,
            StoreAccess,
        };
}
