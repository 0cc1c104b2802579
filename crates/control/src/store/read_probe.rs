//! Probes the disk's reads. A store that has given up its leaders serves no gets, so those cannot show
//! whether its disk has recovered.

use std::time::Duration;

use crate::context::Context;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The store's own gets do not delay a read by this much, because only 32 of them run at once.
const SLOW_READ: Duration = Duration::from_secs(1);
/// This many fast probes in a row show a recovery.
const RECOVERY_PROBES: u32 = 5;

/// Adds up the time of the slow probes since the last recovery, which counts like one hanging get.
pub(crate) async fn probe_reads(Context { host, health, .. }: &Context) {
    let (mut slow_time, mut fast_probes) = (Duration::ZERO, 0);
    loop {
        host.sleep(PROBE_INTERVAL).await;
        let began = host.now();
        health.on_read_probe(slow_time, Some(began));
        host.probe_read().await;
        (slow_time, fast_probes) = match host.now() - began {
            // A single slow probe may have spanned a pause of the whole process.
            time if time >= SLOW_READ && slow_time.is_zero() => (SLOW_READ, 0),
            time if time >= SLOW_READ => (slow_time + time, 0),
            _ if fast_probes + 1 < RECOVERY_PROBES => (slow_time, fast_probes + 1),
            _ => (Duration::ZERO, 0),
        };
        health.on_read_probe(slow_time, None);
    }
}
