//! Tests of a single snapshot that completes, is interrupted, stalls, or becomes obsolete.

use super::*;

#[tokio::test]
async fn snapshot_is_delivered_without_resending_chunks() {
    let mut pair = pair().await;
    let snapshot = generate(&pair.leader, 7, 50);
    pair.send(&snapshot);
    pair.arrives(&snapshot).await;
    let sent = pair.leader.link.of_region(7);
    assert_eq!((sent.sent, sent.received), (1, 0));
    assert_eq!(sent.chunks_sent, chunks_of(&snapshot));
    assert_eq!(pair.leader.metrics.snapshots_sent.get(), 1);
    let received = pair.follower.link.of_region(7);
    assert_eq!((received.sent, received.received), (0, 1));
    // The receiver already has the snapshot, so offering it again sends no chunks.
    pair.send(&snapshot);
    pair.arrives(&snapshot).await;
    assert_eq!(pair.leader.chunks_sent(7), chunks_of(&snapshot));
    eventually("no transfer is in flight", || {
        pair.leader.link.of_region(7).in_flight.is_empty()
            && pair.follower.link.of_region(7).in_flight.is_empty()
    })
    .await;
}

#[tokio::test]
async fn transfer_resumes_from_synced_data_after_a_broken_connection() {
    let half = 100 * CHUNK as usize;
    let faults = vec![(half, Fault::Cut), (half / 2, Fault::Cut)];
    let mut pair = pair_with(&small_config(), faults).await;
    let snapshot = generate(&pair.leader, 7, 200);
    pair.send(&snapshot);
    pair.arrives(&snapshot).await;
    // The proxy may never cut the second connection. If the receiver is still closing the first,
    // broken stream, it refuses the second stream as busy. The second connection then ends before
    // it has carried enough bytes to be cut.
    let refused = pair.follower.metrics.snapshots_refused.get();
    let cuts = pair.proxy.faults.load(Ordering::Relaxed) as u64;
    assert!(cuts == 2 || (cuts == 1 && refused > 0), "{cuts} cuts");
    let connections = pair.proxy.connections.load(Ordering::Relaxed) as u64;
    assert_eq!(connections, cuts + refused + 1);
    // After each broken stream, only the chunks that were in flight are sent again.
    let (sent, all) = (pair.leader.chunks_sent(7), chunks_of(&snapshot));
    assert!(
        (all + 1..=all + cuts * (WINDOW_CHUNKS + 1)).contains(&sent),
        "{sent} of {all}"
    );
    assert_eq!(
        pair.leader.metrics.snapshot_streams_broken.get(),
        cuts + refused
    );
}

#[tokio::test]
async fn transfer_resumes_from_synced_data_after_a_receiver_restart() {
    let config = small_config();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // Freeze the connection after the first sync, which happens at 16 MiB.
    let mut faults = vec![(17 << 20, Fault::Freeze)];
    // Cut all later connections, so that no retry completes the transfer before the receiver is
    // restarted.
    faults.resize(1_000, (0, Fault::Cut));
    let proxy = Proxy::to(address, faults).await;
    let addresses = ["127.0.0.1:1", &proxy.address];
    let mut leader = Node::new(&config, LEADER, &MemFiles::new(), addresses);
    let files = MemFiles::new();
    let first = Node::new(&config, FOLLOWER, &files, addresses);
    let serving = first.serve(listener);
    let snapshot = generate(&leader, 7, 5_000);
    leader.link.clone().send(FOLLOWER, message(&snapshot));
    eventually("the proxy is frozen", || {
        proxy.faults.load(Ordering::Relaxed) >= 1
    })
    .await;
    // Wait until 16.5 MiB have arrived, which shows that the first 16 MiB were synced. Read the
    // progress on the receiver, because the frozen proxy passes no more responses to the sender.
    eventually("more than 16 MiB arrived", || {
        let held = first.link.of_region(7).in_flight;
        held.values().any(|transfer| transfer.held_bytes > 33 << 19)
    })
    .await;
    // Simulate a power failure: unsynced data is lost, and nothing is closed cleanly.
    let files = files.crash_hard();
    drop((serving, first));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut second = Node::new(&config, FOLLOWER, &files, addresses);
    let _serving = second.serve(listener);
    let sender = &leader.link.connections.cluster;
    let mut hello = second.link.connections.cluster.hello(sender.store_id, 0);
    hello.address = address;
    assert_eq!(sender.on_hello(&hello, &[], 0).refusal, "");
    drop(proxy);
    assert_eq!(second.delivered().await, message(&snapshot));
    assert!(leader.report().await.2);
    assert_same(&snapshot, &second.manager);
    let (sent, all) = (leader.chunks_sent(7), chunks_of(&snapshot));
    let again = sent - all;
    // Only the chunks between the last sync (16 MiB) and the freeze (17 MiB) are sent again, plus
    // at most one flow-control window.
    assert!(
        (1..=256 + WINDOW_CHUNKS + 1).contains(&again),
        "{again} chunks were resent"
    );
}

#[tokio::test]
async fn frozen_stream_times_out_with_at_most_one_window_in_flight() {
    let mut config = small_config();
    // Use long timeouts, so that the first stream reaches the injected fault even if the test's
    // thread stalls.
    config.transport.handshake_time = Duration::from_secs(4);
    config.snapshot.stall_time = Duration::from_secs(4);
    config.snapshot.send_timeout = Duration::from_secs(6);
    config.snapshot.max_waiting = 1;
    let frozen = (40 * CHUNK as usize, Fault::Freeze);
    // All later connections freeze before the handshake completes.
    let mut faults = vec![(100, Fault::Freeze); 100];
    faults[0] = frozen;
    let mut pair = pair_with(&config, faults).await;
    let snapshot = generate(&pair.leader, 7, 200);
    pair.send(&snapshot);
    // The queue is full, so a second snapshot fails.
    pair.send(&generate(&pair.leader, 8, 1));
    assert_eq!(pair.leader.report().await, (8, 82, false));
    assert_eq!(pair.leader.report().await, (7, 72, false));
    let sent = pair.leader.chunks_sent(7);
    assert!(sent <= 40 + WINDOW_CHUNKS, "{sent} chunks were sent");
    assert_eq!(pair.leader.metrics.snapshots_send_failed.get(), 2);
    // The receiver closes the partial files, but keeps them on disk for a later attempt.
    eventually("the receiver abandons the stream", || {
        let listed = pair.follower.manager.list();
        listed.len() == 1 && listed[0].uses == 0 && !listed[0].complete
    })
    .await;
    eventually("its slot is free", || {
        pair.follower.link.slots.lock().slots.in_use() == 0
    })
    .await;
}

#[tokio::test]
async fn store_stops_sending_when_it_loses_leadership() {
    let config = {
        let mut config = small_config();
        // Limit the rate, so that the test can observe the transfer in flight.
        config.snapshot.rate_limit = Size(50 * CHUNK);
        config
    };
    let mut pair = pair_with(&config, Vec::new()).await;
    let snapshot = generate(&pair.leader, 7, 1000);
    pair.send(&snapshot);
    eventually("a chunk was transferred", || {
        let in_flight = pair.follower.link.of_region(7).in_flight;
        in_flight.values().any(|transfer| transfer.held_bytes > 0)
    })
    .await;
    pair.leader.store.leads.store(false, Ordering::Relaxed);
    assert_eq!(pair.leader.report().await, (7, 72, false));
    assert!(pair.leader.chunks_sent(7) < 900);
    pair.send(&snapshot);
    assert_eq!(pair.leader.report().await, (7, 72, false));
}

#[tokio::test]
async fn a_snapshot_whose_files_are_gone_is_reported_as_failed() {
    let mut pair = pair().await;
    let snapshot = generate(&pair.leader, 7, 5);
    let message = message(&snapshot);
    drop(snapshot);
    assert_eq!(pair.leader.manager.retain(|_| false).unwrap().len(), 1);
    pair.leader.link.clone().send(FOLLOWER, message);
    assert_eq!(pair.leader.report().await, (7, 72, false));
    assert_eq!(pair.proxy.connections.load(Ordering::Relaxed), 0);
}
