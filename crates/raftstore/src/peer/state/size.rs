//! A region's measured size, for splits by size (`admin::split`).

use std::time::Duration;

use crate::message::split::Uncompressed;

/// A leader's state for splits by size.
#[derive(Debug, Default)]
pub(crate) struct RegionSize {
    /// The size at the last measurement.
    pub bytes: Option<u64>,
    /// Size of the entries applied since the last measurement.
    pub written: u64,
    /// Whether a measurement is due although little has been written.
    pub is_expired: bool,
    /// The result of the last measurement, for the next one.
    pub uncompressed: Option<Box<Uncompressed>>,
    /// The least size to report, which keeps well-compressed data from being merged.
    pub reported_min: u64,
    /// Whether data has been deleted, or files have changed, since the last measurement.
    pub has_shrunk: bool,
    /// The earliest time at which deletions may trigger a new measurement.
    pub shrink_check_at: Duration,
    /// Whether a measurement is in progress on the region worker.
    pub is_measuring: bool,
    /// The earliest time of the next measurement. It is set when a split is requested, or when the
    /// search for split keys is abandoned.
    pub measures_again_at: Option<Duration>,
}

impl RegionSize {
    /// Discards the size after the range or leader has changed.
    pub(crate) fn forget(&mut self) {
        *self = RegionSize {
            is_measuring: self.is_measuring,
            ..RegionSize::default()
        };
    }

    /// Makes a new measurement due, but keeps the current size until that measurement finishes.
    pub(crate) fn expire(&mut self) {
        self.is_expired = true;
    }

    /// Returns the size for the scheduler.
    pub(crate) fn reported(&self) -> Option<u64> {
        Some(self.bytes?.max(self.reported_min))
    }

    /// Records that a measurement starts, and returns its input.
    pub(crate) fn start_measuring(&mut self) -> Box<Uncompressed> {
        let mut known = self.uncompressed.take().unwrap_or_default();
        known.written += std::mem::take(&mut self.written);
        (self.is_measuring, self.is_expired, self.has_shrunk) = (true, false, false);
        known
    }

    pub(crate) fn on_written(&mut self, bytes: usize, has_deleted: bool) {
        self.written = self.written.saturating_add(bytes as u64);
        self.has_shrunk |= has_deleted;
    }
}
