//! Starts the `guard`, and takes its place if it fails.

use std::io::{self, IsTerminal};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use nix::unistd::{getpgrp, tcgetpgrp};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

use super::descendants;
use super::guard::{Report, word_variable};
use crate::args::LockArgs;

/// A guarded command. Dropping it makes the guard kill the command.
pub struct Job {
    socket: UnixStream,
    /// The processes that a shell had started before it became `strata`.
    inherited: Vec<i32>,
}

impl Job {
    pub fn start(args: &LockArgs, token: u64, deadline_ms: u64) -> io::Result<Self> {
        let inherited = descendants::list(&[]).iter().map(|stat| stat.pid).collect();
        set_child_subreaper(true)?;
        let (socket, far) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;
        fcntl(&far, FcntlArg::F_SETFD(FdFlag::empty()))?;
        // Unlike the binary's path, this link survives an upgrade.
        let mut command = Command::new("/proc/self/exe");
        // `pkill -f` must match the guard neither by the name `strata` nor by the command's words.
        command.arg0("guard").arg("lock-guard").process_group(0);
        let numbers = [far.as_raw_fd() as u64, deadline_ms]
            .into_iter()
            .chain(args.grace);
        command.args(numbers.map(|number| number.to_string()));
        command.envs((0..).map(word_variable).zip(&args.command));
        command.env("STRATA_LOCK_TOKEN", token.to_string());
        if io::stdin().is_terminal() && tcgetpgrp(io::stdin()) != Ok(getpgrp()) {
            // A read in the background would stop the command.
            command.stdin(Stdio::null());
        }
        // SAFETY: only async-signal-safe calls are made between fork and exec.
        unsafe {
            command.pre_exec(|| {
                // If SIGCHLD were ignored, the kernel would discard the command's exit code.
                signal(Signal::SIGCHLD, SigHandler::SigDfl)?;
                Ok(SigSet::all().thread_block()?)
            });
        }
        // The runtime reaps the guard.
        tokio::process::Command::from(command).spawn()?;
        Ok(Job { socket, inherited })
    }

    /// Sends a message to the guard. If that has failed, `finish` reports it.
    pub fn send(&self, message: u64) {
        let _ = nix::unistd::write(&self.socket, &message.to_ne_bytes());
    }

    /// Waits until the guard reports or ends.
    pub async fn wait(&self) {
        let _ = self.socket.readable().await;
    }

    /// Returns the guard's report. If there is none by `deadline`, kills the descendants instead.
    pub async fn finish(mut self, deadline: tokio::time::Instant) -> Report {
        let mut text = Vec::new();
        let _ = tokio::time::timeout_at(deadline, self.socket.read_to_end(&mut text)).await;
        serde_json::from_slice(&text).unwrap_or_else(|_| {
            let have_ended = || descendants::list(&self.inherited).is_empty();
            Report {
                survivor: descendants::kill_all(&self.inherited, have_ended),
                error: Some("the command was killed, because its guard process failed".into()),
                ..Report::default()
            }
        })
    }
}
