//! Client reads at chosen timestamps: in the future, in the past, and under a service safe point.
//!
//! Each function returns `None` if a fault interrupted it.

use std::time::Duration;

use rand::RngExt;
use strata_client::{Timestamp, TxnError};
use strata_proto::stratapb::update_gc::Change;
use strata_proto::stratapb::{ServiceSafePoint, UpdateGc};

use super::backend::ATTEMPT_TIMEOUT;
use super::session::Recorder;
use super::system::change_gc;
use super::workload::Client;
use crate::world::network::between;
use strata_checker::txn_history::Outcome;

/// The offset from the current time, in milliseconds, of a read at a future timestamp. No simulated
/// wall clock jumps this far.
const FUTURE_MS: i64 = 500 * 365 * 24 * 3_600_000;
/// TTL of a service safe point.
const SERVICE_TTL_MS: u64 = 1_200;
/// Delay between setting a service safe point and reading its snapshot.
const SERVICE_PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));

impl Client {
    pub(super) async fn read_future(&mut self, recorder: &Recorder) -> Option<()> {
        let mut ts: Timestamp = recorder.client.timestamp().await.ok()?;
        ts.physical += FUTURE_MS;
        let key = self.key();
        match recorder.client.snapshot(ts).get(&key).await {
            Err(TxnError::Refused(_)) => recorder.journal.lock().counters.future_reads += 1,
            Err(TxnError::Unavailable(_)) => {}
            other => recorder.report(format!("a read in the far future returned {other:?}")),
        }
        Some(())
    }

    /// Reads all keys at a random past timestamp. There are three choices: any timestamp between
    /// the GC safe point and the present, a recent commit timestamp, or that commit timestamp minus
    /// one.
    pub(super) async fn read_past(&mut self, recorder: &Recorder) -> Option<()> {
        let now = recorder.client.timestamp().await.ok()?.version();
        let start_ts = {
            let journal = recorder.journal.lock();
            let (gc, txn) = (journal.gc_safe_point, journal.txn_safe_point);
            let recent = journal.spaces[recorder.space].history.transactions.iter();
            let mut commits = recent.rev().filter_map(|txn| match txn.outcome {
                Outcome::Committed(ts) => Some(ts),
                _ => None,
            });
            match self.rng.random_range(0..6) {
                0 => gc,
                1 => self.rng.random_range(gc..=txn),
                2 => self.rng.random_range(txn..=now.max(txn)),
                _ => {
                    let commit_ts = commits.nth(self.rng.random_range(0..60))?;
                    commit_ts - u64::from(self.rng.random::<bool>())
                }
            }
        };
        let start_ts = start_ts.clamp(1, now);
        let session = recorder.snapshot(start_ts);
        let result = self.read_all(&session).await;
        self.check_result(start_ts, result)?;
        recorder.journal.lock().counters.past_reads += 1;
        Some(())
    }

    /// Protects a snapshot with a service safe point, as a backup does. Then requests a later safe
    /// point, pauses, and checks that the snapshot can still be read.
    pub(super) async fn hold_snapshot(&mut self, recorder: &Recorder) -> Option<()> {
        let held = recorder.client.timestamp().await.ok()?;
        let (held_ts, now_ms) = (held.version(), held.physical as u64);
        let change = |change| {
            let change = Some(change);
            change_gc(&recorder.port, UpdateGc { now_ms, change }, ATTEMPT_TIMEOUT)
        };
        let service = ServiceSafePoint {
            id: held_ts.to_string().into(),
            safe_point: held_ts,
            expires_ms: now_ms + SERVICE_TTL_MS,
        };
        let state = change(Change::Service(service)).await;
        state.filter(|state| state.txn_safe_point <= held_ts)?;
        let later = recorder.client.timestamp().await.ok()?;
        change(Change::Request(later.version())).await?;
        let pause = between(&mut self.rng, SERVICE_PAUSE);
        recorder.port.sleep(pause).await;
        let result = self.read_all(&recorder.snapshot(held_ts)).await;
        let was_read = self.check_result(held_ts, result).is_some();
        let safe_point = recorder.journal.lock().txn_safe_point;
        let now = recorder.client.timestamp().await.ok()?;
        if safe_point > held_ts && (now.physical as u64) < now_ms + SERVICE_TTL_MS {
            recorder.report(format!(
                "the safe point {safe_point} has passed a service's {held_ts}"
            ));
        }
        recorder.journal.lock().counters.held_snapshots += u64::from(was_read);
        Some(())
    }
}
