//! Runs `strata` commands and returns their output.

use crate::process::{kill_with_thread, strata_command};
use crate::{DEADLINE, strata_binary};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::Write;
use std::process::{Child, ChildStdin, ChildStdout, Output, Stdio};

/// The result of a finished command.
#[derive(Debug, Clone)]
pub struct Finished {
    /// The exit code.
    pub code: i32,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

/// Runs `strata` to completion with these arguments and this standard input.
///
/// # Panics
/// If the command cannot be started or is killed by a signal.
pub fn strata(args: &[&str], input: &[u8]) -> Finished {
    let mut process = Running::start(args).0;
    let mut stdin = process.stdin.take().expect("stdin is a pipe");
    let input = input.to_vec();
    // Write the input from a separate thread, because the command may block on its output before it
    // has read all input. Ignore errors, because the command may exit without reading.
    let writer = std::thread::spawn(move || {
        let _ = stdin.write_all(&input);
    });
    let finished = Running(process).wait();
    writer.join().expect("the input is written");
    finished
}

/// A command that runs in the background. It is killed when the thread that started it exits.
#[derive(Debug)]
pub struct Running(Child);

impl Running {
    /// Starts `strata` with these arguments.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn start(args: &[&str]) -> Self {
        let mut command = strata_command(strata_binary());
        command
            .args(args)
            .env_remove("STRATA_ENDPOINTS")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kill_with_thread(&mut command);
        Self(command.spawn().expect("the binary starts"))
    }

    /// Starts a command line in a shell, in which `strata` is the binary under test. Its output goes to `log`.
    ///
    /// # Panics
    /// If it cannot be started.
    pub fn shell(line: &str, environment: &[(&str, String)], log: &std::path::Path) -> Self {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("a log");
        let mut command = strata_command("sh");
        command
            .args(["-c", &format!(r#"strata() {{ exec "$0" "$@"; }}; {line}"#)])
            .arg(strata_binary())
            .env_remove("STRATA_ENDPOINTS")
            .envs(environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log can be shared"))
            .stderr(log);
        kill_with_thread(&mut command);
        Self(command.spawn().expect("the shell starts"))
    }

    /// Returns the exit code, or `None` while the command runs.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.0.try_wait().ok()??.code()
    }

    /// Sends a signal to the command.
    ///
    /// # Panics
    /// If the signal cannot be sent.
    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id() as i32), signal).expect("the command runs");
    }

    /// Sends SIGKILL, and waits for the command to exit.
    ///
    /// # Panics
    /// If the signal cannot be sent.
    pub fn kill(mut self) {
        self.signal(Signal::SIGKILL);
        self.0.wait().expect("the command ends");
    }

    /// Sends SIGINT, as Ctrl-C does, and waits for the command to exit.
    ///
    /// # Panics
    /// If the command does not exit by itself within [`DEADLINE`].
    pub async fn interrupt(self) -> Finished {
        self.signal(Signal::SIGINT);
        let finished = tokio::time::timeout(DEADLINE, tokio::task::spawn_blocking(|| self.wait()));
        finished
            .await
            .expect("the command ends")
            .expect("it has an exit code")
    }

    /// Takes the command's standard input.
    ///
    /// # Panics
    /// If the input has already been taken.
    pub fn take_stdin(&mut self) -> ChildStdin {
        self.0.stdin.take().expect("stdin is a pipe")
    }

    /// Takes the command's standard output, which [`Self::wait`] then does not return.
    ///
    /// # Panics
    /// If the output has already been taken.
    pub fn take_stdout(&mut self) -> ChildStdout {
        self.0.stdout.take().expect("stdout is a pipe")
    }

    /// Waits for the command to exit.
    ///
    /// # Panics
    /// If a signal kills the command.
    pub fn wait(self) -> Finished {
        self.0.wait_with_output().expect("the command ends").into()
    }
}

impl From<Output> for Finished {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().expect("the command ends by itself"),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

impl Finished {
    /// Asserts that the command exited with `code`. For an error code (2 or higher), also asserts
    /// that stderr has exactly one line.
    ///
    /// # Panics
    /// If either assertion fails.
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:?}");
        if code >= 2 {
            assert_eq!(self.stderr.trim_end().lines().count(), 1, "{self:?}");
        }
        self
    }
}

/// Returns the flags with which a command uses these certificates.
pub fn tls_flags(files: &strata_client::CertificateFiles) -> [String; 6] {
    let named = |path: &std::path::Path| path.display().to_string();
    [
        "--ca-path".to_owned(),
        named(&files.ca),
        "--cert-path".to_owned(),
        named(&files.certificate),
        "--key-path".to_owned(),
        named(&files.key),
    ]
}
