//! The transactions that send heartbeats to this store. They hold the safe point back.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::GcOptions;
use crate::timestamp::Timestamp;

/// Maximum time for which one heartbeat keeps a transaction live, regardless of its TTL. Clients
/// send a heartbeat every ten seconds.
const HOLD_MAX: Duration = Duration::from_secs(120);
/// Maximum number of tracked transactions. The oldest ones are kept.
const TRANSACTIONS_MAX: usize = 64 << 10;

/// Until when each transaction counts as live, by start timestamp.
#[derive(Default)]
pub(crate) struct LiveTransactions(Mutex<BTreeMap<Timestamp, Duration>>);

impl LiveTransactions {
    /// Records a heartbeat. `recent_ts` is any timestamp from region 1, and serves as the current
    /// time. If it is stale, the transaction merely counts as live for longer.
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
        // Add two report intervals to the TTL. The next heartbeat may go to a new leader, whose
        // store must report the transaction before this store stops doing so.
        let hold = Duration::from_millis(left_ms) + options.report_interval() * 2;
        live.insert(start_ts, now + hold.min(HOLD_MAX));
        if live.len() > TRANSACTIONS_MAX {
            live.pop_last();
        }
    }

    /// Returns the oldest live transaction that the safe point has not passed.
    pub(crate) fn oldest(&self, now: Duration, safe_point: Timestamp) -> Option<Timestamp> {
        let mut live = self.0.lock();
        live.retain(|start_ts, until| *until > now && *start_ts > safe_point);
        live.keys().next().copied()
    }
}
