//! Runs the follower and the extraction over a model of a cluster and a faulty store, in virtual time.

mod bad_input;
mod mishaps;
mod model;
mod recorded;
mod world;

use std::cell::Cell;
use std::panic::catch_unwind;
use std::time::Duration;

use futures::future::join;
use tokio::time::sleep;

use super::format::Object;
use super::{Name, Problem, between, first_date};
use crate::Error;
use world::{Faults, simulate};

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    EarlySafePoint,
    BaseUsedEarly,
    BaseBeforeLoggedCommit,
    LateRawValues,
}

thread_local!(static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) });

impl Fault {
    pub(super) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns how many restores were exact, and how many bases were compared.
fn run_with_faults(seed: u64) -> (u64, u64) {
    simulate(seed, async |world| {
        for _ in 0..6 {
            let faults = Faults {
                is_flaky: true,
                crash_at: Some(world.draw(160)),
            };
            // A failure at the start ends a follower.
            let result = world
                .follow(faults, 40, |options| options.retain = Some(seconds(40)))
                .await;
            assert!(
                matches!(result, Ok(()) | Err(Error::Repository(_))),
                "{result:?}"
            );
            sleep(seconds(world.draw(5))).await;
        }
        world.follow_once().await;
        assert_eq!(world.status().await.intervals.len(), 1, "a gap");
        (world.check_times(12).await, world.assert_intact().await)
    })
}

#[test]
fn restores_equal_the_model_despite_crashes_and_lost_responses() {
    let results = Vec::from_iter(
        strata_mutator::seeds("repository", 30)
            .into_iter()
            .map(run_with_faults),
    );
    let is_reached = results
        .iter()
        .any(|(exact, compared)| *exact > 6 && *compared > 0);
    assert!(is_reached || !strata_mutator::is_whole_run(), "{results:?}");
}

#[test]
fn planted_faults_are_detected() {
    for (fault, symptoms) in [
        (Fault::EarlySafePoint, &["the safe point"][..]),
        (
            Fault::BaseUsedEarly,
            &["raw key", "no restore", "the policy"],
        ),
        (Fault::BaseBeforeLoggedCommit, &["transactional key"]),
        (Fault::LateRawValues, &["raw key"]),
    ] {
        PLANTED.set(Some(fault));
        let panic = (0..30).find_map(|seed| catch_unwind(|| run_with_faults(seed)).err());
        PLANTED.set(None);
        let message = panic
            .and_then(|panic| panic.downcast::<String>().ok())
            .unwrap_or_default();
        assert!(
            symptoms.iter().any(|text| message.contains(text)),
            "{fault:?}: {message}"
        );
    }
}

#[test]
fn crash_at_each_operation_leaves_the_listed_times_restorable() {
    for point in 0.. {
        let has_crashed = simulate(1, async |world| {
            let faults = Faults {
                crash_at: Some(point),
                ..Faults::default()
            };
            world
                .follow(faults, 16, |options| options.retain = Some(seconds(3)))
                .await
                .unwrap();
            let has_crashed = world.has_crashed.get();
            if !world.names().is_empty() {
                world.check_times(0).await;
                assert!(
                    has_crashed || !world.names().contains(&Name::Entry(1)),
                    "nothing has expired"
                );
            }
            world.follow_once().await;
            world.check_times(1).await;
            world.assert_intact().await;
            let head = world.repository().view().await.unwrap().head;
            assert_eq!(
                world.names().into_iter().find(|name| head.omits(*name)),
                None
            );
            has_crashed
        });
        if !has_crashed {
            break;
        }
    }
}

#[test]
fn one_of_two_followers_stops() {
    for seed in 0..16 {
        simulate(seed, async |world| {
            let follow = async |delay| {
                sleep(seconds(delay)).await;
                world
                    .follow(Faults::default(), 40, |options| {
                        options.retain = Some(seconds(8))
                    })
                    .await
            };
            let results = join(follow(0), follow(seed)).await;
            assert!(
                matches!(
                    results,
                    (Ok(()), Err(Error::Displaced)) | (Err(Error::Displaced), Ok(()))
                ),
                "{results:?}"
            );
            world.check_times(4).await;
            world.assert_intact().await;
        });
    }
}

#[test]
fn follower_that_wakes_after_its_next_entry_has_expired_does_no_harm() {
    for seed in 0..8 {
        simulate(seed, async |world| {
            let follow = |time| {
                world.follow(Faults::default(), time, |options| {
                    options.retain = Some(seconds(5))
                })
            };
            let mut frozen = Box::pin(follow(1000));
            tokio::time::timeout(seconds(10 + seed), &mut frozen)
                .await
                .unwrap_err();
            let next = world.repository().view().await.unwrap().head.number + 1;
            follow(60).await.unwrap();
            assert!(!world.names().contains(&Name::Entry(next)));
            assert!(matches!(frozen.await, Err(Error::Displaced)));
            world.follow_once().await;
            world.check_times(4).await;
            world.assert_intact().await;
        });
    }
}

#[test]
fn slow_base_neither_delays_rounds_nor_yields_to_a_second_follower() {
    simulate(2, async |world| {
        world.follow_once().await;
        let follow = || {
            world.follow(Faults::default(), 120, |options| {
                (options.interval, options.retain) = (seconds(10), Some(seconds(1)));
                options.rate_limit = 1.try_into().ok();
            })
        };
        let observe = async {
            sleep(seconds(30)).await;
            for _ in 0..60 {
                sleep(seconds(1)).await;
                let status = world.status().await;
                let lag = between(*status.intervals[0].end(), world.now());
                assert!(
                    status.bases == 1 && lag <= seconds(15),
                    "{lag:?} {status:?}"
                );
            }
            assert!(matches!(follow().await, Err(Error::Displaced)));
        };
        join(follow(), observe).await.0.unwrap();
    });
}

#[test]
fn retention_keeps_its_period_and_bounds_the_size() {
    simulate(3, async |world| {
        let observe = async {
            sleep(seconds(40)).await;
            for _ in 0..150 {
                sleep(seconds(1)).await;
                let status = world.status().await;
                let reach = between(*status.intervals[0].start(), world.now());
                assert!((seconds(20)..seconds(55)).contains(&reach), "{reach:?}");
                assert!(
                    status.objects < 110 && status.damaged.is_empty(),
                    "{status:?}"
                );
            }
        };
        let follow = world.follow(Faults::default(), 200, |options| {
            options.retain = Some(seconds(20))
        });
        join(follow, observe).await.0.unwrap();
        let before = world.reads.get();
        world.status().await;
        assert_eq!(world.reads.get() - before, 2);
    });
}

#[test]
fn full_repository_is_reported_and_leaves_a_gap_only_after_the_hold() {
    for (outage, intervals) in [(15, 1), (60, 2)] {
        simulate(4, async |world| {
            let fill = async {
                sleep(seconds(20)).await;
                world.is_full.set(true);
                sleep(seconds(outage)).await;
                assert_eq!(world.report.borrow().blocker, "full");
                world.is_full.set(false);
            };
            let follow = world.follow(Faults::default(), 110, |options| {
                options.hold = Some(seconds(30))
            });
            join(follow, fill).await.0.unwrap();
            let status = world.status().await;
            assert_eq!(status.intervals.len(), intervals);
            assert!(
                world.report.borrow().restorable_ts >= *status.intervals[intervals - 1].start()
            );
            let after = world
                .extract(Some(status.intervals[0].end() + 1), None, true)
                .await;
            assert!(matches!(after, Err(Error::Time(_))));
            world.check_times(6).await;
            world.assert_intact().await;
        });
    }
}

#[test]
fn each_damaged_object_is_named_and_spares_earlier_times() {
    simulate(5, async |world| {
        world
            .follow(Faults::default(), 22, |options| {
                options.retain = Some(seconds(12))
            })
            .await
            .unwrap();
        world.follow_once().await;
        let (repository, intact) = (world.repository(), world.objects.borrow().clone());
        let [old, new] = repository.view().await.unwrap().head.manifest.bases[..] else {
            panic!("expected two bases");
        };
        for (&name, bytes) in intact.range(Name::Entry(old.number + 1)..Name::Cursors) {
            let mut flipped = bytes.to_vec();
            flipped[world.draw(bytes.len() as u64) as usize] ^= 1;
            let cut = bytes.slice(..world.draw(bytes.len() as u64) as usize);
            for replacement in [
                None,
                Some(cut),
                Some(flipped.into()),
                Some(intact[&Name::Entry(1)].clone()),
            ] {
                let mut objects = intact.clone();
                objects.remove(&name);
                objects.extend(Some(name).zip(replacement));
                world.objects.replace(objects);
                let status = world.verify().await.0;
                assert_eq!(Vec::from_iter(status.damaged.keys()), [&name]);
                for interval in &status.intervals {
                    world.check_time(Some(*interval.end())).await;
                }
                let (needs_it, spared) = match name {
                    Name::Entry(number) => {
                        let before = repository.read_entry(number - 1).await.unwrap();
                        (number > new.number, before.manifest.position.resolved_ts)
                    }
                    _ => (false, new.from_ts),
                };
                assert!(
                    spared < old.from_ts
                        || status.intervals.iter().any(|times| times.contains(&spared)),
                    "{name}"
                );
                match world.extract(None, None, true).await {
                    Err(Error::Damaged(named, _)) => assert!(needs_it && named == name, "{name}"),
                    result => assert!(!needs_it && result.is_ok(), "{name}"),
                }
            }
        }
    });
}

#[test]
fn follower_recovers_from_a_missing_object() {
    for case in 0..4 {
        simulate(6, async |world| {
            world.follow(Faults::default(), 20, |_| {}).await.unwrap();
            world.follow_once().await;
            let head = world.repository().view().await.unwrap().head;
            let part = Name::Part(head.manifest.bases[0].number, 0);
            let name = [
                Name::Entry(head.number),
                Name::Entry(head.number - 5),
                part,
                Name::Cursors,
            ][case];
            world.objects.borrow_mut().remove(&name).unwrap();
            sleep(seconds(5)).await;
            world.follow_once().await;
            assert_eq!(
                world.status().await.bases,
                if name == Name::Cursors { 1 } else { 2 }
            );
            world.check_times(4).await;
        });
    }
}

#[test]
fn verify_detects_wrong_content_with_a_valid_checksum() {
    simulate(5, async |world| {
        world
            .follow(Faults::default(), 26, |options| {
                options.retain = Some(seconds(12))
            })
            .await
            .unwrap();
        assert_eq!(world.assert_intact().await, 1);
        let base = world.repository().view().await.unwrap().head.manifest.bases[1];
        for (name, seed, problem) in [
            (
                Name::Part(base.number, 0),
                base.entry_checksum,
                Problem::Inconsistent,
            ),
            (Name::Entry(base.number + 1), 0, Problem::Unchained),
        ] {
            world
                .objects
                .borrow_mut()
                .insert(name, Object::default().seal(name, seed).0);
            assert_eq!(
                Vec::from_iter(world.verify().await.0.damaged),
                [(name, problem)]
            );
        }
    });
}

#[test]
fn restore_of_the_latest_time_resumes_although_the_log_has_grown() {
    simulate(7, async |world| {
        world.follow_once().await;
        let first = world.extract(None, None, true).await.unwrap();
        world.follow(Faults::default(), 10, |_| {}).await.unwrap();
        assert_eq!(
            world.extract(None, Some(first.0.id), true).await.unwrap(),
            first
        );
        for at in [None, Some(first.0.timestamp)] {
            assert_ne!(
                world.extract(at, None, true).await.unwrap().0.id,
                first.0.id
            );
        }
    });
}

#[test]
fn overwrite_spares_raw_keys_whose_round_is_much_older_than_the_time() {
    simulate(7, async |world| {
        world.follow_once().await;
        let soon = world.now();
        sleep(seconds(70)).await;
        let late = world.now();
        world.follow_once().await;
        for (time, without_raw) in [(soon, false), (late, true)] {
            assert_eq!(
                world
                    .extract(Some(time), None, true)
                    .await
                    .unwrap()
                    .0
                    .without_raw,
                without_raw
            );
        }
    });
}

#[test]
fn base_does_not_expire_while_its_successor_is_altered() {
    simulate(9, async |world| {
        // The second base is due because the log has outgrown the first.
        world.follow(Faults::default(), 260, |_| {}).await.unwrap();
        let bases = world.repository().view().await.unwrap().head.manifest.bases;
        assert_eq!(bases.len(), 2);
        let part = Name::Part(bases[1].number, 0);
        world
            .objects
            .borrow_mut()
            .entry(part)
            .and_modify(|bytes| *bytes = vec![0; bytes.len()].into());
        sleep(seconds(30)).await;
        world
            .follow(Faults::default(), 25, |options| {
                options.retain = Some(seconds(30))
            })
            .await
            .unwrap();
        assert_eq!(world.status().await.bases, 3);
        world.check_time(Some(bases[1].from_ts)).await;
    });
}

#[test]
fn follower_announces_the_times_of_earlier_bases() {
    simulate(9, async |world| {
        world.follow(Faults::default(), 260, |_| {}).await.unwrap();
        world.notes.0.lock().unwrap().clear();
        world.follow_once().await;
        let status = world.status().await;
        assert_eq!(status.bases, 2);
        let from = first_date(*status.intervals[0].start());
        assert_eq!(
            world.notes.0.lock().unwrap().pop(),
            Some(format!("restorable from {from} to the present"))
        );
    });
}

#[test]
fn follower_exits_only_if_access_stays_denied() {
    for (denial, exits) in [(40, false), (70, true)] {
        simulate(11, async |world| {
            let deny = async {
                for _ in 0..2 {
                    sleep(seconds(10)).await;
                    world.is_denied.set(true);
                    sleep(seconds(denial)).await;
                    world.is_denied.set(false);
                }
            };
            let (result, ()) = join(world.follow(Faults::default(), 120, |_| {}), deny).await;
            assert_eq!(result.is_err(), exits, "{result:?}");
        });
    }
}
