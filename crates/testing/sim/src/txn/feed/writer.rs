//! Writes raw keys and erases transactional ones, once all consumers have begun.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom;
use strata_client::internal::feed::FeedSpace;
use strata_keys::{Mode, memcomparable};
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{DataCommand, DeleteRangeCommand, Mutation, RawSpace, WriteCommand};
use strata_raftstore::RequestBody;
use strata_storage::keys;

use super::{Actor, ERASABLE};
use crate::cluster::Cluster;

/// The TTL of some raw values. It outlasts the run.
const TTL_SECONDS: u64 = 1 << 30;

impl Actor {
    /// Pauses, and returns false once the clients should stop.
    pub(super) async fn take_turn(&mut self, pause_ms_max: u64) -> bool {
        loop {
            let pause = Duration::from_millis(self.rng.random_range(1..pause_ms_max));
            self.port.sleep(pause).await;
            let journal = self.journal.lock();
            if journal.is_stopping || journal.feed.resolved.values().all(|ts| *ts > 0) {
                return !journal.is_stopping;
            }
        }
    }
}

/// Returns the raw keys. Those of API v1 lie at the boundaries where the run splits regions.
pub(super) fn raw_keys(cluster: &Cluster) -> Vec<(FeedSpace, Bytes)> {
    let forms = |key: &Bytes| {
        [
            (FeedSpace::RawV1, memcomparable::encode(key).into()),
            (FeedSpace::RawV2, Mode::Raw.key(0, key).into()),
        ]
    };
    cluster.txn().keys.iter().flat_map(forms).collect()
}

fn write_raw_key(cluster: &mut Cluster) {
    let (space, key) = raw_keys(cluster)
        .choose(&mut cluster.rng)
        .expect("a key")
        .clone();
    let space = if space == FeedSpace::RawV1 {
        RawSpace::RawV1
    } else {
        RawSpace::RawV2
    };
    let region_id = cluster.region_of(&keys::compared_form(space, &key)).id;
    let body = match cluster.rng.random_range(0..10) {
        0 => Body::DeleteRange(DeleteRangeCommand {
            space: space.into(),
            end_key: vec![key[0], 0xff, 0, 0].into(),
            start_key: key,
        }),
        kind => Body::Write(WriteCommand {
            space: space.into(),
            mutations: vec![Mutation {
                key,
                value: (kind > 2).then(|| cluster.now().as_micros().to_string().into()),
                ttl_seconds: if kind > 7 { TTL_SECONDS } else { 0 },
            }],
        }),
    };
    if let Some(leader) = cluster.leader_of(region_id) {
        let command = DataCommand {
            session: None,
            body: Some(body),
        };
        cluster.call_and_forget(leader, region_id, None, RequestBody::Write(vec![command]));
    }
}

pub(super) async fn write_raw(mut actor: Actor) -> Result<(), String> {
    while actor.take_turn(50).await {
        actor.port.submit(write_raw_key);
    }
    Ok(())
}

/// Writes a key in a new range, erases the range, and writes another key in it.
pub(super) async fn erase(mut actor: Actor) -> Result<(), String> {
    for number in 0u32.. {
        let key = |last: &[u8]| Bytes::from([ERASABLE, &number.to_be_bytes(), last].concat());
        if !actor.take_turn(600).await {
            break;
        }
        let is_written = put(&actor, key(b"a")).await.is_some();
        actor.take_turn(200).await;
        if actor
            .client
            .destroy_range(&key(b"a"), &key(b"z"))
            .await
            .is_ok()
            && is_written
            && let Ok(now) = actor.client.timestamp().await
        {
            actor.model().erased.push((key(b"a"), now.version()));
        }
        put(&actor, key(b"b")).await;
    }
    actor.journal.lock().running_clients -= 1;
    Ok(())
}

async fn put(actor: &Actor, key: Bytes) -> Option<()> {
    let mut txn = actor.client.begin().await.ok()?;
    txn.put(&key, "erasable").await.ok()?;
    txn.commit().await.ok().map(drop)
}
