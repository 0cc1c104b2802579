//! Transfers resume after streams break, and after receivers or senders restart.

use super::*;

#[test]
fn broken_stream_resumes_after_the_synced_data() {
    let (snapshot, manager) = (snapshot(), manager(&MemFiles::new()));
    let all = chunks_of(snapshot.meta());
    for cut in [0, 1, 7] {
        let (mut sender, mut receiver) = (new_sender(&snapshot), new_receiver(&manager));
        let end = run(&mut sender, &mut receiver, break_at(cut));
        assert!(matches!(end, End::Broken), "{end:?}");
        receiver.close().unwrap();
    }
    // The next stream carries exactly the missing chunks.
    assert_eq!(completes(&snapshot, &manager), all - 8);
}

#[test]
fn restarted_receiver_resumes_after_the_synced_data() {
    // Use a snapshot that is large enough for the receiver to sync during the transfer.
    let snapshot = snapshot_of(17, 20, 1 << 20);
    let files = MemFiles::new();
    let options = TransferOptions::default();
    let sender = || {
        let message = raft_message(snapshot.meta());
        SnapshotSender::new(snapshot.clone(), message, &options, Duration::ZERO)
    };
    let whole = |bytes: u64| bytes.div_ceil(1 << 20);
    let all: u64 = snapshot.meta().files.iter().map(|f| whole(f.length)).sum();
    let mut receiver = new_receiver(&manager(&files));
    let end = run(&mut sender(), &mut receiver, break_at(19));
    assert!(matches!(end, End::Broken), "{end:?}");
    // Simulate a power loss: nothing is closed, and unsynced data is lost.
    let files = files.crash_hard();
    drop(receiver);
    let manager = manager(&files);
    let mut second = sender();
    let end = run(&mut second, &mut new_receiver(&manager), keep_running);
    assert!(matches!(end, End::Delivered(_)), "{end:?}");
    assert_eq!(second.chunks_sent(), all - 16, "16 MiB of 19 were synced");
    assert_same(&snapshot, &manager);
}

#[test]
fn new_snapshot_discards_the_partial_files_of_the_previous_one() {
    let (old, new, manager) = (
        snapshot(),
        snapshot_of(18, 20, CHUNK),
        manager(&MemFiles::new()),
    );
    let mut receiver = new_receiver(&manager);
    let end = run(&mut new_sender(&old), &mut receiver, break_at(9));
    assert!(matches!(end, End::Broken), "{end:?}");
    receiver.close().unwrap();
    assert_eq!(completes(&new, &manager), chunks_of(new.meta()));
    assert_eq!(manager.list().len(), 1, "{manager:?}");
}

#[test]
fn restarted_sender_resumes_the_transfer_of_the_same_snapshot() {
    // Two snapshots of the same state have the same ID, even if they are generated in different
    // directories.
    let (first, second) = (snapshot(), snapshot());
    let manager = manager(&MemFiles::new());
    let mut receiver = new_receiver(&manager);
    let end = run(&mut new_sender(&first), &mut receiver, break_at(5));
    assert!(matches!(end, End::Broken), "{end:?}");
    receiver.close().unwrap();
    assert_eq!(completes(&second, &manager), chunks_of(first.meta()) - 5);
}

#[test]
fn only_the_corrupt_file_is_resent_after_a_checksum_mismatch() {
    let (snapshot, files) = (snapshot(), MemFiles::new());
    let manager = manager(&files);
    let flip = |frame: &mut SnapshotFrame| {
        if matches!(frame.frame, Some(Frame::End(_))) {
            let names = strata_storage::snapshot::FileStore::list(&files).unwrap();
            let part = names.iter().find(|(name, _)| name.ends_with("raw.part"));
            files.flip_bit(&part.unwrap().0, 77);
        }
        ControlFlow::Continue(())
    };
    let end = run(
        &mut new_sender(&snapshot),
        &mut new_receiver(&manager),
        flip,
    );
    let End::Refused(SnapshotError::FileChecksum { .. }, SendError::Refused { kind, .. }) = end
    else {
        panic!("{end:?}");
    };
    assert_eq!(kind, SnapshotRefusalKind::DamagedFile);
    nothing_is_complete(&manager);
    // The two files have the same length, and only the corrupt file is resent.
    assert_eq!(
        completes(&snapshot, &manager),
        chunks_of(snapshot.meta()) / 2
    );
}

#[test]
fn sender_times_out_when_the_receiver_is_silent() {
    let (snapshot, manager) = (snapshot(), manager(&MemFiles::new()));
    let (mut sender, mut receiver) = (new_sender(&snapshot), new_receiver(&manager));
    let stall = options().stall_time;
    let offer = sender.next_frame().unwrap().unwrap();
    sender.check_stall(stall - MS).unwrap();
    let received = receiver.handle(MS, offer, wanted);
    let Received::Reply(response) = received else {
        panic!("{received:?}");
    };
    sender.handle(stall - MS, response).unwrap();
    sender.check_stall(stall * 2 - MS * 2).unwrap();
    assert_eq!(sender.stalls_at(), stall * 2 - MS);
    let cause = sender.check_stall(stall * 2 - MS).unwrap_err();
    assert!(matches!(cause, SendError::Stalled { .. }));
    assert!(!is_abandoned(&cause), "a stalled stream is retried");
    // Time that the sender spends waiting for the rate limit does not count towards the stall
    // timeout.
    sender.reset_stall_timer(stall * 2);
    sender.check_stall(stall * 3 - MS).unwrap();
}

#[test]
fn receiver_keeps_partial_files_when_the_sender_goes_silent() {
    let (snapshot, manager) = (snapshot(), manager(&MemFiles::new()));
    let mut receiver = new_receiver(&manager);
    let end = run(&mut new_sender(&snapshot), &mut receiver, break_at(4));
    assert!(matches!(end, End::Broken), "{end:?}");
    let stall = options().stall_time;
    assert_eq!(receiver.stalls_at(), stall);
    assert!(receiver.check_stall(stall - MS).is_none());
    assert_eq!(receiver.progress().unwrap().0, 4 * CHUNK as u64);
    let Some(Received::Refused { error, reply }) = receiver.check_stall(stall) else {
        panic!("the stream did not time out");
    };
    assert!(matches!(
        error,
        SnapshotError::Stalled { silent_ms: 10_000 }
    ));
    assert!(matches!(reply.reply, Some(Reply::Refused(_))));
    assert!(
        receiver.check_stall(stall * 9).is_none(),
        "it times out once"
    );
    assert!(receiver.progress().is_none());
    assert_eq!(
        completes(&snapshot, &manager),
        chunks_of(snapshot.meta()) - 4
    );
}

/// Each seed determines which frames and responses are lost, duplicated or corrupted, when streams
/// break, and when the receiver loses power. The snapshot must always arrive intact within a
/// bounded number of streams. Its Raft message must not be delivered before the snapshot is
/// complete.
#[test]
fn snapshot_arrives_intact_despite_random_faults() {
    let snapshot = snapshot();
    for seed in 0..300 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut files = MemFiles::new();
        let mut manager = manager(&files);
        let mut delivered = false;
        for _ in 0..400 {
            let mut sender = new_sender(&snapshot);
            let mut receiver = new_receiver(&manager);
            delivered = faulty_stream(&mut rng, &mut sender, &mut receiver);
            assert!(!sender.is_done() || delivered, "seed {seed}");
            if delivered {
                break;
            }
            nothing_is_complete(&manager);
            if rng.random_bool(0.2) {
                files = files.crash(&mut rng);
                drop(receiver);
                manager = self::manager(&files);
            } else {
                receiver.close().unwrap();
            }
        }
        assert!(delivered, "seed {seed}");
        assert_same(&snapshot, &manager);
    }
}

/// Runs one stream with random faults, and returns whether the message was delivered.
fn faulty_stream(
    rng: &mut ChaCha8Rng,
    sender: &mut SnapshotSender<MemFiles>,
    receiver: &mut SnapshotReceiver<MemFiles>,
) -> bool {
    while let Ok(Some(mut frame)) = sender.next_frame() {
        let fault = rng.random_range(0..120);
        if fault == 0 {
            return false;
        }
        if let (1, Some(Frame::Chunk(chunk))) = (fault, &mut frame.frame) {
            let mut data = chunk.data.to_vec();
            let at = rng.random_range(0..data.len());
            data[at] ^= 1 << rng.random_range(0..8);
            chunk.data = data.into();
        }
        let copies = if fault == 2 { 2 } else { u32::from(fault != 3) };
        for _ in 0..copies {
            let lost = rng.random_range(0..120) == 0;
            let handled = match receiver.handle(Duration::ZERO, frame.clone(), wanted) {
                Received::Reply(reply) if lost => {
                    drop(reply);
                    Ok(())
                }
                Received::Reply(reply) => sender.handle(Duration::ZERO, reply),
                Received::Complete { reply, .. } => {
                    if !lost {
                        sender.handle(Duration::ZERO, reply).unwrap();
                    }
                    return true;
                }
                Received::Refused { error, reply } => {
                    assert!(!error.is_fatal(), "{error}");
                    sender.handle(Duration::ZERO, reply)
                }
            };
            if handled.is_err() {
                return false;
            }
        }
    }
    // The sender is waiting for a response that was lost.
    assert!(sender.check_stall(options().stall_time).is_err());
    false
}
