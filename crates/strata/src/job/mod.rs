//! Runs a user's command so that none of its processes outlives `strata`, or the lock that it holds.
//! `strata lock` and `strata txn watch` both run their commands this way.
//!
//! This module starts the `guard`, a second process that is the command's parent. If the guard fails,
//! it kills the command's descendants itself, provided that the caller has made this process a
//! subreaper (`descendants`).

mod descendants;
pub mod guard;
mod terminal;

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{SigHandler, SigSet, Signal, kill, signal};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::args::Spared;
use guard::Report;

/// If the guard has not reported this long after the job had to end, it counts as failed. This
/// exceeds the second that a working guard may spend on a process that it cannot kill.
pub const GUARD_TIME: Duration = Duration::from_millis(1500);

/// A guarded command. Dropping it makes the guard kill the command.
pub struct Job {
    socket: UnixStream,
    /// The guard kills the command when this timer expires.
    timer: TimerFd,
    guard: Option<Pid>,
    /// The descendants that this process already had before the job, as after
    /// `helper & exec strata lock ...` in a shell. They are not part of the job, and must not be
    /// killed.
    inherited: Vec<i32>,
}

impl Job {
    /// Starts the command in `words`. `grace` is the seconds from SIGTERM to SIGKILL. The job is
    /// killed at `deadline_ms`, if there is one. `configure` sets the command's input and
    /// environment.
    pub async fn start(
        words: &[OsString],
        spared: Spared,
        grace: Option<u64>,
        deadline_ms: Option<u64>,
        configure: impl FnOnce(&mut Command),
    ) -> io::Result<Self> {
        let inherited = descendants::list(&[]).iter().map(|stat| stat.pid).collect();
        let (socket, far) = std::os::unix::net::UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let mut socket = UnixStream::from_std(socket)?;
        fcntl(&far, FcntlArg::F_SETFD(FdFlag::empty()))?;
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::empty())?;
        if let Some(deadline_ms) = deadline_ms {
            set(&timer, deadline_ms)?;
        }
        // The guard runs the same binary. Start it through `/proc/self/exe`, which still works if
        // an upgrade has replaced or deleted the binary's file.
        let mut command = Command::new("/proc/self/exe");
        // A user may kill `strata` or its command with `pkill -f`. The guard must survive
        // that, in order to end the rest of the job. Its command line therefore contains neither
        // `strata` nor the command's words.
        command.arg0("guard").arg("lock-guard").process_group(0);
        let words = words.join("\0".as_ref());
        command.args([far.as_fd(), timer.as_fd()].map(|fd| fd.as_raw_fd().to_string()));
        command.args([words.len().to_string(), format!("{spared:?}")]);
        command.args(grace.map(|seconds| seconds.to_string()));
        configure(&mut command);
        // SAFETY: only async-signal-safe calls are made between fork and exec.
        unsafe {
            command.pre_exec(|| {
                // If SIGCHLD were ignored, the kernel would discard the command's exit code.
                signal(Signal::SIGCHLD, SigHandler::SigDfl)?;
                Ok(SigSet::all().thread_block()?)
            });
        }
        // Spawn the guard through Tokio, which collects its exit status, so that it leaves no
        // zombie.
        let guard = tokio::process::Command::from(command).spawn()?.id();
        // Close this process's copy of the guard's end of the socket. Otherwise, the write below
        // could block forever if the guard has died. `finish` reports such a failure.
        drop(far);
        let _ = socket.write_all(words.as_encoded_bytes()).await;
        Ok(Job {
            socket,
            timer,
            guard: guard.map(|id| Pid::from_raw(id as i32)),
            inherited,
        })
    }

    /// Sets the timer at which the guard process kills the job to `deadline_ms`, so that the job
    /// may run until then.
    pub fn extend(&self, deadline_ms: u64) {
        // If setting the timer fails, its earlier deadline stays. That is safe, because the command
        // is then killed too early instead of too late.
        let _ = set(&self.timer, deadline_ms);
    }

    /// Asks the guard to send SIGTERM to the command and all its descendants. If the guard has
    /// died, this does nothing, and `finish` reports the failure.
    pub fn stop(&self) {
        // The guard shares the command's process group, so a SIGSTOP for that group also suspends
        // the guard. Resume it, so that it can read the request.
        if let (Ok(_), Some(guard)) = (nix::unistd::write(&self.socket, &[0]), self.guard) {
            let _ = kill(guard, Signal::SIGCONT);
        }
    }

    /// Waits until the guard reports or ends.
    pub async fn wait(&self) {
        let _ = self.socket.readable().await;
    }

    /// Returns the guard's report. If there is none by `deadline`, kills the descendants instead.
    pub async fn finish(&mut self, deadline: tokio::time::Instant) -> Report {
        let mut text = Vec::new();
        let _ = tokio::time::timeout_at(deadline, self.socket.read_to_end(&mut text)).await;
        serde_json::from_slice(&text).unwrap_or_else(|_| Report {
            survivor: self.kill_all(),
            error: Some("the command was killed, because its guard process failed".into()),
            ..Report::default()
        })
    }

    /// Waits until the job has ended, however long that takes, and returns the guard's report.
    pub async fn end(&mut self) -> Report {
        self.wait().await;
        let report = self.finish(tokio::time::Instant::now() + GUARD_TIME).await;
        if let Some(survivor) = &report.survivor {
            guard::warn_of(survivor);
        }
        report
    }

    /// Kills the job's processes directly, without the guard's help. If any survives, returns a
    /// description of one.
    pub fn kill_all(&self) -> Option<String> {
        descendants::kill_all(|| {
            Some(descendants::list(&self.inherited)).filter(|all| !all.is_empty())
        })
    }
}

fn set(timer: &TimerFd, deadline_ms: u64) -> nix::Result<()> {
    let deadline = Expiration::OneShot(Duration::from_millis(deadline_ms).into());
    timer.set(deadline, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
}
