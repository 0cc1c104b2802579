//! Runs the command line and returns its output.

use crate::process::{end_with_thread, strata_command};
use crate::{DEADLINE, strata_binary};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::Write;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

/// How a command ended.
#[derive(Debug, Clone)]
pub struct Finished {
    /// Its exit code.
    pub code: i32,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

/// Runs `strata` with these words and this input, to its end.
///
/// # Panics
/// When it cannot be started or is killed by a signal.
pub fn strata(words: &[&str], input: &[u8]) -> Finished {
    let mut process = Running::start(words).0;
    let mut stdin = process.stdin.take().expect("stdin is a pipe");
    let input = input.to_vec();
    // On a thread, as the command may print before it has read everything; it may also
    // end without reading.
    let writer = std::thread::spawn(move || {
        let _ = stdin.write_all(&input);
    });
    let finished = Running(process).wait();
    writer.join().expect("the input is written");
    finished
}

/// A command in the background. It is killed with the thread that started it.
#[derive(Debug)]
pub struct Running(Child);

impl Running {
    /// Starts `strata` with these arguments.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(words: &[&str]) -> Self {
        let mut command = strata_command(strata_binary());
        command
            .args(words)
            .env_remove("STRATA_ENDPOINTS")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        end_with_thread(&mut command);
        Self(command.spawn().expect("the binary starts"))
    }

    /// Presses Ctrl-C and waits for the end.
    ///
    /// # Panics
    /// If the command does not exit by itself within [`DEADLINE`].
    pub async fn interrupt(self) -> Finished {
        kill(Pid::from_raw(self.0.id() as i32), Signal::SIGINT).expect("the command runs");
        let finished = tokio::time::timeout(DEADLINE, tokio::task::spawn_blocking(|| self.wait()));
        finished
            .await
            .expect("the command ends")
            .expect("it has an exit code")
    }

    /// Its standard input.
    ///
    /// # Panics
    /// If that was taken before.
    pub fn take_stdin(&mut self) -> ChildStdin {
        self.0.stdin.take().expect("stdin is a pipe")
    }

    /// Its standard output, which [`Self::wait`] then does not return.
    ///
    /// # Panics
    /// If that was taken before.
    pub fn take_stdout(&mut self) -> ChildStdout {
        self.0.stdout.take().expect("stdout is a pipe")
    }

    /// Waits for the end.
    ///
    /// # Panics
    /// If a signal kills the command.
    pub fn wait(self) -> Finished {
        let output = self.0.wait_with_output().expect("the command ends");
        Finished {
            code: output.status.code().expect("the command ends by itself"),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Finished {
    /// Checks the exit code, and that an error is one line.
    ///
    /// # Panics
    /// When they are not as expected.
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:?}");
        if code >= 2 {
            assert_eq!(self.stderr.trim_end().lines().count(), 1, "{self:?}");
        }
        self
    }
}
