//! Client operations on several keys at once.
//!
//! Each region has a group of adjacent keys. A scan, batch or range deletion is one atomic step in
//! each region that it touches, and is recorded as such, including the keys that it found absent.
//! Other clients concurrently read and write single keys of the same groups.

use super::clients::Client;
use bytes::Bytes;
use rand::Rng;
use std::collections::BTreeMap;
use strata_client::Scan;
use strata_sim::history::{Action, OperationId, Outcome};

impl Client {
    /// Runs one random operation on one or two groups.
    pub(super) async fn use_group(&mut self) {
        let groups = self.common.groups();
        let place = self.random.random_range(0..groups);
        let group = self.common.group(place);
        match self.random.random_range(0..100) {
            0..15 => {
                let key = self.random.random_range(0..group.len());
                self.read(&group[key]).await;
            }
            15..35 => {
                let key = self.random.random_range(0..group.len());
                self.put_one(&group[key]).await;
            }
            35..60 => self.scan(group).await,
            60..75 => {
                let parts = self.parts(group, place, groups);
                self.batch_get(parts).await;
            }
            75..93 => {
                let parts = self.parts(group, place, groups);
                self.batch_put(parts).await;
            }
            _ => self.delete_range(group).await,
        }
    }

    /// Returns the group and, one time in three, also the group of another region.
    fn parts(&mut self, group: Vec<Bytes>, place: usize, groups: usize) -> Vec<Vec<Bytes>> {
        let mut parts = vec![group];
        if groups > 1 && self.random.random_range(0..3) == 0 {
            let other = (place + self.random.random_range(1..groups)) % groups;
            parts.push(self.common.group(other));
        }
        parts
    }

    fn begin(&self, parts: &[Vec<Bytes>], action: impl Fn(&Bytes) -> Action) -> Vec<OperationId> {
        let steps = parts.iter().map(|keys| {
            let actions = keys.iter().map(|key| (key.clone(), action(key)));
            let recorder = &self.common.recorder;
            recorder.invoke_all(self.number, actions.collect())
        });
        steps.collect()
    }

    async fn scan(&mut self, group: Vec<Bytes>) {
        let ids = self.begin(std::slice::from_ref(&group), |_| Action::Get);
        let (start, end) = range(&group);
        let reverse = self.random.random();
        let limit = match self.random.random_range(0..3) {
            0 => Some(self.random.random_range(1..group.len())),
            _ => None,
        };
        let scan = Scan {
            start,
            end,
            limit,
            reverse,
            ..Scan::default()
        };
        let outcomes = self.client.scan(scan).await.map(|pairs| {
            // A scan that reached its limit does not cover the keys after the last one returned.
            let last = pairs.last().filter(|_| Some(pairs.len()) == limit);
            let last = last.map(|(key, _)| key.clone());
            let covers = |key: &Bytes| match &last {
                None => true,
                Some(last) if reverse => key >= last,
                Some(last) => key <= last,
            };
            vec![values(&group, pairs, covers)]
        });
        self.common.recorder.finish(&ids, false, outcomes);
    }

    async fn batch_get(&mut self, parts: Vec<Vec<Bytes>>) {
        let ids = self.begin(&parts, |_| Action::Get);
        let keys = parts.iter().flatten().cloned().collect();
        let outcomes = self.client.batch_get(keys).await.map(|pairs| {
            let of_part = |keys: &Vec<Bytes>| values(keys, pairs.clone(), |_| true);
            parts.iter().map(of_part).collect()
        });
        self.common.recorder.finish(&ids, false, outcomes);
    }

    async fn batch_put(&mut self, parts: Vec<Vec<Bytes>>) {
        // All keys get the same value, which is unique in the run.
        let value = self.value();
        let ids = self.begin(&parts, |_| Action::Put(value.clone()));
        let keys = parts.iter().flatten();
        let pairs = keys.map(|key| (key.clone(), value.clone())).collect();
        let done = self.client.batch_put(pairs, 0).await;
        self.common
            .recorder
            .finish(&ids, true, done.map(|()| all_done(&parts)));
    }

    async fn delete_range(&mut self, group: Vec<Bytes>) {
        let parts = [group];
        let ids = self.begin(&parts, |_| Action::Delete);
        let (start, end) = range(&parts[0]);
        let done = self.client.delete_range(&start, &end).await;
        self.common
            .recorder
            .finish(&ids, true, done.map(|()| all_done(&parts)));
    }
}

/// Returns the smallest range that contains all keys of a group. It contains no other keys.
fn range(group: &[Bytes]) -> (Bytes, Bytes) {
    let last = &group[group.len() - 1];
    (group[0].clone(), [last, &b"\0"[..]].concat().into())
}

fn all_done(parts: &[Vec<Bytes>]) -> Vec<Vec<Option<Outcome>>> {
    let done = |keys: &Vec<Bytes>| vec![Some(Outcome::Done); keys.len()];
    parts.iter().map(done).collect()
}

/// Returns the value or absence of each key, or `None` for keys that the response does not cover.
fn values(
    keys: &[Bytes],
    pairs: Vec<(Bytes, Bytes)>,
    covers: impl Fn(&Bytes) -> bool,
) -> Vec<Option<Outcome>> {
    let found: BTreeMap<Bytes, Bytes> = pairs.into_iter().collect();
    let of_key = |key: &Bytes| covers(key).then(|| Outcome::Value(found.get(key).cloned()));
    keys.iter().map(of_key).collect()
}
