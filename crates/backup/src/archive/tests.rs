//! Archives round-trip, format 1 stays readable, and truncated or corrupted input is rejected.

use std::io::Write;

use prost::Message;
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::stratapb::{ArchiveTrailer, User, Version1Use};

use super::frame::{BLOCK, Frames, HEADER, TRAILER};
use super::*;

/// A frame's kind and payload.
type Frame = (u8, Vec<u8>);

fn header(id: u64) -> ArchiveHeader {
    ArchiveHeader {
        id,
        api_v1: Version1Use::Transactional.into(),
        ..ArchiveHeader::default()
    }
}

fn pair(key: &[u8], value: &[u8], expires_at_ms: u64) -> StoredPair {
    StoredPair {
        key: key.to_vec().into(),
        value: value.to_vec().into(),
        expires_at_ms,
    }
}

fn sample() -> Vec<(Space, StoredPair)> {
    vec![
        (Space::TxnV1, pair(b"account", b"250000", 0)),
        (Space::TxnV2, pair(b"x\0\0\x07k", b"", 0)),
        (Space::RawV1, pair(b"", b"empty key", 0)),
        (Space::RawV1, pair(b"session", &[7; 100], 1_800_000_000_000)),
        (Space::RawV2, pair(b"r\0\0\0k", b"v", u64::MAX)),
    ]
}

fn write(header: ArchiveHeader, pairs: &[(Space, StoredPair)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes, header).unwrap();
    for (space, pair) in pairs {
        writer.push(*space, pair).unwrap();
    }
    assert_eq!(writer.finish().unwrap().archive_bytes, bytes.len() as u64);
    bytes
}

fn blocks(bytes: &[u8]) -> Result<Vec<Block>, ArchiveError> {
    let mut reader = Reader::new(bytes)?;
    std::iter::from_fn(|| reader.next_block().transpose()).collect()
}

fn pairs(bytes: &[u8]) -> Vec<(Space, StoredPair)> {
    let flatten = |Block { space, pairs, .. }| pairs.into_iter().map(move |pair| (space, pair));
    blocks(bytes)
        .unwrap()
        .into_iter()
        .flat_map(flatten)
        .collect()
}

fn error(bytes: &[u8]) -> String {
    verify(bytes, &()).unwrap_err().to_string()
}

/// Returns the kind and payload of each frame in `bytes`. The input must be an intact archive
/// with id 1.
fn frames(bytes: &[u8]) -> Vec<Frame> {
    let mut frames = Frames {
        input: bytes,
        offset: 0,
    };
    frames.read_preamble().unwrap();
    let seeds = [0].into_iter().chain(2..);
    let read = seeds.map_while(|seed| frames.read(seed).ok());
    read.map(|(kind, payload)| (kind, payload.to_vec()))
        .collect()
}

/// Builds an archive with id 1 from arbitrary frames, with valid checksums.
fn seal(frames: &[Frame]) -> Vec<u8> {
    let mut bytes = frame::preamble(1);
    for ((kind, payload), seed) in frames.iter().zip([0].into_iter().chain(2..)) {
        frame::write(&mut bytes, *kind, payload, seed).unwrap();
    }
    bytes
}

#[test]
fn format_1_archive_stays_readable() {
    assert_eq!(
        pairs(include_bytes!("../../testdata/format-1.strata")),
        sample()
    );
}

/// Returns three headers, each of which sets one of the fields that need format 2.
fn later_headers() -> [ArchiveHeader; 3] {
    let mut headers = [header(1), header(1), header(1)];
    headers[0].keyspace_id = Some(0);
    headers[1].keyspaces.push(KeyspaceMeta {
        id: 7,
        name: "shop".into(),
        ..KeyspaceMeta::default()
    });
    headers[2].users.push(User {
        name: "alice".into(),
        ..User::default()
    });
    headers
}

#[test]
fn archive_uses_format_2_only_if_it_has_keyspaces_or_users() {
    assert!(write(header(1), &sample()).starts_with(&frame::preamble(1)));
    for header in later_headers() {
        let bytes = write(header.clone(), &[]);
        assert!(bytes.starts_with(&frame::preamble(2)));
        assert_eq!(verify(&bytes[..], &()).unwrap().header, header);
        assert!(error(&seal(&frames(&bytes))).contains("header is malformed"));
    }
}

#[test]
fn archive_without_raw_key_spaces_has_format_3_and_no_raw_keys() {
    let header = ArchiveHeader {
        without_raw: true,
        ..header(1)
    };
    for (space, pair) in sample() {
        let bytes = write(header.clone(), &[(space, pair)]);
        assert!(bytes.starts_with(&frame::preamble(3)));
        assert_eq!(verify(&bytes[..], &()).is_ok(), space < Space::RawV1);
        assert!(error(&seal(&frames(&bytes))).contains("header is malformed"));
    }
}

#[test]
fn bad_input_keyspace_archive_with_keys_outside_the_keyspace_is_rejected() {
    let [of_default, mut unknown, _] = later_headers();
    for (space, pair) in sample() {
        let is_inside = space == Space::RawV2;
        let bytes = write(of_default.clone(), &[(space, pair)]);
        assert_eq!(verify(&bytes[..], &()).is_ok(), is_inside, "{space}");
    }
    unknown.keyspace_id = Some(8);
    assert!(error(&write(unknown, &[])).contains("header is malformed"));
}

#[test]
fn pairs_round_trip_across_block_boundaries() {
    assert_eq!(pairs(&write(header(1), &[])), []);
    assert_eq!(pairs(&write(header(1), &sample())), sample());
    let value_bytes = |number| if number == 10_000 { 8 << 20 } else { 1 };
    let many = (0..10_010u32).map(|n| {
        (
            Space::RawV1,
            pair(&n.to_be_bytes(), &vec![1; value_bytes(n)], 0),
        )
    });
    let many = Vec::from_iter(many);
    let bytes = write(header(1), &many);
    assert!(pairs(&bytes) == many);
    assert!(
        bytes.len() < 100_000,
        "{} bytes are not compressed",
        bytes.len()
    );
    let sizes = blocks(&bytes)
        .unwrap()
        .into_iter()
        .map(|block| block.pairs.len());
    assert_eq!(Vec::from_iter(sizes), [8192, 1808, 1, 9]);
}

#[test]
fn bad_input_archive_truncated_at_any_byte_is_rejected() {
    let bytes = write(header(1), &sample());
    assert_eq!(error(b""), "the archive is empty");
    for length in 1..bytes.len() {
        assert!(error(&bytes[..length]).contains(&format!("truncated after byte {length}:")));
    }
}

#[test]
fn bad_input_archive_with_any_flipped_bit_is_rejected() {
    let bytes = write(header(1), &sample());
    for bit in 0..8 * bytes.len() {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let expected = if bit < 64 {
            "not a StrataKV archive"
        } else {
            "is corrupt"
        };
        assert!(
            error(&flipped).contains(expected),
            "bit {bit}: {}",
            error(&flipped)
        );
    }
}

#[test]
fn bad_input_unknown_format_or_spliced_archive_is_rejected() {
    assert!(error(&frame::preamble(VERSION + 1)).contains("use a newer version"));
    assert!(error(b"{\"key\":\"k\",\"value\":\"v\"}\n").contains("not a StrataKV archive"));
    let (one, other) = (write(header(1), &sample()), write(header(99), &sample()));
    assert!(error(&[&one[..], &other].concat()).contains("follows its end"));
    let offset = Reader::new(&one[..]).unwrap().offset() as usize;
    assert!(error(&[&one[..offset], &other[offset..]].concat()).contains("wrong checksum"));
}

#[test]
fn bad_input_inconsistent_archive_with_valid_checksums_is_rejected() {
    let intact = frames(&write(header(1), &sample()));
    let changed = |change: &dyn Fn(&mut Vec<Frame>)| {
        let mut frames = intact.clone();
        change(&mut frames);
        error(&seal(&frames))
    };
    assert!(changed(&|frames| drop(frames.remove(2))).contains("totals"));
    assert!(changed(&|frames| frames.swap(1, 2)).contains("out of order"));
    assert!(changed(&|frames| frames[0].0 = BLOCK).contains("header"));
    assert!(changed(&|frames| frames[1].0 = HEADER).contains("malformed"));
    assert!(
        changed(&|frames| frames[5] = (TRAILER, ArchiveTrailer::default().encode_to_vec()))
            .contains("totals")
    );
    let narrow = ArchiveHeader {
        prefix: "b".into(),
        ..header(1)
    };
    let raw = ArchiveHeader {
        api_v1: Version1Use::Raw.into(),
        ..header(1)
    };
    for header in [narrow, raw] {
        assert!(changed(&|frames| frames[0].1 = header.encode_to_vec()).contains("contradicts"));
    }
}

#[test]
fn writer_rejects_unordered_keys_and_reports_write_errors() {
    let mut writer = Writer::new(std::io::sink(), header(1)).unwrap();
    writer.push(Space::RawV1, &pair(b"b", b"", 0)).unwrap();
    writer.push(Space::RawV1, &pair(b"b", b"", 0)).unwrap_err();
    writer.push(Space::TxnV1, &pair(b"c", b"", 0)).unwrap_err();
    let finish = |output: &mut dyn Write| Writer::new(output, header(1))?.finish();
    for capacity in 0..write(header(1), &[]).len() {
        assert!(matches!(
            finish(&mut &mut vec![0; capacity][..]),
            Err(ArchiveError::Write(_))
        ));
    }
}

/// Computes the checksums after mutating the frames, so that the mutated data passes the checksum
/// test and reaches the parser.
#[test]
fn fuzz_archive_reader() {
    let intact = frames(&write(header(1), &sample()));
    let mut refused_blocks = 0;
    strata_mutator::run("archive", 5000, |mutator| {
        let mut frames = intact.clone();
        let (kind, payload) = &mut frames[*mutator.pick(&[0, 1, 2, 3, 4, 5])];
        if *kind == BLOCK && mutator.one_in(2) {
            let pairs = mutator.bytes(&zstd::decode_all(&payload[5..]).unwrap());
            let compressed = zstd::bulk::compress(&pairs, 1).unwrap();
            *payload = [
                &payload[..1],
                &(pairs.len() as u32).to_be_bytes(),
                &compressed,
            ]
            .concat();
        } else {
            *payload = mutator.bytes(payload);
        }
        let mut bytes = seal(&frames);
        if mutator.one_in(4) {
            bytes = mutator.bytes(&bytes);
        }
        match verify(&bytes[..], &()) {
            Ok(_) if frames[5] == intact[5] => assert_eq!(pairs(&bytes), sample()),
            Ok(_) => {}
            Err(error) => {
                refused_blocks += u32::from(error.to_string().contains("block is malformed"))
            }
        }
    });
    assert!(
        refused_blocks > 500 || !strata_mutator::is_whole_run(),
        "{refused_blocks}"
    );
}
