//! A cluster that is reverted, a repository that is swapped, a flag that is forgotten, and outages.

use bytes::Bytes;

use super::*;
use crate::repository::FollowOptions;

#[test]
fn fork_begins_a_new_base_and_keeps_the_earlier_times() {
    for seed in 0..4 {
        simulate(seed, async |world| {
            world.follow_once().await;
            let mut copy = world.model.borrow().clone();
            world.follow(Faults::default(), 20, |_| {}).await.unwrap();
            let lost_ts = Some(*world.status().await.intervals[0].end());
            let lost = world.extract(lost_ts, None, true).await.unwrap();
            copy.era_id += 1;
            world.model.replace(copy);
            sleep(seconds(40)).await;
            world.follow_once().await;
            world.check_time(None).await;
            assert!(world.has_printed("has forked"));
            assert_eq!(world.status().await.intervals.len(), 2);
            assert_eq!(world.extract(lost_ts, None, true).await.unwrap(), lost);
            world.assert_intact().await;
        });
    }
}

#[test]
fn follower_leaves_another_repository_unchanged() {
    simulate(1, async |world| {
        world.follow_once().await;
        let other = world.objects.take();
        let swap = async {
            sleep(seconds(29)).await;
            world.objects.replace(other.clone());
        };
        let follow = world.follow(Faults::default(), 200, |options| {
            (options.interval, options.retain) = (seconds(10), Some(seconds(15)))
        });
        let (result, ()) = join(follow, swap).await;
        assert!(
            matches!(result, Err(Error::RepositoryReplaced(_))),
            "{result:?}"
        );
        assert!(*world.objects.borrow() == other);
    });
}

#[test]
fn follower_waits_for_a_vanished_repository_and_leaves_no_hole() {
    simulate(2, async |world| {
        let unmount = async {
            sleep(seconds(29)).await;
            let (objects, since_ts) = (world.objects.take(), world.now());
            sleep(seconds(100)).await;
            let report = world.report.borrow().clone();
            assert!(
                report.restorable_ts < since_ts && report.blocker.contains("has vanished"),
                "{report:?}"
            );
            assert_eq!(world.objects.replace(objects).len(), 0);
        };
        let follow = world.follow(Faults::default(), 160, |options| {
            options.interval = seconds(10)
        });
        join(follow, unmount).await.0.unwrap();
        let status = world.status().await;
        assert!(
            between(*status.intervals[0].end(), world.now()) < seconds(20),
            "{status:?}"
        );
        world.check_times(4).await;
        world.assert_intact().await;
    });
}

#[test]
fn running_follower_recovers_from_the_loss_of_its_last_entry() {
    simulate(3, async |world| {
        let damage = async {
            sleep(seconds(29)).await;
            let last = Name::Entry(world.repository().view().await.unwrap().head.number);
            world.objects.borrow_mut().insert(last, Bytes::new());
        };
        let follow = world.follow(Faults::default(), 80, |options| {
            options.interval = seconds(10)
        });
        join(follow, damage).await.0.unwrap();
        assert_eq!(world.status().await.intervals.len(), 2);
        world.check_time(None).await;
    });
}

#[test]
fn status_and_reports_end_before_a_truncated_entry() {
    for seed in 0..6 {
        simulate(seed, async |world| {
            world.follow(Faults::default(), 40, |_| {}).await.unwrap();
            let name =
                Name::Entry(world.repository().view().await.unwrap().head.number - 1 - 2 * seed);
            world
                .objects
                .borrow_mut()
                .get_mut(&name)
                .unwrap()
                .truncate(10 * seed as usize);
            let status = world.status().await;
            assert_eq!(
                (
                    Vec::from_iter(status.damaged.keys()),
                    status.is_latest_intact
                ),
                (vec![&name], false)
            );
            world.check_time(Some(*status.intervals[0].end())).await;
            world.follow(Faults::default(), 8, slow_base).await.unwrap();
            assert_eq!(
                world.report.borrow().restorable_ts,
                *status.intervals[0].end()
            );
            world.follow_once().await;
            assert!(world.status().await.is_latest_intact);
            world.check_time(None).await;
        });
    }
}

#[test]
fn retention_is_shortened_only_on_request() {
    // A repository of 0.5.0 stores no retention. It adopts the default, unless it spans more.
    for (is_stored, age_days, retained_days) in [(true, 10, 30), (false, 10, 11), (false, 2, 7)] {
        simulate(9, async |world| {
            world.follow(Faults::default(), 260, |_| {}).await.unwrap();
            let follow = world.follow(Faults::default(), 5, |options| {
                options.retain = Some(seconds(30 * 86_400))
            });
            follow.await.unwrap();
            let mut head = world.repository().view().await.unwrap().head;
            if !is_stored {
                head.manifest.retain_ms = 0;
                head.manifest
                    .bases
                    .iter_mut()
                    .for_each(|base| base.log_from_bytes = 0);
                let (name, object) = (
                    Name::Entry(head.number),
                    Object {
                        manifest: head.manifest,
                        pages: head.pages,
                        hint: None,
                    },
                );
                world
                    .objects
                    .borrow_mut()
                    .insert(name, object.seal(name, 0).0);
            }
            let before = world.status().await;
            assert_eq!(before.bases, 2);
            world.skipped.set(seconds(age_days * 86_400));
            world
                .follow(Faults::default(), 20, |options| options.retain = None)
                .await
                .unwrap();
            assert_eq!(
                world.status().await.intervals[0].start(),
                before.intervals[0].start()
            );
            let warning = format!("present span of {retained_days}d");
            assert_eq!(world.has_printed(&warning), retained_days == 11);
            let stored = world.repository().view().await.unwrap().head.manifest;
            assert_eq!(stored.retain_ms, retained_days * 86_400_000_u64);
            world.follow_once().await;
            assert!(world.has_printed("expire now"));
            assert!(world.status().await.intervals[0].start() > before.intervals[0].start());
        });
    }
}

fn slow_base(options: &mut FollowOptions) {
    options.rate_limit = 10.try_into().ok();
}

#[test]
fn base_resumes_after_a_restart_or_an_outage() {
    for seed in 0..6 {
        simulate(seed, async |world| {
            let is_outage = seed % 2 == 0;
            let interrupt = async {
                sleep(seconds(22)).await;
                world.is_unreachable.set(is_outage);
                let first = world
                    .names()
                    .into_iter()
                    .find(|name| matches!(name, Name::Part(..)));
                sleep(seconds(90)).await;
                world.is_unreachable.set(false);
                first.expect("the base has begun")
            };
            let follow = world.follow(
                Faults::default(),
                if is_outage { 200 } else { 22 },
                slow_base,
            );
            let (result, first) = join(follow, interrupt).await;
            result.unwrap();
            world.follow_once().await;
            let base = world.repository().view().await.unwrap().head.manifest.bases[0];
            assert!(world.has_printed("resumed after") && first == Name::Part(base.number, 0));
            world.check_times(4).await;
            world.assert_intact().await;
        });
    }
}

#[test]
fn reads_survive_an_outage_unless_the_repository_has_never_responded() {
    simulate(4, async |world| {
        world.follow_once().await;
        let repository = world.repository().with_patience(seconds(120));
        for has_responded in [false, true] {
            world.is_unreachable.set(true);
            let recover = async {
                sleep(seconds(70)).await;
                world.is_unreachable.set(false);
            };
            let (result, ()) = join(repository.verify(&std::env::temp_dir(), &()), recover).await;
            assert_eq!(result.is_ok(), has_responded);
            repository.status().await.unwrap();
        }
        let objects = world.objects.take();
        let mount = async {
            sleep(seconds(70)).await;
            world.objects.replace(objects);
        };
        assert!(join(repository.read_entry(1), mount).await.0.is_ok());
    });
}
