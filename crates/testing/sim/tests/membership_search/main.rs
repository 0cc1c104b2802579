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
mod scripted;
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
