//! A process group that does not outlive this process.
//!
//! The kernel's parent-death signal would kill a script, but not the processes that it has started.
//! The group's leader is therefore a guard, which kills the group when its input closes. The guard
//! also keeps the group's ID from being reused.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::Pid;

use crate::exit::Outcome;
use crate::signals::end_with_parent;

/// Dropping a group kills its processes.
pub struct Group {
    guard: Child,
}

impl Group {
    pub fn new() -> io::Result<Self> {
        // Unlike the binary's path, this link survives an upgrade.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("strata").arg("lock-guard").process_group(0);
        command.env_remove("STRATA_ENDPOINTS");
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        // The guard must survive the signals that are meant for the command.
        // SAFETY: only async-signal-safe calls are made between fork and exec.
        unsafe {
            command.pre_exec(|| SigSet::all().thread_block().map_err(io::Error::from));
        }
        command.spawn().map(|guard| Group { guard })
    }

    pub fn spawn(&self, mut command: Command) -> io::Result<tokio::process::Child> {
        // The command may leave the group.
        end_with_parent(&mut command);
        command.process_group(self.guard.id() as i32);
        tokio::process::Command::from(command)
            .kill_on_drop(true)
            .spawn()
    }

    pub fn signal(&self, signal: Signal) {
        // An error means that no process is left to signal.
        let _ = killpg(Pid::from_raw(self.guard.id() as i32), signal);
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.guard.wait();
    }
}

/// Runs the guard.
pub fn guard() -> Outcome {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    Ok(killpg(Pid::this(), Signal::SIGKILL).map_err(io::Error::from)?)
}
