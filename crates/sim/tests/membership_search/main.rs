//! Searches the sequences of joins, drains, outages, copies, reverts, wipes and bootstraps for one in
//! which a node misjudges who belongs to its cluster.
//!
//! The nodes of a cluster (the *original*), of its copies, and of abandoned earlier clusters share
//! one network. Each runs the production code for handshakes, discovery and membership records.
//! Raft and the scheduler are only modelled (`world`): a cluster serves while one voter of region 1
//! is connected to a majority. `SIM_SEEDS=A..B` selects other seeds.

mod node;
mod operator;
mod rules;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use strata_allocator as _;
use strata_mutator::by_tier;
use world::World;

const ACTIONS: usize = 40;

#[track_caller]
fn assert_clean(world: &World) {
    assert!(
        world.violations.is_empty(),
        "{}\n{:#?}",
        world.log.join("\n"),
        world.violations
    );
}

fn run(seed: u64) -> World {
    let mut world = World::new(seed, [1, 3, 5][seed as usize % 3]);
    for _ in 0..ACTIONS {
        if world.violations.is_empty() {
            world.act();
        }
    }
    world
}

/// Returns whether the running node `index` has dialed the current process of the node `other`.
fn has_dialed(world: &World, index: usize, other: usize) -> bool {
    let dialed = &world.nodes[index].running.as_ref().unwrap().dialed;
    dialed.contains_key(&world.nodes[other].cluster().unwrap().boot())
}

/// Returns the reasons for which a running node has recently refused strangers.
fn refusals(world: &World, index: usize) -> String {
    let now = world.network.lock().now;
    world.nodes[index]
        .cluster()
        .unwrap()
        .strangers(now)
        .concat()
}

/// Drains store 4 while it is down, and then copies the directories of stores 1 to 3. Returns the
/// world, and the indexes of the drained node and of the copies, which have not been started.
fn drained_while_down_and_copied() -> (World, usize, Vec<usize>) {
    let mut world = World::new(0, 3);
    let drained = world.join(0).unwrap();
    world.run(6);
    world.stop(&[drained]);
    world.drain(drained);
    let copies = world.copy_dirs(&[0, 1, 2]);
    (world, drained, copies)
}

/// A drained store gets no pulses, so it witnesses no further steps, and cannot expose a copy that
/// was taken after its removal. It must therefore not follow that copy's announcement of a new
/// address.
#[test]
fn drained_store_stays_apart_from_a_later_copy() {
    let mut world = World::new(0, 3);
    let drained = world.join(0).unwrap();
    world.run(6);
    world.drain(drained);
    let copies = world.copy_dirs(&[0, 1, 2]);
    world.stop(&[0, 1, 2]);
    // The copy of store 1 sends the drained store queries, which announce its address.
    let address = world.nodes[drained].port.address.clone();
    world.nodes[copies[0]].join.push(address);
    world.start(&copies[..1]);
    world.run(20);
    assert!(world.nodes[drained].cluster().unwrap().is_removed());
    assert!(!has_dialed(&world, drained, copies[0]));
    assert_clean(&world);
}

#[test]
fn reverted_store_follows_no_hint_to_a_copy() {
    for is_reverted in [false, true] {
        let mut world = World::new(0, 3);
        let copies = world.copy_dirs(&[0, 1]);
        world.run(30);
        world.stop(&[0, 1]);
        world.nodes[copies[0]].join.push("host3:1".to_owned());
        let own = world.nodes[2].cluster().unwrap().clone();
        if is_reverted {
            own.reverted_flag().mark("a witness says so".to_owned());
            world.nodes[2].is_reverted = true;
        }
        // Start the copy of store 1. Its discovery queries tell store 3 the copy's address, which
        // store 3 must not dial if it is reverted.
        world.start(&copies[..1]);
        world.run(20);
        let copy = world.nodes[copies[0]].cluster().unwrap().boot();
        let dialed = &world.nodes[2].running.as_ref().unwrap().dialed;
        assert_eq!(dialed.contains_key(&copy), !is_reverted);
        assert_clean(&world);
    }
}

/// Store 3 of the original moves to an address that a node of a copy has used, and so comes into
/// contact with the copy's other nodes. The copy runs its own store 3, and refuses the original's
/// as a clone. A clone avoids the members of its cluster, so if store 3 believed this refusal, it
/// would never rejoin the original.
#[test]
fn member_that_moves_to_the_address_of_a_copy_does_not_become_its_clone() {
    let mut world = World::new(0, 3);
    let copies = world.copy_dirs(&[0, 1, 2]);
    world.run(30);
    world.stop(&[0, 1, 2]);
    world.start(&copies);
    world.run(20);
    // Store 3 takes the address of store 2's copy, to which the other copies keep sending queries.
    world.stop(&[copies[1]]);
    world.nodes[2].port.address = world.nodes[copies[1]].port.address.clone();
    world.start(&[2]);
    world.run(20);
    let refusals = refusals(&world, copies[0]);
    assert!(refusals.contains("is a clone"), "{refusals}");
    world.start(&[0, 1]);
    world.check_service();
    assert_eq!(world.partners(2), [1, 2, 3]);
    assert_clean(&world);
}

/// Store 4 is drained while it is down, and store 1 then moves to a new address. Store 4 learns
/// that address from the message that tells it of its removal. Later, an older copy of store 1
/// listens there. Store 4 can recognize the copy only because the same message also carried store
/// 1's latest step, which the copy lacks.
#[test]
fn drained_store_refuses_a_copy_at_the_new_address_of_a_member() {
    let (mut world, drained, copies) = drained_while_down_and_copied();
    world.stop(&[0]);
    world.nodes[0].port.address = "new:1".to_owned();
    world.start(&[0]);
    world.run(30);
    world.start(&[drained]);
    world.run(6);
    assert!(world.nodes[drained].cluster().unwrap().may_call(1));
    world.stop(&[0, 1, 2]);
    world.nodes[copies[0]].port.address = "new:1".to_owned();
    world.start(&copies[..1]);
    world.run(6);
    assert!(has_dialed(&world, drained, copies[0]));
    assert!(!world.nodes[drained].cluster().unwrap().may_call(1));
    assert_clean(&world);
}

/// A drained store has witnessed a run of store 1, by which it can recognize an older copy of that
/// store. Store 1 then restarts, and the other members tell the drained store of the new run. That
/// run has done no work yet, so it cannot expose a copy. The drained store must therefore keep the
/// earlier run too, and still refuse the copy.
#[test]
fn drained_store_refuses_a_copy_while_the_members_restart() {
    let (mut world, drained, copies) = drained_while_down_and_copied();
    world.run(30);
    world.start(&[drained]);
    world.run(6);
    // Store 1 restarts, and stops again right after its handshakes. Stores 2 and 3 pass on that run.
    world.stop(&[0]);
    world.start(&[0]);
    world.nodes[0].connect();
    world.stop(&[0]);
    world.run(3);
    // The copy works until it has counted more steps than the original.
    world.stop(&[1, 2, drained]);
    world.nodes[copies[0]].port.address = world.nodes[0].port.address.clone();
    world.start(&copies);
    world.run(100);
    world.start(&[drained]);
    world.run(6);
    assert!(has_dialed(&world, drained, copies[0]));
    assert!(!world.nodes[drained].cluster().unwrap().may_call(1));
    assert_clean(&world);
}

#[test]
fn reverted_store_leaves_a_copy_of_the_same_age() {
    let mut world = World::new(0, 3);
    world.stop(&[0, 1, 2]);
    let copy = world.copy_dirs(&[0])[0];
    world.nodes[copy].join.push("host3:1".to_owned());
    world.nodes[2].is_reverted = true;
    world.start(&[2, copy]);
    world.run(20);
    let own = world.nodes[2].cluster().unwrap().clone();
    assert!(own.may_call(1));
    own.reverted_flag().mark("a witness says so".to_owned());
    own.close_link(1);
    world.run(6);
    assert!(!own.may_call(1));
    assert_clean(&world);
}

#[test]
fn reverted_store_that_lacks_no_step_learns_of_its_removal() {
    let mut world = World::new(0, 3);
    let index = world.join(0).unwrap();
    world.run(6);
    // Mark the store as reverted although no witness has seen a step that it lacks. That happens if
    // a copy is less than one step old, and only Raft notices that an acknowledged entry is
    // missing.
    let flag = world.nodes[index].cluster().unwrap().reverted_flag();
    flag.mark("the log lacks an acknowledged entry".to_owned());
    world.nodes[index].is_reverted = true;
    world.run(1);
    world.stop(&[index]);
    world.drain(index);
    world.start(&[index]);
    world.run(6);
    let own = world.nodes[index].cluster().unwrap();
    assert!(own.reverted().is_some());
    assert!(own.is_removed());
    assert!((1..=3).all(|id| own.may_call(id)));
    assert_clean(&world);
}

/// Stores 4 and 5 are cut off while stores 6 and 7 join. Store 4 loses the scheduler while it runs,
/// so it could not tell whether an unknown store has joined its own cluster or a copy. Store 5
/// restarts and connects to store 4, and thereby takes on the same doubt. When the network heals,
/// store 5 therefore refuses stores 6 and 7, although store 4 has stopped by then.
///
/// This outage is a known limit of the handshake (see `membership::verdict`). The test checks that
/// the advice in the refusal, to restart store 5 with a new store's address in `--join`, ends it.
#[test]
fn store_that_has_met_a_cut_off_member_gets_advice_that_works() {
    let mut world = World::new(0, 5);
    world.isolate(&[3, 4]);
    world.run(2);
    (0..2).for_each(|_| _ = world.join(0).unwrap());
    world.drain(0);
    world.drain(1);
    world.stop(&[0, 1, 2, 4]);
    world.start(&[4]);
    world.run(3);
    world.stop(&[3]);
    world.check_service();
    assert!(
        world
            .reached
            .contains("a store stands in for one that lost the scheduler")
    );
    assert_eq!(world.partners(4), [5, 6, 7]);
    assert_clean(&world);
}

/// The directories of store 1 and of a drained store are copied. Later, the original store 1 is
/// reverted to its directory of that same moment, while no store runs that has witnessed its later
/// steps. Store 1 is then identical to its copy, so the copy of the drained store accepts it as a
/// member of its own cluster. No node could know better, so the test's rules must not report this
/// as a violation.
#[test]
fn drained_store_of_a_copy_may_use_a_reverted_store_of_the_same_age() {
    let mut world = World::new(0, 3);
    let drained = world.join(0).unwrap();
    world.run(6);
    world.drain(drained);
    world.stop(&[0, 1, 2, drained]);
    let copy = world.copy_dirs(&[0, drained])[1];
    world.start(&[0, 1, 2]);
    world.run(20);
    world.stop(&[0, 1, 2]);
    let node = &mut world.nodes[0];
    (node.dir, node.is_reverted) = (node.older.take().unwrap(), true);
    world.start(&[0, copy]);
    world.run(6);
    assert!(world.nodes[copy].cluster().unwrap().may_call(1));
    assert_clean(&world);
}

#[test]
fn store_that_was_drained_while_down_follows_no_newcomer_of_a_copy() {
    let mut world = World::new(0, 3);
    let drained = world.join(0).unwrap();
    world.run(6);
    world.stop(&[drained]);
    world.drain(drained);
    world.stop(&[0, 1, 2]);
    let copies = world.copy_dirs(&[0, 1, 2]);
    world.start(&copies);
    world.run(20);
    let newcomer = world.join(1).unwrap();
    world.stop(&[newcomer]);
    world.nodes[newcomer].port.address = world.nodes[0].port.address.clone();
    world.start(&[newcomer, drained]);
    world.run(60);
    assert!(
        world
            .reached
            .contains("a drained store dials a stranger with another ID")
    );
    assert!(!world.nodes[drained].cluster().unwrap().is_removed());
    assert_clean(&world);
}

/// A new address in `--join` normally means that the operator vouches for the node there. But a
/// copy's whole command line is new, so it must not accept another cluster's node at such an
/// address.
#[test]
fn command_line_of_a_copy_vouches_for_no_node_of_another_cluster() {
    let mut world = World::new(0, 3);
    world.stop(&[0, 1, 2]);
    let early = world.copy_dirs(&[1, 2]);
    world.start(&[0, 1, 2]);
    world.run(30);
    world.stop(&[0, 1, 2]);
    let late = world.copy_dirs(&[0, 1]);
    world.start(&early);
    world.run(20);
    let newcomer = world.join(1).unwrap();
    world.stop(&[early[0], early[1], newcomer]);
    // The cluster was copied twice. The node that has joined the earlier copy now moves to an
    // address that a node of the later copy has in `--join`.
    world.nodes[newcomer].port.address = world.nodes[late[1]].port.address.clone();
    world.start(&[late[0], newcomer]);
    world.run(60);
    assert!(!world.nodes[late[0]].cluster().unwrap().is_member(4));
    let refusals = refusals(&world, late[0]);
    assert!(
        refusals.contains("no member confirms store 4"),
        "{refusals}"
    );
    assert_clean(&world);
}

#[test]
fn drained_store_that_has_followed_a_copy_changes_no_member() {
    // A drained store is misled by a copy, and then meets the original's store 3. Two cases could
    // harm store 3. If the copy includes store 3, the drained store hears of later steps, by which
    // the original looks reverted. If not, the copy forgets store 3, and the original looks
    // removed.
    for copied in [&[0, 1, 2][..], &[0, 1]] {
        let mut world = World::new(0, 3);
        let drained = world.join(0).unwrap();
        world.run(6);
        world.stop(&[2]);
        world.drain(drained);
        assert!(world.nodes[drained].cluster().unwrap().is_removed());
        world.stop(&[0, 1, drained]);
        let copies = world.copy_dirs(copied);
        world.nodes[copies[0]].port.address = world.nodes[0].port.address.clone();
        world.start(&copies);
        world.run(20);
        if copied.len() == 2 {
            world.remove(1, 3);
        }
        world.stop(&copies[1..]);
        world.start(&[drained]);
        world.run(6);
        // The drained store accepts the copy of store 1. The copy is at the original's address and
        // lacks none of its steps, so it looks exactly like store 1 after a restart.
        assert!(world.nodes[drained].cluster().unwrap().may_call(1));
        world.stop(&copies);
        world.violations.remove(rules::NOT_USED);
        world.start(&[2]);
        world.run(6);
        let member = world.nodes[2].cluster().unwrap();
        assert_eq!((member.reverted(), member.is_removed()), (None, false));
        world.start(&[0, 1]);
        world.check_service();
        assert_eq!(world.partners(2), [1, 2, 3]);
        assert_clean(&world);
    }
}

#[test]
fn copy_at_the_address_of_a_drained_store_ignores_the_notice_of_that_removal() {
    let mut world = World::new(0, 3);
    let drained = world.join(0).unwrap();
    world.run(6);
    let copies = world.copy_dirs(&[drained]);
    world.run(30);
    world.drain(drained);
    world.stop(&[drained]);
    world.nodes[copies[0]].port.address = world.nodes[drained].port.address.clone();
    world.start(&copies);
    world.run(6);
    let copy = world.nodes[copies[0]].running.as_ref().unwrap();
    assert_eq!(copy.refusals.len(), 3);
    assert!(!copy.cluster.is_removed());
    assert_clean(&world);
}

#[test]
fn reverted_store_ignores_its_removal_from_a_copy_of_the_same_age() {
    let mut world = World::new(0, 3);
    let index = world.join(0).unwrap();
    world.run(6);
    world.stop(&[0, 1, 2, index]);
    let copies = world.copy_dirs(&[0, 1, 2]);
    world.start(&copies);
    world.run(20);
    world.remove(1, 4);
    world.nodes[index].join = world.nodes[copies[0]].join.clone();
    world.start(&[index]);
    let own = world.nodes[index].cluster().unwrap().clone();
    own.reverted_flag()
        .mark("a witness has seen more".to_owned());
    world.nodes[index].is_reverted = true;
    world.run(20);
    assert!(world.reached.contains("a reverted store dials a stranger"));
    assert!(!own.is_removed() && !(1..=3).any(|id| own.may_call(id)));
    assert_clean(&world);
}

#[test]
fn no_sequence_of_operations_makes_a_node_misjudge_its_peers() {
    let chosen = std::env::var("SIM_SEEDS").ok().map(|text| {
        let (first, end) = text.split_once("..").expect("SIM_SEEDS is A..B");
        first.parse().unwrap()..end.parse::<u64>().unwrap()
    });
    let seeds = chosen.clone().unwrap_or(0..1000);
    let mut expected = BTreeSet::from(rules::REFUSALS);
    expected.extend([
        "an address is reused",
        "a copy takes a named address",
        "a revert is detected",
        "a solitary founder stops",
        "outdated members accept a newcomer",
    ]);
    let (mut reached, mut failed) = (BTreeMap::<_, u64>::new(), Vec::new());
    for seed in seeds.clone() {
        // The search must reach every situation in `expected`, but only one seed in 25 reaches the
        // rarest. A short test run therefore continues beyond its 40 seeds until all have been
        // reached.
        if chosen.is_none() && seed >= by_tier(40, seeds.end) && expected.is_empty() {
            break;
        }
        let world = run(seed);
        for situation in &world.reached {
            *reached.entry(*situation).or_default() += 1;
            expected.remove(situation);
        }
        if !world.violations.is_empty() {
            println!("SIM_SEEDS={seed}..{}: {:?}", seed + 1, world.violations);
            failed.push(world);
            failed.truncate(1);
        }
    }
    println!("{reached:#?}");
    failed.iter().for_each(assert_clean);
    assert!(
        seeds.count() < 40 || expected.is_empty(),
        "not reached: {expected:?}"
    );
}

#[test]
fn outdated_store_refuses_a_copy_if_a_member_knows_better() {
    let mut world = World::new(0, 5);
    world.stop(&[0, 1, 2, 3, 4]);
    let copies = world.copy_dirs(&[0, 1, 2]);
    world.start(&[0, 1, 2, 3]);
    world.run(6);
    world.stop(&[0, 1, 2, 3]);
    world.start(&copies);
    world.run(6);
    world.join(1).unwrap();
    world.stop(&copies);
    // Store 5 has not run since the copy was taken, so by itself it could not tell that store 6 has
    // joined the copy and not the original. Store 4 has run since, and its knowledge must make
    // store 5 refuse store 6.
    world.start(&[3, 4]);
    world.run(60);
    let refusals = world.nodes[4]
        .cluster()
        .unwrap()
        .strangers(world.network.lock().now);
    assert!(
        refusals.concat().contains("no member confirms store 6"),
        "{refusals:?}"
    );
    assert_clean(&world);
}

#[test]
fn store_that_was_cut_off_while_members_changed_gets_advice_that_works() {
    for is_named in [false, true] {
        let mut world = World::new(0, 3);
        if is_named {
            world.stop(&[2]);
            (world.nodes[2].initial, world.nodes[2].join) =
                (BTreeMap::new(), vec!["host4:1".into()]);
            world.start(&[2]);
            world.run(20);
        }
        world.isolate(&[2]);
        world.run(2);
        let newcomer = world.join(0).unwrap();
        assert_eq!(world.nodes[newcomer].port.address, "host4:1");
        world.drain(0);
        world.stop(&[0, 1]);
        world.check_service();
        assert!(
            world
                .reached
                .contains("the operator vouches for a newcomer")
        );
        assert!(world.histories[0].leader.is_some());
        assert_clean(&world);
    }
}

#[test]
fn store_that_was_cut_off_during_a_join_needs_no_new_flag() {
    let mut world = World::new(0, 3);
    world.isolate(&[2]);
    world.run(30);
    world.join(0).unwrap();
    world.isolate(&[]);
    world.run(2);
    assert_eq!(world.partners(2), [1, 2, 3, 4]);
    assert_clean(&world);
}

#[test]
fn store_that_was_cut_off_learns_of_a_newcomer_from_a_drained_store() {
    for restarts in [false, true] {
        let mut world = World::new(0, 3);
        world.isolate(&[2]);
        world.run(2);
        world.join(0).unwrap();
        world.drain(0);
        assert!(world.nodes[0].cluster().unwrap().is_removed());
        if restarts {
            world.stop(&[0]);
            world.start(&[0]);
        }
        world.stop(&[1]);
        world.isolate(&[]);
        world.run(3);
        assert_eq!(world.partners(2), [3, 4]);
        assert!(world.histories[0].leader.is_some());
        assert_clean(&world);
    }
}

#[test]
fn store_that_was_drained_while_down_learns_of_that_from_drained_stores() {
    // In the second order, stores 1 and 2 are removed first. The decisions that they keep from that
    // moment do not include the removal of store 3.
    for order in [[3, 1, 2], [1, 2, 3]] {
        let mut world = World::new(0, 3);
        // Keep store 3 running, but isolated, during the joins. If it were stopped, a new node
        // could take its address.
        world.isolate(&[2]);
        (0..3).for_each(|_| _ = world.join(0).unwrap());
        world.stop(&[2]);
        world.isolate(&[]);
        order.into_iter().for_each(|id| world.remove(0, id));
        assert!((0..2).all(|index| world.nodes[index].cluster().unwrap().is_removed()));
        world.start(&[2]);
        world.run(3);
        assert!(world.nodes[2].cluster().unwrap().is_removed(), "{order:?}");
        assert_clean(&world);
    }
}

#[test]
fn store_that_a_copy_has_removed_expels_no_member() {
    let mut world = World::new(0, 3);
    let absent = world.join(0).unwrap();
    world.run(6);
    world.stop(&[0, 1, 2, absent]);
    let copies = world.copy_dirs(&[0, 1]);
    world.start(&[0, 1, 2]);
    world.run(20);
    world.stop(&[0, 1, 2]);
    world.nodes[copies[0]].port.address = world.nodes[0].port.address.clone();
    world.start(&copies);
    world.run(20);
    world.remove(1, 3);
    world.remove(1, 4);
    // Store 4 has not run since the copy was taken, so it cannot tell the copy from its cluster.
    world.start(&[absent]);
    world.run(6);
    assert!(world.nodes[absent].cluster().unwrap().is_removed());
    world.stop(&copies);
    world.violations.clear();
    world.start(&[2]);
    world.run(6);
    let member = world.nodes[2].running.as_ref().unwrap();
    let removed = world.nodes[absent].cluster().unwrap();
    assert!(member.dialed.contains_key(&removed.boot()));
    assert!(member.cluster.decisions().left_out.is_empty());
}

#[test]
fn copy_that_starts_before_its_original_passes_on_no_inherited_address() {
    let mut world = World::new(0, 5);
    world.stop(&[0, 1, 2, 3, 4]);
    let copies = world.copy_dirs(&[0, 1, 2]);
    // A copy of stores 1 to 3 must not give clients the addresses of the original's stores 4 and 5.
    // Check that after a restart too, when the copy's store list already has the new addresses of
    // stores 1 to 3, and no longer shows that it was copied.
    for _ in 0..2 {
        world.start(&copies);
        world.run(10);
        let leader = &world.nodes[world.histories[1].leader.unwrap()];
        let published = leader.cluster().unwrap().client_addresses();
        assert_eq!(Vec::from_iter(published.into_keys()), [1, 2, 3]);
        world.stop(&copies);
    }
}

#[test]
fn partial_copy_hides_the_address_of_a_store_that_it_has_forgotten() {
    let published = |world: &World, index: usize| {
        let (own, mut address) = (world.nodes[index].cluster().unwrap(), "host4:1".to_owned());
        assert_eq!(own.decisions().left_out, [4]);
        own.hide_if_barred(4, &mut address);
        address
    };
    let mut world = World::new(0, 5);
    let copies = world.copy_dirs(&[0, 1, 2]);
    world.run(30);
    world.start(&copies);
    world.run(10);
    world.remove(1, 4);
    for _ in 0..2 {
        assert_eq!(published(&world, copies[0]), "0.0.0.0:0");
        world.stop(&copies);
        world.start(&copies);
        world.run(10);
    }
    // Unlike the copy, the original must still show the address of a store that it has removed,
    // because tools find that store by its address.
    world.stop(&[3]);
    world.remove(0, 4);
    assert_eq!(published(&world, 0), "host4:1");
    assert_clean(&world);
}

#[test]
fn old_address_on_the_command_line_vouches_for_no_node_of_a_copy() {
    let mut world = World::new(0, 3);
    let named = world.nodes[0].port.address.clone();
    (world.nodes[2].initial, world.nodes[2].join) =
        (BTreeMap::new(), vec![named.clone(), "host2:1".into()]);
    world.stop(&[0, 1, 2]);
    let copies = world.copy_dirs(&[0, 1]);
    world.start(&[0, 1, 2]);
    world.run(20);
    world.stop(&[0, 1, 2]);
    world.start(&copies);
    world.run(10);
    let newcomer = world.join(1).unwrap();
    world.stop(&[copies[0], copies[1], newcomer]);
    // A new address in `--join` means that the operator vouches for the node there. A shorter list
    // must not count as new, because a repair adds addresses for one run only. So store 3 must
    // refuse the copy's node that now takes its remaining, old address.
    world.nodes[2].join.truncate(1);
    world.nodes[newcomer].port.address = named;
    world.start(&[2, newcomer]);
    world.run(60);
    let now = world.network.lock().now;
    let refusals = world.nodes[2].cluster().unwrap().strangers(now).concat();
    assert_clean(&world);
    assert!(
        refusals.contains("no member confirms store 4"),
        "{refusals}"
    );
}

#[test]
fn member_can_move_although_a_stranger_takes_its_old_address() {
    let mut world = World::new(0, 3);
    world.copy(&[0, 1, 2]);
    world.start(&[3, 4, 5]);
    world.run(20);
    world.stop(&[2, 3, 4, 5]);
    world.nodes[3].port.address =
        std::mem::replace(&mut world.nodes[2].port.address, "new:1".to_owned());
    world.start(&[3, 4, 5]);
    world.run(10);
    assert_eq!(world.partners(3), [1, 2, 3]);
    world.start(&[2]);
    world.check_service();
    assert_clean(&world);
}
