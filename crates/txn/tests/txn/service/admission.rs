//! Tests of admission (the cluster level, the API v1 mode, quotas and a nearly full disk), and of the
//! metrics and debug calls.

use strata_proto::kvrpcpb::{MvccGetByKeyRequest, MvccGetByStartTsRequest, Op};
use strata_proto::stratapb::{AccessPolicy, Quota, UsageScope, Version1Use};

use crate::harness::{CALL_TIME, Cluster, ms};

fn undecided(raw_v1_bytes: u64) -> Cluster {
    let cluster = Cluster::new();
    cluster.state().v1_use = Version1Use::Undecided;
    cluster.state().raw_v1_bytes = raw_v1_bytes;
    cluster
}

#[test]
fn first_v1_write_waits_until_the_api_v1_mode_is_decided() {
    for (decision, expected, proposals) in [
        (Version1Use::Transactional, "ok", 1),
        (
            Version1Use::Raw,
            "abort: API v1 keys are raw in this cluster...",
            0,
        ),
        (
            Version1Use::Undecided,
            "unavailable: region 1 has not decided ...",
            0,
        ),
    ] {
        let cluster = undecided(64 << 20);
        let write = cluster.start("prewrite 10 a=1");
        cluster.advance(ms(100));
        assert!(write.is_pending() && cluster.state().proposals.is_empty());
        assert_eq!(cluster.state().v1_requests, 1);
        cluster.state().v1_use = decision;
        cluster.advance(CALL_TIME - ms(101));
        write.expect(expected);
        assert_eq!(cluster.state().proposals.len(), proposals);
    }
}

#[test]
fn api_v1_mode_stays_undecided_if_no_v1_record_is_written() {
    let cluster = undecided(0);
    cluster.script(
        "get 10 a => none
         scan 10 => none
         resolve 10 0
         destroy_range
         prewrite 10 absent:a
         prewrite 10 ~a=1 --api=2",
    );
    cluster.start_gc();
    cluster.collect(20);
    assert_eq!(cluster.state().v1_requests, 0);
}

#[test]
fn v1_transactions_need_operator_consent_above_64_mib_of_raw_data() {
    let cluster = undecided((64 << 20) + 1);
    for line in ["prewrite 10 a=1", "lock 10 a", "rollback 10 a"] {
        cluster.script(&format!("{line} => abort: ... 64 MiB of raw API v1 data... `strata cluster set api-v1 transactional`"));
    }
    assert_eq!(cluster.state().v1_requests, 0);
    cluster.state().v1_use = Version1Use::Transactional;
    cluster.script("dump => empty\nprewrite 10 a=1");
}

#[test]
fn a_raw_cluster_serves_only_v2_transactions() {
    let cluster = Cluster::new();
    cluster.state().v1_use = Version1Use::Raw;
    cluster.script(
        "get 10 a => abort: API v1 keys are raw in this cluster... use API v2 ...
         prewrite 10 a=1 => abort: API v1 keys are raw ...
         prewrite 10 ~a=1 ~b=1 --api=2
         commit 10 20 ~a --api=2",
    );
    cluster.start_gc();
    cluster.collect(30);
    cluster.script("scan 30 --api=2 => ~a=1, ~b=1");
}

#[test]
fn only_commands_that_create_locks_need_disk_space() {
    let cluster = Cluster::new();
    let take = || {
        cluster
            .state()
            .proposals
            .drain(..)
            .map(|(_, changes)| changes.needs_space)
            .collect::<Vec<_>>()
    };
    cluster.script("prewrite 10 a=1 b=1 c=1 d=1 e=1 --min-commit=11\nlock 11 f\nprewrite 12 g=1 --1pc => ok ...");
    assert_eq!(take(), [true; 3]);
    cluster.script(
        "prewrite 10 a=1
         heartbeat 10 a --ttl=500 => ttl=500
         status 10 a --caller=15 => live: ...
         commit 10 20 a
         resolve 10 20 b
         rollback 30 h
         cleanup 31 h
         secondaries 32 h => none
         unlock 11 f
         delete_range --start=g --end=h",
    );
    assert_eq!(take(), [false; 9]);
    cluster.start_gc();
    cluster.collect(40);
    assert_eq!(take(), [false; 2]);
}

#[test]
fn metrics_count_commit_modes_conflicts_and_locks() {
    let cluster = Cluster::new();
    cluster.script(
        "prewrite 10 a=1 --1pc --async => ok one_pc_commit=11
         prewrite 10 b=1 --async => ok min_commit=11
         prewrite 10 c=1
         prewrite 10 d=1 --async --max-commit=5
         prewrite 9 a=2 => conflict: ...
         prewrite 20 c=2 => locked: ...
         get 20 c => locked: ...
         scan 20 => a=1, locked: ...",
    );
    let service = cluster.service(1);
    let it = service.metrics();
    let counters = [
        &it.one_pc_prewrites,
        &it.async_prewrites,
        &it.two_phase_prewrites,
        &it.write_conflicts,
        &it.locks_met,
    ];
    assert_eq!(counters.map(|counter| counter.get()), [1, 1, 2, 1, 3]);
}

#[test]
fn the_debug_calls_show_all_records_of_a_key() {
    let cluster = Cluster::new();
    cluster.script("write 5 6 a=0\nwrite 10 20 b=v*300\nrollback 25 b\nprewrite 30 b=w*400");
    let (service, context) = (cluster.service(1), Some(cluster.context(b"b")));
    let call = cluster.spawn(async move {
        let by_key = MvccGetByKeyRequest {
            context: context.clone(),
            key: "b".into(),
        };
        let info = service.mvcc_by_key(by_key, CALL_TIME).await.unwrap();
        for (start_ts, is_found) in [(10, true), (25, true), (30, true), (20, false)] {
            let request = MvccGetByStartTsRequest {
                context: context.clone(),
                start_ts,
            };
            let found = service.mvcc_by_start_ts(request, CALL_TIME).await.unwrap();
            assert_eq!(
                found,
                is_found.then(|| ("b".into(), info.clone())),
                "{start_ts}"
            );
        }
        info
    });
    let info = call.take();
    assert_eq!(info.lock.map(|lock| lock.start_ts), Some(30));
    let writes: Vec<_> = info
        .writes
        .iter()
        .map(|write| (write.r#type(), write.start_ts, write.commit_ts))
        .collect();
    assert_eq!(writes, [(Op::Rollback, 25, 25), (Op::Put, 10, 20)]);
    let values: Vec<_> = info
        .values
        .iter()
        .map(|value| (value.start_ts, value.value.len()))
        .collect();
    assert_eq!(values, [(30, 400), (10, 300)]);
}

#[test]
fn exceeded_quota_refuses_only_new_puts_to_its_keys() {
    let cluster = Cluster::new();
    let repeated = "prewrite 10 a1=1 --1pc => ok one_pc_commit=11
                    prewrite 20 a2=1 --async => ok min_commit=21
                    prewrite 30 a3=1 => ok";
    cluster.script(repeated);
    cluster.script("write 32 33 hold:until9000:a5=1 a900=1");
    let scope = Some(UsageScope {
        keyspace_id: None,
        prefix: "a".into(),
    });
    let quotas = vec![Quota {
        scope,
        is_exceeded: true,
        ..Quota::default()
    }];
    cluster.state().policy = AccessPolicy {
        quotas,
        ..AccessPolicy::default()
    }
    .into();
    cluster.script(repeated);
    cluster.script(
        "commit 20 21 a2
         rollback 30 a3
         prewrite 40 b=1 a4=1 => quota exceeded: prefix...
         prewrite 41 del:a1 a4=1 --1pc => quota exceeded: prefix...
         get 50 a1 => 1
         lock 60 a2
         write 70 71 b=2 del:a1
         scan 80 => a2=1, a5=1, a900=1, b=2
         write 81 82 renew:until9000:a5=2 wait:until9000:a600=1
         prewrite 83 hold:until9000:a7=1 => quota exceeded: prefix...
         prewrite 84 renew:until9000:a900=1 => quota exceeded: prefix...
         prewrite 85 wait:until9000:a900=1 => quota exceeded: prefix...
         prewrite 86 wait:until9000:a601=v*1025 => ...at most 1024 bytes
         prewrite 87 wait:until121000:a601=1 => ...a near expiry time...",
    );
}
