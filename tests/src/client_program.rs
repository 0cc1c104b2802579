//! Builds and runs test programs that are written in other languages and use a published TiKV
//! client.
//!
//! Find   Looks for the language's tools. If a tool is missing, the test is skipped, or fails in CI.
//! Build  Compiles the program in Cargo's target directory. Nothing is installed on the machine.
//! Run    The program prints a line for each step. The test waits for lines, changes the cluster
//!        between them, and writes lines to the program's input.
//!
//! The program's output goes to a file, whose last lines are shown if the test fails.

use crate::binary::target_dir;
use crate::process::kill_with_thread;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for one step of a program.
pub const CLIENT_DEADLINE: Duration = Duration::from_secs(600);
/// Timeout for a build command. A first build downloads and compiles all dependencies, which takes
/// more than ten minutes for SeaweedFS. The timeout in `.config/nextest.toml` must be longer.
const BUILD_DEADLINE: Duration = Duration::from_secs(1800);

const PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of lines that a failed test shows from the end of the program's output.
const SHOWN_LINES_MAX: usize = 60;
/// Number of lines from the end of a failed program's output that the panic message includes. Lines
/// of a stack trace are not counted.
const REASON_LINES: usize = 4;
/// Maximum number of characters per line in the panic message.
const REASON_CHARS: usize = 300;

/// Returns whether all `tools` of a language are installed. If a tool is missing, reports on
/// standard error that the test is skipped. The report is visible even if the test harness captures
/// output.
///
/// # Panics
/// If a tool is missing and `CI` is set.
pub fn has_tools(language: &str, tools: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = |tool: &&str| std::env::split_paths(&path).any(|dir| dir.join(tool).is_file());
    let Some(missing) = tools.iter().find(|tool| !found(tool)) else {
        return true;
    };
    crate::skip(&format!(
        "the {language} tests need `{missing}` on the PATH"
    ));
    false
}

/// Creates and returns the build directory for a language's program, inside Cargo's target
/// directory.
///
/// # Panics
/// If the directory cannot be created.
pub fn client_dir(language: &str) -> PathBuf {
    let dir = target_dir().join("clients").join(language);
    std::fs::create_dir_all(&dir).expect("the client's directory can be created");
    // Return an absolute path, because tools run in their own working directories.
    dir.canonicalize().expect("the client's directory exists")
}

/// A running program. Dropping it kills it and all processes that it started.
#[derive(Debug)]
pub struct ClientProgram {
    name: String,
    process: Child,
    output: PathBuf,
    /// Reads the output for [`ClientProgram::wait_for_line`].
    reader: BufReader<File>,
    /// The start of a line that has not been read completely yet.
    line: Vec<u8>,
}

impl ClientProgram {
    /// Locks a language's build directory and output files, which all tests of that language share.
    /// The other tests, in any process, wait until the returned file is closed.
    ///
    /// # Panics
    /// If the file system does not support locks.
    #[must_use]
    pub fn lock(language: &str) -> File {
        let path = client_dir(language).with_extension("lock");
        let file = File::create(path).expect("the lock file can be created");
        file.lock().expect("the lock is acquired");
        file
    }

    /// Builds a language's test program by emptying its [`client_dir`] and running `commands`. Does
    /// nothing if a build with the same `inputs` has already succeeded. The caller must hold
    /// [`ClientProgram::lock`].
    ///
    /// # Panics
    /// See [`ClientProgram::run_build`].
    pub async fn build(language: &str, inputs: impl Hash, commands: Vec<Command>) {
        let mut hasher = DefaultHasher::new();
        inputs.hash(&mut hasher);
        let dir = client_dir(language);
        let stamp = dir.join(format!("built-{:016x}", hasher.finish()));
        if stamp.exists() {
            return;
        }
        std::fs::remove_dir_all(&dir).expect("the old build can be removed");
        std::fs::create_dir(&dir).expect("the build directory can be created");
        for command in commands {
            Self::run_build(&format!("{language}-build"), command).await;
        }
        std::fs::write(stamp, "").expect("the stamp can be written");
    }

    /// Starts a program. `name` is also the name of its output file. The calling thread must
    /// outlive the program, because the kernel kills the program when that thread exits.
    ///
    /// # Panics
    /// If the program cannot be started.
    pub fn start(name: &str, command: Command) -> Self {
        let dir = target_dir().join("clients");
        std::fs::create_dir_all(&dir).expect("the output directory can be created");
        Self::start_in(&dir, name, command)
    }

    /// Like [`ClientProgram::start`], with the output file in `dir`.
    pub(crate) fn start_in(dir: &Path, name: &str, mut command: Command) -> Self {
        let output = dir.join(format!("{name}.out"));
        let file = File::create(&output).expect("the output can be written");
        command
            .stdin(Stdio::piped())
            .stdout(file.try_clone().expect("the output can be shared"))
            .stderr(file)
            .process_group(0);
        kill_with_thread(&mut command);
        let process = command
            .spawn()
            .unwrap_or_else(|error| panic!("{name}: {command:?} does not start: {error}"));
        Self {
            name: name.to_owned(),
            process,
            reader: BufReader::new(File::open(&output).expect("the output can be read")),
            output,
            line: Vec::new(),
        }
    }

    /// Runs a command to completion.
    ///
    /// # Panics
    /// If the command fails or takes longer than [`CLIENT_DEADLINE`].
    pub async fn run(name: &str, command: Command) {
        Self::start(name, command).succeeded().await;
    }

    /// Runs a build command to completion.
    ///
    /// # Panics
    /// If the command fails or hangs.
    pub async fn run_build(name: &str, command: Command) {
        Self::start(name, command)
            .succeeded_within(BUILD_DEADLINE)
            .await;
    }

    /// Waits for a line that begins with `prefix`, and returns the rest of it. Earlier lines are
    /// skipped.
    ///
    /// # Panics
    /// If the program exits first, or takes longer than [`CLIENT_DEADLINE`].
    pub async fn wait_for_line(&mut self, prefix: &str) -> String {
        let until = Instant::now() + CLIENT_DEADLINE;
        loop {
            // Check for an exit before reading the output, so that the last lines are not missed.
            let ended = self.process.try_wait().expect("the program is a child");
            if let Some(rest) = self.next_line(prefix) {
                println!("{}: {prefix}{rest}", self.name);
                return rest;
            }
            if let Some(status) = ended {
                let (name, reason) = (&self.name, self.last_lines());
                panic!("{name} ended with {status} without \"{prefix}\": {reason}");
            }
            assert!(
                Instant::now() < until,
                "{} did not say \"{prefix}\" within {CLIENT_DEADLINE:?}",
                self.name
            );
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Finds the next output line that begins with `prefix`, and returns the text after the prefix.
    /// Returns `None` if the program has not printed such a line yet.
    fn next_line(&mut self, prefix: &str) -> Option<String> {
        loop {
            let read = self.reader.read_until(b'\n', &mut self.line);
            read.expect("the output can be read");
            // Without a newline, the rest of this line has not been written yet.
            self.line.pop_if(|last| *last == b'\n')?;
            let line = String::from_utf8_lossy_owned(std::mem::take(&mut self.line));
            if let Some(rest) = line.strip_prefix(prefix) {
                return Some(rest.to_owned());
            }
        }
    }

    /// Writes a line to the program's standard input.
    ///
    /// # Panics
    /// If the program has exited.
    pub fn write_line(&mut self, line: &str) {
        let input = self.process.stdin.as_mut().expect("the input is a pipe");
        writeln!(input, "{line}").expect("the program reads");
    }

    /// Waits until the program exits successfully.
    ///
    /// # Panics
    /// If the program fails or takes longer than [`CLIENT_DEADLINE`].
    pub async fn succeeded(self) {
        self.succeeded_within(CLIENT_DEADLINE).await;
    }

    async fn succeeded_within(mut self, deadline: Duration) {
        let until = Instant::now() + deadline;
        let status = loop {
            if let Some(status) = self.process.try_wait().expect("the program is a child") {
                break status;
            }
            assert!(
                Instant::now() < until,
                "{} did not end within {deadline:?}",
                self.name
            );
            tokio::time::sleep(PAUSE).await;
        };
        let (name, reason) = (&self.name, self.last_lines());
        assert!(status.success(), "{name} ended with {status}: {reason}");
    }

    fn output(&self) -> String {
        let bytes = std::fs::read(&self.output).unwrap_or_default();
        String::from_utf8_lossy_owned(bytes)
    }

    /// Returns the last lines of the program's output, each truncated.
    fn last_lines(&self) -> String {
        let output = self.output();
        let lines = output
            .lines()
            .filter(|line| !line.starts_with(char::is_whitespace));
        let mut last: Vec<String> = lines
            .rev()
            .take(REASON_LINES)
            .map(|line| line.chars().take(REASON_CHARS).collect())
            .collect();
        last.reverse();
        last.join("\n")
    }
}

impl Drop for ClientProgram {
    fn drop(&mut self) {
        // Kill the process group only if the program is still running. Once the program has exited,
        // its id may be reused by another group.
        if let Ok(None) = self.process.try_wait() {
            let _ = killpg(Pid::from_raw(self.process.id() as i32), Signal::SIGKILL);
            let _ = self.process.wait();
        }
        if std::thread::panicking() {
            let text = self.output();
            let lines: Vec<&str> = text.lines().collect();
            let shown = &lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..];
            eprintln!(
                "--- end of the output of {}, {}\n{}",
                self.name,
                self.output.display(),
                shown.join("\n")
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn missing_tool_is_detected() {
        assert!(has_tools("Shell", &["sh"]));
        let missing = std::panic::catch_unwind(|| has_tools("No", &["sh", "strata-no-such-tool"]));
        assert_eq!(
            missing.ok(),
            std::env::var_os("CI").is_none().then_some(false)
        );
    }

    #[tokio::test]
    async fn harness_exchanges_lines_with_a_client_program() {
        let script = "echo noise; echo ready 7; read word; echo got $word >&2; echo ready 8";
        let mut program = ClientProgram::start("helper-heard", shell(script));
        assert_eq!(program.wait_for_line("ready ").await, "7");
        program.write_line("go");
        assert_eq!(program.wait_for_line("got ").await, "go");
        assert_eq!(program.wait_for_line("ready ").await, "8");
        program.succeeded().await;
    }

    #[tokio::test]
    #[should_panic(expected = "ended with exit status: 3")]
    async fn nonzero_exit_of_a_client_program_fails_the_test() {
        ClientProgram::run("helper-fails", shell("exit 3")).await;
    }
}
