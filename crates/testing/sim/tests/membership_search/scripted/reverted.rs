//! A store whose directory is an older copy of itself, or is otherwise outdated.

use super::*;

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
