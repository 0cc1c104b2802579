//! Checks that a waiting request of the HTTP API misses no acknowledged commit.
//!
//! One task commits a few keys, with pauses in which waits end unchanged. Each waiter remembers a version
//! of each key, and waits for a random one, so its version is often older than the feed that serves it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::http::StatusCode;
use axum::http::header::ETAG;
use rand::RngExt;
use serde_json::Value;
use strata_client::txn::Version;

use super::{AWAITED, Actor, Gateways, parse_version, timestamp};

const KEYS: usize = 3;
/// The parameter `wait`. A commit during a wait can race with its end, and the next request then
/// finds it. A commit that was acknowledged this long before the end has no such excuse.
const WAIT: Duration = Duration::from_secs(1);

/// An acknowledged commit of the key with this number.
#[derive(Debug)]
pub(super) struct Commit {
    key: usize,
    ts: u64,
    acknowledged_at: Duration,
}

pub(super) async fn write(mut actor: Actor) -> Result<(), String> {
    while actor.take_turn(1_000).await {
        let key = actor.rng.random_range(0..KEYS);
        let commit = async {
            let mut txn = actor.client.begin().await.ok()?;
            txn.put(format!("{AWAITED}{key}").as_bytes(), "value")
                .await
                .ok()?;
            txn.commit().await.ok()
        };
        if let Some(ts) = commit.await {
            actor.model().gateways.acknowledged.push(Commit {
                key,
                ts: ts.version(),
                acknowledged_at: actor.port.now(),
            });
        }
    }
    actor.journal.lock().running_clients -= 1;
    Ok(())
}

pub(super) async fn wait(mut actor: Actor, gateways: Arc<Gateways>) -> Result<(), String> {
    let mut versions = [None::<Version>; KEYS];
    while actor.take_turn(200).await {
        let key = actor.rng.random_range(0..KEYS);
        let after = versions[key].map(|version| version.to_string());
        // All these ranges hold only that key. Each has its own feed, so new feeds keep beginning.
        let end = actor.rng.random_range(0..8);
        let route = match end {
            0..4 => format!("txn/{AWAITED}{key}?"),
            _ => format!("txn?start={AWAITED}{key}&end={AWAITED}{key}{end}&"),
        };
        let target = format!(
            "{route}wait={}&after={}",
            WAIT.as_secs(),
            after.unwrap_or_default()
        );
        let began = actor.port.now();
        let (head, body) = gateways.get(&mut actor, &target).await.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        // The response must account for the commits that were acknowledged until `due`.
        let (kind, due) = match head.status {
            StatusCode::NOT_MODIFIED => ("unchanged", actor.port.now() - WAIT),
            StatusCode::OK | StatusCode::NOT_FOUND => ("read", began),
            _ => continue,
        };
        let tag = head.headers.get(ETAG).and_then(|tag| tag.to_str().ok());
        let version = parse_version(tag.or(json["version"].as_str()))?;
        let mut model = actor.model();
        let missed = model.gateways.acknowledged.iter().find(|commit| {
            commit.key == key && commit.ts > timestamp(version) && commit.acknowledged_at <= due
        });
        if let Some(commit) = missed {
            return Err(format!(
                "{target} at {began:?} is {kind} with {version} at {:?}, despite {commit:?}",
                actor.port.now()
            ));
        }
        model.count(kind);
        versions[key] = Some(version);
    }
    Ok(())
}
