//! Tests of the verdicts of stores whose pulses arrive without delay.

use strata_proto::stratapb::CutLink;

use super::*;

/// Stores 1 to `n`.
struct Stores {
    all: Vec<Health>,
    now: Duration,
}

fn process(id: u64, boot: u64) -> Health {
    Health::new(id, boot, Duration::from_millis(400))
}

impl Stores {
    fn new(n: u64) -> Self {
        let all = (1..=n).map(|id| process(id, id)).collect();
        let mut stores = Stores {
            all,
            now: Duration::ZERO,
        };
        for health in &stores.all {
            (1..=n).for_each(|to| health.on_link(stores.now, to, Link::Open));
        }
        stores.run(15, |_, _| false);
        stores
    }

    fn run(&mut self, rounds: u32, is_dropped: impl Fn(u64, u64) -> bool) {
        for _ in 0..rounds {
            self.now += PULSE_INTERVAL;
            for (from, health) in (1..).zip(&self.all) {
                let others = &Vec::from_iter((1..=self.all.len() as u64).filter(|id| *id != from));
                let round = Round {
                    now: self.now,
                    others,
                    active: others,
                    is_reverted: false,
                    is_admitted: true,
                    progress: Progress::default(),
                };
                for (to, pulse) in health.round(&round) {
                    if !is_dropped(from, to) {
                        self.all[to as usize - 1].on_pulse(self.now, from, pulse);
                    }
                }
            }
        }
    }

    fn refuse(&self, from: usize, to: u64) {
        self.all[from - 1].on_link(self.now, to, Link::Refused("refused".to_owned()));
    }

    fn seen_by(&self, id: usize) -> Connectivity {
        self.all[id - 1].connectivity().expect("a diagnosis")
    }

    fn problems(&self, id: usize) -> Vec<(u64, Condition)> {
        let addresses = (1..=self.all.len() as u64).map(|id| (id, String::new()));
        self.all[id - 1]
            .diagnosis(&addresses.collect())
            .conditions()
            .collect()
    }

    fn poorly_connected(&self) -> Vec<u64> {
        let impaired = (1..)
            .zip(&self.all)
            .filter(|(id, one)| one.impairment(*id) != Condition::Up);
        impaired.map(|(id, _)| id).collect()
    }
}

#[test]
fn link_that_is_cut_in_one_direction_is_reported_by_every_store() {
    let mut stores = Stores::new(3);
    stores.run(25, |from, to| (from, to) == (3, 1));
    let expected = Connectivity {
        cut_links: vec![CutLink { one: 1, other: 3 }],
        ..Connectivity::default()
    };
    (1..=3).for_each(|id| assert_eq!(stores.seen_by(id), expected));
    assert_eq!(stores.poorly_connected(), [1, 3]);
    stores.run(4, |_, _| false);
    (1..=3).for_each(|id| assert_eq!(stores.seen_by(id), Connectivity::default()));
}

#[test]
fn isolated_store_is_reported_as_silent_and_not_as_a_cut_link() {
    let mut stores = Stores::new(3);
    // Store 1 loses contact with the isolated store before store 3 does.
    stores.run(5, |from, to| (from, to) == (2, 1));
    for _ in 0..30 {
        stores.run(1, |from, to| from == 2 || to == 2);
        assert_eq!(stores.poorly_connected(), [0; 0]);
    }
    assert_eq!(stores.seen_by(1).silent, [2]);
    let cut_off = [1, 2, 3].map(|id| stores.seen_by(id).is_cut_off);
    assert_eq!(cut_off, [false, true, false]);
    assert!(stores.all[0].is_unreachable(2) && !stores.all[1].is_unreachable(1));
}

#[test]
fn only_the_store_with_more_cut_links_counts_as_poorly_connected() {
    let mut stores = Stores::new(5);
    stores.run(25, |from, to| from == 5 && to != 1);
    assert_eq!(stores.seen_by(2).cut_links.len(), 3);
    assert_eq!(stores.poorly_connected(), [5]);
}

#[test]
fn echo_with_an_old_boot_number_or_a_future_time_is_ignored() {
    let mut stores = Stores::new(2);
    stores.all[0] = process(1, 7);
    stores.run(15, |from, _| from == 1);
    assert_eq!(stores.seen_by(1).silent, [2]);
    let forged = Pulse {
        echo_boot: 7,
        echo_sent_ms: u64::MAX,
        ..Pulse::default()
    };
    stores.all[0].on_pulse(stores.now, 2, forged);
    stores.run(1, |from, _| from == 1);
    assert_eq!(stores.seen_by(1).silent, [2]);
    stores.run(2, |_, _| false);
    assert_eq!(stores.seen_by(1), Connectivity::default());
}

#[test]
fn store_that_refuses_connections_is_silent_at_once_unless_others_reach_it() {
    let mut stores = Stores::new(3);
    stores.refuse(1, 3);
    stores.run(2, |from, to| (from, to) == (1, 3));
    assert_eq!(stores.problems(1), []);
    stores.refuse(2, 3);
    stores.run(2, |_, to| to == 3);
    assert_eq!(stores.problems(1), [(3, Condition::Silent)]);
    assert!(stores.all[0].absences()[&3].refused_at.is_some());
    stores.run(25, |_, to| to == 3);
    assert_eq!(stores.problems(1), [(3, Condition::Unreachable)]);
}

#[test]
fn store_without_a_majority_is_cut_off_only_if_the_others_may_be_serving() {
    use Condition::{CutOff, Silent, Unknown};
    let mut stores = Stores::new(3);
    stores.run(15, |_, _| true);
    assert_eq!(
        stores.problems(1),
        [(1, CutOff), (2, Unknown), (3, Unknown)]
    );
    stores.refuse(1, 2);
    stores.run(1, |_, _| true);
    assert_eq!(stores.problems(1), [(2, Silent), (3, Silent)]);
}

#[test]
fn pause_of_the_observer_changes_no_verdict() {
    let mut stores = Stores::new(3);
    stores.now += Duration::from_secs(30);
    for _ in 0..30 {
        stores.run(1, |_, _| false);
        assert_eq!(stores.problems(1), []);
    }
    stores.run(15, |from, _| from == 3);
    stores.now += Duration::from_secs(30);
    stores.run(1, |from, _| from == 3);
    assert_eq!(stores.problems(1), [(3, Condition::Silent)]);
}

#[test]
fn store_that_was_never_heard_does_not_count_as_empty() {
    let mut stores = Stores::new(3);
    stores.all[0] = process(1, 7);
    stores.all[1].measure(|_, own| own.raw_v1_bytes = 50);
    stores.run(2, |from, _| from == 3);
    assert_eq!(stores.all[0].others_raw_v1_bytes(), 100);
    stores.run(1, |_, _| false);
    assert_eq!(stores.all[0].others_raw_v1_bytes(), 50);
}

#[test]
fn slow_disk_does_not_hide_a_full_one() {
    let mut stores = Stores::new(3);
    for (is_full, expected) in [(false, "disk slow"), (true, "disk full")] {
        stores.all[1].measure(|health, _| (health.disk_slow, health.disk_short) = (true, is_full));
        stores.run(2, |_, _| false);
        let diagnosis = stores.all[0].diagnosis(&[(2, String::new())].into());
        assert_eq!(
            diagnosis.stores[&2].problems[0].condition,
            Condition::DiskSlow
        );
        assert_eq!(diagnosis.stores[&2].message().condition, expected);
    }
}
