//! One `strata node` process.

use crate::strata_binary;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::fs::OpenOptions;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

/// Makes the kernel kill the process when the thread that starts it exits.
pub(crate) fn kill_with_thread(command: &mut Command) {
    // SAFETY: between fork and exec only one system call is made.
    unsafe {
        command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?));
    }
}

/// Returns a command that runs `binary`. Removes `STRATA_SOAK` from its environment, because a
/// node would report it as an unknown setting.
pub(crate) fn strata_command(binary: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(binary);
    command.env_remove("STRATA_SOAK");
    command
}

/// The directory names of the two Raft engines, `log` and `rocksdb`.
pub const RAFT_DIRS: [&str; 2] = ["raft", "raftdb"];

/// The launch configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    /// The store's id.
    pub id: u64,
    /// A wrapper command, such as `nsenter`, that executes the binary.
    pub enter: Vec<String>,
    /// The binary to run, or `None` for the binary under test.
    pub binary: Option<PathBuf>,
    /// The address on which the node listens.
    pub address: String,
    /// The node's data directory.
    pub dir: PathBuf,
    /// The file that receives the node's output.
    pub log: PathBuf,
    /// Arguments that follow the flags for the id, address and data directory.
    pub args: Vec<String>,
    /// Environment variables in addition to those of the test.
    pub environment: Vec<(String, String)>,
}

impl NodeSpec {
    /// Returns the Raft engine's directory inside the node's data directory.
    pub fn raft_dir(&self) -> PathBuf {
        let [files, database] = RAFT_DIRS.map(|name| self.dir.join(name));
        if database.exists() { database } else { files }
    }
}

/// A running node. Dropping it kills the process with SIGKILL and waits for it to exit.
#[derive(Debug)]
pub struct Node {
    process: Child,
    /// Receives the state of the node's threads if the test fails. It lies beside the log.
    threads_file: PathBuf,
}

impl Node {
    /// Starts a node. The calling thread must outlive the process, because the kernel kills the
    /// process when that thread exits.
    ///
    /// # Panics
    /// If the process cannot be started.
    pub fn start(spec: &NodeSpec) -> Self {
        let output = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&spec.log)
            .expect("the log can be written");
        let mut args = spec.enter.iter().map(OsString::from).collect::<Vec<_>>();
        args.push(spec.binary.clone().unwrap_or_else(strata_binary).into());
        let mut command = strata_command(&args[0]);
        command.args(&args[1..]).arg("node");
        if !spec.args.iter().any(|word| word == "--join") {
            command.args(["--id", &spec.id.to_string()]);
        }
        command
            .args(["--addr", &spec.address, "--data-dir"])
            .arg(&spec.dir)
            .args(&spec.args)
            .envs(spec.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("the log can be shared"))
            .stderr(output);
        kill_with_thread(&mut command);
        Self {
            process: command.spawn().expect("the node starts"),
            threads_file: spec.log.with_extension("threads"),
        }
    }

    /// Returns the node's process id.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the node's peak resident memory, in bytes.
    ///
    /// # Panics
    /// If the process has exited.
    pub fn peak_memory(&self) -> u64 {
        let path = format!("/proc/{}/status", self.pid());
        let status = std::fs::read_to_string(path).expect("the node runs");
        let line = status.lines().find(|line| line.starts_with("VmHWM:"));
        let kib = line.and_then(|line| line.split_whitespace().nth(1));
        kib.and_then(|word| word.parse::<u64>().ok())
            .expect("the kernel reports VmHWM")
            << 10
    }

    /// Sends SIGTERM to the node, without waiting for it to exit.
    pub fn terminate(&self) {
        let _ = kill(Pid::from_raw(self.pid() as i32), Signal::SIGTERM);
    }

    /// Returns the exit status, or `None` if the node is still running.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().ok().flatten()
    }
}

/// Returns a line for each thread: its name, its state, the kernel function in which it waits, the
/// nanoseconds for which it has run and waited for a CPU, and how often it has run. A hang leaves
/// nothing in the log, and these show which thread is stuck, and whether it is blocked or starved.
fn describe_threads(pid: u32) -> String {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let describe = |thread: std::fs::DirEntry| {
        let read = |name| std::fs::read_to_string(thread.path().join(name)).unwrap_or_default();
        let (status, wait, times) = (read("status"), read("wchan"), read("schedstat"));
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let [name, state] = ["Name:", "State:"].map(|name| field(name).unwrap_or_default().trim());
        format!("{name}\t{state}\t{wait}\t{}\n", times.trim())
    };
    threads
        .into_iter()
        .flatten()
        .flatten()
        .map(describe)
        .collect()
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() && self.ended().is_none() {
            let _ = std::fs::write(&self.threads_file, describe_threads(self.pid()));
        }
        // Ignore errors, because the process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
