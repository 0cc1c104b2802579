//! Elections that need the vote of a replica whose syncs take longer than the election timeout.

use std::time::Duration;

use strata_mutator::by_tier;
use strata_sim::{AttemptResult, CallOptions, Cluster, Crash};

use crate::common::links::{leading, terms};
use crate::common::space::{options, settled};
use crate::common::{SECOND, leader_at, ms, put_body, seeds_or};

/// Crashes the leader of a key, and requires the other two stores to elect leaders and accept a write.
/// `is_slow` says which of them sync slowly. If `first_is_ahead`, only the first can win the key's region.
fn fail_over(seed: u64, sync: Duration, is_slow: [bool; 2], first_is_ahead: bool) {
    let case = format!("seed {seed}, {sync:?}, {is_slow:?}, {first_is_ahead}");
    let mut cluster = settled(options(3, seed));
    cluster.put("a", "1");
    let old = leader_at(&mut cluster, "a");
    let survivors = [old % 3 + 1, (old + 1) % 3 + 1];
    if first_is_ahead {
        cluster.network.cut_both(old, survivors[1]);
        cluster.put("a", "2");
    }
    cluster.crash_store(old, Crash::Power);
    for (id, _) in survivors.into_iter().zip(is_slow).filter(|(_, it)| *it) {
        cluster.store_mut(id).disk.sync = (sync, sync);
    }

    // The candidate and the voter each sync a vote, which may be queued behind two other batches.
    let (before, regions) = (terms(&cluster), cluster.regions().len() as u64);
    let mut leaderless = Vec::from_iter(cluster.regions().iter().map(|region| region.id));
    let end = cluster.now() + 3 * SECOND + 6 * sync;
    while !leaderless.is_empty() {
        assert!(cluster.now() < end, "{case}: {leaderless:?} have no leader");
        cluster.run_for(ms(50));
        leaderless.retain(|region| cluster.leader_of(*region).is_none());
    }
    let elections = terms(&cluster) - before;
    assert!(elections <= 2 * regions, "{case}: {elections} elections");

    // Leaders leave a slow disk for a fast one, which takes another election.
    cluster.run_for(10 * SECOND + 6 * sync);
    let is_led = |cluster: &Cluster| !leading(cluster).contains(&0);
    assert!(is_led(&cluster), "{case}: a region has lost its leader");
    let options = CallOptions {
        timeout: 4 * sync,
        ..CallOptions::default()
    };
    let (leader, region) = (leader_at(&mut cluster, "a"), cluster.region_of(b"a").id);
    let call = cluster.call(leader, region, put_body("a", "3"), &options);
    let result = cluster.wait_for(call);
    assert!(
        matches!(result, AttemptResult::Responded(_)),
        "{case}: {result:?}"
    );
    assert_eq!(cluster.checker.violations(), [], "{case}");
}

#[test]
fn leader_is_elected_while_one_replica_is_down_and_others_sync_slowly() {
    for seed in seeds_or(0..by_tier(1, 20)) {
        for sync_ms in [500, 2_000, 6_000] {
            for (is_slow, first_is_ahead) in [
                ([false, true], true),
                ([true, false], true),
                ([true, false], false),
                ([true, true], false),
            ] {
                fail_over(seed, ms(sync_ms), is_slow, first_is_ahead);
            }
        }
    }
}
