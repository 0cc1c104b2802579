//! Finds and signals the descendants of this process, whatever their process group or session.
//!
//! The process must be a *subreaper* (`PR_SET_CHILD_SUBREAPER`). Linux then makes it the parent of
//! any descendant whose own parent ends, so that such orphans can still be found.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use procfs::process::{Process, Stat, all_processes};

/// How long killed processes may take to end. The cluster keeps a lock for 2 s after its TTL.
const KILL_TIME: Duration = Duration::from_secs(1);
const KILL_PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of processes that a message lists by ID and name. It only counts
/// the rest.
const NAMES_MAX: usize = 8;

/// Lists the running descendants, parents first, without those in `spared` and their own descendants.
pub fn list(spared: &[i32]) -> Vec<Stat> {
    let own = Pid::this().as_raw();
    // If the mounted /proc belongs to another PID namespace, its process IDs mean other processes
    // here. Signalling those would hit unrelated processes, so list none.
    if !Process::myself().is_ok_and(|process| process.pid == own) {
        return Vec::new();
    }
    let mut children = BTreeMap::<_, Vec<_>>::new();
    let all = all_processes().into_iter().flatten();
    for stat in all.filter_map(|process| process.ok()?.stat().ok()) {
        if !spared.contains(&stat.pid) {
            children.entry(stat.ppid).or_default().push(stat);
        }
    }
    let (mut found, mut parents) = (Vec::new(), vec![own]);
    while let Some(parent) = parents.pop() {
        let next = children.remove(&parent).unwrap_or_default();
        parents.extend(next.iter().map(|child| child.pid));
        found.extend(next);
    }
    // Omit zombies, which have already ended. But /proc shows a process as a zombie as soon as its
    // main thread has ended, so keep one that still has other threads.
    found.retain(|stat| stat.state != 'Z' || stat.num_threads > 1);
    found
}

/// Returns whether a process is in another session than this one, as a daemon is.
pub fn is_detached(process: &Stat) -> bool {
    getsid(None) != Ok(Pid::from_raw(process.session))
}

/// Formats the IDs and names of `processes` for a message to the user. Returns `None` if there are
/// none.
pub fn names(processes: &[Stat]) -> Option<String> {
    let name = |stat: &Stat| format!("process {} ({:?})", stat.pid, stat.comm);
    let mut names = Vec::from_iter(processes.iter().take(NAMES_MAX).map(name));
    if processes.len() > NAMES_MAX {
        names.push(format!("and {} more", processes.len() - NAMES_MAX));
    }
    processes.first().map(|_| names.join(", "))
}

pub fn signal(processes: &[Stat], signal: Signal) {
    for process in processes {
        // Sending fails if the process has already ended, or belongs to another user. The first is
        // harmless, and `kill_all` reports the second.
        let _ = kill(Pid::from_raw(process.pid), signal);
    }
}

/// Repeatedly sends SIGKILL to the processes that `remaining` lists, until it returns `None`. If
/// some still run after `KILL_TIME`, gives up and returns a description of one of them.
pub fn kill_all(mut remaining: impl FnMut() -> Option<Vec<Stat>>) -> Option<String> {
    let began = Instant::now();
    while let Some(mut left) = remaining() {
        signal(&left, Signal::SIGKILL);
        if began.elapsed() > KILL_TIME {
            left.truncate(1);
            return names(&left).or(Some("a hidden process".to_owned()));
        }
        std::thread::sleep(KILL_PAUSE);
    }
    None
}
