//! A model of a cluster and its feed, with duplicates, late and future commits, gaps and erasures.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_client::internal::feed::{FeedError, Round, Sink};
use strata_proto::stratapb::{
    ArchiveHeader, BackupReport, ClockReading, Erasure, FeedChange, FeedCursor, FeedPage,
    FeedPosition, FeedRange, HistoryMark, Role, User, Version1Use,
};
use tokio::time::Instant;

use super::world::World;
use crate::repository::follow::Source;
use crate::repository::millis;
use crate::space::SpaceExt;
use crate::{Error, Result, Space};

/// Number of keys in each key space.
const KEYS: u64 = 12;
const SECOND: u64 = 1000 << 18;

/// A key space, and the index of a key.
pub(super) type Key = (Space, u64);
/// The states of a key by timestamp. A value is also the expiry time of a raw key.
pub(super) type Versions = BTreeMap<u64, Option<u64>>;

pub(super) fn all_keys() -> impl Iterator<Item = Key> {
    Space::ALL
        .into_iter()
        .flat_map(|space| (0..KEYS).map(move |index| (space, index)))
}

/// Each key is a prefix of the next one.
pub(super) fn bytes_of((space, index): Key) -> Bytes {
    let prefix = ["k", "x\0\0\0", "k", "r\0\0\0"][space as usize];
    format!("{prefix}{}", "\0".repeat(index as usize)).into()
}

pub(super) fn is_raw(key: Key) -> bool {
    key.0 >= Space::RawV1
}

pub(super) fn state_at(versions: &Versions, timestamp: u64) -> Option<u64> {
    *versions.range(..=timestamp).next_back()?.1
}

pub(super) fn change(key: Key, commit_ts: u64, value: Option<u64>) -> FeedChange {
    FeedChange {
        space: key.0 as i32,
        key: bytes_of(key),
        value: value.map(|value| value.to_string().into()),
        commit_ts,
        expires_at_ms: value.filter(|_| is_raw(key)).unwrap_or(0),
        ..FeedChange::default()
    }
}

pub(super) fn users_at(timestamp: u64) -> Vec<User> {
    vec![crate::policy::tests::user(
        &format!("u{}", millis(timestamp) / 7000),
        Role::Admin,
        &[],
    )]
}

fn clearing(first: Key, end: u64) -> FeedPage {
    let bound = |index| first.0.compared(&bytes_of((first.0, index)));
    let end = if end < KEYS { bound(end) } else { Bytes::new() };
    FeedPage {
        cleared: vec![FeedRange {
            space: first.0 as i32,
            start: bound(first.1),
            end,
        }],
        changes: Vec::new(),
    }
}

fn page(changes: Vec<FeedChange>) -> FeedPage {
    FeedPage {
        cleared: Vec::new(),
        changes,
    }
}

#[derive(Clone, Default)]
pub(super) struct Model {
    /// The number of times that the cluster was reverted.
    pub era_id: u64,
    /// What clients have done. An erasure counts as deletions.
    pub truth: BTreeMap<Key, Versions>,
    stored: BTreeMap<Key, Versions>,
    /// A changed key with its timestamp, or a deleted raw range with its end.
    journal: Vec<(Key, u64, Option<u64>)>,
    /// The first key, the end and the timestamp of each erasure.
    erasures: Vec<(Key, u64, u64)>,
    /// No commit may appear at or below this timestamp.
    floor_ts: u64,
    hold: Option<(u64, Instant)>,
    safe_point: u64,
    /// For each timestamp that a follower took, the beginning of its last round.
    pub began: BTreeMap<u64, u64>,
}

impl Model {
    pub(super) fn step(&mut self, world: &World) {
        let (now, key) = (
            world.now(),
            (Space::ALL[world.draw(4) as usize], world.draw(KEYS)),
        );
        let held = self.hold.filter(|(_, until)| Instant::now() < *until);
        self.safe_point = self
            .safe_point
            .max(held.map_or(u64::MAX, |hold| hold.0).min(now - 3 * SECOND));
        if world.draw(if is_raw(key) { 12 } else { 40 }) == 0 {
            return self.delete_range(
                key,
                KEYS.min(key.1 + 1 + world.draw(6)),
                now,
                world.draw(4) == 0,
            );
        }
        let timestamp = if is_raw(key) {
            now
        } else {
            (self.floor_ts + 1).max(now - SECOND) + world.draw(2 * SECOND)
        };
        let value = (world.draw(4) > 0).then(|| 1 + world.draw(1_000_000));
        for map in [&mut self.truth, &mut self.stored] {
            map.entry(key).or_default().insert(timestamp, value);
        }
        self.journal.push((key, timestamp, None));
    }

    fn delete_range(&mut self, first: Key, end: u64, now: u64, erasure_fails: bool) {
        if is_raw(first) {
            self.journal.push((first, now, Some(end)));
        } else {
            self.erasures.push((first, end, now));
            self.floor_ts = now;
            if erasure_fails {
                return;
            }
        }
        for (key, versions) in self.truth.range_mut(first..(first.0, end)) {
            self.stored.remove(key);
            versions.retain(|timestamp, _| *timestamp < now);
            versions.insert(now, None);
        }
    }

    /// Returns the current state of a raw key, or the wanted versions of a transactional one.
    fn changes(&self, key: Key, is_wanted: impl Fn(u64) -> bool) -> Vec<FeedChange> {
        let versions = self.stored.get(&key).cloned().unwrap_or_default();
        if is_raw(key) {
            return vec![change(key, 0, state_at(&versions, u64::MAX))];
        }
        let wanted = versions
            .into_iter()
            .filter(|(timestamp, _)| is_wanted(*timestamp));
        wanted
            .map(|(timestamp, value)| change(key, timestamp, value))
            .collect()
    }

    fn pages(&self, position: &FeedPosition, has_gap: bool) -> Vec<FeedPage> {
        let is_read = |key: Key| position.is_started || !is_raw(key);
        if let Some(cursor) = position.cursors.first().filter(|_| !has_gap) {
            let records = self.journal[cursor.index as usize..]
                .iter()
                .filter(|record| is_read(record.0));
            return Vec::from_iter(records.map(|&(key, written, end)| match end {
                Some(end) => clearing(key, end),
                None => page(self.changes(key, |timestamp| {
                    timestamp == written && timestamp > position.resolved_ts
                })),
            }));
        }
        let firsts = all_keys().step_by(4).filter(|key| is_read(*key));
        Vec::from_iter(firsts.map(|first| {
            let mut page = if is_raw(first) {
                clearing(first, first.1 + 4)
            } else {
                FeedPage::default()
            };
            for index in first.1..first.1 + 4 {
                page.changes
                    .extend(self.changes((first.0, index), |timestamp| {
                        timestamp > position.resolved_ts
                    }));
            }
            page.changes
                .retain(|change| !is_raw(first) || change.value.is_some());
            page
        }))
    }
}

/// One follower's connection to the model.
pub(super) struct Client<'a> {
    pub world: &'a World,
    pub is_flaky: bool,
    pub began_ts: Cell<u64>,
}

impl Client<'_> {
    async fn call(&self) -> Result<()> {
        self.world.delay().await;
        if self.world.is_denied.get() {
            let reason = format!("{}: no role", strata_proto::PERMISSION_DENIED);
            return Err(strata_client::TxnError::Refused(reason).into());
        }
        if self.is_flaky && self.world.draw(80) == 0 {
            return Err(strata_client::TxnError::Unavailable("down".into()).into());
        }
        Ok(())
    }
}

impl Source for Client<'_> {
    /// The position, and the cursor after the current round.
    type Feed = (FeedPosition, Option<u64>);

    async fn now(&self) -> Result<u64> {
        let now = self.world.now();
        self.world
            .model
            .borrow_mut()
            .began
            .insert(now, self.began_ts.get());
        Ok(now)
    }

    async fn clock(&self) -> Result<Vec<ClockReading>> {
        Ok(Vec::new())
    }

    async fn mark(&self, known: Option<HistoryMark>) -> Result<Option<HistoryMark>> {
        let mark = HistoryMark {
            timestamp: 0,
            era_id: self.world.model.borrow().era_id,
        };
        known
            .is_none_or(|known| known == mark)
            .then_some(Some(mark))
            .ok_or(Error::Forked)
    }

    async fn begin(&self) -> Result<FeedPosition> {
        self.call().await?;
        let mut model = self.world.model.borrow_mut();
        model.floor_ts = self.world.now();
        Ok(FeedPosition {
            resolved_ts: model.floor_ts,
            erasure_number: model.erasures.len() as u64,
            ..FeedPosition::default()
        })
    }

    fn feed(&self, position: FeedPosition) -> Self::Feed {
        (position, None)
    }

    async fn round(
        &self,
        (position, cursor): &mut Self::Feed,
        sink: &mut impl Sink<Error = Error>,
    ) -> Result<Round> {
        let (world, mut round) = (self.world, Round::default());
        round.began_ts = world.now();
        round.position = FeedPosition {
            cursors: Vec::new(),
            ..position.clone()
        };
        self.began_ts.set(round.began_ts);
        let resolved_ts = position
            .resolved_ts
            .max(round.began_ts - world.draw(2) * world.draw(SECOND));
        let (pages, index) = {
            let mut model = world.model.borrow_mut();
            let (from_ts, oldest_ts) = (position.resolved_ts, model.safe_point);
            if from_ts < oldest_ts {
                return Err(FeedError::TooOld { from_ts, oldest_ts }.into());
            }
            model.floor_ts = model.floor_ts.max(resolved_ts);
            (
                model.pages(position, world.draw(12) == 0),
                model.journal.len() as u64,
            )
        };
        *cursor = None;
        for page in pages {
            if self.call().await.is_err() {
                return Ok(round);
            }
            sink.page(page).await?;
        }
        *cursor = Some(index);
        let erasures = world.model.borrow().erasures[position.erasure_number as usize..].to_vec();
        for (first, end, last_ts) in erasures {
            sink.page(clearing(first, end)).await?;
            for index in first.1..end {
                if self.call().await.is_err() {
                    return Ok(round);
                }
                let changes = world.model.borrow().changes((first.0, index), |_| true);
                sink.page(page(changes)).await?;
            }
            round.erasures.push(Erasure {
                is_api_v2: first.0 == Space::TxnV2,
                start_key: bytes_of(first),
                end_key: bytes_of((first.0, end)),
                last_ts,
                ..Erasure::default()
            });
        }
        round.position.erasure_number += round.erasures.len() as u64;
        (round.position.is_started, round.position.resolved_ts) = (true, resolved_ts);
        (round.is_complete, round.resolved_ts) = (true, resolved_ts);
        Ok(round)
    }

    fn advance(&self, (position, cursor): &mut Self::Feed, round: Round) -> FeedPosition {
        let cursors = cursor.map_or(position.cursors.clone(), |index| {
            vec![FeedCursor {
                index,
                ..FeedCursor::default()
            }]
        });
        *position = FeedPosition {
            cursors,
            ..round.position
        };
        position.clone()
    }

    async fn policy(&self, _: Version1Use) -> Result<ArchiveHeader> {
        self.call().await?;
        Ok(ArchiveHeader {
            api_v1: Version1Use::Transactional.into(),
            users: users_at(self.world.now()),
            ..ArchiveHeader::default()
        })
    }

    async fn read(
        &self,
        timestamp: u64,
        from: (Space, Bytes),
        sink: &mut impl Sink<Error = Error>,
    ) -> Result<()> {
        self.world.model.borrow_mut().floor_ts = self.world.now();
        for key in all_keys().filter(|key| (key.0, bytes_of(*key)) >= from) {
            self.call().await?;
            let value = {
                let model = self.world.model.borrow();
                let versions = model
                    .stored
                    .get(&key)
                    .filter(|_| model.safe_point <= timestamp);
                versions.and_then(|versions| {
                    state_at(versions, if is_raw(key) { u64::MAX } else { timestamp })
                })
            };
            if value.is_some() {
                sink.page(page(vec![change(key, 0, value)])).await?;
            }
        }
        Ok(())
    }

    async fn hold(&self, _: u64, timestamp: u64, ttl: Duration) -> Result<bool> {
        let published = self.world.published_ts.get();
        assert!(
            timestamp <= published,
            "the safe point {timestamp} has passed {published}"
        );
        self.call().await?;
        let mut model = self.world.model.borrow_mut();
        if timestamp >= model.safe_point {
            model.hold = Some((timestamp, Instant::now() + ttl));
        }
        Ok(timestamp >= model.safe_point)
    }

    async fn report(&self, report: BackupReport) -> Result<()> {
        self.call().await?;
        self.world.report.replace(report);
        Ok(())
    }
}
