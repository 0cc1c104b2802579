//! Throttles writes when the engines' flushes and compactions fall behind.

use strata_raftstore::WriteRate;

use crate::context::Context;
use crate::host::StoreInput;

/// Periodically measures the engines' write pressure, and sets the store's write rate limit.
pub(crate) async fn throttle_writes(Context { host, .. }: &Context) {
    let (mut controller, mut current) = (WriteRate::default(), None);
    loop {
        let rate = controller.update(host.measure_write_pressure().await);
        if std::mem::replace(&mut current, rate) != rate {
            host.send(StoreInput::WriteRate(rate));
        }
        host.sleep(WriteRate::INTERVAL).await;
    }
}
