//! Runs `strata up`.

use crate::{DEADLINE, STABLE_LEADERS, reserve_consecutive, strata_binary};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// A cluster that `strata up` runs as a child of this process.
pub struct Up {
    process: Child,
    /// The addresses of the nodes.
    pub endpoints: Vec<String>,
    /// The lines that `strata up` printed before the cluster was ready.
    pub lines: Vec<String>,
    _ports: Vec<crate::ReservedPort>,
}

impl Up {
    /// Starts a three-node cluster in `dir` with additional arguments, and waits until it is ready.
    pub fn start_in(dir: &std::path::Path, regions: u64, args: &[&str]) -> Self {
        Self::start_nodes(3, dir, regions, args)
    }

    /// Like `start_in`, for a cluster with `count` nodes.
    pub fn start_nodes(count: u16, dir: &std::path::Path, regions: u64, args: &[&str]) -> Self {
        Self::start_with(count, dir, regions, args, &[STABLE_LEADERS])
    }

    /// Like `start_nodes`, with these settings instead of a long election timeout.
    pub fn start_with(
        count: u16,
        dir: &std::path::Path,
        regions: u64,
        args: &[&str],
        settings: &[(&str, &str)],
    ) -> Self {
        let ports = reserve_consecutive(count).expect("free ports in a row");
        let mut process = Command::new(strata_binary())
            .args(["up", "--regions", &regions.to_string()])
            .args(["--port", &ports[0].number().to_string(), "--data-dir"])
            .arg(dir)
            .args(args)
            .envs(settings.iter().copied())
            .env("STRATA_SCHEDULER_BALANCE_DELAY", "24h")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let (lines, seen) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // Ignore errors, because the receiver is dropped once the cluster is ready.
                let _ = lines.send(line);
            }
        });
        let until = std::time::Instant::now() + DEADLINE;
        let mut printed: Vec<String> = Vec::new();
        loop {
            let left = until.saturating_duration_since(std::time::Instant::now());
            let line = seen.recv_timeout(left).expect("the ready line in time");
            println!("{line}");
            if line.starts_with("cluster ready in ") && line.ends_with(" ms") {
                break;
            }
            printed.push(line);
        }
        let nodes = printed.iter().filter(|line| line.starts_with("node "));
        assert_eq!(
            nodes.count(),
            ports.len(),
            "a line for each node comes first"
        );
        Self {
            process,
            endpoints: ports.iter().map(|port| port.address()).collect(),
            lines: printed,
            _ports: ports,
        }
    }

    /// Stops the cluster gracefully with SIGTERM.
    pub fn stop(mut self) {
        let pid = nix::unistd::Pid::from_raw(self.process.id() as i32);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
        let status = self.process.wait().unwrap();
        assert!(status.success(), "{status}");
        for endpoint in &self.endpoints {
            assert!(
                std::net::TcpStream::connect(endpoint).is_err(),
                "{endpoint} still accepts connections"
            );
        }
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
