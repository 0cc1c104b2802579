//! The guard: the command's parent process, which ends all its descendants when `strata` asks for
//! that, is killed, or lets its lock expire.
//!
//! It has its own timer and process group, so it also acts while `strata` is stopped, or after that
//! was killed. The command joins that group, so the guard blocks all signals.
//!
//! On its socket, the guard receives the command's words, and then one byte for each request to stop
//! the command. It sends one [`Report`]. `strata lock` sets the timer directly, because messages
//! about renewals would pile up while the guard is stopped.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::timerfd::TimerFd;
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use procfs::process::Stat;
use serde::{Deserialize, Serialize};

use super::descendants;
use super::terminal::{self, Terminal};
use crate::args::{GuardArgs, Spared};
use crate::exit::Outcome;
use crate::output;
use crate::signals::end_with_parent;

/// The longest time between two checks of the command's descendants. The guard must poll, because
/// no event announces that a grandchild has stopped or left the session.
const WAIT_MS_MAX: u64 = 250;
/// A script can end before a daemon that it has started has moved to its own session. The guard
/// waits up to this long for such a process, before it sends SIGTERM to those that remain.
const DETACH_MS: u64 = 1000;
/// The time between two checks, while the guard waits for a daemon to move to its own session.
const DETACH_WAIT_MS: u64 = 20;

/// The signals with which a user or a terminal ends the job's process group.
const INTERRUPTS: [Signal; 4] = [
    Signal::SIGHUP,
    Signal::SIGINT,
    Signal::SIGQUIT,
    Signal::SIGTERM,
];

/// Without `--grace`, how long descendants may outlive the command.
const GRACE_SECONDS: u64 = 10;

/// How the command has ended.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    /// The command's exit code, as a shell reports it.
    pub code: Option<u8>,
    /// Why the command could not be run or watched.
    pub error: Option<String>,
    /// Whether the lock's TTL passed without a renewal while the command or its descendants ran.
    pub has_expired: bool,
    /// Whether the user pressed Ctrl-C while the job had the terminal, so that `strata` missed it.
    pub is_interrupted: bool,
    /// Names a descendant that still runs.
    pub survivor: Option<String>,
    /// Names the command's descendants that were left running on purpose, because they have moved
    /// to another Unix session, as daemons do.
    pub spared: Option<String>,
}

/// Reads the clock of the guard's timer. Unlike the usual monotonic clock, it keeps counting while
/// the machine is suspended, as the lock's TTL does.
pub fn now_ms() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has CLOCK_BOOTTIME");
    std::time::Duration::from(time).as_millis() as u64
}

pub fn run(args: &GuardArgs) -> Outcome {
    let mut guard = Guard {
        // SAFETY: the parent has passed these descriptors, and nothing else in this process uses them.
        socket: unsafe { UnixStream::from_raw_fd(args.socket.into()) },
        timer: unsafe { TimerFd::from_raw_fd(args.timer.into()) },
        has_expired: false,
        is_interrupted: false,
        spared: args.spared,
        command: 0,
        code: None,
        terminal: Terminal::open(),
    };
    let mut text = vec![0; args.command_bytes];
    guard.socket.read_exact(&mut text)?;
    let words = Vec::from_iter(text.split(|byte| *byte == 0).map(OsStr::from_bytes));
    let error = guard.watch(&words, args.grace).err();
    guard.spare_only_if(error.is_none() && !guard.has_expired);
    let report = Report {
        survivor: descendants::kill_all(|| guard.remaining()),
        spared: descendants::names(&guard.list().0),
        has_expired: guard.has_expired,
        is_interrupted: guard.is_interrupted,
        code: guard.code,
        error: error.map(|error| format!("cannot run {}: {error}", words[0].display())),
    };
    drop(guard.terminal);
    let sent = guard
        .socket
        .write_all(&serde_json::to_vec(&report).expect("a report is JSON"));
    if let (Err(_), Some(survivor)) = (sent, &report.survivor) {
        warn_of(survivor);
    }
    if guard.spared == Spared::All {
        return Ok(());
    }
    // Finally, kill the guard's whole process group, including the guard. That also ends any
    // processes of the job in this group that /proc has hidden.
    Ok(killpg(Pid::this(), Signal::SIGKILL).map_err(io::Error::from)?)
}

/// Reports a process that has survived SIGKILL.
pub fn warn_of(survivor: &str) {
    output::note(&format!(
        "warning: cannot stop {survivor}, which may belong to another user: it keeps running"
    ));
}

struct Guard {
    socket: UnixStream,
    /// A timer that becomes readable once the lock's TTL has passed. `strata lock` resets it after
    /// each renewal.
    timer: TimerFd,
    has_expired: bool,
    is_interrupted: bool,
    /// The descendants that may outlive the command. That is allowed only if the command ends by
    /// itself, so an interrupting signal or the loss of the lock resets this.
    spared: Spared,
    /// The command's process ID, and its exit code once it has ended.
    command: i32,
    code: Option<u8>,
    terminal: Option<Terminal>,
}

impl Guard {
    /// Runs the command, and returns once all descendants have ended, are spared or must be killed.
    fn watch(&mut self, words: &[&OsStr], grace: Option<u64>) -> io::Result<()> {
        for descriptor in [self.socket.as_fd(), self.timer.as_fd()] {
            fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        }
        set_child_subreaper(true)?;
        let wanted =
            SigSet::from_iter(INTERRUPTS) | Signal::SIGCHLD | Signal::SIGTTIN | Signal::SIGTTOU;
        let signals =
            SignalFd::with_flags(&wanted, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let (mut is_stopping, mut wait_ms) = (false, 0);
        let (mut detach_end_ms, mut grace_end_ms) = (u64::MAX, u64::MAX);
        while now_ms() < grace_end_ms {
            let mut inputs = [self.socket.as_fd(), self.timer.as_fd(), signals.as_fd()]
                .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            poll(&mut inputs, wait_ms as u16)?;
            let [must_stop, has_expired, _] = inputs.map(|input| input.any() == Some(true));
            self.has_expired = has_expired;
            if has_expired {
                break;
            }
            if self.command == 0 {
                self.command = spawn(words)?;
            }
            if must_stop {
                self.socket.read_exact(&mut [0])?;
                (is_stopping, self.spared) = (true, Spared::Nothing);
                terminate(&self.list().1);
            }
            self.read_signals(&signals)?;
            self.reap();
            self.terminal.iter_mut().for_each(Terminal::lend);
            wait_ms = WAIT_MS_MAX;
            if self.code.is_some() {
                // A signal such as Ctrl-C may have arrived and ended the command since the signals
                // were last read. Read them again, because daemons must not be spared in that case.
                self.read_signals(&signals)?;
                let Some(remaining) = self.remaining() else {
                    break;
                };
                // After `setsid daemon &`, a script can end before the daemon has left the session.
                // The daemon would then be taken for a leftover process, and get SIGTERM. The guard
                // therefore delays that signal briefly while any descendant is running or waits for
                // the disk.
                detach_end_ms = detach_end_ms.min(now_ms() + DETACH_MS);
                let is_busy = remaining.iter().any(|stat| matches!(stat.state, 'R' | 'D'));
                if self.spared == Spared::Daemons && is_busy && now_ms() < detach_end_ms {
                    wait_ms = DETACH_WAIT_MS;
                } else if !std::mem::replace(&mut is_stopping, true) {
                    terminate(&remaining);
                }
            }
            if is_stopping && let Some(seconds) = grace.or(self.code.map(|_| GRACE_SECONDS)) {
                grace_end_ms = grace_end_ms.min(now_ms() + seconds * 1000);
            }
        }
        Ok(())
    }

    /// Handles the signals that have been sent to the guard's process group.
    fn read_signals(&mut self, signals: &SignalFd) -> io::Result<()> {
        while let Some(info) = signals.read_signal()? {
            match Signal::try_from(info.ssi_signo as i32)? {
                Signal::SIGCHLD => {}
                Signal::SIGTTIN | Signal::SIGTTOU => {
                    self.terminal.iter_mut().for_each(|it| it.is_needed = true);
                }
                // Daemons are spared only if the command ends by itself. A signal from outside,
                // such as Ctrl-C, rules that out, even if the command traps it and exits normally.
                // A signal from the command itself, as when it cleans up with `kill 0`, does not.
                signal => {
                    let sender = info.ssi_pid as i32;
                    self.spare_only_if([self.command, Pid::this().as_raw()].contains(&sender));
                    self.is_interrupted |=
                        signal == Signal::SIGINT && info.ssi_code == libc::SI_KERNEL;
                }
            }
        }
        Ok(())
    }

    fn spare_only_if(&mut self, condition: bool) {
        if !condition {
            self.spared = Spared::Nothing;
        }
    }

    /// Returns two lists of the command's descendants: the daemons that may keep running after the
    /// job, and the processes that must end.
    fn list(&self) -> (Vec<Stat>, Vec<Stat>) {
        let all = descendants::list(&[]).into_iter();
        all.partition(|stat| self.spared == Spared::Daemons && descendants::is_detached(stat))
    }

    /// Lists the descendants that must still end, or returns `None` if all have. The list is empty
    /// if /proc hides them.
    fn remaining(&mut self) -> Option<Vec<Stat>> {
        if self.reap() || self.spared == Spared::All {
            return None;
        }
        let (spared, others) = self.list();
        (spared.is_empty() || !others.is_empty()).then_some(others)
    }

    /// Collects the children that have ended, and resumes the processes that have stopped because
    /// the guard is attached to them with `ptrace`. Returns whether no child is left.
    fn reap(&mut self) -> bool {
        loop {
            let mut status = 0;
            // The wrapper in `nix` would lose the status of a process that a real-time signal has ended.
            // SAFETY: `status` outlives the call.
            match unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) } {
                ..0 => return true,
                0 => return false,
                pid if libc::WIFSTOPPED(status) => {
                    self.is_interrupted |= terminal::resume(pid, status);
                    self.spare_only_if(!self.is_interrupted);
                }
                pid if pid == self.command => {
                    let status = ExitStatus::from_raw(status);
                    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0));
                    self.code.get_or_insert(code as u8);
                    self.spare_only_if(status.signal().is_none());
                }
                _ => {}
            }
        }
    }
}

fn spawn(words: &[&OsStr]) -> io::Result<i32> {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    end_with_parent(&mut command);
    // SAFETY: only an async-signal-safe call is made between fork and exec.
    unsafe {
        command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?));
    }
    Ok(command.spawn()?.id() as i32)
}

fn terminate(all: &[Stat]) {
    for signal in [Signal::SIGTERM, Signal::SIGCONT] {
        descendants::signal(all, signal);
        if all.is_empty() {
            // An empty list may mean that /proc hides the descendants, so signal the guard's whole
            // process group instead.
            let _ = killpg(Pid::this(), signal);
        }
    }
}
