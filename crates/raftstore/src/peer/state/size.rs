//! A region's measured size, for splits by size (`region::split`).

use std::time::Duration;

/// A leader's state for splits by size.
#[derive(Debug, Default)]
pub(crate) struct RegionSize {
    /// Size when it was last measured.
    pub bytes: Option<u64>,
    /// Bytes of entries applied since then.
    pub written: u64,
    /// The region worker has not answered yet.
    pub is_measuring: bool,
    /// Not before this time: a split was requested, or the search for split keys gave up.
    pub measures_again_at: Option<Duration>,
}

impl RegionSize {
    /// Forgets the size, because range or leader have changed.
    pub(crate) fn forget(&mut self) {
        *self = RegionSize {
            is_measuring: self.is_measuring,
            ..RegionSize::default()
        };
    }

    pub(crate) fn on_written(&mut self, bytes: usize) {
        self.written += bytes as u64;
    }
}
