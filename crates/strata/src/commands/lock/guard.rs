//! The guard: the command's parent process, which ends all its descendants before the lock expires.
//!
//! It has its own deadline and process group, so it also acts while `strata lock` is stopped, or
//! after that was killed. The command joins that group, so the guard blocks all signals.
//!
//! On its socket, the guard receives messages of eight bytes: [`STOP`], or a new deadline on the clock of
//! [`now_ms`]. It sends one [`Report`].

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, FromRawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::descendants;
use super::terminal::Terminal;
use crate::args::GuardArgs;
use crate::exit::Outcome;
use crate::output;
use crate::signals::end_with_parent;

/// Asks the guard to send SIGTERM to all descendants.
pub const STOP: u64 = 0;
/// The longest wait, because a timeout does not advance while the machine is suspended.
const WAIT_MS_MAX: u64 = 250;

/// Without `--grace`, how long descendants may outlive the command.
const GRACE_SECONDS: u64 = 10;

/// How the command has ended.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    /// The command's exit code, as a shell reports it.
    pub code: Option<u8>,
    /// Why the command could not be run or watched.
    pub error: Option<String>,
    /// Whether the deadline has passed.
    pub has_expired: bool,
    /// Names a descendant that still runs.
    pub survivor: Option<String>,
}

/// Reads a clock that all processes share, and that counts the time in suspension.
pub fn now_ms() -> u64 {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has CLOCK_BOOTTIME");
    std::time::Duration::from(time).as_millis() as u64
}

/// Names the environment variable that passes a word of the command to the guard.
pub fn word_variable(index: usize) -> String {
    format!("STRATA_LOCK_WORD_{index}")
}

pub fn run(args: &GuardArgs) -> Outcome {
    // SAFETY: the parent has passed this descriptor, and nothing else in this process uses it.
    let socket = unsafe { UnixStream::from_raw_fd(args.socket.into()) };
    let mut guard = Guard {
        socket,
        deadline_ms: args.deadline_ms,
        command: 0,
        code: None,
        terminal: None,
    };
    let error = guard.watch(args).err();
    let name = std::env::var(word_variable(0)).unwrap_or_default();
    let report = Report {
        has_expired: now_ms() >= guard.deadline_ms,
        survivor: descendants::kill_all(&[], || guard.reap()),
        code: guard.code,
        error: error.map(|error| format!("cannot run {name}: {error}")),
    };
    drop(guard.terminal);
    let sent = guard
        .socket
        .write_all(&serde_json::to_vec(&report).expect("a report is JSON"));
    if let (Err(_), Some(survivor)) = (sent, &report.survivor) {
        output::note(&format!("warning: {}", survival(survivor)));
    }
    // This also reaches the members of the group that /proc does not show.
    Ok(killpg(Pid::this(), Signal::SIGKILL).map_err(io::Error::from)?)
}

pub fn survival(survivor: &str) -> String {
    format!("cannot stop {survivor}, which may belong to another user: it runs without the lock")
}

struct Guard {
    socket: UnixStream,
    deadline_ms: u64,
    /// The command's process ID, and its exit code once it has ended.
    command: i32,
    code: Option<u8>,
    terminal: Option<Terminal>,
}

impl Guard {
    /// Runs the command, and returns once all descendants have ended or must be killed.
    fn watch(&mut self, args: &GuardArgs) -> io::Result<()> {
        fcntl(&self.socket, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        set_child_subreaper(true)?;
        let wanted = Signal::SIGCHLD | Signal::SIGTTIN | Signal::SIGTTOU;
        let signals =
            SignalFd::with_flags(&wanted, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        if now_ms() < self.deadline_ms {
            self.command = spawn()?;
        }
        let (mut is_stopping, mut grace_end_ms) = (false, u64::MAX);
        while !self.reap() {
            if self.code.is_some() && !std::mem::replace(&mut is_stopping, true) {
                terminate();
            }
            if is_stopping && let Some(seconds) = args.grace.or(self.code.map(|_| GRACE_SECONDS)) {
                grace_end_ms = grace_end_ms.min(now_ms() + seconds * 1000);
            }
            let left_ms = self.deadline_ms.min(grace_end_ms).saturating_sub(now_ms());
            let mut inputs =
                [self.socket.as_fd(), signals.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            poll(&mut inputs, left_ms.min(WAIT_MS_MAX) as u16)?;
            if inputs[0].any() == Some(true) {
                let mut message = [0; 8];
                self.socket.read_exact(&mut message)?;
                match u64::from_ne_bytes(message) {
                    STOP => {
                        is_stopping = true;
                        terminate();
                    }
                    deadline_ms => self.deadline_ms = deadline_ms,
                }
            } else if left_ms == 0 {
                break;
            }
            let needs_terminal = signals
                .read_signal()?
                .is_some_and(|info| info.ssi_signo != Signal::SIGCHLD as u32);
            if needs_terminal && self.terminal.is_none() {
                self.terminal = Terminal::open();
            }
            self.terminal.iter_mut().for_each(Terminal::lend);
        }
        Ok(())
    }

    /// Collects the children that have ended. Returns whether none is left.
    fn reap(&mut self) -> bool {
        loop {
            let mut status = 0;
            // The wrapper in `nix` would lose the status of a process that a real-time signal has ended.
            // SAFETY: `status` outlives the call.
            match unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) } {
                ..0 => return true,
                0 => return false,
                pid if pid == self.command => {
                    let status = ExitStatus::from_raw(status);
                    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0));
                    self.code.get_or_insert(code as u8);
                }
                _ => {}
            }
        }
    }
}

fn spawn() -> io::Result<i32> {
    let mut words = (0..).map(word_variable).map_while(std::env::var_os);
    let mut command = Command::new(words.next().unwrap_or_default());
    for index in 0..=command.args(words).get_args().len() {
        command.env_remove(word_variable(index));
    }
    end_with_parent(&mut command);
    // SAFETY: only an async-signal-safe call is made between fork and exec.
    unsafe {
        command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?));
    }
    Ok(command.spawn()?.id() as i32)
}

fn terminate() {
    let all = descendants::list(&[]);
    for signal in [Signal::SIGTERM, Signal::SIGCONT] {
        descendants::signal(&all, signal);
        if all.is_empty() {
            // /proc may hide them.
            let _ = killpg(Pid::this(), signal);
        }
    }
}
