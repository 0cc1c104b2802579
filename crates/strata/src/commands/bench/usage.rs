//! Reads the CPU time, memory usage and disk writes of the server processes from `/proc`.

use procfs::process::Process;
use procfs::ticks_per_second;
use serde_json::{Value, json};

/// The resource usage of a set of processes at one point in time.
#[derive(Debug, Clone)]
pub struct Usage {
    /// User and system time of all processes, in seconds.
    pub cpu_seconds: f64,
    /// Resident memory of each process, in bytes.
    pub resident_bytes: Vec<u64>,
    /// Total bytes that the processes have written to disk (`write_bytes` in proc(5)), or `None` if
    /// the kernel does not count them.
    pub written_bytes: Option<u64>,
}

impl Usage {
    /// Reads the current usage. Returns `None` if `pids` is empty or a process has exited.
    pub fn of(pids: &[u32]) -> Option<Self> {
        if pids.is_empty() {
            return None;
        }
        let mut usage = Self {
            cpu_seconds: 0.0,
            resident_bytes: Vec::new(),
            written_bytes: Some(0),
        };
        for pid in pids {
            let process = Process::new(i32::try_from(*pid).ok()?).ok()?;
            let stat = process.stat().ok()?;
            usage.cpu_seconds += (stat.utime + stat.stime) as f64 / ticks_per_second() as f64;
            usage
                .resident_bytes
                .push(process.status().ok()?.vmrss? * 1024);
            let written = (usage.written_bytes).zip(process.io().ok().map(|io| io.write_bytes));
            usage.written_bytes = written.map(|(before, more)| before + more);
        }
        Some(usage)
    }

    /// Returns the resources used since the sample `before`, both in total and per operation.
    pub fn since(&self, before: &Usage, operations: u64) -> Value {
        let cpu_seconds = self.cpu_seconds - before.cpu_seconds;
        let written = self.written_bytes.zip(before.written_bytes);
        json!({
            "cpu_seconds": cpu_seconds,
            "cpu_us_per_op": cpu_seconds * 1e6 / operations.max(1) as f64,
            "resident_bytes": self.resident_bytes,
            "written_bytes": written.map(|(after, before)| after.saturating_sub(before)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_none_if_a_process_is_missing() {
        assert!(Usage::of(&[]).is_none());
        assert!(Usage::of(&[std::process::id(), u32::MAX]).is_none());
    }

    #[test]
    fn usage_of_the_current_process_is_measured() {
        let pid = std::process::id();
        let before = Usage::of(&[pid]).unwrap();
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while Usage::of(&[pid]).unwrap().cpu_seconds <= before.cpu_seconds {
            assert!(
                std::time::Instant::now() < deadline,
                "no CPU time is counted"
            );
        }
        let after = Usage::of(&[pid, pid]).unwrap();
        assert!(
            after.cpu_seconds > before.cpu_seconds,
            "{after:?} {before:?}"
        );
        assert_eq!(after.resident_bytes.len(), 2);
        assert!(after.resident_bytes[0] > 0);
    }
}
