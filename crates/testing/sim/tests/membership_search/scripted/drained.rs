//! A drained store gets no pulses, and so misses later changes of its cluster.

use super::*;
use crate::rules;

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
