//! Tracks the transactions that send heartbeats to this store. The safe point must not pass their
//! start timestamps.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::GcOptions;
use crate::timestamp::Timestamp;

/// Maximum time for which one heartbeat keeps a transaction live, regardless of the TTL that the
/// heartbeat requests. Clients send a heartbeat every ten seconds.
const HOLD_MAX: Duration = Duration::from_secs(120);
/// Maximum number of tracked transactions. The oldest ones are kept.
const TRANSACTIONS_MAX: usize = 64 << 10;

/// Maps each transaction's start timestamp to the time until which it counts as live.
#[derive(Default)]
pub(crate) struct LiveTransactions(Mutex<BTreeMap<Timestamp, Duration>>);

impl LiveTransactions {
    /// Records a heartbeat. `recent_ts` is any timestamp from region 1, and serves as the current
    /// time. A stale `recent_ts` is harmless: it only makes the transaction count as live for
    /// longer.
    pub(crate) fn on_heartbeat(
        &self,
        now: Duration,
        start_ts: Timestamp,
        ttl_ms: u64,
        recent_ts: Timestamp,
        options: GcOptions,
    ) {
        let left_ms = start_ts
            .physical_ms()
            .saturating_add(ttl_ms)
            .saturating_sub(recent_ts.physical_ms());
        let mut live = self.0.lock();
        // Add two report intervals to the TTL. After a leader change, the next heartbeat goes to
        // the new leader. The old leader must keep reporting the transaction until the new leader
        // has reported it too.
        let hold = Duration::from_millis(left_ms) + options.report_interval() * 2;
        live.insert(start_ts, now + hold.min(HOLD_MAX));
        if live.len() > TRANSACTIONS_MAX {
            live.pop_last();
        }
    }

    /// Returns the start timestamp of the oldest live transaction that started after `safe_point`.
    pub(crate) fn oldest(&self, now: Duration, safe_point: Timestamp) -> Option<Timestamp> {
        let mut live = self.0.lock();
        live.retain(|start_ts, until| *until > now && *start_ts > safe_point);
        live.keys().next().copied()
    }
}
