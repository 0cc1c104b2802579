//! Watches a key space, drops the watch at random events, and resumes it from the last `Resolved`.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, stream};
use rand::RngExt;
use strata_client::Timestamp;
use strata_client::internal::feed::FeedSpace;
use strata_client::txn::{ApiVersion, WatchEvent, WatchOptions};
use strata_keys::range_contains;

use super::{Actor, ERASABLE, FeedModel};

/// The initial buffer holds no backlog. In a busy run, appended lists outgrow it.
const BUFFER_BYTES: usize = 16 << 10;
/// What a watch counts for a version, besides its key and value.
const VERSION_BYTES: usize = 160;

struct Seen {
    space: FeedSpace,
    resolved_ts: u64,
    /// The changes since `resolved_ts`.
    changes: BTreeMap<(u64, Bytes), Option<Bytes>>,
    erased: Vec<(Bytes, Bytes)>,
    has_lapsed: bool,
    buffer_bytes: usize,
}

impl Seen {
    /// Returns whether an error asks for a larger buffer, and the applied changes justify that.
    fn needs_larger_buffer(&self, model: &FeedModel, error: &str) -> bool {
        let named_ts = error
            .split_once(" exceed the watch's buffer")
            .and_then(|(before, _)| before.rsplit(' ').next()?.parse::<u64>().ok());
        let versions = model.record.versions.iter();
        let bytes: usize = versions
            .filter(|((space, _, ts), _)| *space == self.space && Some(*ts) == named_ts)
            .map(|((_, key, _), value)| {
                VERSION_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len)
            })
            .sum();
        bytes > self.buffer_bytes
    }

    fn on_event(&mut self, model: &mut FeedModel, event: WatchEvent) -> Result<(), String> {
        let (place, value) = match event {
            WatchEvent::Put { ts, key, value } => ((ts.version(), key), Some(value)),
            WatchEvent::Delete { ts, key, .. } => ((ts.version(), key), None),
            WatchEvent::Erased { start, end, .. } => {
                model.record.watched += 1;
                self.erased.push((start, end));
                return Ok(());
            }
            WatchEvent::Resolved(ts) => return self.on_resolved(model, ts.version()),
            _ => return Ok(()),
        };
        if self.changes.keys().next_back() >= Some(&place) {
            return Err(format!("a watch reports {place:?} out of order"));
        }
        model.record.watched += 1;
        self.changes.insert(place, value);
        Ok(())
    }

    fn on_resolved(&mut self, model: &mut FeedModel, resolved_ts: u64) -> Result<(), String> {
        let is_erased = |key: &Bytes| {
            (self.has_lapsed && key.starts_with(ERASABLE))
                || self
                    .erased
                    .iter()
                    .any(|(start, end)| range_contains(start, end, key))
        };
        for ((space, key, ts), value) in &model.record.versions {
            if *space == self.space && (self.resolved_ts + 1..=resolved_ts).contains(ts) {
                let seen = self.changes.remove(&(*ts, key.clone()));
                if seen.as_ref().map_or(!is_erased(key), |seen| seen != value) {
                    return Err(format!("a watch reports {seen:?} for {key:?} at {ts}"));
                }
            }
        }
        if !self.changes.is_empty() || resolved_ts <= self.resolved_ts {
            return Err(format!(
                "a watch resolves {resolved_ts} after {:?}",
                self.changes
            ));
        }
        let missed = model
            .erased
            .iter()
            .find(|(key, ts)| *ts <= resolved_ts && !is_erased(key));
        if self.space == FeedSpace::TxnV2 && missed.is_some() {
            return Err(format!("a watch has missed the erasure {missed:?}"));
        }
        self.resolved_ts = resolved_ts;
        model.resolved.insert(Some(self.space), resolved_ts);
        Ok(())
    }
}

pub(super) async fn watch(mut actor: Actor, space: FeedSpace) -> Result<(), String> {
    if space == FeedSpace::TxnV1 {
        actor.client = actor.client.with_api_version(ApiVersion::V1);
    }
    let mut seen = Seen {
        space,
        resolved_ts: actor.begin().await,
        changes: BTreeMap::new(),
        erased: Vec::new(),
        has_lapsed: false,
        buffer_bytes: BUFFER_BYTES,
    };
    while !actor.model().is_finished {
        let mut options = WatchOptions::default();
        options.since = Some(Timestamp::from_version(seen.resolved_ts));
        (options.interval, options.buffer_bytes) = (actor.interval(), seen.buffer_bytes);
        let events = actor.client.watch(b"", options).await;
        let events = events.unwrap_or_else(|error| stream::iter([Err(error)]).boxed());
        let mut events = events.take(actor.rng.random_range(1..200));
        while !actor.model().is_finished
            && let Some(event) = events.next().await
        {
            match event {
                Ok(event) => seen.on_event(&mut actor.model(), event)?,
                Err(error) if seen.needs_larger_buffer(&actor.model(), &error.to_string()) => {
                    seen.buffer_bytes *= 2;
                }
                Err(error) if actor.has_lapsed(error.to_string(), seen.resolved_ts)? => {
                    (seen.resolved_ts, seen.has_lapsed) = (actor.begin().await, true);
                }
                Err(_) => {}
            }
        }
        seen.changes.clear();
        actor.model().record.resumptions += 1;
        actor.port.sleep(actor.interval()).await;
    }
    Ok(())
}
