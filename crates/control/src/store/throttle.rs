//! Throttles writes when the engines' flushes and compactions fall behind.

use std::sync::atomic::Ordering;

use strata_raftstore::{Notice, WriteRate};

use crate::context::Context;
use crate::host::StoreInput;

/// Periodically measures the engines' write pressure, and sets the store's write rate limit.
pub(crate) async fn throttle_writes(
    Context {
        host, is_throttled, ..
    }: &Context,
) {
    let (mut controller, mut current) = (WriteRate::default(), None);
    loop {
        let rate = controller.update(host.measure_write_pressure().await);
        if std::mem::replace(&mut current, rate) != rate {
            is_throttled.store(rate.is_some(), Ordering::Relaxed);
            host.send(StoreInput::Notice(Notice::WriteRate(rate)));
        }
        host.sleep(WriteRate::INTERVAL).await;
    }
}
