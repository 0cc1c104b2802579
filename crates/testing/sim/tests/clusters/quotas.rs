//! The cluster finds out which quotas are exceeded, despite failures, and every store learns it.

use strata_control::Call;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{ChangeAccessRequest, ChangeQuota};
use strata_sim::{ClientOperation, Cluster, ClusterOptions, Crash};

use crate::common::{SECOND, move_leader, ms, seeds_or, started_with};

/// Starts a cluster in which the prefixes `a` and `b` each have space for two values.
fn start(seed: u64) -> Cluster {
    start_with(ClusterOptions::new(3, seed))
}

fn start_with(options: ClusterOptions) -> Cluster {
    let mut cluster = started_with(ClusterOptions {
        scheduler: true,
        ..options
    });
    for prefix in ["a", "b"] {
        let quota = ChangeQuota {
            prefix: prefix.into(),
            limit_bytes: Some(250),
            ..Default::default()
        };
        cluster.call_scheduler(Call::ChangeAccess(ChangeAccessRequest {
            change: Some(Change::Quota(quota)),
            ..Default::default()
        }));
    }
    cluster
}

fn value() -> String {
    "v".repeat(100)
}

/// Returns whether every running store has this version of the policy, and refuses puts to exactly
/// these prefixes. The version shows how often a quota has changed its state.
fn has_policy(cluster: &Cluster, version: u64, expected: &[&str]) -> bool {
    (1..=3)
        .filter_map(|id| cluster.control_of(id))
        .all(|control| {
            let policy = control.cluster().access();
            let exceeded = policy.quotas.iter().filter(|quota| quota.is_exceeded);
            let prefixes = exceeded.map(|quota| quota.scope.clone().unwrap().prefix);
            policy.version == version && prefixes.eq(expected.iter().copied())
        })
}

#[track_caller]
fn within_a_minute(cluster: &mut Cluster, version: u64, expected: &[&str]) {
    let seed = cluster.options.seed;
    assert!(
        cluster.run_until(60 * SECOND, |cluster| has_policy(
            cluster, version, expected
        )),
        "seed {seed}"
    );
}

#[test]
fn quota_follows_the_data_of_all_regions_across_leader_changes_and_crashes() {
    for seed in seeds_or(0..3) {
        let mut cluster = start(seed);
        within_a_minute(&mut cluster, 2, &[]);
        let boundary = strata_keys::memcomparable::encode(b"a2");
        cluster.split_region(cluster.region_of(b"a1").id, vec![boundary.into()]);
        assert!(cluster.run_until(20 * SECOND, |c| c.region_of(b"a1").id
            != c.region_of(b"a3").id));
        assert_eq!(cluster.region_of(b"a3").id, cluster.region_of(b"b1").id);
        for key in ["a1", "a3", "b1", "b2"] {
            cluster.put(key, &value());
        }
        for turn in 0..30 {
            move_leader(&mut cluster, "a1", turn % 3 + 1);
            move_leader(&mut cluster, "a3", (turn + 1) % 3 + 1);
            cluster.run_for(ms(700));
        }
        assert!(has_policy(&cluster, 2, &[]));

        cluster.put("a4", &value());
        within_a_minute(&mut cluster, 3, &["a"]);
        (1..=3).for_each(|id| cluster.crash_store(id, Crash::Power));
        (1..=3).for_each(|id| cluster.start_store(id));
        cluster.run_for(20 * SECOND);
        let lost = cluster.leader_of(1).unwrap();
        move_leader(&mut cluster, "a3", lost);
        cluster.crash_store(lost, Crash::Kill);
        cluster.run_for(20 * SECOND);
        assert!(has_policy(&cluster, 3, &["a"]));

        cluster.must(ClientOperation::Delete("a1".into()));
        within_a_minute(&mut cluster, 4, &[]);
        cluster.start_store(lost);
        within_a_minute(&mut cluster, 4, &[]);
        cluster.finish_clean();
    }
}

#[test]
fn expired_values_stop_counting_before_they_are_compacted() {
    let mut cluster = start(0);
    for key in ["a1", "a2", "a3"] {
        cluster.must(ClientOperation::PutExpiring(key.into(), value().into(), 30));
    }
    within_a_minute(&mut cluster, 3, &["a"]);
    within_a_minute(&mut cluster, 4, &[]);
    assert!(crate::common::stored(&cluster, 1, "a1").is_some());
    // These replace the garbage, so the estimate hardly changes.
    for key in ["a1", "a2", "a3"] {
        cluster.put(key, &value());
    }
    within_a_minute(&mut cluster, 5, &["a"]);
    cluster.finish_clean();
}

#[test]
fn unavailable_region_keeps_only_its_own_quotas_in_force() {
    for is_own in [false, true] {
        let mut cluster = start_with(ClusterOptions {
            replicas: 1,
            ..ClusterOptions::new(3, 0)
        });
        for key in ["a1", "a2", "a3"] {
            cluster.put(key, &value());
        }
        within_a_minute(&mut cluster, 3, &["a"]);
        cluster.must(ClientOperation::Delete("a1".into()));
        let own = cluster.region_of(b"a1").peers[0].store_id;
        cluster.crash_store(if is_own { own } else { own % 3 + 1 }, Crash::Kill);
        assert_eq!(
            cluster.run_until(60 * SECOND, |cluster| has_policy(cluster, 4, &[])),
            !is_own
        );
    }
}
