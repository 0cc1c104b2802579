//! Overload: excess writes are refused as busy, and accepted writes complete in time.
//!
//! Closed-loop clients first measure the cluster's capacity. To make the disk the bottleneck,
//! rather than the CPU or the load generator, log syncs are delayed by [`SLOW_SYNC`] and
//! replication batches are kept small.
//!
//! The tests assert wall-clock latency limits, so only `make soak` runs them, one at a time. The
//! limits are raised if the machine was already slow while the capacity was measured.

use bytes::Bytes;
use std::time::{Duration, Instant};
use strata_tests::steps::overload::{MEMORY_MAX, assert_memory, direct_puts, terms};
use strata_tests::{
    Cluster, ClusterOptions, DirectPuts, LoadResponses, SyncShim, closed_loop, open_loop,
    percentile,
};

/// Delay added to each sync of a Raft engine's log.
pub const SLOW_SYNC: Duration = Duration::from_millis(40);
/// Deadline of a call.
pub const DEADLINE: Duration = Duration::from_secs(2);
/// Maximum latency of an accepted write on an otherwise idle machine. A write is refused if it
/// would wait for more than half of its deadline.
const ACCEPTED_MAX: Duration = Duration::from_millis(1500);
/// Maximum latency of a write that is sent after the overload has ended. The limit assumes an
/// otherwise idle machine.
const AFTERWARDS_MAX: Duration = Duration::from_secs(1);
/// Maximum time that an overloaded cluster may take to refuse a write, on an otherwise idle
/// machine. This is far below the write's deadline.
const REFUSED_MAX: Duration = Duration::from_millis(400);
/// Maximum latency of small writes while a value of the maximum size is written, on an otherwise
/// idle machine.
const STALL_MAX: Duration = Duration::from_millis(200);
/// Number of closed-loop clients, enough to keep the disk busy.
const CLOSED_CLIENTS: usize = 64;
/// The offered load, as a multiple of the cluster's capacity.
const OVERLOAD_FACTOR: f64 = 3.0;
/// How long the overload lasts.
const OFFERED_TIME: Duration = Duration::from_secs(6);

/// Returns options for three nodes whose logs take `delay` longer to sync.
///
/// The first elections can leave the leaders uneven. Balancing would then transfer one during the
/// load, and a test could not tell that from an election, so the cluster does not balance.
pub fn slow_disks(delay: Duration) -> ClusterOptions {
    let mut environment = SyncShim::build().slow_environment(delay);
    for (key, value) in [
        ("STRATA_RAFT_MAX_INFLIGHT_MESSAGES", "1"),
        ("STRATA_RAFT_MAX_MESSAGE_SIZE", "4KiB"),
        ("STRATA_RAFT_SHARED_ENTRY_COMMANDS", "32"),
    ] {
        environment.push((key.into(), value.into()));
    }
    ClusterOptions {
        environment,
        ..ClusterOptions::default()
    }
    .stable()
}

/// Runs closed-loop clients, each of which waits for a response before its next call.
async fn closed(puts: &DirectPuts, clients: usize, seconds: u64) -> LoadResponses {
    let puts = puts.clone();
    let time = Duration::from_secs(seconds);
    closed_loop(clients, time, move |number| puts.put(number)).await
}

/// Sends puts at three times the cluster's capacity over `connections` connections, and checks the
/// responses during and after that load. No node may have more than `memory_max` resident bytes.
pub async fn assert_excess_is_refused(connections: usize, memory_max: u64) {
    let mut cluster = Cluster::start_with(slow_disks(SLOW_SYNC)).await;
    let puts = direct_puts(&cluster, b"overload", connections, DEADLINE).await;
    excess_is_refused(&cluster, &puts).await.unwrap();
    assert_memory(&mut cluster, memory_max);
    cluster.assert_replicas_equal().await;
}

/// Overloads the cluster with puts, and checks the responses and their latencies. Returns the first
/// failed check as the error.
async fn excess_is_refused(cluster: &Cluster, puts: &DirectPuts) -> Result<(), String> {
    let hold = |holds: bool, what: String| if holds { Ok(()) } else { Err(what) };
    let idle = closed(puts, 1, 2).await;
    let served = closed(puts, CLOSED_CLIENTS, 4).await;
    println!("idle: {}", idle.summary());
    println!("served: {}", served.summary());
    hold(
        served.other.is_empty() && served.busy.is_empty(),
        format!("{:?}", served.other),
    )?;

    let before = terms(cluster).await;
    let load = puts.clone();
    let rate = OVERLOAD_FACTOR * served.rate();
    let offered = open_loop(rate, OFFERED_TIME, move |number| load.put(number)).await;
    let after = closed(puts, 1, 2).await;
    println!("offered {rate:.0} a second: {}", offered.summary());
    println!("afterwards: {}", after.summary());

    let elected = before != terms(cluster).await;
    hold(!elected, "there was an election".to_owned())?;
    hold(
        offered.other.is_empty() && offered.unsent == 0,
        format!("{:?}, {} unsent", offered.other, offered.unsent),
    )?;
    // About a third of the calls are served and the rest are refused. The bounds are loose, because
    // the machine's speed may vary during the test.
    let all = offered.acknowledged.len() + offered.busy.len();
    hold(
        offered.busy.len() * 4 >= all && offered.acknowledged.len() * 8 >= all,
        "too few are refused, or too few acknowledged".to_owned(),
    )?;
    // Each latency limit below is the larger of a constant and a multiple of `usual`, which was
    // measured before the overload. On an idle machine, the constant is larger.
    let usual = percentile(&served.acknowledged, 0.99);
    let accepted = percentile(&offered.acknowledged, 0.99);
    hold(
        accepted <= ACCEPTED_MAX.max(usual * 8),
        format!("an accepted write takes {accepted:?}, usual is {usual:?}"),
    )?;
    let usual = percentile(&idle.acknowledged, 0.99);
    let refused = percentile(&offered.busy, 0.99);
    hold(
        refused <= REFUSED_MAX.max(usual * 4),
        format!("a refusal takes {refused:?}, a write on idle nodes {usual:?}"),
    )?;
    // All accepted writes have completed by now, so the region is idle.
    hold(
        after.other.is_empty() && after.busy.is_empty(),
        format!("afterwards {:?}", after.other),
    )?;
    let (first, later) = (after.acknowledged[0], percentile(&after.acknowledged, 0.99));
    hold(
        first.max(later) <= AFTERWARDS_MAX.max(usual * 8),
        format!("afterwards the first takes {first:?}, others {later:?}, usual is {usual:?}"),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_cluster_refuses_excess_writes_and_keeps_latency_bounded() {
    assert_excess_is_refused(8, MEMORY_MAX).await;
}

/// Measures how long small writes stall while values of the maximum size are written. Returns the
/// highest latency of a small write, and the limit that this latency must not exceed.
///
/// The limit is [`STALL_MAX`], or more on a busy machine. Small and large writes are first measured
/// separately, and their highest latencies are added. If 120% of that sum exceeds `STALL_MAX`, it
/// becomes the limit.
async fn stall_of_small_clients(cluster: &mut Cluster) -> (Duration, Duration) {
    const SMALL_CLIENTS: usize = 255;
    const SECONDS: u64 = 3;
    let puts = direct_puts(cluster, b"large", 8, DEADLINE).await;
    closed(&puts, SMALL_CLIENTS, 1).await;
    let usual = closed(&puts, SMALL_CLIENTS, SECONDS).await;
    println!("alone: {}", usual.summary());

    let large = DirectPuts {
        connections: direct_puts(cluster, b"large", 1, DEADLINE)
            .await
            .connections,
        prefix: Bytes::from_static(b"large-one"),
        // Stay just below the 8 MiB limit of a Raft entry, to leave space for the entry's overhead.
        value: Bytes::from(vec![b'L'; (8 << 20) - 1024]),
        ..puts.clone()
    };
    let large_alone = closed(&large, 1, 1).await;
    println!("large alone: {}", large_alone.summary());
    let before = terms(cluster).await;
    let large = tokio::spawn(async move {
        let begun = Instant::now();
        tokio::time::sleep(Duration::from_millis(500)).await;
        let mut responses = Vec::new();
        while begun.elapsed() < Duration::from_secs(SECONDS - 1) {
            let sent = Instant::now();
            let response = large.put(responses.len() as u64).await;
            responses.push((response, sent.elapsed()));
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        responses
    });
    let beside = closed(&puts, SMALL_CLIENTS, SECONDS).await;
    let large = large.await.unwrap();
    let memory = assert_memory(cluster, 3 * MEMORY_MAX);
    println!(
        "beside: {}; large: {large:?}; at most {memory} MiB a node",
        beside.summary()
    );

    assert_eq!(before, terms(cluster).await, "there was an election");
    assert!(!large.is_empty(), "no large value was sent");
    for (response, _) in &large {
        assert_eq!(*response, strata_tests::CallResponse::Acknowledged);
    }
    assert!(
        beside.other.is_empty() && beside.busy.is_empty(),
        "{:?}",
        beside.other
    );
    // Add the full duration of a large write to the limit, because all three nodes share this
    // machine's disk and CPU while they write the value.
    let alone = percentile(&usual.acknowledged, 1.0) + percentile(&large_alone.acknowledged, 1.0);
    let bound = STALL_MAX.max(alone * 6 / 5);
    (percentile(&beside.acknowledged, 1.0), bound)
}

#[tokio::test(flavor = "multi_thread")]
async fn maximum_size_write_does_not_stall_small_writes() {
    let (stall, bound) = stall_of_small_clients(&mut Cluster::start_stable().await).await;
    assert!(
        stall <= bound,
        "small writes stalled for {stall:?}, at most {bound:?}"
    );
}
