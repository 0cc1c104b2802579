//! Lends the terminal to a process group of the job once that asks for it. Until then, the caller
//! and the rest of its pipeline keep it.
//!
//! The kernel stops a background group that uses the terminal, with SIGTTIN or SIGTTOU. The guard
//! receives these signals only for its own group. It finds other groups, such as the one that
//! `timeout` creates, by their stopped processes.
//!
//! Ctrl-C reaches only the group that has the terminal. If that is one step of a script, the script would
//! continue with its next step. The guard therefore puts a *relay* process into such a group, which
//! passes the terminal's signals on to the guard's group.

use std::fs::File;

use nix::errno::Errno;
use nix::libc::{_exit, SI_KERNEL, SIGSTOP, SIGTSTP};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, killpg};
use nix::sys::signalfd::SignalFd;
use nix::unistd::{ForkResult, Pid, fork, getpgid, getppid, setpgid, tcgetpgrp, tcsetpgrp};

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
    relay: Option<Pid>,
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
            relay: None,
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
        // The exit code of a stopped process is its signal, if the kernel shows it. These two
        // signals mean that somebody has paused the process.
        let other = stopped.iter().find(|stat| {
            ![Pid::this(), foreground].contains(&Pid::from_raw(stat.pgrp))
                && !matches!(stat.exit_code, Some(SIGSTOP | SIGTSTP))
        });
        let other = other.map(|stat| Pid::from_raw(stat.pgrp));
        if let Some(waiter) = self.is_needed.then(Pid::this).or(other) {
            // Any other group is a shell, either the caller's or one within the job, or its command.
            if foreground == self.owner || Some(foreground) == self.borrower {
                self.is_needed = false;
                self.move_relay(waiter);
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
            // Ctrl-C would reach nobody.
            if has_ended(group) {
                let _ = tcsetpgrp(&self.file, self.owner);
            }
        }
    }

    /// Puts the relay into a group, and starts it unless it still runs. Without one, the job still works.
    fn move_relay(&mut self, group: Pid) {
        let is_moved = |relay| setpgid(relay, group).is_ok();
        if group == Pid::this() || self.relay.is_some_and(is_moved) {
            return;
        }
        let job = Pid::this();
        // SAFETY: the child makes only async-signal-safe calls.
        match unsafe { fork() } {
            Ok(ForkResult::Child) => relay(job),
            Ok(ForkResult::Parent { child }) => self.relay = Some(child).filter(|it| is_moved(*it)),
            Err(_) => {}
        }
    }
}

/// Passes the signals of the terminal to the group `job`, until its guard sends one. Those of other
/// processes stay within the group, because `timeout --signal INT` means only its own command.
fn relay(job: Pid) -> ! {
    let _ = set_pdeathsig(Signal::SIGKILL);
    let signals = SignalFd::new(&(Signal::SIGINT | Signal::SIGQUIT | Signal::SIGTERM));
    while let Ok(Some(info)) = signals
        .as_ref()
        .map_err(|error| *error)
        .and_then(SignalFd::read_signal)
        && info.ssi_pid as i32 != job.as_raw()
    {
        if info.ssi_code == SI_KERNEL {
            let _ = killpg(job, Signal::try_from(info.ssi_signo as i32).ok());
        }
    }
    // SAFETY: unlike `exit`, this runs none of the parent's handlers.
    unsafe { _exit(0) }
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
