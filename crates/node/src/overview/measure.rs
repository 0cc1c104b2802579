//! Measures this node's disk and process. The system calls may block, for example when a disk
//! hangs, so they run on a dedicated thread. Other threads read the latest results and their age.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::process_collector::ProcessCollector;

use strata_server::{Backend, memory_limit};

/// Throttled writes are counted as stalled once the engine pressure reaches this percentage. At
/// this pressure, the throttle allows at most 16 MiB/s.
const THROTTLED_PERCENT: u64 = 50;

/// One set of process measurements.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measured {
    /// When the measurements were completed.
    pub(super) at: Instant,
    /// CPU time used since startup.
    pub(super) cpu_seconds: f64,
    pub(super) memory_bytes: u64,
    pub(super) memory_limit_bytes: u64,
    pub(super) open_files: u64,
    pub(super) open_files_max: u64,
    /// How long an engine has stalled writes since startup, in total.
    pub(super) stalled_seconds: f64,
}

/// Takes measurements from the operating system and the engines.
pub(super) struct Measurer {
    backend: Backend,
    process: ProcessCollector,
    /// The latest measurements, shared with their readers.
    pub(super) latest: Arc<Mutex<Measured>>,
}

impl Measurer {
    pub(super) fn new(backend: Backend) -> Self {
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
            backend,
            process: ProcessCollector::for_self(),
            latest: Arc::new(Mutex::new(latest)),
        }
    }

    /// Takes new measurements.
    pub(super) fn measure(&self) {
        let before = *self.latest.lock();
        let is_stalled = self.check_engines(before.at.elapsed());
        let Backend { host, metrics, .. } = &self.backend;
        host.disk.refresh();
        let process = self.process.collect();
        let of_process = |name: &str| {
            let mut found = process.iter().filter(|family| family.name() == name);
            let metric = found.next().and_then(|family| family.get_metric().first());
            metric.map_or(0, |metric| metric.get_gauge().get_value() as u64)
        };
        let written = written_bytes() as f64 - metrics.disk_written.get();
        metrics.disk_written.inc_by(written.max(0.0));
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

    /// Updates the engine metrics, and returns whether either engine is stalling writes.
    fn check_engines(&self, since: Duration) -> bool {
        let (engines, metrics) = (self.backend.store.pressure(), &self.backend.metrics);
        let mut is_any = false;
        for (name, pressure) in [("kv", engines.kv), ("raft", engines.raft)] {
            for (gauge, value) in [
                (&metrics.engine_flushes, pressure.flushes),
                (&metrics.engine_compactions, pressure.compactions),
                (&metrics.engine_memtable_bytes, pressure.memtable_bytes),
                (&metrics.engine_pending_bytes, pressure.pending_bytes),
            ] {
                gauge.with_label_values(&[name]).set(value as f64);
            }
            for (reason, bytes) in [
                ("flush", pressure.written.flush),
                ("compaction", pressure.written.compaction),
                ("reclamation", pressure.written.reclamation),
            ] {
                let total = metrics.engine_written.with_label_values(&[name, reason]);
                total.inc_by((bytes as f64 - total.get()).max(0.0));
            }
            let is_stalled = pressure.is_stopped || pressure.is_delayed;
            let seconds = if is_stalled { since.as_secs_f64() } else { 0.0 };
            let stalled = &metrics.engine_stalled;
            stalled.with_label_values(&[name]).inc_by(seconds);
            is_any |= is_stalled || pressure.percent >= THROTTLED_PERCENT;
        }
        is_any
    }
}

/// Returns the number of bytes that this process has written to disk, or 0 if it is unknown.
fn written_bytes() -> u64 {
    let page = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    number_after(&page, "write_bytes:").unwrap_or(0)
}

/// Returns the number that follows `word` at the start of a line.
fn number_after(page: &str, word: &str) -> Option<u64> {
    let line = page.lines().find_map(|line| line.strip_prefix(word))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_parsed_after_its_label() {
        let page = "rchar: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 5\n";
        assert_eq!(number_after(page, "write_bytes:"), Some(4096));
        assert_eq!(number_after("MemTotal:  16 kB", "MemTotal:"), Some(16));
    }
}
