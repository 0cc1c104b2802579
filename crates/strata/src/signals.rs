//! The signals that stop a process in the foreground, and the one that ends its children.
//!
//! SIGHUP has two meanings: the terminal was closed, or a daemon is to read its settings again. `nohup`
//! starts a program with SIGHUP ignored, and it stays ignored.

use crate::exit::{Failure, Outcome};
use nix::sys::signal::Signal as SignalNumber;
use nix::unistd::{Pid, getppid};
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The effect of SIGHUP, unless it was ignored at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hangup {
    /// It stops the process.
    Stops,
    /// It stops the process if stderr is a terminal, which was closed then. Otherwise it is ignored, as
    /// settings are read at the start only.
    StopsInTerminal,
}

/// Waits for SIGTERM, SIGINT and, if so configured, SIGHUP.
#[derive(Debug)]
pub struct Stop {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
    hangup_stops: bool,
}

impl Stop {
    /// Handles the signals from now on. Must be called within a runtime.
    ///
    /// # Errors
    /// When the system refuses a handler.
    pub fn new(hangup: Hangup) -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup_stops: hangup == Hangup::Stops || std::io::stderr().is_terminal(),
            hangup: match ignores_hangup() {
                true => None,
                false => Some(signal(SignalKind::hangup())?),
            },
        })
    }

    /// Returns when the process is to stop.
    pub async fn wait(&mut self) {
        loop {
            let hangup = async {
                match &mut self.hangup {
                    Some(hangup) => hangup.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = hangup => {
                    if self.hangup_stops {
                        return;
                    }
                }
            }
        }
    }
}

/// Runs a command unless a signal stops it first. It is then dropped, which removes its temporary files.
///
/// # Errors
/// The command's, or `interrupted` after a signal.
pub async fn until_stopped(interrupted: &str, command: impl Future<Output = Outcome>) -> Outcome {
    let mut stop = Stop::new(Hangup::Stops)?;
    tokio::select! {
        outcome = command => outcome,
        () = stop.wait() => Err(Failure::error(interrupted)),
    }
}

/// Has the kernel kill the child when this process ends, even if it is killed itself. The kernel takes
/// the *thread* that starts the child for its parent: call this on a thread that ends last.
pub fn end_with_parent(command: &mut Command) {
    let parent = Pid::this();
    // SAFETY: between fork and exec only system calls are made that are async-signal-safe.
    unsafe {
        command.pre_exec(move || {
            nix::sys::prctl::set_pdeathsig(SignalNumber::SIGKILL)?;
            if getppid() != parent {
                // The parent ended before the call above.
                return Err(std::io::Error::from_raw_os_error(nix::libc::ESRCH));
            }
            Ok(())
        });
    }
}

/// Whether SIGHUP is ignored: the kernel shows a mask with a bit for each signal from 1 on.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 != 0)
}
