//! Tests of receiving snapshots: invalid chunks, restarts, power cuts and incorrect metadata.

use rand::RngExt;
use strata_proto::stratapb::SnapshotChunk;

use super::*;

/// Returns the receiver state that a refused chunk must not change.
fn state(receiver: &Receiver<MemFiles>) -> (u64, strata_proto::stratapb::SnapshotProgress) {
    (receiver.held_bytes(), receiver.progress())
}

/// Splits the first chunk of file 0 in two.
fn halves(snapshot: &SnapshotRef<MemFiles>) -> (SnapshotChunk, SnapshotChunk) {
    let whole = snapshot.read_chunk(0, 0).unwrap();
    let half = whole.data.len() / 2;
    let piece = |offset: usize, data: Bytes| SnapshotChunk {
        offset: offset as u64,
        crc32: crc32fast::hash(&data),
        data,
        ..whole.clone()
    };
    (
        piece(0, whole.data.slice(..half)),
        piece(half, whole.data.slice(half..)),
    )
}

/// Modifies a chunk, and checks that it is refused and that the original is accepted afterwards.
fn refused(change: impl FnOnce(&mut SnapshotChunk)) -> SnapshotError {
    let (_, _, snapshot) = sender();
    let manager = open(&MemFiles::new());
    let mut receiver = receiver(&manager, snapshot.meta());
    let (first, second) = halves(&snapshot);
    receiver.accept(&first).unwrap();
    let before = state(&receiver);
    let mut changed = second.clone();
    change(&mut changed);
    let error = receiver.accept(&changed).unwrap_err();
    assert!(!error.is_fatal());
    assert_eq!(state(&receiver), before);
    receiver.accept(&second).unwrap();
    for file in 1..snapshot.meta().files.len() as u32 {
        receiver
            .accept(&snapshot.read_chunk(file, 0).unwrap())
            .unwrap();
    }
    receiver.finish().unwrap();
    error
}

#[test]
fn bad_input_flipped_bit_in_snapshot_chunk_is_refused() {
    for bit in [0, 5, 77] {
        let error = refused(|chunk| {
            let mut data = chunk.data.to_vec();
            data[bit / 8] ^= 1 << (bit % 8);
            chunk.data = data.into();
        });
        assert!(
            matches!(error, SnapshotError::ChunkChecksum { file: 0, .. }),
            "{error}"
        );
    }
}

#[test]
fn bad_input_foreign_snapshot_id_in_stream_is_refused() {
    let error = refused(|chunk| chunk.id ^= 1);
    assert!(matches!(error, SnapshotError::ForeignId { expected, found }
        if expected ^ found == 1));
}

#[test]
fn bad_input_chunk_beyond_end_of_file_is_refused() {
    let error = refused(|chunk| chunk.offset = 1 << 40);
    assert!(matches!(error, SnapshotError::BeyondEnd { .. }), "{error}");
    let error = refused(|chunk| chunk.offset = u64::MAX);
    assert!(matches!(
        error,
        SnapshotError::BeyondEnd { end: u64::MAX, .. }
    ));
    let error = refused(|chunk| {
        chunk.data = [&chunk.data[..], b"x"].concat().into();
        chunk.crc32 = crc32fast::hash(&chunk.data);
    });
    assert!(matches!(error, SnapshotError::BeyondEnd { .. }), "{error}");
}

#[test]
fn bad_input_chunk_with_gap_or_overlap_is_refused() {
    let cut = |chunk: &mut SnapshotChunk, by: u64| {
        chunk.offset += by;
        chunk.data = chunk.data.slice(by as usize..);
        chunk.crc32 = crc32fast::hash(&chunk.data);
    };
    let error = refused(|chunk| cut(chunk, 1));
    assert!(matches!(error, SnapshotError::Gap { expected, found, .. } if found == expected + 1));
    let error = refused(|chunk| chunk.offset -= 1);
    assert!(
        matches!(error, SnapshotError::Overlap { expected, found, .. } if found + 1 == expected)
    );
}

#[test]
fn bad_input_chunk_with_invalid_file_or_size_is_refused() {
    let error = refused(|chunk| chunk.file = 6);
    assert!(matches!(
        error,
        SnapshotError::UnknownFile {
            file: 6,
            files: 6,
            ..
        }
    ));
    let error = refused(|chunk| chunk.data = Bytes::new());
    assert!(matches!(error, SnapshotError::ChunkSize { bytes: 0, .. }));
    let error = refused(|chunk| chunk.data = vec![0; CHUNK_BYTES + 1].into());
    assert!(matches!(error, SnapshotError::ChunkSize { .. }), "{error}");
}

#[test]
fn bad_input_read_beyond_end_is_refused() {
    let (_, _, snapshot) = sender();
    let length = snapshot.meta().files[1].length;
    let error = snapshot.read_chunk(1, length).unwrap_err();
    assert!(matches!(error, SnapshotError::BeyondEnd { file: 1, end, .. } if end == length));
    let error = snapshot.read_chunk(9, 0).unwrap_err();
    assert!(matches!(error, SnapshotError::UnknownFile { file: 9, .. }));
}

#[test]
fn bad_input_wrong_file_length_in_metadata_is_detected() {
    let (_, _, snapshot) = sender();
    let manager = open(&MemFiles::new());
    // The length is changed without updating the ID.
    let mut meta = snapshot.meta().clone();
    meta.files[0].length += 1;
    let error = manager.receive(&meta).err().unwrap();
    assert!(matches!(
        error,
        SnapshotError::BadMeta(MetaError::Id { .. })
    ));
    // After the snapshot ID is recomputed, the offer is accepted. The transfer cannot finish,
    // because the file is shorter than its declared length. The received data is kept for resuming.
    meta.id = snapshot_id(&meta);
    let mut longer = receiver(&manager, &meta);
    let mut chunk = snapshot.read_chunk(0, 0).unwrap();
    chunk.id = meta.id;
    longer.accept(&chunk).unwrap();
    let held = chunk.data.len() as u64;
    let error = longer.finish().err().unwrap();
    assert_eq!(
        error,
        SnapshotError::Incomplete {
            file: 0,
            held,
            length: held + 1
        }
    );
    assert_eq!(receiver(&manager, &meta).progress().parts[0].synced, held);
    // An implausibly large length.
    meta.files[0].length = u64::MAX;
    meta.id = snapshot_id(&meta);
    let error = manager.receive(&meta).err().unwrap();
    assert!(matches!(
        error,
        SnapshotError::BadMeta(MetaError::Length { .. })
    ));
    assert_eq!(manager.list().len(), 1);
}

#[test]
fn bad_input_inconsistent_metadata_is_refused() {
    let (_, _, snapshot) = sender();
    let manager = open(&MemFiles::new());
    let failure = |change: fn(&mut SnapshotMeta)| {
        let mut meta = snapshot.meta().clone();
        change(&mut meta);
        meta.id = snapshot_id(&meta);
        match manager.receive(&meta).err() {
            Some(SnapshotError::BadMeta(cause)) => cause,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(failure(|meta| meta.region = None), MetaError::Region);
    assert_eq!(
        failure(|meta| meta.region.as_mut().unwrap().peers.clear()),
        MetaError::Region
    );
    assert_eq!(
        failure(|meta| meta.region.as_mut().unwrap().end_key = Bytes::from_static(b"a")),
        MetaError::Range
    );
    assert_eq!(
        failure(|meta| meta.term = 0),
        MetaError::Position {
            index: INDEX,
            term: 0
        }
    );
    assert_eq!(failure(|meta| meta.conf_state = None), MetaError::ConfState);
    assert!(matches!(
        failure(|meta| meta.form = 1),
        MetaError::Form { found: 1, .. }
    ));
    let file = |name: &str| MetaError::File(name.to_owned());
    assert_eq!(
        failure(|meta| meta.files[0].name = "../x".into()),
        file("../x")
    );
    assert_eq!(
        failure(|meta| meta.files[1].name = "default".into()),
        file("default")
    );
    assert_eq!(failure(|meta| meta.files.swap(0, 1)), file("default"));
    assert_eq!(
        failure(|meta| meta.files[5].name = "system".into()),
        file("system")
    );
    assert!(matches!(
        failure(|meta| meta.files[3].length = 0),
        MetaError::Length { .. }
    ));
    let mut raft = to_raft(snapshot.meta());
    raft.metadata.as_mut().unwrap().index += 1;
    let error = from_raft(&raft, MemFiles::FORM).unwrap_err();
    assert_eq!(error, SnapshotError::BadMeta(MetaError::Message));
    raft.data = Bytes::from_static(&[0xff; 9]);
    let error = from_raft(&raft, MemFiles::FORM).unwrap_err();
    assert_eq!(error, SnapshotError::BadMeta(MetaError::Malformed));
    assert!(names(manager.files()).is_empty());
}

#[test]
fn bad_input_partial_file_with_a_flipped_bit_is_received_again() {
    let (_, _, snapshot) = sender();
    let files = MemFiles::new();
    let manager = open(&files);
    let mut first = receiver(&manager, snapshot.meta());
    send(&snapshot, &mut first);
    let part = names(&files)
        .into_iter()
        .find(|name| name.ends_with("_lock.part"));
    files.flip_bit(&part.unwrap(), 130);
    let error = first.finish().unwrap_err();
    assert!(
        matches!(error, SnapshotError::FileChecksum { .. }),
        "{error}"
    );
    let mut second = receiver(&manager, snapshot.meta());
    let synced: Vec<_> = second
        .progress()
        .parts
        .iter()
        .map(|p| p.synced > 0)
        .collect();
    assert_eq!(synced, [true, false, true, true, true, true]);
    send(&snapshot, &mut second);
    second.finish().unwrap();
}

#[test]
fn bad_input_disk_full_during_snapshot_receive_can_be_retried() {
    let (_, _, snapshot) = sender();
    let files = MemFiles::new();
    let manager = open(&files);
    let mut receiver = receiver(&manager, snapshot.meta());
    let (first, second) = halves(&snapshot);
    receiver.accept(&first).unwrap();
    let before = state(&receiver);
    files.fail_next(FileFault::DiskFull);
    let error = receiver.accept(&second).unwrap_err();
    assert!(matches!(error, SnapshotError::DiskFull { .. }) && !error.is_fatal());
    assert_eq!(state(&receiver), before);
    // Once there is space again, the same chunk is accepted.
    receiver.accept(&second).unwrap();
    receiver.sync().unwrap();
    send(&snapshot, &mut receiver);
    receiver.finish().unwrap();
}

#[test]
fn failed_sync_of_a_partly_received_file_is_fatal() {
    let (_, _, snapshot) = sender();
    let files = MemFiles::new();
    let manager = open(&files);
    let mut receiver = receiver(&manager, snapshot.meta());
    receiver
        .accept(&snapshot.read_chunk(0, 0).unwrap())
        .unwrap();
    files.fail_next(FileFault::Sync);
    let error = receiver.sync().unwrap_err();
    assert!(error.is_fatal(), "{error}");
    assert_eq!(receiver.progress().parts[0].synced, 0);
}

#[test]
fn region_has_only_one_receiver_at_a_time() {
    let (kv, sending, snapshot) = sender();
    let manager = open(&MemFiles::new());
    let first = receiver(&manager, snapshot.meta());
    let busy = SnapshotError::Busy { region_id: REGION };
    assert_eq!(manager.receive(snapshot.meta()).err(), Some(busy.clone()));
    write_states(&kv, &region(REGION), INDEX + 1);
    let newer = generate(&sending, &kv, REGION);
    assert_eq!(manager.receive(newer.meta()).err(), Some(busy));
    assert_eq!(
        manager.retain(|_| false).unwrap(),
        [],
        "a receiver holds it"
    );
    drop(first);
    assert_eq!(manager.retain(|_| false).unwrap().len(), 1);
    assert!(names(manager.files()).is_empty());
}

#[test]
fn received_byte_count_covers_partial_and_complete_files_of_one_snapshot() {
    let (_, _, snapshot) = sender();
    let (manager, meta) = (open(&MemFiles::new()), snapshot.meta());
    assert_eq!(manager.received_bytes(meta), 0);
    let (mut broken, (first, _)) = (receiver(&manager, meta), halves(&snapshot));
    broken.accept(&first).unwrap();
    broken.sync().unwrap();
    drop(broken);
    assert_eq!(manager.received_bytes(meta), first.data.len() as u64);
    let mut other = meta.clone();
    other.id ^= 1;
    assert_eq!(manager.received_bytes(&other), 0);
    let mut resumed = receiver(&manager, meta);
    send(&snapshot, &mut resumed);
    resumed.finish().unwrap();
    assert_eq!(manager.received_bytes(meta), total_bytes(meta));
}

#[test]
fn crash_rule_transfer_resumes_only_for_the_same_snapshot_id() {
    let (kv, sending, snapshot) = sender();
    let files = MemFiles::new();
    let mut before = receiver(&open(&files), snapshot.meta());
    let (first, _) = halves(&snapshot);
    before.accept(&first).unwrap();
    before.accept(&snapshot.read_chunk(2, 0).unwrap()).unwrap();
    before.sync().unwrap();
    before.accept(&snapshot.read_chunk(3, 0).unwrap()).unwrap();
    let synced = before.progress();
    assert_eq!(synced.parts[0].synced, first.data.len() as u64);
    assert_eq!(synced.parts[3].synced, 0, "accepted, but not synced");
    // With the same ID, the transfer resumes and no synced byte is sent again.
    let manager = open(&files.crash_hard());
    let mut after = receiver(&manager, snapshot.meta());
    assert_eq!(after.progress(), synced);
    send(&snapshot, &mut after);
    let whole = after.finish().unwrap();
    for file in 0..6 {
        whole.verify_file(file).unwrap();
    }
    assert!(matches!(
        manager.receive(snapshot.meta()),
        Ok(Offered::Complete(_))
    ));
    // If the next offer has a different snapshot ID, the partly received files are discarded.
    let manager = open(&MemFiles::new());
    let mut old = receiver(&manager, snapshot.meta());
    old.accept(&first).unwrap();
    old.sync().unwrap();
    drop(old);
    put(&kv, Cf::Raw, "zc1", "another value");
    write_states(&kv, &region(REGION), INDEX + 1);
    let newer = generate(&sending, &kv, REGION);
    let new = receiver(&manager, newer.meta());
    assert!(new.progress().parts.iter().all(|part| part.synced == 0));
    assert_eq!(manager.list().len(), 1);
    let id = format!("{:016x}", newer.meta().id);
    assert!(names(manager.files()).iter().all(|name| name.contains(&id)));
}

#[test]
fn random_power_cuts_never_lose_synced_chunks() {
    let (kv, _, snapshot) = sender();
    for seed in 0..200 {
        let mut rng = rng(seed);
        let mut files = MemFiles::new();
        let mut cuts = 0;
        let whole = loop {
            let manager = open(&files);
            let mut to = match manager.receive(snapshot.meta()).unwrap() {
                Offered::Receive(receiver) => receiver,
                Offered::Complete(whole) => break whole,
            };
            let cut_after = rng.random_range(0..8);
            let mut taken = 0;
            'cut: for (file, part) in (0..).zip(to.progress().parts) {
                let described = &snapshot.meta().files[file as usize];
                let mut offset = part.synced;
                while offset < described.length {
                    if taken == cut_after && cuts < 6 {
                        break 'cut;
                    }
                    taken += 1;
                    let mut chunk = snapshot.read_chunk(file, offset).unwrap();
                    chunk.data.truncate(50);
                    chunk.crc32 = crc32fast::hash(&chunk.data);
                    to.accept(&chunk).unwrap();
                    offset += chunk.data.len() as u64;
                    if rng.random_bool(0.3) {
                        to.sync().unwrap();
                    }
                }
            }
            let synced = to.progress();
            if to.is_complete() && rng.random_bool(0.5) {
                to.finish().unwrap();
            }
            files = files.crash(&mut rng);
            cuts += 1;
            assert!(cuts < 100, "seed {seed}: it never ends");
            // After the restart, all progress that was reported as synced is still there.
            match open(&files).receive(snapshot.meta()).unwrap() {
                Offered::Receive(again) => {
                    for (now, promised) in again.progress().parts.iter().zip(&synced.parts) {
                        assert!(now.synced >= promised.synced, "seed {seed}");
                    }
                }
                Offered::Complete(_) => {}
            }
        };
        let other = MemEngine::new_pair();
        install(&other, whole);
        assert_eq!(
            snapshot_data(&other.kv, &region(REGION)),
            snapshot_data(&kv, &region(REGION)),
            "seed {seed}"
        );
    }
}

#[test]
fn crash_while_finishing_a_transfer_loses_no_received_data() {
    let (_, _, snapshot) = sender();
    let mut cut_off = 0;
    for stop in 0..60 {
        for seed in 0..20 {
            let files = MemFiles::new();
            let mut first = receiver(&open(&files), snapshot.meta());
            send(&snapshot, &mut first);
            first.sync().unwrap();
            let synced = first.progress();
            files.stop_after(stop);
            cut_off += usize::from(first.finish().is_err());
            let manager = open(&files.crash(&mut rng(seed)));
            let whole = match manager.receive(snapshot.meta()).unwrap() {
                Offered::Complete(whole) => whole,
                Offered::Receive(again) => {
                    assert_eq!(again.progress(), synced, "stop {stop}, seed {seed}");
                    again.finish().unwrap()
                }
            };
            for file in 0..6 {
                whole.verify_file(file).unwrap();
            }
        }
    }
    assert!(
        (100..1200).contains(&cut_off),
        "{cut_off} of 1200 were interrupted"
    );
}

/// An offer's metadata has no checksum of its own, so corruption in transit must be detected
/// through the snapshot ID, which is a hash of the metadata.
#[test]
fn bad_input_flipped_bit_in_offered_metadata_is_detected() {
    let (_, _, snapshot) = sender();
    let meta = snapshot.meta();
    let offered = to_raft(meta);
    for bit in 0..offered.data.len() * 8 {
        let mut data = offered.data.to_vec();
        data[bit / 8] ^= 1 << (bit % 8);
        let damaged = strata_proto::eraftpb::Snapshot {
            data: data.into(),
            ..offered.clone()
        };
        if let Ok(found) = from_raft(&damaged, MemFiles::FORM) {
            assert_eq!(&found, meta, "bit {bit}");
        }
    }
}
