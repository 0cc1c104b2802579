//! Tests with several snapshots: permits, the rate limit, and one snapshot replacing another.

use super::*;

#[tokio::test]
async fn snapshot_refused_as_busy_is_retried() {
    let mut config = small_config();
    config.snapshot.max_concurrent = 1;
    let mut pair = pair_with(&config, Vec::new()).await;
    let snapshot = generate(&pair.leader, 7, 20);
    let other = {
        let mut slots = pair.follower.link.slots.lock();
        slots.slots.enter(99, 3, TERM).unwrap()
    };
    pair.send(&snapshot);
    eventually("a refusal and another stream", || {
        pair.follower.metrics.snapshots_refused.get() >= 2
    })
    .await;
    assert_eq!(pair.leader.chunks_sent(7), 0);
    pair.follower.link.slots.lock().slots.leave(other);
    pair.arrives(&snapshot).await;
}

#[tokio::test]
async fn all_snapshots_arrive_despite_a_low_concurrency_limit() {
    let mut config = small_config();
    config.snapshot.max_concurrent = 2;
    let mut pair = pair_with(&config, Vec::new()).await;
    let snapshots: Vec<_> = (7..17).map(|id| generate(&pair.leader, id, 20)).collect();
    for snapshot in &snapshots {
        pair.send(snapshot);
    }
    for _ in &snapshots {
        assert!(pair.leader.report().await.2);
    }
    for snapshot in &snapshots {
        assert_same(snapshot, &pair.follower.manager);
    }
}

#[tokio::test]
async fn newer_snapshot_replaces_an_older_one_for_the_same_peer() {
    let mut config = small_config();
    config.snapshot.rate_limit = Size(50 * CHUNK);
    let mut pair = pair_with(&config, Vec::new()).await;
    let slow = generate(&pair.leader, 7, 5000);
    pair.send(&slow);
    eventually("a chunk was transferred", || pair.leader.chunks_sent(7) > 0).await;
    // Raft abandons the snapshot and sends a newer one.
    let small = generate(&pair.leader, 7, 10);
    assert_ne!(small.meta().id, slow.meta().id);
    pair.send(&small);
    pair.arrives(&small).await;
    eventually("the earlier transfer has ended", || {
        pair.leader.link.of_region(7).in_flight.is_empty()
    })
    .await;
    assert!(
        pair.leader.reports.try_recv().is_err(),
        "one report for both"
    );
    assert_eq!(
        pair.follower.manager.list().len(),
        1,
        "the partial files are removed"
    );
}

#[tokio::test]
async fn rate_limit_is_shared_by_all_transfers() {
    let mut config = small_config();
    config.snapshot.rate_limit = Size(200 * CHUNK);
    let mut pair = pair_with(&config, Vec::new()).await;
    let snapshots: Vec<_> = (7..9).map(|id| generate(&pair.leader, id, 100)).collect();
    let begun = Instant::now();
    for snapshot in &snapshots {
        pair.send(snapshot);
    }
    for _ in &snapshots {
        assert!(pair.leader.report().await.2);
    }
    // Sending 200 chunks at 200 per second takes a second. The initial burst that the rate limit
    // allows saves a tenth of a second.
    assert!(
        begun.elapsed() >= Duration::from_millis(850),
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test]
async fn new_stream_replaces_a_dead_stream_from_the_same_store() {
    let mut config = small_config();
    config.snapshot.stall_time = 10 * TIMEOUT;
    let mut pair = pair_with(&config, Vec::new()).await;
    let snapshot = generate(&pair.leader, 7, 20);
    let (frames, mut replies) = raw_stream(&pair).await;
    let offer = snapshot_frame::Frame::Offer(SnapshotOffer {
        message: Some(message(&snapshot)),
    });
    frames.send(frame(offer)).await.unwrap();
    let progress = replies.message().await.unwrap().unwrap().reply;
    assert!(
        matches!(progress, Some(snapshot_reply::Reply::Progress(_))),
        "{progress:?}"
    );
    // The first stream sends nothing more, and does not time out during the test.
    pair.send(&snapshot);
    pair.arrives(&snapshot).await;
    // The follower refuses new streams until the dead stream's task has closed its files.
    let refused = pair.follower.metrics.snapshots_refused.get();
    assert!(refused > 0);
    assert_eq!(pair.leader.metrics.snapshot_streams_broken.get(), refused);
    assert!(replies.message().await.unwrap().is_none());
    drop(frames);
}
