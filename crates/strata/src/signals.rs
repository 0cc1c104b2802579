//! Handles the signals that stop a foreground process, and makes child processes exit with their
//! parent.
//!
//! By convention, SIGHUP means either that the terminal was closed or that a daemon should reload
//! its settings. If the process starts with SIGHUP ignored, as under `nohup`, the signal stays
//! ignored.

use crate::exit::{Failure, Outcome};
use nix::libc;
use nix::sys::signal::{SigHandler, Signal as SignalNumber};
use nix::unistd::{Pid, getppid};
use std::io::IsTerminal;
use std::mem::MaybeUninit;
use std::os::unix::process::CommandExt;
use std::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// How the process handles SIGHUP. If the process started with SIGHUP ignored, the signal stays
/// ignored regardless of this choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hangup {
    /// SIGHUP stops the process.
    Stops,
    /// SIGHUP stops the process only if stderr is a terminal, because the signal then means that
    /// the terminal was closed. Without a terminal, SIGHUP is a request to reload the settings. The
    /// request is ignored, because settings are read only at startup.
    StopsInTerminal,
}

/// Waits for SIGTERM, SIGINT and, if so configured, SIGHUP.
#[derive(Debug)]
pub struct Stop {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
    hangup_stops: bool,
    /// The signals that were ignored before the handlers were installed.
    ignored: Vec<SignalNumber>,
}

impl Stop {
    /// Installs the signal handlers. Must be called within a runtime.
    ///
    /// # Errors
    /// If a handler cannot be installed.
    pub fn new(hangup: Hangup) -> std::io::Result<Self> {
        Ok(Self {
            ignored: Vec::from_iter(SignalNumber::iterator().filter(|&signal| is_ignored(signal))),
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup_stops: hangup == Hangup::Stops || std::io::stderr().is_terminal(),
            hangup: match is_ignored(SignalNumber::SIGHUP) {
                true => None,
                false => Some(signal(SignalKind::hangup())?),
            },
        })
    }

    /// Waits until a signal tells the process to stop.
    pub async fn wait(&mut self) {
        self.receive().await;
    }

    /// Returns the next signal that would have killed the process without these handlers. For
    /// example, a script starts its background jobs with SIGINT ignored, so that one is skipped.
    pub async fn next(&mut self) -> SignalNumber {
        loop {
            let signal = self.receive().await;
            if !self.ignored.contains(&signal) {
                return signal;
            }
        }
    }

    async fn receive(&mut self) -> SignalNumber {
        loop {
            let hangup = async {
                match &mut self.hangup {
                    Some(hangup) => hangup.recv().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = self.terminate.recv() => return SignalNumber::SIGTERM,
                _ = self.interrupt.recv() => return SignalNumber::SIGINT,
                _ = hangup => {
                    if self.hangup_stops {
                        return SignalNumber::SIGHUP;
                    }
                }
            }
        }
    }
}

/// Runs a command until it finishes or a signal arrives. On a signal the command is dropped, which
/// removes its temporary files.
///
/// # Errors
/// The command's error, or the message `interrupted` after a signal.
pub async fn until_stopped(interrupted: &str, command: impl Future<Output = Outcome>) -> Outcome {
    let mut stop = Stop::new(Hangup::Stops)?;
    tokio::select! {
        outcome = command => outcome,
        () = stop.wait() => Err(Failure::error(interrupted)),
    }
}

/// Makes the kernel kill the child when this process ends, even if this process is killed by
/// SIGKILL. The kernel actually kills the child when the *thread* that spawned it exits, so spawn
/// the child from the thread that exits last.
pub fn end_with_parent(command: &mut Command) {
    let parent = Pid::this();
    // SAFETY: only async-signal-safe system calls are made between fork and exec.
    unsafe {
        command.pre_exec(move || {
            nix::sys::prctl::set_pdeathsig(SignalNumber::SIGKILL)?;
            if getppid() != parent {
                // The parent exited before `set_pdeathsig` took effect, so no signal will arrive.
                return Err(std::io::Error::from_raw_os_error(libc::ESRCH));
            }
            Ok(())
        });
    }
}

/// Ends the process by a signal that it had caught in order to clean up. With an exit code instead,
/// a shell would assume that the process has dealt with Ctrl-C, and continue its script.
pub fn die_of(signal: SignalNumber) -> ! {
    // SAFETY: the default action runs no code in this process.
    let _ = unsafe { nix::sys::signal::signal(signal, SigHandler::SigDfl) };
    let _ = nix::sys::signal::raise(signal);
    // The signal has not ended the process. That happens to the first process of a container, for
    // which the kernel drops signals without a handler. Exit with the code that a shell would
    // report for the signal.
    std::process::exit(128 + signal as i32)
}

/// Makes the usual signals end the first process of a container too. The kernel drops that process's
/// signals unless it has a handler, so `docker stop` would have to wait and then kill it.
pub fn exit_on_signals_as_pid_1() {
    extern "C" fn exit(signal: libc::c_int) {
        // A command may catch the signal in order to clean up. Tokio's handler then replaces this
        // one, but still calls it.
        if handler(signal) == exit as *const () as usize {
            // SAFETY: this call is async-signal-safe.
            unsafe { libc::_exit(128 + signal) }
        }
    }
    for signal in [
        SignalNumber::SIGTERM,
        SignalNumber::SIGINT,
        SignalNumber::SIGHUP,
    ] {
        if std::process::id() == 1 && !is_ignored(signal) {
            // SAFETY: the handler is async-signal-safe.
            let _ = unsafe { nix::sys::signal::signal(signal, SigHandler::Handler(exit)) };
        }
    }
}

/// Returns whether `signal` is ignored.
pub fn is_ignored(signal: SignalNumber) -> bool {
    handler(signal as i32) == libc::SIG_IGN
}

/// Returns the current handler of a signal. This function is async-signal-safe.
fn handler(signal: libc::c_int) -> libc::sighandler_t {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: the call changes no handler, and writes one `sigaction`, for which zeros are valid too.
    unsafe {
        libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr());
        action.assume_init().sa_sigaction
    }
}
