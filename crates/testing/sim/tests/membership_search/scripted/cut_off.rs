//! A store that was cut off while the members changed must find them again.

use std::collections::BTreeMap;

use super::*;

/// Stores 4 and 5 are cut off while stores 6 and 7 join. Store 4 loses the scheduler while it runs,
/// so it could not tell whether an unknown store has joined its own cluster or a copy. Store 5
/// restarts and connects to store 4, and thereby takes on the same doubt. When the network heals,
/// store 5 therefore refuses stores 6 and 7, although store 4 has stopped by then.
///
/// This outage is a known limit of the handshake (see `membership::verdict`). The test checks that
/// the advice in the refusal, to restart store 5 with `--vouch` for a new store, ends it.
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
