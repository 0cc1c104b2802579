//! The members of a cluster and of its copy meet at reused addresses.

use std::collections::BTreeMap;

use super::*;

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

/// A copy's command line may list an address that another cluster's node takes later.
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
    let incarnation = world.nodes[newcomer].cluster().unwrap().incarnation;
    world.stop(&[copies[0], copies[1], newcomer]);
    // Store 3 must refuse the copy's node although that takes an address in its `--join`, and has
    // the ID and either the address or the incarnation of a node for which the operator has vouched.
    world.nodes[2].join.truncate(1);
    world.nodes[2].vouch = vec![
        format!("4:{:016x}@{named}", 1),
        format!("4:{incarnation:016x}@elsewhere:1"),
    ];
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
