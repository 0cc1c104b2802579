//! The CPU priority of background work.

/// Nice value of background threads. It gives each of them about a tenth of the CPU share of a
/// thread that serves requests. RocksDB's own low-priority setting is not used: it selects
/// `SCHED_IDLE`, under which another busy process would stop compactions altogether.
const NICENESS: libc::c_int = 10;

/// Lowers the CPU priority of the calling thread, and of the threads that it starts afterwards.
/// This has an effect only on Linux, where the priority belongs to a thread rather than to the
/// process.
pub fn lower_thread_priority() {
    if cfg!(target_os = "linux") {
        // SAFETY: the call takes no pointer. If it fails, the priority is unchanged.
        unsafe { libc::nice(NICENESS) };
    }
}
