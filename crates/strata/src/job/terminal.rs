//! Lets a job use the terminal, for example for a password prompt. The job runs
//! in a background process group, and the guard makes one of the job's groups the foreground group
//! only once that group tries to use the terminal. Until then, `strata` and the rest of its
//! pipeline keep the terminal.
//!
//! The kernel stops a background group that uses the terminal, with SIGTTIN or SIGTTOU. The guard
//! receives these signals only for its own group. It finds other groups, such as the one that
//! `timeout` creates, by their stopped processes.
//!
//! Ctrl-C reaches only the process group that has the terminal. If that group is one step of a
//! script, the script would continue with its next step. Passing the signal on is not enough,
//! because the step may end first. The guard therefore attaches to the first process of such a
//! group, the *group leader*, with `ptrace`. The kernel then holds that process at each signal, and
//! the guard signals its own group, which includes the script, before it lets the process continue.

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
    /// The process group of `strata`.
    owner: Pid,
    /// The process group to which the guard has most recently given the terminal.
    borrower: Option<Pid>,
    /// Whether the guard's own process group, which includes the command, waits for the terminal.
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

    /// Gives the terminal to a process group of the job that waits for it, and resumes the stopped
    /// processes of that group.
    ///
    /// Call this repeatedly, because they can stop again later: a password prompt may stop itself,
    /// or the user may press Ctrl-Z. The terminal would then stay with a group that does not run.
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
            // Take the terminal only from `strata`, or from the process group that got it from
            // the guard. Any other foreground group is a shell (the user's, or one within the job)
            // or a command of such a shell, and must keep the terminal.
            if foreground == self.owner || Some(foreground) == self.borrower {
                self.is_needed = false;
                trace(waiter);
                if tcsetpgrp(&self.file, waiter).is_ok() {
                    self.borrower = Some(waiter);
                }
            } else if self.borrower.is_none() && !std::mem::replace(&mut self.has_noted, true) {
                // Printing to the terminal can block. The guard must still kill the command when
                // the lock expires, so another thread prints this message.
                std::thread::spawn(|| {
                    output::note("the command is stopped until it gets the terminal: run `fg`")
                });
            }
        }
        if let Some(group) = self.borrower
            && tcgetpgrp(&self.file) == Ok(group)
        {
            stopped.retain(|stat| stat.pgrp == group.as_raw());
            descendants::signal(&stopped, Signal::SIGCONT);
            trace(group);
            // If all processes of the foreground group have ended, Ctrl-C would reach nobody.
            // Return the terminal to `strata` then.
            if has_ended(group) {
                let _ = tcsetpgrp(&self.file, self.owner);
            }
        }
    }
}

/// Returns whether a process was stopped because it used the terminal from the background. If not,
/// somebody has paused it on purpose, and the guard must not resume it.
fn awaits_terminal(stat: &Stat) -> bool {
    // For a stopped process, the exit code in /proc is the signal that stopped it. The code is zero
    // in two cases. Either a shell with job control has noticed the stop, and the process is left
    // to that shell. Or the guard may not inspect the process, as with `sudo`, and assumes that it
    // wants the terminal. Only in the second case is the link `exe` unreadable.
    match stat.exit_code {
        Some(0) => std::fs::read_link(format!("/proc/{}/exe", stat.pid)).is_err(),
        signal => matches!(signal, None | Some(SIGTTIN | SIGTTOU)),
    }
}

/// Attaches with `ptrace` to the first process of a Unix process group that gets the terminal.
/// Ctrl-C reaches only that group, so the guard would otherwise miss it, and the script around the
/// group would continue with its next step.
///
/// Attaching fails if the process is the guard itself, if it already has a tracer, or if the system
/// forbids `ptrace`. The failure is ignored, because the group can still use the terminal.
fn trace(group: Pid) {
    // SAFETY: this request accesses no memory.
    unsafe { libc::ptrace(libc::PTRACE_SEIZE, group.as_raw(), 0_usize, 0_usize) };
}

/// Resumes a process that the kernel has stopped because the guard is attached to it with `ptrace`.
/// `status` is what `waitpid` has returned for it.
///
/// If the process has received Ctrl-C or Ctrl-\ from the terminal, this first sends the same signal
/// to the guard's process group, so that the whole job ends, and returns true. A signal that
/// another process has sent is not passed on. For example, `timeout --signal INT` is meant to end
/// only its own command.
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
    // The process may also have been stopped or continued by job control, as with Ctrl-Z. That does
    // not work normally under `ptrace`, so the guard detaches in this case. `lend` attaches again
    // later.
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
        // Return the terminal to `strata` if its foreground process group is the one that got
        // it from the guard, or has ended. Otherwise, a shell may have taken the terminal back, and
        // must keep it.
        let is_ours = |group| Some(group) == self.borrower || has_ended(group);
        if self.borrower.is_some() && tcgetpgrp(&self.file).is_ok_and(is_ours) {
            let _ = tcsetpgrp(&self.file, self.owner);
        }
    }
}
