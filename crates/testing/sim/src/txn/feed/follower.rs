//! Replays all key spaces' rounds into a copy, and checks the copy after each complete round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use strata_client::internal::feed::{
    Erasure, Feed, FeedError, FeedOptions, FeedPage, FeedPosition, FeedRange, FeedSpace, Round,
    Sink,
};
use strata_keys::{Space, memcomparable, range_contains};
use strata_storage::{Cf, keys, raw_value};

use super::writer::raw_keys;
use super::{Actor, ERASABLE, FeedModel, RawKey, Version, raw_key};
use crate::cluster::Cluster;

#[derive(Default)]
struct Replay {
    versions: BTreeMap<Version, Option<Bytes>>,
    raw: BTreeMap<RawKey, Option<Bytes>>,
    erasures: Vec<Erasure>,
    pages: Vec<FeedPage>,
}

impl Sink for Replay {
    type Error = FeedError;

    async fn page(&mut self, page: FeedPage) -> Result<(), FeedError> {
        for range in &page.cleared {
            let contains = |key: &[u8]| range_contains(&range.start, &range.end, key);
            if range.space() >= FeedSpace::RawV1 {
                let (cleared, _) = raw_key(range.space(), b"");
                self.raw
                    .retain(|(cf, key), _| *cf != cleared || !contains(&key[1..]));
            }
            self.versions.retain(|(space, key, _), _| {
                *space != range.space() || !contains(&memcomparable::encode(key))
            });
        }
        for change in page.changes.iter().cloned() {
            let space = change.space();
            if space >= FeedSpace::RawV1 {
                let expiry = Some(change.expires_at_ms).filter(|at| *at != 0);
                let stored = change.value.map(|value| raw_value::encode(&value, expiry));
                self.raw.insert(raw_key(space, &change.key), stored);
            } else {
                self.versions
                    .insert((space, change.key, change.commit_ts), change.value);
            }
        }
        self.pages.push(page);
        Ok(())
    }
}

impl Replay {
    /// `stored` tells which erasable versions were still stored when the round began.
    fn check(
        &self,
        model: &FeedModel,
        round: &Round,
        stored: &BTreeMap<Version, bool>,
    ) -> Result<(), String> {
        let (since_ts, applied) = (model.record.since_ts, &model.record.versions);
        for (version, value) in &self.versions {
            if applied.get(version) != Some(value) {
                return Err(format!(
                    "{version:?} is published as {value:?}, but not applied"
                ));
            }
            if stored.get(version) == Some(&false) {
                return Err(format!("{version:?} has survived its erasure"));
            }
        }
        for version @ (_, key, ts) in applied.keys() {
            // Only a new erasure excuses a version that was still stored.
            let is_stored = stored.get(version) == Some(&true);
            let erasures = if is_stored {
                &round.erasures
            } else {
                &self.erasures
            };
            let covers = |one: &Erasure| range_contains(&one.start_key, &one.end_key, key);
            if (since_ts + 1..=round.resolved_ts).contains(ts)
                && !self.versions.contains_key(version)
                && !erasures.iter().any(covers)
            {
                return Err(format!("{version:?} is missing at {}", round.resolved_ts));
            }
        }
        for (key, states) in &model.raw_states {
            let copied = self.raw.get(key).cloned().flatten();
            if !states.contains(&copied) {
                return Err(format!(
                    "raw key {key:?} is published as {copied:?}, but had {states:?}"
                ));
            }
        }
        Ok(())
    }
}

impl FeedModel {
    /// Resets the model's raw states, and returns whether each erasable version is stored. Each
    /// erasable key is written once, so garbage collection removes none.
    fn begin_round(cluster: &mut Cluster) -> BTreeMap<Version, bool> {
        let replicas = Vec::from_iter(cluster.newest_replicas().flatten());
        let read = |cf, key: &[u8]| replicas.iter().find_map(|replica| replica.get(cf, key));
        let states = raw_keys(cluster).into_iter().filter_map(|(space, key)| {
            let key = raw_key(space, &key);
            let state = read(key.0, &key.1)?;
            Some((key, BTreeSet::from([state])))
        });
        let model = &mut cluster.journal().feed;
        model.raw_states = states.collect();
        let erasable = model
            .record
            .versions
            .keys()
            .filter(|(_, key, _)| key.starts_with(ERASABLE));
        let stored = erasable.filter_map(|version @ (_, key, ts)| {
            let found = read(Cf::Write2, &keys::mvcc_key(key, Some(*ts)))?;
            Some((version.clone(), found.is_some()))
        });
        stored.collect()
    }
}

fn open(actor: &Actor, position: FeedPosition) -> Feed {
    let bounds = Space::ALL.map(Space::all_keys);
    let ranges = (0..).zip(bounds).map(|(space, range)| FeedRange {
        space,
        start: range.start.into(),
        end: range.end.into(),
    });
    let options = FeedOptions {
        journal_time: Duration::from_millis(actor.settings.journal_ms.into()),
        page_records_max: actor.settings.page_records,
        ..FeedOptions::default()
    };
    Feed::new(actor.client.clone(), ranges.collect(), position, options)
}

/// Continues from the present, as after a lapse. Raw keys need no new beginning.
async fn open_now(actor: &Actor, position: FeedPosition) -> Feed {
    let resolved_ts = actor.begin().await;
    actor.model().record.since_ts = resolved_ts;
    open(
        actor,
        FeedPosition {
            resolved_ts,
            ..position
        },
    )
}

pub(super) async fn follow(mut actor: Actor) -> Result<(), String> {
    let mut feed = open_now(&actor, FeedPosition::default()).await;
    let (mut replay, mut hint) = (Replay::default(), Vec::new());
    while !actor.model().is_finished {
        actor.port.sleep(actor.interval()).await;
        let stored = actor.port.ask(FeedModel::begin_round).await;
        let round = match feed.round(&mut replay).await {
            Ok(round) => round,
            Err(error) => {
                if actor.has_lapsed(error.to_string(), feed.position().resolved_ts)? {
                    actor.model().record.lapses += 1;
                    replay.versions.clear();
                    feed = open_now(&actor, feed.position()).await;
                }
                continue;
            }
        };
        if actor.settings.has_crashes && actor.rng.random_ratio(1, 10) {
            let mut position = feed.position();
            std::mem::swap(&mut position.cursors, &mut hint);
            feed = open(&actor, position);
            continue;
        }
        let mut model = actor.model();
        replay.erasures.extend(round.erasures.clone());
        if round.is_complete {
            replay.check(&model, &round, &stored)?;
        }
        if round.resolved_ts > model.record.since_ts {
            model.resolved.insert(None, round.resolved_ts);
        }
        model
            .record
            .rounds
            .push((round.clone(), std::mem::take(&mut replay.pages)));
        feed.advance(round);
    }
    Ok(())
}
