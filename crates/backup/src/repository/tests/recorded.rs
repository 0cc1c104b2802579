//! Repositories whose content comes from real stores: a stored one, and the simulator's rounds.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use strata_proto::stratapb::FeedPage;
use strata_sim::swarm::Plan;

use super::*;
use crate::archive::Reader;
use crate::repository::format::{Base, Pages, RoundEnd};
use crate::repository::replay::Target;
use crate::repository::{ExtractOptions, Repository};
use crate::space::SpaceExt;
use crate::{Selection, Space};

#[tokio::test]
async fn repository_of_format_1_still_restores() {
    let repository =
        Repository::new(Path::new("testdata/repository-1"), &BTreeMap::new(), false).unwrap();
    let options = ExtractOptions {
        new_name: None,
        selection: &Selection::default(),
        allow_erased: false,
        overwrites: false,
        scratch: &std::env::temp_dir(),
        progress: &(),
    };
    let (status, _) = repository.verify(options.scratch, &()).await.unwrap();
    let covered = 471_500_290_651_848_705..=471_500_291_151_757_313;
    assert_eq!(status.intervals, [covered]);
    assert!(repository.view().await.unwrap().hint.is_some());
    for (at, names, expected) in [
        (Some(status.erasures[0].after_ts), 0, "a0 e0 r0 s0"),
        (None, 1, "a1 x\0\0\x01t1 s0 r\0\0\x01u1"),
    ] {
        let view = repository.view().await.unwrap();
        let file = repository
            .extract_from(view, (at, None), None, &options)
            .await
            .unwrap()
            .file;
        let (mut reader, mut pairs) = (Reader::new(file).unwrap(), Vec::new());
        while let Some(block) = reader.next_block().unwrap() {
            pairs.extend(
                block
                    .pairs
                    .into_iter()
                    .map(|pair| [pair.key, pair.value].concat()),
            );
        }
        assert_eq!(pairs.join(&b' '), expected.as_bytes());
        assert_eq!(
            [reader.header().keyspaces.len(), reader.header().users.len()],
            [names; 2]
        );
    }
}

fn apply_raw(page: &FeedPage, pairs: &mut BTreeMap<(Space, Bytes), Option<Bytes>>) {
    for range in &page.cleared {
        pairs.retain(|(space, key), _| {
            let key = space.compared(key);
            let is_inside = range.start <= key && strata_keys::is_before(&key, &range.end);
            *space < Space::RawV1 || *space as i32 != range.space || !is_inside
        });
    }
    for change in &page.changes {
        let space = Space::ALL[change.space as usize];
        if space >= Space::RawV1 {
            pairs.insert((space, change.key.clone()), change.value.clone());
        }
    }
}

#[test]
fn replay_of_simulated_rounds_equals_the_applied_commits() {
    let (mut compared, mut compared_raw) = (0, 0);
    for seed in 0..16 {
        // Only some runs write raw keys, and only once all their consumers have begun.
        if seed >= 4 && compared_raw > 0 {
            break;
        }
        let mut cluster = Plan::draw_feed(seed).run_unchecked();
        cluster.finish().unwrap();
        let record = cluster.feed_record();
        simulate(seed, async |world| {
            // Over an empty base, a replay yields the keys that have changed since the feed began.
            let mut base = Base {
                timestamp: record.since_ts,
                ..Base::default()
            };
            let (mut object, mut pages) = (Object::default(), Pages::default());
            for (round, published) in &record.rounds {
                for page in published {
                    pages.push(page).unwrap();
                }
                (object.pages, object.manifest.position) =
                    (pages.take().unwrap(), round.position.clone());
                object.manifest.round = round.is_complete.then(|| RoundEnd {
                    ended_ts: round.position.resolved_ts + 1,
                    ..RoundEnd::default()
                });
                base.last_number += 1;
                let (bytes, checksum) = object.seal(Name::Entry(base.last_number), 0);
                world
                    .objects
                    .borrow_mut()
                    .insert(Name::Entry(base.last_number), bytes);
                object.manifest.previous_checksum = checksum;
            }
            let erasures =
                Vec::from_iter(record.rounds.iter().flat_map(|(round, _)| &round.erasures));
            let is_compared = |space: Space, key: &[u8]| {
                space >= Space::RawV1
                    || !erasures.iter().any(|one| {
                        one.start_key <= key && strata_keys::is_before(key, &one.end_key)
                    })
            };
            let (repository, scratch) = (world.repository(), std::env::temp_dir());
            for _ in 0..10 {
                let timestamp = record.since_ts
                    + world.draw(object.manifest.position.resolved_ts - record.since_ts + 1);
                let (mut expected, mut found) = (BTreeMap::new(), BTreeMap::new());
                for ((space, key, commit_ts), value) in &record.versions {
                    if (record.since_ts + 1..=timestamp).contains(commit_ts) {
                        expected.insert((Space::ALL[*space as usize], key.clone()), value.clone());
                    }
                }
                // The simulator checks that the pages, applied in order, keep the promise for raw keys.
                let last = record.rounds.iter().rposition(|(round, _)| {
                    round.is_complete && round.position.resolved_ts < timestamp
                });
                let ended = &record.rounds[..last.map_or(0, |index| index + 1)];
                for page in ended.iter().flat_map(|(_, published)| published) {
                    apply_raw(page, &mut expected);
                }
                let target = Target {
                    timestamp,
                    raw_ts: timestamp,
                    last_number: u64::MAX,
                };
                let replayed = repository
                    .replay((&base, target), &Selection::default(), &scratch, &(), drop)
                    .await
                    .unwrap();
                let merge = replayed.merge(&repository, &(), |space, pair| {
                    found.insert((space, pair.key), Some(pair.value));
                    Ok(())
                });
                merge.await.unwrap();
                for pairs in [&mut expected, &mut found] {
                    pairs.retain(|(space, key), value| value.is_some() && is_compared(*space, key));
                }
                assert_eq!(found, expected, "at {timestamp}");
                let raw = found.keys().filter(|key| key.0 >= Space::RawV1).count();
                compared += found.len() - raw;
                compared_raw += raw;
            }
        });
    }
    assert!(compared > 50, "{compared}");
    assert!(compared_raw > 0);
}
