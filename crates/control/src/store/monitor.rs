//! Drives the rounds of [`Health`](crate::health::Health).

use strata_raftstore::{Liveness, Notice, Traffic};

use super::WallClocks;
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
    wall_clocks: &WallClocks,
) {
    let mut known = Liveness::default();
    let (mut counted, mut backlog) = (host.traffic_bytes(), 0);
    let mut traffic = Traffic::default();
    loop {
        let pulses = health.round(&Round {
            now: host.now(),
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
        // If this store's network interface were full, most of its links would delay pulses. So if
        // at least half of them are calm, the interface can carry the current traffic.
        let calm_links = pulses.iter().filter(|(_, pulse)| pulse.is_link_calm);
        let is_calm = calm_links.count() * 2 >= pulses.len().max(1);
        let follows_bulk = traffic.record(counted - before, is_calm) && backlog > 0;
        let cluster_ms = wall_clocks.cluster_ms();
        for (store_id, mut pulse) in pulses {
            (pulse.run, pulse.follows_bulk) = (run, follows_bulk);
            pulse.cluster_ms = cluster_ms;
            host.send_pulse(store_id, pulse);
        }
        let liveness = health.liveness(host.now());
        if liveness != known {
            known = liveness.clone();
            host.send(StoreInput::Notice(Notice::Liveness(Box::new(liveness))));
        }
        host.sleep(PULSE_INTERVAL).await;
    }
}
