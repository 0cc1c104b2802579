//! Lends the terminal to a process group of the job once that asks for it. Until then, the caller
//! and the rest of its pipeline keep it.
//!
//! The kernel stops a background group that uses the terminal, with SIGTTIN or SIGTTOU. The guard
//! receives these signals only for its own group. It finds other groups, such as the one that
//! `timeout` creates, by their stopped processes.
//!
//! Ctrl-C reaches only the group that has the terminal. If that is one step of a script, the script would
//! continue with its next step. Passing the signal on is not enough, because the step may end first. The
//! guard therefore traces the leader of such a group with `ptrace`. The kernel then holds the leader at
//! each signal, and the guard signals its own group before it lets the leader continue.

use std::fs::File;
use std::mem::MaybeUninit;

use nix::errno::Errno;
use nix::libc::{self, SIGINT, SIGQUIT, SIGTTIN, SIGTTOU};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid, getppid, tcgetpgrp, tcsetpgrp};
use procfs::process::Stat;

use super::descendants;
use super::guard::now_ms;
use crate::output;

/// The pause between searches for stopped processes, while the job has not used the terminal. Each
/// search reads all of /proc.
const SEARCH_PAUSE_MS: u64 = 1000;

pub struct Terminal {
    file: File,
    /// The process group of `strata lock`.
    owner: Pid,
    /// The group that has received the terminal last.
    borrower: Option<Pid>,
    /// Whether the guard's own group waits for it.
    pub is_needed: bool,
    has_noted: bool,
    next_search_ms: u64,
}

impl Terminal {
    pub fn open() -> Option<Self> {
        Some(Terminal {
            file: File::open("/dev/tty").ok()?,
            owner: getpgid(Some(getppid())).ok()?,
            borrower: None,
            is_needed: false,
            has_noted: false,
            next_search_ms: 0,
        })
    }

    /// Passes the terminal to a group that waits for it, and resumes the group that has it. Call this
    /// repeatedly, because a password prompt may stop itself later, and Ctrl-Z would block the terminal.
    pub fn lend(&mut self) {
        if !self.is_needed && self.borrower.is_none() && now_ms() < self.next_search_ms {
            return;
        }
        self.next_search_ms = now_ms() + SEARCH_PAUSE_MS;
        let Ok(foreground) = tcgetpgrp(&self.file) else {
            return;
        };
        let mut stopped = descendants::list(&[]);
        stopped.retain(|stat| stat.state == 'T' && !descendants::is_detached(stat));
        let other = stopped.iter().find(|stat| {
            ![Pid::this(), foreground].contains(&Pid::from_raw(stat.pgrp)) && awaits_terminal(stat)
        });
        let other = other.map(|stat| Pid::from_raw(stat.pgrp));
        if let Some(waiter) = self.is_needed.then(Pid::this).or(other) {
            // Any other group is a shell, either the caller's or one within the job, or its command.
            if foreground == self.owner || Some(foreground) == self.borrower {
                self.is_needed = false;
                trace(waiter);
                if tcsetpgrp(&self.file, waiter).is_ok() {
                    self.borrower = Some(waiter);
                }
            } else if self.borrower.is_none() && !std::mem::replace(&mut self.has_noted, true) {
                // A blocked write must not keep the guard from its deadline.
                std::thread::spawn(|| {
                    output::note("the command waits for the terminal, and holds the lock: run `fg`")
                });
            }
        }
        if let Some(group) = self.borrower
            && tcgetpgrp(&self.file) == Ok(group)
        {
            stopped.retain(|stat| stat.pgrp == group.as_raw());
            descendants::signal(&stopped, Signal::SIGCONT);
            trace(group);
            // Ctrl-C would reach nobody.
            if has_ended(group) {
                let _ = tcsetpgrp(&self.file, self.owner);
            }
        }
    }
}

/// Returns whether a stopped process has asked for the terminal. Otherwise, somebody has paused it, and it must
/// stay so.
fn awaits_terminal(stat: &Stat) -> bool {
    // The exit code of a stopped process is its signal. It is zero once a shell with job control has noticed
    // the stop, and then deals with it. It is also zero for a process that the guard may not inspect, such as `sudo`.
    match stat.exit_code {
        Some(0) => std::fs::read_link(format!("/proc/{}/exe", stat.pid)).is_err(),
        signal => matches!(signal, None | Some(SIGTTIN | SIGTTOU)),
    }
}

/// Traces the leader of a group. This fails for the guard's own group, for a leader that is already traced,
/// and where the system forbids tracing. The group can use the terminal all the same.
fn trace(group: Pid) {
    // SAFETY: this request accesses no memory.
    unsafe { libc::ptrace(libc::PTRACE_SEIZE, group.as_raw(), 0_usize, 0_usize) };
}

/// Resumes a traced leader for which `waitpid` has returned `status`. If the terminal has interrupted it,
/// interrupts the guard's group first, and returns true. The signals of other processes stay within the
/// leader's group, because `timeout --signal INT` means only its own command.
pub fn resume(leader: i32, status: i32) -> bool {
    let signal = libc::WSTOPSIG(status);
    let mut info = MaybeUninit::<libc::siginfo_t>::zeroed();
    // SAFETY: the kernel writes one `siginfo_t`, for which zeros are valid too.
    let info = unsafe {
        libc::ptrace(libc::PTRACE_GETSIGINFO, leader, 0_usize, info.as_mut_ptr());
        info.assume_init()
    };
    let is_interrupt = matches!(signal, SIGINT | SIGQUIT) && info.si_code == libc::SI_KERNEL;
    if is_interrupt {
        let _ = killpg(Pid::this(), Signal::try_from(signal).ok());
    }
    // Job control also stops and continues the leader. It would misbehave under a tracer, so release
    // the leader then. `lend` traces it again.
    let (request, signal) = match status >> 16 {
        libc::PTRACE_EVENT_STOP => (libc::PTRACE_DETACH, 0),
        _ => (libc::PTRACE_CONT, signal),
    };
    // SAFETY: these requests access no memory.
    unsafe { libc::ptrace(request, leader, 0_usize, signal as usize) };
    is_interrupt
}

fn has_ended(group: Pid) -> bool {
    killpg(group, None) == Err(Errno::ESRCH)
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // A shell may have taken the terminal back, or the command may have passed it to a group that has ended.
        let is_ours = |group| Some(group) == self.borrower || has_ended(group);
        if self.borrower.is_some() && tcgetpgrp(&self.file).is_ok_and(is_ours) {
            let _ = tcsetpgrp(&self.file, self.owner);
        }
    }
}
