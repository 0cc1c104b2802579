//! The repository of a continuous backup, and the commands that use it. The functions panic if a
//! step fails.
//!
//! Commands get only the repository's environment, so they cannot find the machine's credentials.

use crate::process::kill_with_thread;
use crate::{Cluster, Finished, eventually, eventually_sync, strata_binary};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::ops::RangeInclusive;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use strata_client::TxnClient;
use tempfile::NamedTempFile;

/// Each check of the status starts a process.
const STATUS_PAUSE: Duration = Duration::from_millis(100);

/// A repository, which need not exist yet.
#[derive(Debug, Clone, Default)]
pub struct Repository {
    /// A directory, or `s3://BUCKET/PATH`.
    pub location: String,
    /// The whole environment of its commands. If a variable occurs twice, the later value is used.
    pub environment: Vec<(&'static str, String)>,
    /// A wrapper command, such as `nsenter`, that executes the binary.
    pub enter: Vec<String>,
}

impl Repository {
    /// Returns the repository in a directory.
    pub fn in_dir(dir: &Path) -> Self {
        Self {
            location: dir.display().to_string(),
            ..Self::default()
        }
    }

    fn command(&self, cluster: &Cluster, line: &str) -> Command {
        let mut words = self.enter.clone();
        words.push(strata_binary().display().to_string());
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(["--endpoints", &cluster.endpoints_flag()])
            .args(["--timeout", "20", "--format", "json", "backup"])
            .args(line.split_whitespace())
            .arg(&self.location)
            .env_clear()
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null());
        kill_with_thread(&mut command);
        command
    }

    /// Runs `strata backup LINE REPOSITORY` to completion, with JSON output.
    pub fn run(&self, cluster: &Cluster, line: &str) -> Finished {
        let output = self.command(cluster, line).output();
        output.expect("the binary starts").into()
    }

    /// Starts a follower with short rounds. The calling thread must outlive it.
    pub fn follow(&self, cluster: &Cluster) -> Follower {
        let log = NamedTempFile::new().expect("a temporary file");
        let output = || log.as_file().try_clone().expect("the log can be shared");
        let mut command = self.command(cluster, "follow --interval 200ms");
        let process = command.stdout(output()).stderr(output()).spawn();
        Follower {
            process: process.expect("the binary starts"),
            log,
        }
    }

    /// Waits until the present is restorable, and returns all restorable timestamps. They must have
    /// no gap.
    pub async fn wait_current(&self, cluster: &Cluster) -> RangeInclusive<u64> {
        let client = TxnClient::new(cluster.client().await.scheduler().clone());
        let now = eventually("a timestamp", || client.timestamp()).await;
        self.wait_restorable(cluster, now.version()).await
    }

    /// Like [`Self::wait_current`], for the commits up to a timestamp.
    pub async fn wait_restorable(&self, cluster: &Cluster, ts: u64) -> RangeInclusive<u64> {
        let status = eventually(&format!("{ts} to be restorable"), async || {
            tokio::time::sleep(STATUS_PAUSE).await;
            let done = self.run(cluster, "status");
            let status: Value = serde_json::from_str(&done.stdout).unwrap_or_default();
            let is_reached = done.code == 0 && status["restorable_ts"].as_u64() >= Some(ts);
            is_reached.then_some(status).ok_or(done)
        })
        .await;
        assert!(status["intervals"][1].is_null(), "a gap: {status}");
        let bound = |name| status["intervals"][0][name].as_u64().expect("a timestamp");
        bound("from_ts")..=bound("to_ts")
    }
}

/// A `strata backup follow` process. Dropping it kills the process.
#[derive(Debug)]
pub struct Follower {
    process: Child,
    log: NamedTempFile,
}

impl Follower {
    /// Returns its standard output and standard error so far.
    pub fn output(&self) -> String {
        let bytes = std::fs::read(&self.log).expect("the log can be read");
        String::from_utf8_lossy_owned(bytes)
    }

    /// Waits until its output contains `text`.
    pub async fn wait_for(&self, text: &str) {
        eventually_sync(text, || self.output().find(text).ok_or("not printed")).await;
    }

    /// Returns its exit code, if it has exited.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.process.try_wait().expect("it is a child")?.code()
    }

    /// Sends SIGKILL to the follower, which must still be running.
    pub fn kill(mut self) {
        self.process.kill().expect("it is a child");
        let status = self.process.wait().expect("it is a child");
        assert_eq!(status.signal(), Some(libc::SIGKILL), "{status}");
    }

    /// Sends SIGTERM to the follower, which must still be running, and must exit successfully.
    pub async fn stop(&mut self) {
        assert_eq!(self.exit_code(), None);
        kill(Pid::from_raw(self.process.id() as i32), Signal::SIGTERM).expect("it runs");
        let code = eventually_sync("the follower to exit", || self.exit_code().ok_or("it runs"));
        assert_eq!(code.await, 0);
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("--- the output of a follower\n{}", self.output());
        }
    }
}
