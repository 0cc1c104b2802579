//! Undoes commits with the client calls of `strata undo`, interrupts that, and repeats it.
//!
//! Requests of an interrupted attempt may arrive at any later time. They must change neither the
//! result nor the application's next commits.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use rand::RngExt;
use strata_client::internal::changed_ranges;
use strata_client::txn::TxnResult;
use strata_client::{Scan, Timestamp, TxnClient};

use super::{Actor, UNDOABLE};

const KEYS: u8 = 6;
/// The first attempt is interrupted within this time, which doubles with each further one.
const PATIENCE_MICROS: u64 = 8_000;
const ATTEMPTS_MAX: u32 = 10;

type State = BTreeMap<Bytes, Bytes>;

fn key(number: u8) -> Bytes {
    [UNDOABLE, &[number]].concat().into()
}

async fn read_now(client: &TxnClient) -> TxnResult<State> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let pairs = snapshot.scan(Scan::range(key(0), key(KEYS))).await?;
    Ok(State::from_iter(pairs))
}

/// Puts or deletes every key, so that the outcome of earlier attempts does not matter.
async fn write(actor: &mut Actor) -> TxnResult<State> {
    let (mut txn, mut state) = (actor.client.begin().await?, State::new());
    for key in (0..KEYS).map(key) {
        match actor.rng.random_range(0..4) {
            0 => txn.delete(&key).await?,
            length => {
                let value = Bytes::from(vec![b'u'; length * 100]);
                txn.put(&key, value.clone()).await?;
                state.insert(key, value);
            }
        }
    }
    txn.commit().await?;
    Ok(state)
}

/// Sets `has_begun` before the first write.
async fn undo(client: &TxnClient, to: Timestamp, has_begun: &mut bool) -> TxnResult<()> {
    let (now, all) = (client.timestamp().await?, Scan::range(key(0), key(KEYS)));
    let (mut wanted, mut found) = (State::new(), State::new());
    for (start, end) in changed_ranges(client, &all, to, now).await? {
        let range = Scan::range(start, end);
        wanted.extend(client.snapshot(to).scan(range.clone()).await?);
        found.extend(client.snapshot(now).scan(range).await?);
    }
    for key in (0..KEYS)
        .map(key)
        .filter(|key| wanted.get(key) != found.get(key))
    {
        let value = wanted.get(&key).cloned();
        *has_begun = true;
        client.restore_changes(vec![(key, value, 0)]).await?;
    }
    Ok(())
}

/// Returns the state at an earlier time, and that after an undo to it, unless faults prevent that.
async fn undo_a_mistake(actor: &mut Actor) -> Option<(State, State)> {
    let good = write(actor).await.ok()?;
    let to = actor.client.timestamp().await.ok()?;
    write(actor).await.ok()?;
    let mut has_begun = false;
    for attempt in 0..ATTEMPTS_MAX {
        let (patience, is_resumed) = (
            actor.rng.random_range(0..PATIENCE_MICROS << attempt),
            has_begun,
        );
        let interruption = pin!(actor.port.sleep(Duration::from_micros(patience)));
        if let Either::Left((Ok(()), _)) =
            select(pin!(undo(&actor.client, to, &mut has_begun)), interruption).await
        {
            let found = read_now(&actor.client).await.ok()?;
            actor.model().record.resumed_undos += u64::from(is_resumed);
            return Some((good, found));
        }
    }
    None
}

pub(super) async fn run(mut actor: Actor) -> Result<(), String> {
    while actor.take_turn(800).await {
        if let Some((good, found)) = undo_a_mistake(&mut actor).await
            && good != found
        {
            return Err(format!("an undo has left {found:?} instead of {good:?}"));
        }
    }
    actor.journal.lock().running_clients -= 1;
    Ok(())
}
