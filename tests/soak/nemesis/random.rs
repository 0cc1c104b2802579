//! All kinds of faults combined, in an order that a seed determines.

use rand::RngExt;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::time::Duration;
use strata_tests::nemesis::{ClientsOptions, Nemesis, NemesisOptions, run_nemesis};
use strata_tests::network::{Needs, between, one_way, ring};
use strata_tests::{Impairment, is_soak};

/// Number of fault kinds in [`inject_fault`].
const KINDS: u32 = 12;
/// The factor by which `make soak` lengthens a run.
const SOAK_FACTOR: u32 = 4;
const DISK: u64 = 512 << 20;
/// The node with the small disk.
const SMALL: u64 = 5;

fn everything(needs: Needs) -> NemesisOptions {
    NemesisOptions {
        nodes: 5,
        needs,
        clients: ClientsOptions {
            expiring: true,
            timestamps: true,
            ..ClientsOptions::default()
        },
        small_disks: BTreeMap::from([(SMALL, DISK)]),
        environment: vec![("STRATA_STORE_RESERVE_SPACE".into(), "16MiB".into())],
        ..NemesisOptions::default()
    }
}

/// Returns the nodes that are down or paused.
fn out(nemesis: &mut Nemesis) -> Vec<u64> {
    let mut ids = nemesis.ids();
    ids.retain(|id| nemesis.is_out(*id));
    ids
}

fn random_cut(nemesis: &mut Nemesis) {
    let order = nemesis.shuffled();
    let size = nemesis.random.random_range(1..=2);
    match nemesis.random.random_range(0..4) {
        0 => nemesis.cut("ring", &ring(&order)),
        1 => nemesis.cut("one way", &one_way(order[0], &order[1..])),
        2 => nemesis.cut("a pair", &between(&order[..1], &order[1..2])),
        _ => nemesis.cut("two parts", &between(&order[..size], &order[size..])),
    }
}

/// Injects one fault of the given kind.
fn inject_fault(nemesis: &mut Nemesis, kind: u32) {
    let out = out(nemesis);
    let running = nemesis.others(&out);
    let may_lose = out.len() < 2;
    match kind {
        0 | 1 if may_lose => {
            let id = nemesis.pick(&running);
            nemesis.kill(id);
        }
        2 | 3 if may_lose => {
            let id = nemesis.pick(&running);
            nemesis.pause(id);
        }
        4 => {
            nemesis.kill_all();
            nemesis.start_all();
        }
        5 | 6 => random_cut(nemesis),
        7 => {
            let ids = nemesis.ids();
            let id = nemesis.pick(&ids);
            let minutes = nemesis.random.random_range(-600..=600);
            nemesis.set_wall(id, minutes * 60);
        }
        8 => {
            for id in nemesis.ids() {
                let rate = nemesis.random.random_range(-45_000..=45_000);
                nemesis.set_rate(id, rate);
            }
        }
        9 if nemesis.supports_impairment() => {
            let delay = Duration::from_millis(nemesis.random.random_range(0..60));
            let loss = nemesis.random.random_range(0.0..0.08);
            nemesis.degrade_network(Impairment {
                delay,
                jitter: delay,
                loss,
            });
        }
        10 if may_lose && running.contains(&SMALL) => {
            let left = nemesis.random.random_range(0..12) << 20;
            nemesis.fill_disk(SMALL, left);
        }
        _ => nemesis.break_connections(),
    }
    // Randomly repair some of the active faults.
    match nemesis.random.random_range(0..4) {
        0 => nemesis.heal_network(),
        1 => nemesis.resume_all(),
        2 => {
            nemesis.disk(SMALL).empty();
            // If the full disk has made the node exit, `is_out` marks the node as down, so that
            // `start_all` restarts it.
            nemesis.is_out(SMALL);
            nemesis.start_all();
        }
        _ => {}
    }
}

/// Injects each kind of fault `repeats` times in random order, so that even a fixed seed covers
/// every kind.
fn run(needs: Needs, repeats: u32) {
    let steps = KINDS * repeats * if is_soak() { SOAK_FACTOR } else { 1 };
    run_nemesis(everything(needs), async move |nemesis| {
        let mut kinds: Vec<u32> = (0..steps).map(|step| step % KINDS).collect();
        kinds.shuffle(&mut nemesis.random);
        for kind in kinds {
            inject_fault(nemesis, kind);
            nemesis.last(Duration::from_millis(300)).await;
        }
        nemesis.disk(SMALL).empty();
        nemesis.finish().await;
    });
}

#[test]
fn nemesis_cluster_survives_all_faults_at_random() {
    run(Needs::Cuts, 3);
}

/// Adds packet loss and delay to the faults.
#[test]
fn nemesis_cluster_survives_all_faults_at_random_with_packet_loss() {
    run(Needs::Impairment, 2);
}
