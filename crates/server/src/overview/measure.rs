//! Measures this node's disk and process. The system's calls may block, as when a disk hangs, so a thread
//! of its own makes them. Others read the last results and their age.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;
use strata_raftstore::StoreHandle;

use crate::config::machine::memory_limit;
use crate::disk::DiskSpace;
use crate::metrics::ServerMetrics;

/// Pressure from which the store's throttle counts as a stall: it then allows at most 16 MiB/s.
const THROTTLED_PERCENT: u64 = 50;

/// The answers of the system.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measured {
    /// When the last of them came.
    pub(super) at: Instant,
    /// Processor time since the start.
    pub(super) cpu_seconds: f64,
    pub(super) memory_bytes: u64,
    pub(super) memory_limit_bytes: u64,
    pub(super) open_files: u64,
    pub(super) open_files_max: u64,
    /// Time since the start in which an engine held writers up.
    pub(super) stalled_seconds: f64,
}

/// Asks the system.
pub(super) struct Measurer {
    pub(super) disk: DiskSpace,
    pub(super) store: StoreHandle,
    pub(super) metrics: Arc<ServerMetrics>,
    process: ProcessCollector,
    latest: Arc<Mutex<Measured>>,
}

impl Measurer {
    pub(super) fn new(disk: DiskSpace, store: StoreHandle, metrics: Arc<ServerMetrics>) -> Self {
        let latest = Measured {
            at: Instant::now(),
            cpu_seconds: 0.0,
            memory_bytes: 0,
            memory_limit_bytes: 0,
            open_files: 0,
            open_files_max: 0,
            stalled_seconds: 0.0,
        };
        Measurer {
            disk,
            store,
            metrics,
            process: ProcessCollector::for_self(),
            latest: Arc::new(Mutex::new(latest)),
        }
    }

    /// Where the last answers are.
    pub(super) fn latest(&self) -> Arc<Mutex<Measured>> {
        self.latest.clone()
    }

    /// Asks once more.
    pub(super) fn measure(&self) {
        let before = *self.latest.lock();
        let is_stalled = self.look_at_engines(before.at.elapsed());
        self.disk.refresh();
        let process = self.process.collect();
        let of_process = |name: &str| {
            let mut found = process.iter().filter(|family| family.name() == name);
            let metric = found.next().and_then(|family| family.get_metric().first());
            metric.map_or(0, |metric| metric.get_gauge().get_value() as u64)
        };
        let written = written_bytes() as f64 - self.metrics.disk_written.get();
        self.metrics.disk_written.inc_by(written.max(0.0));
        let usage = getrusage(UsageWho::RUSAGE_SELF);
        let cpu = usage.map_or(0, |usage| {
            usage.user_time().num_microseconds() + usage.system_time().num_microseconds()
        });
        let stalled = if is_stalled {
            before.at.elapsed()
        } else {
            Duration::ZERO
        };
        let measured = Measured {
            cpu_seconds: cpu as f64 / 1e6,
            memory_bytes: of_process("process_resident_memory_bytes"),
            memory_limit_bytes: memory_limit().unwrap_or(0),
            open_files: of_process("process_open_fds"),
            open_files_max: of_process("process_max_fds"),
            stalled_seconds: before.stalled_seconds + stalled.as_secs_f64(),
            at: Instant::now(),
        };
        *self.latest.lock() = measured;
    }

    /// Whether one of the engines holds writers up.
    fn look_at_engines(&self, since: Duration) -> bool {
        let engines = self.store.pressure();
        let mut is_any = false;
        for (name, pressure) in [("kv", engines.kv), ("raft", engines.raft)] {
            let set = |gauge, value: u64| self.metrics.set_of_engine(gauge, name, value as f64);
            set("strata_engine_flushes", pressure.flushes);
            set("strata_engine_compactions", pressure.compactions);
            set("strata_engine_memtable_bytes", pressure.memtable_bytes);
            set(
                "strata_engine_pending_compaction_bytes",
                pressure.pending_bytes,
            );
            let is_stalled = pressure.is_stopped || pressure.is_delayed;
            let seconds = if is_stalled { since.as_secs_f64() } else { 0.0 };
            let stalled = &self.metrics.engine_stalled;
            stalled.with_label_values(&[name]).inc_by(seconds);
            is_any |= is_stalled || pressure.percent >= THROTTLED_PERCENT;
        }
        is_any
    }
}

/// Bytes that this process has had written to disks; 0 where the system does not say.
fn written_bytes() -> u64 {
    let page = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    number_behind(&page, "write_bytes:").unwrap_or(0)
}

/// The number behind a word at the beginning of a line.
fn number_behind(page: &str, word: &str) -> Option<u64> {
    let line = page.lines().find_map(|line| line.strip_prefix(word))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_found_by_its_name() {
        let page = "rchar: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 5\n";
        assert_eq!(number_behind(page, "write_bytes:"), Some(4096));
        assert_eq!(number_behind("MemTotal:  16 kB", "MemTotal:"), Some(16));
    }
}
