//! Tests of scheduling on stores whose disks differ in size.

use super::*;

/// Runs the model and returns the number of moves. `disks` gives each store's capacity above its
/// reserve, in MiB.
fn run_with_disks(model: &mut Model, disks: [u64; 5], seconds: u64) -> usize {
    let before = model.moves();
    for _ in 0..seconds {
        let held = (model.count(PeerRole::Voter).into_iter()).zip(model.count(PeerRole::Learner));
        for ((id, disk), (voters, learners)) in (1..).zip(disks).zip(held) {
            let used = (voters + learners) as u64 * 10;
            model.stores.get_mut(&id).unwrap().1.spare_bytes = disk.saturating_sub(used) * MIB;
        }
        model.run(1);
    }
    model.moves() - before
}

#[test]
fn replica_moves_converge_when_disks_differ_in_size() {
    let mut model = Model::new(5, 60, |_| vec![1, 2, 3]);
    for (disks, small) in [
        ([9000, 9000, 9000, 9000, 200], 16..=18),
        // The available space shrinks, as if another process had used part of the disk.
        ([9000, 9000, 9000, 9000, 120], 9..=11),
    ] {
        // Run for several times the length of the cooldown that follows a move.
        assert!(run_with_disks(&mut model, disks, 1500) > 0);
        assert_eq!(run_with_disks(&mut model, disks, 1300), 0);
        let voters = model.count(PeerRole::Voter);
        assert!(small.contains(&voters[4]), "{voters:?}");
        assert!(
            voters[..4].iter().all(|n| (39..=44).contains(n)),
            "{voters:?}"
        );
    }
}

#[test]
fn two_replicas_share_a_zone_only_while_the_store_in_the_third_zone_is_full() {
    let mut model = Model::new(4, 12, |_| vec![1, 2, 3]);
    for ((store, _), zone) in model.stores.values_mut().zip(["a", "b", "c", "a"]) {
        let (key, value) = ("zone".into(), zone.into());
        store.labels.push(StoreLabel { key, value });
    }
    for (spare_bytes, replicas) in [(MIB, 12), (0, 0), (1 << 40, 12)] {
        model.stores.get_mut(&3).unwrap().1.spare_bytes = spare_bytes;
        model.run(120);
        assert_eq!(model.count(PeerRole::Voter)[2], replicas);
        assert_eq!(model.status().badly_placed, None);
    }
}

#[test]
fn only_a_full_store_sheds_to_one_that_is_left_without_headroom() {
    let mut model = Model::new(4, 2, |_| vec![1, 2, 3]);
    model.reserve_bytes = 512 * MIB;
    model.stores.get_mut(&4).unwrap().1.spare_bytes = 100 * MIB;
    for (spare_bytes, moved) in [(MIB, 0), (0, 2)] {
        model.stores.get_mut(&3).unwrap().1.spare_bytes = spare_bytes;
        model.run(120);
        assert_eq!(model.count(PeerRole::Voter)[3], moved);
    }
}
