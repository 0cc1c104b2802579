//! Drives the rounds of [`Health`](crate::health::Health).

use strata_proto::stratapb::Pulse;
use strata_raftstore::{Liveness, SLEEP_LEVEL};

use crate::context::Context;
use crate::health::{PULSE_INTERVAL, Round};
use crate::host::StoreInput;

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
        for (store_id, pulse) in pulses {
            host.send_pulse(store_id, Pulse { run, ..pulse });
        }
        let liveness = health.liveness(host.now(), level >= SLEEP_LEVEL);
        if liveness != known {
            known = liveness.clone();
            host.send(StoreInput::Liveness(liveness));
        }
        host.sleep(PULSE_INTERVAL).await;
    }
}
