//! Lends the terminal to a process group of the job once that asks for it. Until then, the caller
//! and the rest of its pipeline keep it.
//!
//! The kernel stops a background group that uses the terminal, with SIGTTIN or SIGTTOU. The guard
//! receives these signals only for its own group. It finds other groups, such as the one that
//! `timeout` creates, by their stopped processes.

use std::fs::File;

use nix::errno::Errno;
use nix::libc::{SIGSTOP, SIGTSTP};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid, getppid, tcgetpgrp, tcsetpgrp};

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
