//! Drives the rounds of [`Health`](crate::health::Health).

use strata_raftstore::{Liveness, SLEEP_LEVEL};

use crate::context::Context;
use crate::health::{PULSE_INTERVAL, Round};
use crate::host::StoreInput;

/// The traffic per pulse that is assumed to delay nothing: about 5 Mbit/s.
const HARMLESS_BYTES: u64 = 64 << 10;
/// Traffic beyond that may wait in socket buffers, which hold about this much.
const BACKLOG_BYTES_MAX: u64 = 4 << 20;

/// Updates the verdicts, sends this store's pulses, and tells the store which others are running.
pub(crate) async fn watch_health(
    Context {
        host,
        cluster,
        health,
        ..
    }: &Context,
) {
    let mut known = Liveness::default();
    let (mut counted, mut backlog) = (host.traffic_bytes(), 0);
    loop {
        let level = cluster.level_in_use().get();
        let pulses = health.round(&Round {
            now: host.now(),
            level,
            others: &cluster.others(),
            active: &cluster.active_others(),
            is_reverted: cluster.reverted().is_some(),
            is_admitted: cluster.is_admitted(),
            progress: host.progress(),
        });
        let run = cluster.latest_run();
        let before = std::mem::replace(&mut counted, host.traffic_bytes());
        backlog =
            BACKLOG_BYTES_MAX.min((backlog + counted - before).saturating_sub(HARMLESS_BYTES));
        for (store_id, mut pulse) in pulses {
            (pulse.run, pulse.follows_bulk) = (run, backlog > 0);
            host.send_pulse(store_id, pulse);
        }
        let liveness = health.liveness(host.now(), level >= SLEEP_LEVEL);
        if liveness != known {
            known = liveness.clone();
            host.send(StoreInput::Liveness(liveness));
        }
        host.sleep(PULSE_INTERVAL).await;
    }
}
