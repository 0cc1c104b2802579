//! Checks that a watch of the HTTP API reports each commit once, and in order.
//!
//! A watcher begins with a snapshot. It reads slowly at times, drops its stream at random lines, and
//! resumes from its last `resolved` line, so it moves between a feed's ring and catch-ups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use rand::RngExt;
use serde_json::Value;
use strata_client::internal::feed::FeedSpace;
use strata_client::txn::Version;

use super::{Actor, FeedModel, Gateways, parse_version, timestamp};

/// A commit timestamp, a key, and its value unless it was deleted.
type Change = (u64, Bytes, Option<Bytes>);

#[derive(Default)]
struct Seen {
    prefix: &'static str,
    /// The last `resolved` line, or `None` until a snapshot is complete.
    resolved: Option<Version>,
    /// The lines since then.
    changes: Vec<Change>,
    /// The timestamp and the lines of a snapshot. It can contain commits whose locks remain, so it
    /// is checked once a later timestamp is resolved.
    snapshot: Option<(u64, Vec<Change>)>,
}

impl Seen {
    /// Returns the changes that the stores have applied up to `to_ts`, in the order of a watch.
    fn applied(&self, model: &FeedModel, to_ts: u64) -> Vec<Change> {
        let versions = model.record.versions.iter();
        let own = versions.filter(|((space, key, ts), _)| {
            *space == FeedSpace::TxnV1 && key.starts_with(self.prefix.as_bytes()) && *ts <= to_ts
        });
        let mut changes =
            Vec::from_iter(own.map(|((_, key, ts), value)| (*ts, key.clone(), value.clone())));
        changes.sort();
        changes
    }

    fn on_resolved(&mut self, model: &mut FeedModel, version: Version) -> Result<(), String> {
        let (changes, to_ts) = (std::mem::take(&mut self.changes), timestamp(version));
        let Some(from_ts) = self.resolved.replace(version).map(timestamp) else {
            self.snapshot = Some((to_ts, changes));
            return Ok(());
        };
        let mut expected = self.applied(model, to_ts);
        expected.retain(|(ts, ..)| *ts > from_ts);
        if to_ts < from_ts || changes != expected {
            return Err(format!(
                "from {from_ts} to {to_ts}, a gateway reports {changes:?} instead of {expected:?}"
            ));
        }
        changes.iter().for_each(|_| model.count("changes"));
        if let Some((ts, found)) = self.snapshot.take_if(|(ts, _)| *ts < to_ts) {
            let by_key = self
                .applied(model, ts)
                .into_iter()
                .map(|it| (it.1.clone(), it));
            let mut expected = Vec::from_iter(BTreeMap::from_iter(by_key).into_values());
            expected.retain(|(.., value)| value.is_some());
            if found != expected {
                return Err(format!(
                    "a snapshot at {ts} has {found:?} instead of {expected:?}"
                ));
            }
            model.count("snapshots");
        }
        Ok(())
    }

    /// Takes a line of a stream, or the body of a refusal.
    fn on_line(&mut self, actor: &Actor, line: &Value) -> Result<(), String> {
        let version = || parse_version(line["version"].as_str());
        match (line["type"].as_str(), line["code"].as_str()) {
            (Some("put" | "delete"), _) => {
                let (key, value) = (data(&line["key"]).unwrap_or_default(), data(&line["value"]));
                self.changes.push((timestamp(version()?), key, value));
            }
            (Some("resolved"), _) => self.on_resolved(&mut actor.model(), version()?)?,
            (_, Some("gone")) if self.may_be_collected(actor) => {
                (self.resolved, self.snapshot) = (None, None);
            }
            (Some("stalled"), _) | (_, Some("unavailable")) => {}
            _ => drop(actor.has_lapsed(format!("a gateway sends {line}"), u64::MAX)?),
        }
        Ok(())
    }

    fn may_be_collected(&self, actor: &Actor) -> bool {
        self.resolved.map_or(0, timestamp) < actor.journal.lock().txn_safe_point
    }

    /// Reads a response, until it ends or the caller drops it.
    async fn read(&mut self, actor: &mut Actor, body: Body, number: usize) -> Result<(), String> {
        let (mut chunks, mut text) = (body.into_data_stream(), Vec::new());
        let mut lines_left = actor.rng.random_range(10..120);
        while let Some(Ok(chunk)) = chunks.next().await {
            text.extend(chunk);
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line = serde_json::from_slice(&Vec::from_iter(text.drain(..=end)));
                self.on_line(actor, &line.map_err(|error| error.to_string())?)?;
                actor.model().gateways.positions[number] = self.resolved.map_or(0, timestamp);
                lines_left -= 1;
                // The faults are over once the clients stop, and the watcher must then catch up.
                if lines_left <= 0 && !actor.journal.lock().is_stopping {
                    return Ok(());
                }
            }
            if actor.model().is_finished {
                break;
            }
            if actor.rng.random_ratio(1, 100) {
                actor.port.sleep(Duration::from_secs(1)).await;
            }
        }
        Ok(())
    }
}

/// Decodes a key or a value.
fn data(json: &Value) -> Option<Bytes> {
    match json.as_str() {
        Some(text) => Some(text.to_owned().into()),
        None => hex::decode(json["hex"].as_str()?).ok().map(Bytes::from),
    }
}

pub(super) async fn watch(
    mut actor: Actor,
    gateways: Arc<Gateways>,
    number: usize,
    prefix: &'static str,
) -> Result<(), String> {
    let mut seen = Seen {
        prefix,
        ..Seen::default()
    };
    actor.begin().await;
    while !actor.model().is_finished {
        let pause = Duration::from_millis(actor.rng.random_range(1..400));
        actor.port.sleep(pause).await;
        let start = match seen.resolved {
            Some(version) => {
                actor.model().count("resumptions");
                format!("since={version}")
            }
            None => "snapshot=true".to_owned(),
        };
        let target = format!("watch?prefix={prefix}&{start}");
        let response = gateways.get(&mut actor, &target).await;
        seen.read(&mut actor, response.into_body(), number).await?;
        seen.changes.clear();
    }
    Ok(())
}
