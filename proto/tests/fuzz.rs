//! Fuzzes the decoding of every message that is read from the network or from disk.
//!
//! The corpus is a generated example of each message. The table of RPCs lists the messages of calls.
//!
//! For any input, decoding must:
//!
//! * terminate,
//! * use memory proportional to the input's size, whatever lengths the input declares, and
//! * either fail or return a message that survives a round trip.

use prost::Message;
use strata_mutator::example::{Kept, example, within};
use strata_mutator::memory::{CountingAllocator, peak_of};
use strata_mutator::{Mutator, run};
use strata_proto::rpc::Method;
use strata_proto::{eraftpb, errorpb, metapb, pdpb, raft_cmdpb, raft_serverpb, stratapb};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Number of cases per message type.
const CASES: u64 = 400;
/// Nesting depth of a generated example message.
const DEPTH: u32 = 5;
/// Memory allowed per byte of input. An empty message in a list takes two bytes on the wire and a
/// few hundred in memory, and lists grow by doubling.
const BYTES_PER_BYTE: usize = 1_000;
/// Memory allowed for any input, regardless of its size.
const BYTES_AT_LEAST: usize = 64 << 10;

fn kept<M: Message + Default>(bytes: &[u8]) -> Option<usize> {
    M::decode(bytes).ok().map(|message| message.encoded_len())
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

fn fuzz<M: Message + Default + PartialEq>() {
    let name = std::any::type_name::<M>().rsplit("::").next().unwrap();
    fuzz_with(name, kept::<M>, try_bytes::<M>);
}

fn fuzz_with(name: &str, kept: Kept, try_bytes: fn(&str, &[u8]) -> bool) {
    let corpus = example(kept, DEPTH);
    assert!(try_bytes(name, &corpus), "{name}: no example");
    let (mut accepted, mut refused) = (0, 0);
    run(name, CASES, |mutator| {
        for bytes in [
            mutator.message(&corpus),
            mutator.bytes(&corpus),
            mutator.noise(40),
            oversized_length_or_nesting(mutator),
        ] {
            if try_bytes(name, &bytes) {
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
    let encoded = example(kept::<raft_serverpb::RaftMessage>, DEPTH);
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
            $($(fuzz::<$package::$message>();)+)+
        })+
    };
}

fuzz_messages! {
    fuzz_raft_messages:
        raft_serverpb::{RaftMessage},
        eraftpb::{Message, Entry, Snapshot, HardState, ConfState, ConfChange, ConfChangeV2},
        stratapb::{StoreHello, StoreReply, MemberAddresses};
    fuzz_snapshot_messages:
        stratapb::{SnapshotMeta, SnapshotChunk, SnapshotProgress};
    fuzz_entry_messages:
        stratapb::{EntryCommand, DataCommand, SystemRequest, SystemResponse},
        raft_cmdpb::{AdminRequest};
    fuzz_state_messages:
        raft_serverpb::{RaftLocalState, RegionLocalState},
        stratapb::{RaftApplyState, StoreIdent, StoreIncarnation, RunRecord, ClientSession},
        metapb::{Region, Store};
    fuzz_other_messages:
        errorpb::{Error},
        pdpb::{RegionHeartbeatRequest},
        stratapb::{ArchiveHeader, ArchiveTrailer, FeedPosition, AccessPolicy};
}

#[test]
fn fuzz_the_messages_of_every_rpc() {
    macro_rules! fuzz_rpcs {
        ($($method:ty,)+) => {$(
            fuzz::<<$method as Method>::Request>();
            fuzz::<<$method as Method>::Response>();
        )+};
    }
    strata_proto::with_rpcs!(fuzz_rpcs);
}
