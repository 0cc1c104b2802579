//! Lends the terminal to the guard's process group once the command asks for it. Until then, the
//! caller and the rest of its pipeline keep it.

use std::fs::File;

use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid, getppid, tcgetpgrp, tcsetpgrp};

use super::descendants;
use crate::output;

pub struct Terminal {
    file: File,
    /// The process group of `strata lock`.
    owner: Pid,
    is_borrowed: bool,
}

impl Terminal {
    pub fn open() -> Option<Self> {
        let (file, owner) = (File::open("/dev/tty").ok()?, getpgid(Some(getppid())).ok()?);
        if tcgetpgrp(&file) != Ok(owner) {
            // A blocked write must not keep the guard from its deadline.
            std::thread::spawn(|| {
                output::note("the command waits for the terminal, and holds the lock: run `fg`")
            });
        }
        Some(Terminal {
            file,
            owner,
            is_borrowed: false,
        })
    }

    /// Takes the terminal if its owner is in the foreground, and resumes stopped processes. Call this
    /// repeatedly, because a password prompt may stop itself later, and Ctrl-Z would block the terminal.
    pub fn lend(&mut self) {
        if tcgetpgrp(&self.file) == Ok(self.owner) {
            self.is_borrowed |= tcsetpgrp(&self.file, Pid::this()).is_ok();
        }
        if tcgetpgrp(&self.file) == Ok(Pid::this()) {
            let mut stopped = descendants::list(&[]);
            stopped.retain(|stat| stat.state == 'T' && stat.pgrp == Pid::this().as_raw());
            descendants::signal(&stopped, Signal::SIGCONT);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // A shell may have taken the terminal back, or the command may have passed it to a group that has ended.
        let is_ours = |group| group == Pid::this() || getpgid(Some(group)).is_err();
        if self.is_borrowed && tcgetpgrp(&self.file).is_ok_and(is_ours) {
            let _ = tcsetpgrp(&self.file, self.owner);
        }
    }
}
