//! Every store learns the access policy, and keeps it while region 1 is unavailable.

use strata_control::Call;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddUser, ChangeAccessRequest, HttpApiRequest, Role};
use strata_sim::NEWEST_LEVEL;
use strata_sim::{Cluster, ClusterOptions, Crash, FilterAction};

use crate::common::{SECOND, ms, seeds_or, started_with};

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let seed = cluster.options.seed;
    assert!(cluster.run_until(60 * SECOND, condition), "seed {seed}");
}

fn start(seed: u64) -> Cluster {
    started_with(ClusterOptions {
        scheduler: true,
        ..ClusterOptions::new(3, seed)
    })
}

/// Requests an access policy change, and retries until it succeeds.
fn request(cluster: &mut Cluster, change: Change) {
    cluster.call_scheduler(Call::ChangeAccess(ChangeAccessRequest {
        caller: "store-1".to_owned(),
        caller_names: None,
        change: Some(change),
    }));
}

fn add_node_user(cluster: &mut Cluster, store_id: u64) {
    let user = AddUser {
        name: format!("store-{store_id}"),
        role: Role::Node.into(),
    };
    request(cluster, Change::AddUser(user));
}

/// Returns the version of a running store's policy, and whether it is enabled.
fn policy(cluster: &Cluster, id: u64) -> Option<(u64, bool)> {
    let policy = cluster.control_of(id)?.cluster().access();
    Some((policy.version, policy.enabled))
}

fn scenario(run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..4) {
        let mut cluster = start(seed);
        (1..=3).for_each(|id| add_node_user(&mut cluster, id));
        wait(&mut cluster, Cluster::requests_have_ended);
        wait(&mut cluster, |cluster| {
            (1..=3).all(|id| policy(cluster, id) == Some((3, false)))
        });
        run(&mut cluster);
        cluster.finish_clean();
    }
}

#[test]
fn enabling_access_control_waits_for_every_store_and_survives_a_power_cut() {
    scenario(|cluster| {
        cluster.crash_store(3, Crash::Kill);
        request(cluster, Change::Enable(true));
        cluster.run_for(10 * SECOND);
        assert_eq!(policy(cluster, 1), Some((3, false)));
        cluster.start_store(3);
        wait(cluster, |cluster| {
            (1..=3).all(|id| policy(cluster, id) == Some((4, true)))
        });
        (1..=3).for_each(|id| cluster.crash_store(id, Crash::Power));
        for id in 1..=3 {
            cluster.start_store(id);
            assert_eq!(policy(cluster, id), Some((4, true)), "store {id}");
        }
    });
}

#[test]
fn store_learns_a_missed_policy_change_while_region_1_has_no_leader() {
    scenario(|cluster| {
        cluster.crash_store(3, Crash::Kill);
        add_node_user(cluster, 4);
        wait(cluster, |cluster| policy(cluster, 2) == Some((4, false)));
        wait(cluster, Cluster::requests_have_ended);
        cluster.crash_store(1, Crash::Kill);
        // Without Raft messages, region 1 has no leader.
        let filter = cluster.network.add_filter(|_| FilterAction::Drop);
        cluster.run_for(3 * SECOND);
        cluster.start_store(3);
        assert_eq!(policy(cluster, 3), Some((3, false)));
        wait(cluster, |cluster| policy(cluster, 3) == Some((4, false)));
        assert_eq!(cluster.leader_of(1), None);
        cluster.network.remove_filter(filter);
    });
}

/// The `ChangeAccess` call sends the new policy to the stores, but one store misses that message.
#[test]
fn policy_is_sent_again_if_a_store_has_not_confirmed_it() {
    scenario(|cluster| {
        let leader = cluster.leader_of(1).unwrap();
        let (missing, before) = (leader % 3 + 1, cluster.last_index(leader, 1));
        // Delay the commit, so that the test can cut the link before the new policy is sent.
        let delay = cluster.network.add_filter(|_| FilterAction::Delay(ms(50)));
        add_node_user(cluster, 4);
        wait(cluster, |cluster| cluster.last_index(leader, 1) > before);
        cluster.network.cut_both(leader, missing);
        cluster.network.remove_filter(delay);
        wait(cluster, |cluster| {
            policy(cluster, leader) == Some((4, false))
        });
        cluster.run_for(ms(100));
        assert_eq!(policy(cluster, missing), Some((3, false)));
        // Keep the link from the store to the leader cut. This prevents the store from sending a
        // report and receiving the policy in the response.
        cluster.network.heal();
        cluster.network.cut(missing, leader);
        cluster.run_for(ms(500));
        assert_eq!(policy(cluster, missing), Some((4, false)));
        cluster.network.heal();
    });
}

#[test]
fn new_store_starts_with_the_policy() {
    scenario(|cluster| {
        add_node_user(cluster, 4);
        request(cluster, Change::Enable(true));
        wait(cluster, Cluster::requests_have_ended);
        let id = cluster.join_store();
        wait(cluster, |cluster| cluster.control_of(id).is_some());
        assert_eq!(policy(cluster, id), Some((5, true)));
    });
}

#[test]
fn http_api_needs_its_level_and_reaches_a_store_that_was_down() {
    let set = |cluster: &mut Cluster, enable| {
        cluster.call_scheduler(Call::HttpApi(HttpApiRequest {
            enable: Some(enable),
        }));
    };
    let state = |cluster: &Cluster, id| {
        Some(
            cluster
                .control_of(id)?
                .cluster()
                .decisions()
                .http_api?
                .enabled,
        )
    };
    let mut cluster = start(0);
    assert_eq!(state(&cluster, 1), None);
    set(&mut cluster, true);
    wait(&mut cluster, Cluster::requests_have_ended);
    wait(&mut cluster, |cluster| {
        (1..=3).all(|id| state(cluster, id) == Some(true))
    });
    cluster.restart_gracefully(3, 20 * SECOND, NEWEST_LEVEL);
    wait(&mut cluster, |cluster| cluster.control_of(3).is_none());
    set(&mut cluster, false);
    wait(&mut cluster, Cluster::requests_have_ended);
    assert!(cluster.control_of(3).is_none());
    wait(&mut cluster, |cluster| {
        (1..=3).all(|id| state(cluster, id) == Some(false))
    });
    cluster.finish_clean();
}
