//! One client, which picks random operations, runs them and records them.
//!
//! Operations work on groups of keys. The keys of a group are in ascending order and in one region,
//! and no other key lies between them. A scan, a batch or a range deletion is therefore one atomic
//! step in each group that it touches. The recorded step also lists the keys for which the
//! operation found no value.

use crate::Recorder;
use bytes::Bytes;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::sync::Arc;
use strata_checker::history::{Action, Outcome};
use strata_client::clerk::Clerk;
use strata_client::{Error, RawClient, Scan, Swapped};

/// A kind of operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Reads one key.
    Get,
    /// Puts one key.
    Put,
    /// Deletes one key.
    Delete,
    /// Appends to one key, always in a session.
    Append,
    /// Compares and swaps one key.
    Swap,
    /// Reads several keys from one or two key groups.
    BatchGet,
    /// Puts several keys in one or two key groups.
    BatchPut,
    /// Scans a key group in either direction, sometimes with a limit.
    Scan,
    /// Deletes the range that covers a key group.
    DeleteRange,
}

/// Kinds of operation, each with its weight.
pub type Mix = [(Operation, u32)];

/// A client whose operations are recorded.
pub struct Worker {
    /// The client's number in the history.
    pub number: u64,
    /// The client that sends the requests.
    pub client: RawClient,
    /// The source of random choices.
    pub random: ChaCha8Rng,
    /// The fraction of puts, deletes and swaps that use a session. In a session, a write is retried
    /// until it gets a response. The default is 0.
    pub session_share: f64,
    /// Number of padding bytes in each value, except in appends. The default is 0.
    pub value_padding: usize,
    clerk: Clerk,
    recorder: Arc<Recorder>,
    values: u64,
    /// The last known value of each key. Swaps use it as their expected value, so that some of them
    /// succeed.
    known: BTreeMap<Bytes, Option<Bytes>>,
}

impl Worker {
    /// Creates a worker. `number` must be unique in the run. `client` must not repeat writes with
    /// an unknown outcome, because a write that is repeated without a session may execute twice.
    pub fn new(number: u64, client: RawClient, recorder: Arc<Recorder>, seed: u64) -> Self {
        Self {
            number,
            clerk: Clerk::new(client.clone()),
            client,
            random: ChaCha8Rng::seed_from_u64(seed),
            session_share: 0.0,
            value_padding: 0,
            recorder,
            values: 0,
            known: BTreeMap::new(),
        }
    }

    /// Runs and records one random operation on these groups of keys. Returns its kind.
    ///
    /// # Errors
    /// If the operation fails.
    ///
    /// # Panics
    /// If `mix`, `groups` or a group is empty.
    pub async fn step(&mut self, mix: &Mix, groups: &[Vec<Bytes>]) -> Result<Operation, Error> {
        let operation = self.draw_operation(mix);
        let first = self.random.random_range(0..groups.len());
        let group = &groups[first];
        let key = group.choose(&mut self.random).expect("a group has keys");
        match operation {
            Operation::Get => self.get(key).await?,
            Operation::Put => {
                let value = self.value();
                self.put(key, value.clone(), 0).await?;
                self.known.insert(key.clone(), Some(value));
            }
            Operation::Delete => self.delete(key).await?,
            Operation::Append => self.append(key).await?,
            Operation::Swap => self.swap(key).await?,
            Operation::BatchGet => self.batch_get(groups, first).await?,
            Operation::BatchPut => self.batch_put(groups, first).await?,
            Operation::Scan => self.scan(group).await?,
            Operation::DeleteRange => self.delete_range(group).await?,
        }
        Ok(operation)
    }

    /// Returns a value that is unique in the run.
    pub fn value(&mut self) -> Bytes {
        (self.word() + &".".repeat(self.value_padding)).into()
    }

    /// Runs and records a put that expires after `ttl` seconds, or never if `ttl` is 0.
    ///
    /// # Errors
    /// If the put fails.
    pub async fn put(&mut self, key: &Bytes, value: Bytes, ttl: u64) -> Result<(), Error> {
        let (recorder, number) = (self.recorder.clone(), self.number);
        let steps = single(key, Action::Put(value.clone()));
        let call = self.put_unrecorded(key, value, ttl);
        recorder.record(number, steps, call, done).await
    }

    /// Runs a put without recording it, for a key that is not in the history.
    ///
    /// # Errors
    /// If the put fails.
    pub async fn put_unrecorded(
        &mut self,
        key: &[u8],
        value: Bytes,
        ttl: u64,
    ) -> Result<(), Error> {
        match self.random.random_bool(self.session_share) {
            true => self.clerk.put_with_ttl(key, value, ttl).await,
            false => self.client.put_with_ttl(key, value, ttl).await,
        }
    }

    fn draw_operation(&mut self, mix: &Mix) -> Operation {
        let total: u32 = mix.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.random.random_range(0..total);
        for (operation, weight) in mix {
            match drawn.checked_sub(*weight) {
                Some(rest) => drawn = rest,
                None => return *operation,
            }
        }
        unreachable!("the drawn number is below the total weight")
    }

    /// Picks the keys for a batch operation. They come from `groups[first]`. One batch in three
    /// also takes keys from a second group. Most batches cover whole groups, because such batches
    /// test atomicity best.
    fn draw_batch(&mut self, groups: &[Vec<Bytes>], first: usize) -> Vec<Vec<Bytes>> {
        let mut parts = vec![groups[first].clone()];
        if groups.len() > 1 && self.random.random_ratio(1, 3) {
            let other = (first + self.random.random_range(1..groups.len())) % groups.len();
            parts.push(groups[other].clone());
        }
        for keys in &mut parts {
            while keys.len() > 1 && self.random.random_ratio(1, 3) {
                keys.swap_remove(self.random.random_range(0..keys.len()));
            }
        }
        parts
    }

    /// Returns a unique token. It ends with `;`, so that tokens appended to one value can be told
    /// apart.
    fn word(&mut self) -> String {
        self.values += 1;
        format!("{}-{};", self.number, self.values)
    }

    async fn get(&mut self, key: &Bytes) -> Result<(), Error> {
        let value = self.recorder.get(self.number, &self.client, key).await?;
        self.known.insert(key.clone(), value);
        Ok(())
    }

    async fn delete(&mut self, key: &Bytes) -> Result<(), Error> {
        let call = async {
            match self.random.random_bool(self.session_share) {
                true => self.clerk.delete(key).await,
                false => self.client.delete(key).await,
            }
        };
        let steps = single(key, Action::Delete);
        self.recorder.record(self.number, steps, call, done).await
    }

    async fn append(&mut self, key: &Bytes) -> Result<(), Error> {
        let word = Bytes::from(self.word());
        let steps = single(key, Action::Append(word.clone()));
        let call = self.clerk.append(key, word);
        self.recorder.record(self.number, steps, call, done).await
    }

    async fn swap(&mut self, key: &Bytes) -> Result<(), Error> {
        // With many clients, the last known value is usually out of date. Half of the swaps
        // therefore read the key first.
        if self.random.random() {
            self.get(key).await?;
        }
        let (expected, new) = (self.known.get(key).cloned().flatten(), self.value());
        let action = Action::CompareAndSwap {
            expected: expected.clone(),
            new: Some(new.clone()),
        };
        let call = async {
            match self.random.random_bool(self.session_share) {
                true => (self.clerk.compare_and_swap(key, expected, new.clone())).await,
                false => (self.client.compare_and_swap(key, expected, new.clone())).await,
            }
        };
        let outcome = |swapped: &Swapped, _: &Bytes| {
            Some(Outcome::Swapped {
                succeeded: swapped.succeeded,
                previous: Some(swapped.previous.clone()),
            })
        };
        let steps = single(key, action);
        let swapped = self
            .recorder
            .record(self.number, steps, call, outcome)
            .await?;
        let held = swapped.succeeded.then_some(new).or(swapped.previous);
        self.known.insert(key.clone(), held);
        Ok(())
    }

    async fn batch_get(&mut self, groups: &[Vec<Bytes>], first: usize) -> Result<(), Error> {
        let parts = self.draw_batch(groups, first);
        let steps = Vec::from_iter(parts.iter().map(|keys| each(keys, &Action::Get)));
        let call = self.client.batch_get(parts.concat());
        let outcome = |pairs: &Vec<_>, key: &Bytes| Some(value_in(pairs, key));
        let pairs = self.recorder.record(self.number, steps, call, outcome);
        pairs.await.map(drop)
    }

    async fn batch_put(&mut self, groups: &[Vec<Bytes>], first: usize) -> Result<(), Error> {
        let (mut steps, mut pairs) = (Vec::new(), Vec::new());
        for keys in self.draw_batch(groups, first) {
            let mut step = Vec::new();
            for key in keys {
                let value = self.value();
                step.push((key.clone(), Action::Put(value.clone())));
                pairs.push((key, value));
            }
            steps.push(step);
        }
        let call = self.client.batch_put(pairs, 0);
        self.recorder.record(self.number, steps, call, done).await
    }

    async fn scan(&mut self, group: &[Bytes]) -> Result<(), Error> {
        let (start, end) = range_of(group);
        let is_limited = group.len() > 1 && self.random.random_ratio(1, 3);
        let limit = is_limited.then(|| self.random.random_range(1..group.len()));
        let reverse = self.random.random();
        let call = self.client.scan(Scan {
            start,
            end,
            limit,
            reverse,
            ..Scan::default()
        });
        let outcome = |pairs: &Vec<(Bytes, Bytes)>, key: &Bytes| {
            // If the scan has reached its limit, its result says nothing about the keys after the
            // last returned pair.
            let is_covered = match pairs.last().filter(|_| Some(pairs.len()) == limit) {
                None => true,
                Some((last, _)) if reverse => key >= last,
                Some((last, _)) => key <= last,
            };
            is_covered.then(|| value_in(pairs, key))
        };
        let steps = vec![each(group, &Action::Get)];
        let pairs = self.recorder.record(self.number, steps, call, outcome);
        pairs.await.map(drop)
    }

    async fn delete_range(&mut self, group: &[Bytes]) -> Result<(), Error> {
        let (start, end) = range_of(group);
        let steps = vec![each(group, &Action::Delete)];
        let call = self.client.delete_range(&start, &end);
        self.recorder.record(self.number, steps, call, done).await
    }
}

/// Returns the smallest range that contains the keys of a group.
///
/// # Panics
/// If the group is empty.
pub fn range_of(group: &[Bytes]) -> (Bytes, Bytes) {
    let last = &group[group.len() - 1];
    (group[0].clone(), [last, &b"\0"[..]].concat().into())
}

/// Returns the steps of a call on one key.
fn single(key: &Bytes, action: Action) -> Vec<Vec<(Bytes, Action)>> {
    vec![vec![(key.clone(), action)]]
}

/// Returns a step with the same action on each key.
fn each(keys: &[Bytes], action: &Action) -> Vec<(Bytes, Action)> {
    Vec::from_iter(keys.iter().map(|key| (key.clone(), action.clone())))
}

fn done(_: &(), _: &Bytes) -> Option<Outcome> {
    Some(Outcome::Done)
}

fn value_in(pairs: &[(Bytes, Bytes)], key: &Bytes) -> Outcome {
    let pair = pairs.iter().find(|pair| pair.0 == key);
    Outcome::Value(pair.map(|pair| pair.1.clone()))
}
