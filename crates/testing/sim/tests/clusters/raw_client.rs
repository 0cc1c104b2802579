//! Tests of the production raw client's streams and retries.

use futures::FutureExt;
use futures::future::RemoteHandle;
use strata_checker::history::Action;
use strata_client::RawClient;
use strata_raftstore::Error;
use strata_sim::{AttemptResult, Crash, Fate, SharedClient};

use crate::common::{SECOND, leader_at, move_leader, ms, started};

/// Number of concurrent callers. A client uses a stream for all but 16 of them.
const CALLERS: usize = 40;

fn put(
    client: &SharedClient,
    number: usize,
    value: &'static str,
) -> RemoteHandle<strata_client::Result<()>> {
    client.spawn(|client| async move { client.put(format!("k{number}").as_bytes(), value).await })
}

#[test]
fn cancelled_put_on_a_stream_repeats_no_other_put_and_delays_only_its_key() {
    let mut cluster = started(3, 71);
    let client = SharedClient::connect(&mut cluster);
    let put_all = |value| Vec::from_iter((0..CALLERS).map(|number| put(&client, number, value)));
    // The first burst opens the stream.
    let _opening = put_all("old");
    cluster.run_for(SECOND);
    let first = client.attempts(&cluster).len();

    for store in 1..=3 {
        cluster.store_mut(store).disk.sync = (ms(50), ms(50));
    }
    let leader = leader_at(&mut cluster, "k");
    let region = cluster.region_of(b"k").id;
    let last_index = cluster.last_index(leader, region);
    let mut puts = put_all("new");
    cluster.run_for(ms(10));
    let sent = &client.attempts(&cluster)[first..];
    assert!(
        cluster.last_index(leader, region) > last_index,
        "nothing is proposed"
    );
    assert!(sent.iter().all(|attempt| attempt.fate == Fate::Unknown));
    let streamed = Vec::from_iter(sent.iter().filter(|attempt| attempt.is_streamed));
    assert_eq!(streamed.len(), CALLERS - 16);
    let cancelled = format!("k{}", CALLERS - 1);
    assert!(
        streamed
            .iter()
            .any(|attempt| attempt.actions[0].0 == cancelled)
    );

    drop(puts.pop());
    puts.push(put(&client, CALLERS - 1, "later"));
    puts.push(put(&client, CALLERS, "unrelated"));
    cluster.run_for(ms(20));
    let since = client.attempts(&cluster)[first + CALLERS..].iter();
    let since = Vec::from_iter(since.map(|attempt| attempt.actions[0].1.clone()));
    assert_eq!(since, [Action::Put("unrelated".into())]);

    cluster.run_for(SECOND);
    for put in puts {
        assert_eq!(put.now_or_never(), Some(Ok(())));
    }
    assert_eq!(client.attempts(&cluster).len(), first + CALLERS + 2);
    assert_eq!(cluster.get(&cancelled), Some("later".into()));
    cluster.finish_clean();
}

#[test]
fn batch_backs_off_while_its_region_is_unavailable() {
    let mut cluster = started(3, 72);
    let client = SharedClient::connect(&mut cluster);
    let survivor = leader_at(&mut cluster, "k") % 3 + 1;
    for store in (1..=3).filter(|store| *store != survivor) {
        cluster.crash_store(store, Crash::Kill);
    }
    let batch = client.spawn(|client| async move { client.batch_get(vec!["k".into()]).await });
    cluster.run_for(11 * SECOND);
    let result = batch.now_or_never().expect("the call has timed out");
    assert!(result.is_err_and(|error| error.is_retryable()));
    // The pauses soon reach 200 to 400 ms.
    let attempts = client.attempts(&cluster).len();
    assert!((3..60).contains(&attempts), "{attempts} attempts in 10 s");
    cluster.finish_clean();
}

#[test]
fn large_batch_stops_using_a_route_that_has_failed() {
    let mut cluster = started(3, 73);
    let client = SharedClient::connect(&mut cluster);
    let _caching = put(&client, 0, "v");
    cluster.run_for(SECOND);
    let next = leader_at(&mut cluster, "k") % 3 + 1;
    move_leader(&mut cluster, "k", next);
    let first = client.attempts(&cluster).len();
    // This makes 20 parts, of which 16 are sent at once.
    let keys = (0..20 * 1024)
        .map(|number| format!("k{number}").into())
        .collect();
    let batch = client.spawn(|client| async move { client.batch_get(keys).await });
    cluster.run_for(SECOND);
    assert_eq!(batch.now_or_never().unwrap().unwrap().len(), 1);
    let attempts = client.attempts(&cluster)[first..].iter();
    assert_eq!(
        attempts
            .filter(|attempt| attempt.fate == Fate::Refused)
            .count(),
        16
    );
}

#[test]
fn lost_attempt_is_not_executed_after_its_call_has_succeeded() {
    let write = |kind, client: RawClient| async move {
        match kind {
            "put" => client.put(b"k0", "old").await,
            "delete" => client.delete(b"k0").await,
            "batch" => client.batch_put(vec![("k0".into(), "old".into())], 0).await,
            _ => client.delete_range(b"k0", b"k1").await,
        }
    };
    for (seed, kind) in (74..).zip(["put", "delete", "batch", "range"]) {
        for leads_again in [false, true] {
            let mut cluster = started(3, seed);
            let [client, other] = [(); 2].map(|()| SharedClient::connect(&mut cluster));
            let _first = [put(&client, 0, "first"), put(&other, 1, "first")];
            cluster.run_for(SECOND);

            let late = client.hold_next_request();
            let call = client.spawn(|client| write(kind, client));
            cluster.run_for(SECOND);
            assert_eq!(call.now_or_never(), Some(Ok(())));
            if leads_again {
                let leader = leader_at(&mut cluster, "k0");
                move_leader(&mut cluster, "k0", leader % 3 + 1);
                move_leader(&mut cluster, "k0", leader);
            }
            // The other client's stamp is revoked too, which its caller does not notice.
            let newer = put(&other, 0, "new");
            cluster.run_for(SECOND);
            assert_eq!(newer.now_or_never(), Some(Ok(())));

            let late = client.spawn(|_| late);
            cluster.run_for(SECOND);
            let result = late.now_or_never().expect("a response");
            assert!(
                matches!(result, AttemptResult::Refused(Error::StaleStamp { .. })),
                "{kind}: {result:?}"
            );
            assert_eq!(cluster.get("k0"), Some("new".into()));
            cluster.finish_clean();
        }
    }
}

#[test]
fn only_the_first_write_to_a_leader_is_repeated_for_its_stamp() {
    let mut cluster = started(3, 78);
    let client = SharedClient::connect(&mut cluster);
    let _warm = client.spawn(|client| async move { client.get(b"k0").await });
    cluster.run_for(SECOND);
    let first = client.attempts(&cluster).len();
    for _ in 0..10 {
        let call = put(&client, 0, "v");
        cluster.run_for(ms(100));
        assert_eq!(call.now_or_never(), Some(Ok(())));
    }
    assert_eq!(client.attempts(&cluster).len(), first + 11);
    cluster.finish_clean();
}
