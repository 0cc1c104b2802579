//! Finds and signals the descendants of this process, whatever their process group or session.
//!
//! The process must be a subreaper, so that orphans remain its descendants.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::{Process, Stat, all_processes};

/// How long killed processes may take to end. The cluster keeps a lock for 2 s after its TTL.
const KILL_TIME: Duration = Duration::from_secs(1);
const KILL_PAUSE: Duration = Duration::from_millis(5);

/// Lists the running descendants, parents first, without those in `spared` and their own descendants.
pub fn list(spared: &[i32]) -> Vec<Stat> {
    let own = Pid::this().as_raw();
    // In the /proc of another PID namespace, the numbers would mean other processes.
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
    // A process looks like a zombie as soon as its first thread has ended.
    found.retain(|stat| stat.state != 'Z' || stat.num_threads > 1);
    found
}

pub fn signal(processes: &[Stat], signal: Signal) {
    for process in processes {
        // The process has ended, or else `kill_all` will report it.
        let _ = kill(Pid::from_raw(process.pid), signal);
    }
}

/// Kills descendants until `have_ended`. Otherwise describes the survivors.
pub fn kill_all(spared: &[i32], mut have_ended: impl FnMut() -> bool) -> Option<String> {
    let began = Instant::now();
    while !have_ended() {
        let left = list(spared);
        signal(&left, Signal::SIGKILL);
        if began.elapsed() > KILL_TIME {
            let name = |first: &Stat| format!("process {} ({:?})", first.pid, first.comm);
            return Some(left.first().map_or("a hidden process".to_owned(), name));
        }
        std::thread::sleep(KILL_PAUSE);
    }
    None
}
