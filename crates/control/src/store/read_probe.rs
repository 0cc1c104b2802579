//! Probes the disk's reads. A store that has given up its leaders serves no gets, so those cannot show
//! whether its disk has recovered.

use std::time::Duration;

use crate::context::Context;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The store's own gets do not delay a read by this much, because only 32 of them run at once.
const SLOW_READ: Duration = Duration::from_secs(1);
/// This many fast probes in a row show a recovery.
const RECOVERY_PROBES: u32 = 5;

/// Reports the disk as slow after two slow probes, until it has recovered. A single slow probe proves
/// nothing, because it may have spanned a pause of the whole process. `health` itself notices a probe
/// that does not finish.
pub(crate) async fn probe_reads(Context { host, health, .. }: &Context) {
    let (mut was_slow, mut fast_probes) = (false, 0);
    loop {
        host.sleep(PROBE_INTERVAL).await;
        let began = host.now();
        health.on_read_probe(Some(began));
        host.probe_read().await;
        health.on_read_probe(None);
        let time = host.now() - began;
        if time >= SLOW_READ {
            if was_slow {
                health.measure(|_, own| own.slow_read_ms = time.as_millis() as u64);
            }
            (was_slow, fast_probes) = (true, 0);
        } else if fast_probes + 1 < RECOVERY_PROBES {
            fast_probes += 1;
        } else {
            was_slow = false;
            health.measure(|_, own| own.slow_read_ms = 0);
        }
    }
}
