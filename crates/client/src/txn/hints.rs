//! What the idle feeds of a client know about their regions. `feed::hints` fills and reads it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// The results of recent surveys, by region ID and log index.
#[derive(Default)]
pub(super) struct Hints(pub(super) Mutex<BTreeMap<(u64, u64), Hint>>);

pub(super) struct Hint {
    pub(super) is_quiet: bool,
    pub(super) until: Duration,
}
