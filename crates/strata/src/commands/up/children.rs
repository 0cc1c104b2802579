//! The node processes of a local cluster.
//!
//! The nodes exit when this process ends, even if it is killed ([`end_with_parent`]). For that to
//! work, they must be started from the main thread.

use super::data_dir::ClusterDir;
use crate::exit::{Context, Failure, Outcome};
use crate::signals::end_with_parent;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{Read, Seek, SeekFrom};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use strata_client::CertificateFiles;
use strata_server::MEMORY_MIN;
use strata_server::config::{KEYS, environment_variable};

const MEMORY_VARIABLE: &str = "STRATA_SERVER_MEMORY_LIMIT";

/// What all nodes are started with.
pub struct Settings<'a> {
    /// The configuration file.
    pub file: Option<&'a Path>,
    /// Whether the file sets a memory limit, which then replaces the node's share of the memory.
    pub has_memory_limit: bool,
    pub certificates: Option<&'a CertificateFiles>,
}

/// One node process.
pub struct Node {
    /// The number of the node, which is also the ID of its first store.
    pub id: u64,
    /// The address that the node listens on.
    pub address: String,
    log: PathBuf,
    /// The command that has started the node, and can start it again.
    command: Command,
    process: Child,
    ended: bool,
}

impl Node {
    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    fn restart(&mut self) -> std::io::Result<()> {
        // The user may have restarted the node by hand, and a second process would only fail.
        TcpListener::bind(&self.address)?;
        self.process = self.command.spawn()?;
        self.ended = false;
        Ok(())
    }
}

/// All node processes.
pub struct Children {
    nodes: Vec<Node>,
}

impl Children {
    /// Starts one process per node.
    ///
    /// # Errors
    /// If a process cannot be started or its log cannot be opened. Processes that were already
    /// started are killed.
    pub fn start(
        dir: &ClusterDir,
        addresses: &[String],
        settings: &Settings<'_>,
    ) -> Result<Self, Failure> {
        let mut children = Self { nodes: Vec::new() };
        let memory = if settings.has_memory_limit {
            None
        } else {
            memory_share(addresses.len() as u64)
        };
        for (id, address) in (1..).zip(addresses) {
            match start_node(dir, id, address, addresses, settings, memory) {
                Ok(node) => children.nodes.push(node),
                Err(error) => {
                    children.kill();
                    return Err(error);
                }
            }
        }
        Ok(children)
    }

    /// Returns all nodes in ID order.
    pub fn all(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the number of nodes that are not known to have exited.
    pub fn running(&self) -> usize {
        self.nodes.iter().filter(|node| !node.ended).count()
    }

    /// Prints a line on stderr for each process that has exited since the last call.
    pub fn report_ended(&mut self) {
        for node in &mut self.nodes {
            if node.ended {
                continue;
            }
            if let Ok(Some(status)) = node.process.try_wait() {
                node.ended = true;
                crate::output::note(&format!(
                    "node {} (pid {}) exited: {}; its log is {}",
                    node.id,
                    node.pid(),
                    reason(status, &node.log),
                    node.log.display()
                ));
                crate::output::note(&format!("restart it with: {}", shell_line(&node.command)));
            }
        }
    }

    /// Starts the nodes that have exited again, and prints a line on stderr for each.
    pub fn restart_ended(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.ended) {
            crate::output::note(&match node.restart() {
                Ok(()) => format!("node {} restarted: pid {}", node.id, node.pid()),
                Err(error) => format!("node {} was not restarted: {error}", node.id),
            });
        }
    }

    /// Sends SIGTERM to all nodes, and kills those that are still running after `grace`.
    ///
    /// # Errors
    /// If any node had to be killed. The message lists those nodes.
    pub async fn stop(mut self, grace: Duration) -> Outcome {
        self.signal(Signal::SIGTERM);
        let deadline = Instant::now() + grace;
        loop {
            for node in &mut self.nodes {
                if !node.ended && matches!(node.process.try_wait(), Ok(Some(_))) {
                    node.ended = true;
                }
            }
            if self.running() == 0 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let late = self.nodes.iter().filter(|node| !node.ended);
        let late = Vec::from_iter(late.map(|node| node.id));
        self.kill();
        Err(Failure::error(format!(
            "nodes {} did not stop within {} s and were killed; acknowledged writes are on disk",
            crate::output::ids(&late, ", "),
            grace.as_secs()
        )))
    }

    /// Kills the nodes that still run, and waits for them.
    fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        for node in &mut self.nodes {
            let _ = node.process.wait();
        }
    }

    fn signal(&self, signal: Signal) {
        for node in self.nodes.iter().filter(|node| !node.ended) {
            // The process ID cannot have been reused, because the child has not been reaped yet.
            let _ = kill(Pid::from_raw(node.pid() as i32), signal);
        }
    }
}

/// Returns each node's share of the memory in bytes. Returns `None` if the user has set a memory
/// limit, or if the available memory is unknown.
fn memory_share(nodes: u64) -> Option<u64> {
    if std::env::var(MEMORY_VARIABLE).is_ok_and(|text| !text.trim().is_empty()) {
        return None;
    }
    let share = strata_server::memory_limit()? / nodes;
    if share < MEMORY_MIN {
        eprintln!(
            "warning: each node has {} MiB of memory, and may need {} MiB under load: lower --nodes",
            share >> 20,
            MEMORY_MIN >> 20
        );
    }
    Some(share.max(MEMORY_MIN))
}

fn start_node(
    dir: &ClusterDir,
    id: u64,
    address: &str,
    addresses: &[String],
    settings: &Settings<'_>,
    memory: Option<u64>,
) -> Result<Node, Failure> {
    let executable = std::env::current_exe().map_err(|error| {
        Failure::error(format!(
            "{error}: the strata binary was moved; run the command again"
        ))
    })?;
    let log = dir.log(id);
    let output = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log)
        .map_err(|error| {
            Failure::error(format!(
                "{} cannot be written ({error}): free some space, or choose another --data-dir",
                log.display()
            ))
        })?;
    let members: Vec<String> = (1..=dir.cluster.nodes)
        .zip(addresses)
        .map(|(id, address): (u64, _)| format!("{id}={address}"))
        .collect();
    let (has_id, all) = (!dir.cluster.without_id.contains(&id), addresses.join(","));
    let mut command = Command::new(executable);
    command.arg("node");
    if has_id {
        command.args(["--id", &id.to_string()]);
    }
    if has_id && id <= dir.cluster.nodes {
        command.args(["--initial-cluster", &members.join(","), "--peers", &all]);
    } else {
        command.args(["--join", &all]);
    }
    command
        .args(["--addr", address])
        .arg("--data-dir")
        .arg(dir.node(id))
        .args(["--cluster-token", &dir.cluster.token])
        .args(["--regions", &dir.cluster.regions.to_string()])
        .args(["--replicas", &dir.cluster.replicas.to_string()])
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .envs(memory.map(|bytes| (MEMORY_VARIABLE, format!("{bytes}B"))));
    if let Some(file) = settings.file {
        command.arg("--config").arg(file);
    }
    if let Some(files) = settings.certificates {
        command
            .arg("--ca-path")
            .arg(&files.ca)
            .arg("--cert-path")
            .arg(&files.certificate)
            .arg("--key-path")
            .arg(&files.key);
    }
    end_with_parent(&mut command);
    let process = command
        .spawn()
        .context(format!("node {id} cannot be started"))?;
    Ok(Node {
        id,
        address: address.to_string(),
        log,
        command,
        process,
        ended: false,
    })
}

/// Formats a node's command for another terminal, with this one's directory and settings.
fn shell_line(command: &Command) -> String {
    let mut words = Vec::new();
    if let Ok(dir) = std::env::current_dir() {
        words.push(format!("cd {} &&", quote(dir.as_os_str())));
    }
    for key in KEYS {
        let name = environment_variable(key.name);
        let own = command.get_envs().find(|(own, _)| **own == *name);
        let inherited = std::env::var_os(&name);
        if let Some(value) = own.map_or(inherited.as_deref(), |(_, value)| value) {
            words.push(format!("{name}={}", quote(value)));
        }
    }
    words.push(quote(command.get_program()));
    words.extend(command.get_args().map(quote));
    words.join(" ")
}

fn quote(word: &OsStr) -> String {
    strata_diagnosis::flags::quote(&word.to_string_lossy())
}

/// Describes a process's exit status, with the last line of its log if it failed.
fn reason(status: ExitStatus, log: &Path) -> String {
    if status.code().is_none() || status.success() {
        return status.to_string();
    }
    match last_line(log) {
        Some(line) => format!("{status} ({line})"),
        None => status.to_string(),
    }
}

/// Returns the last line of a log without reading the whole file. If that line is very long, only
/// its end is returned.
fn last_line(log: &Path) -> Option<String> {
    const LINE_BYTES_MAX: u64 = 4096;
    let mut file = std::fs::File::open(log).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LINE_BYTES_MAX)))
        .ok()?;
    let mut end = Vec::new();
    file.take(LINE_BYTES_MAX).read_to_end(&mut end).ok()?;
    String::from_utf8_lossy(&end)
        .lines()
        .last()
        .map(str::to_owned)
}
