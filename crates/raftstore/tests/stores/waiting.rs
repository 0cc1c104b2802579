//! Requests that wait for a leader, a quorum or capacity. Each request gets a response by its
//! deadline, and the response says whether the request may have been executed.
//!
//! The tests partition, overload or stop an in-memory cluster while requests are in flight. They
//! check each response, and the cluster's data after it has recovered.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::common::*;
use strata_raftstore::{Error, Reply, Request, RequestBody, StoreEvent, StoreOptions};

#[test]
fn parked_request_is_refused_if_no_leader_is_elected() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    let old = cluster.leader(region_id).unwrap();
    cluster.cut.insert(old);
    cluster.run(Duration::from_secs(2));
    let begin = cluster.now;
    let body = write(&[("a", Some("1"), 0)]);
    let response = cluster.send(old, region_id, body);
    assert!(
        response.try_recv().is_err(),
        "responded without waiting for a leader"
    );
    let error = refused(cluster.wait(&response));
    assert_eq!(
        error,
        Error::NotLeader {
            region_id,
            leader: None
        }
    );
    let waited = cluster.now - begin;
    assert!(
        waited >= Duration::from_millis(300) && waited < Duration::from_millis(400),
        "{waited:?}"
    );
}

#[test]
fn parked_request_is_served_once_a_leader_is_elected() {
    let options = StoreOptions {
        park_time: Duration::from_secs(5),
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    let region_id = cluster.region_of(b"a");
    let body = write(&[("a", Some("1"), 0)]);
    let first = cluster
        .regions
        .iter()
        .find(|region| region.id == region_id)
        .unwrap();
    let response = cluster.send(first.peers[0].store_id, region_id, body);
    assert_eq!(written(cluster.wait(&response)).len(), 1);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
}

/// A proposed write that cannot reach a quorum is reported as undetermined, not as failed, because
/// it may still be committed.
#[test]
fn proposed_write_without_a_quorum_is_undetermined() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    let old = cluster.leader(region_id).unwrap();
    cluster.cut.insert(old);
    let response = cluster.send(old, region_id, write(&[("a", Some("1"), 0)]));
    let error = refused(cluster.wait(&response));
    assert!(matches!(error, Error::Undetermined { .. }), "{error:?}");
}

/// A proposed write times out at its deadline, even if the leader does not change.
#[test]
fn proposed_write_is_undetermined_at_its_deadline() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    for id in 1..=3 {
        cluster.nodes.get_mut(&id).unwrap().disk_works = false;
    }
    let begin = cluster.now;
    let response = cluster.send(leader, region_id, write(&[("a", Some("1"), 0)]));
    let error = refused(cluster.wait(&response));
    assert!(matches!(error, Error::Undetermined { .. }), "{error:?}");
    assert!(cluster.now - begin <= Duration::from_secs(2));
    for id in 1..=3 {
        cluster.release_disk(id);
    }
    cluster.run(Duration::from_secs(2));
    assert_eq!(
        cluster.get("a").as_deref(),
        Some("1"),
        "it was executed late"
    );
}

#[test]
fn expired_and_cancelled_requests_are_never_proposed() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    let mut header = cluster.header(region_id);
    header.deadline = cluster.now;
    let response = cluster.send_with(leader, header, write(&[("a", Some("1"), 0)]));
    assert_eq!(refused(cluster.wait(&response)), Error::DeadlineExceeded);

    // Cancel a request while it is parked.
    cluster.cut.insert(leader);
    cluster.run(Duration::from_secs(2));
    let (sender, receiver) = channel();
    let request = Request {
        header: cluster.header(region_id),
        body: write(&[("a", Some("2"), 0)]),
    };
    let reply = Reply::new(move |result| drop(sender.send(result)));
    let now = cluster.clock(leader);
    let node = cluster.nodes.get_mut(&leader).unwrap();
    let (token, effects) = node.core.execute(now, request, reply);
    assert!(effects.is_empty(), "{effects:?}");
    drop(token);
    assert_eq!(refused(cluster.wait(&receiver)), Error::Cancelled);
    cluster.cut.clear();
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.get("a"), None);
}

/// Writes beyond the limit on uncommitted entries wait for capacity. They are refused as busy if no
/// capacity becomes free in time.
#[test]
fn writes_beyond_the_uncommitted_limit_are_refused_as_busy() {
    let options = StoreOptions {
        max_uncommitted_bytes: 2000,
        max_write_wait: Duration::from_millis(300),
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    for id in 1..=3 {
        cluster.nodes.get_mut(&id).unwrap().disk_works = false;
    }
    let value = "v".repeat(900);
    let responses: Vec<_> = (0..6)
        .map(|_| cluster.send(leader, region_id, write(&[("a", Some(&value), 0)])))
        .collect();
    cluster.run(Duration::from_millis(400));
    let results: Vec<_> = responses
        .iter()
        .filter_map(|one| one.try_recv().ok())
        .collect();
    assert!(
        !results.is_empty() && results.len() < 6,
        "{}",
        results.len()
    );
    for result in results {
        let error = refused(result);
        assert!(matches!(error, Error::ServerIsBusy { .. }), "{error:?}");
    }
    for id in 1..=3 {
        cluster.release_disk(id);
    }
    written(cluster.put("a", "1"));
}

/// Sends a put with a distant deadline, so that the put is never refused because of its deadline.
fn send_put(cluster: &mut Cluster, key: &str) -> Receiver<Outcome> {
    let region_id = cluster.region_of(key.as_bytes());
    let leader = cluster.leader(region_id).unwrap();
    let mut header = cluster.header(region_id);
    header.deadline = cluster.now + Duration::from_secs(60);
    cluster.send_with(leader, header, write(&[(key, Some("1"), 0)]))
}

#[test]
fn write_spike_during_a_short_disk_stall_is_not_refused() {
    let mut cluster = elected(3);
    for node in cluster.nodes.values_mut() {
        node.disk_works = false;
    }
    let mut responses = Vec::new();
    for _ in 0..8 {
        responses.extend((0..200).map(|_| send_put(&mut cluster, "a")));
        cluster.run(Duration::from_millis(100));
    }
    for id in 1..=3 {
        cluster.release_disk(id);
    }
    for response in &responses {
        written(cluster.wait(response));
    }
}

#[test]
fn queued_write_is_refused_after_max_write_wait() {
    let max_write_wait = Duration::from_secs(1);
    let options = StoreOptions {
        max_write_wait,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    for node in cluster.nodes.values_mut() {
        node.disk_works = false;
    }
    // Reach the limit on proposals in flight, so that the next write is queued instead of proposed.
    let proposed: Vec<_> = (0..1000).map(|_| send_put(&mut cluster, "a")).collect();
    cluster.run(Duration::from_millis(600));
    let begin = cluster.now;
    let queued = send_put(&mut cluster, "a2");
    let error = refused(cluster.wait(&queued));
    assert!(matches!(error, Error::ServerIsBusy { .. }), "{error:?}");
    let waited = cluster.now - begin;
    assert!(
        (max_write_wait..=max_write_wait + TICK).contains(&waited),
        "{waited:?}"
    );
    for id in 1..=3 {
        cluster.release_disk(id);
    }
    for response in &proposed {
        written(cluster.wait(response));
    }
    assert_eq!(cluster.get("a2"), None);
}

/// Every request gets exactly one response, even if its store is dropped. A proposed write may
/// still be executed, so it is reported as undetermined. A read simply fails with `Stopping`.
#[test]
fn dropped_store_responds_to_all_pending_requests() {
    let mut cluster = elected(3);
    let region_id = cluster.region_of(b"a");
    let leader = cluster.leader(region_id).unwrap();
    cluster.cut.insert(leader);
    let proposed = cluster.send(leader, region_id, write(&[("a", Some("2"), 0)]));
    let (sender, read) = channel();
    let request = Request {
        header: cluster.header(region_id),
        body: get("a"),
    };
    let reply = Reply::new(move |result| drop(sender.send(result)));
    cluster.run(cluster.options.election_timeout());
    cluster.event(leader, StoreEvent::Request { request, reply });
    cluster.nodes.remove(&leader);
    assert!(matches!(
        proposed.try_recv(),
        Ok(Err(Error::Undetermined { .. }))
    ));
    assert!(matches!(read.try_recv(), Ok(Err(Error::Stopping(_)))));
}

/// Even if a proposal has been overwritten in its proposer's log, the proposer cannot assume that
/// it is lost. Another replica may still have the entry, be elected, and commit it.
#[test]
fn overwritten_proposal_is_reported_as_undetermined() {
    let options = StoreOptions {
        // The requests must not time out while the test overwrites their log entries.
        park_time: Duration::from_secs(10),
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(5, options);
    cluster.elect_all();
    let region_id = cluster.region_of(b"a");
    let old = cluster.leader(region_id).unwrap();
    let others: Vec<u64> = (1..=5).filter(|id| *id != old).collect();
    let (keeper, elsewhere) = (others[0], others[1..].to_vec());
    // Three writes reach the leader and one follower, which is not a quorum.
    cluster.cut.extend(&elsewhere);
    let put = |cluster: &mut Cluster, value: usize| {
        let mut header = cluster.header(region_id);
        header.deadline = cluster.now + Duration::from_secs(60);
        let body = write(&[("a", Some(&value.to_string()), 0)]);
        cluster.send_with(old, header, body)
    };
    let responses: Vec<_> = (1..=3).map(|value| put(&mut cluster, value)).collect();
    // The other three stores elect a leader, whose first entry reaches only the old leader.
    cluster.cut = [old, keeper].into();
    cluster.no_entries_to.extend(&elsewhere);
    cluster.until("another leader", |cluster| {
        cluster.leader(region_id).is_some()
    });
    let new = cluster.leader(region_id).unwrap();
    cluster.cut = others.iter().copied().filter(|id| *id != new).collect();
    let term = |cluster: &Cluster, id| {
        let local_regions = cluster.nodes[&id].core.local_regions();
        local_regions.entry(region_id).unwrap().view.term()
    };
    let has_older_term = |cluster: &Cluster| term(cluster, old) < term(cluster, new);
    while has_older_term(&cluster) {
        cluster.tick();
    }
    for response in &responses {
        let early = response.try_recv();
        assert!(
            early.is_err(),
            "before the old leader leads again: {early:?}"
        );
    }
    // The old leader is re-elected, and its new entries reuse the indexes of its old ones.
    cluster.cut = [keeper].into();
    let transfer = RequestBody::TransferLeader { to_store_id: old };
    let transferred = cluster.send(new, region_id, transfer);
    cluster.wait(&transferred).unwrap();
    cluster.cut = others.iter().copied().collect();
    let late: Vec<_> = (4..=6).map(|value| put(&mut cluster, value)).collect();
    let overwritten = refused(responses[2].try_recv().unwrap());
    assert!(
        matches!(overwritten, Error::Undetermined { .. }),
        "{overwritten:?}"
    );
    assert!(late.iter().all(|response| response.try_recv().is_err()));
    // The follower that kept the old entries is elected and commits them.
    cluster.cut = [old, new].into();
    cluster.no_entries_to.clear();
    cluster.until("the keeper leads", |cluster| {
        cluster.leader(region_id) == Some(keeper)
    });
    assert_eq!(cluster.get("a").as_deref(), Some("3"));
}
