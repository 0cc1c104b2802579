//! Links with a delay, a rate and packet loss, which `router.c` provides without netem.
//!
//! Each node runs in the site that has its id, and the test runs in [`Router::CLIENTS`]. Links are
//! unlimited until the test shapes them.

use super::enter_thread;
use crate::process::kill_with_thread;
use crate::shim::compile_with;
use crate::{ClusterOptions, Host};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

/// The properties of each direction of a link. The default has no limits.
#[derive(Debug, Clone, Copy, Default)]
pub struct Shape {
    /// Half of the round-trip time.
    pub delay: Duration,
    /// The probability that a packet is dropped.
    pub loss: f64,
    /// The rate, or 0 for no limit.
    pub bits_per_second: u64,
    /// A link with a rate drops packets while more than this many bytes are waiting.
    pub buffer_bytes: u64,
    /// Unless this is 0, larger packets are dropped silently. The nodes' MTU is 9000.
    pub packet_bytes_max: u64,
}

/// A running router, which owns the namespaces of its sites.
#[derive(Debug)]
pub struct Router {
    process: Child,
    responses: BufReader<ChildStdout>,
    namespaces: Vec<String>,
}

impl Router {
    /// The site of the test and of the commands that it runs.
    pub const CLIENTS: u64 = 0;

    /// Runs a test with sites for `nodes` nodes, or skips it if they cannot be created.
    ///
    /// # Panics
    /// If the test panics.
    pub fn run(nodes: u64, test: impl AsyncFnOnce(&mut Router) + Send + 'static) {
        let Some(mut router) = Self::start(nodes + 1) else {
            return crate::skip("the router needs root and /dev/net/tun");
        };
        // The caller's thread may run other tests, so it must keep its namespace.
        let thread = std::thread::spawn(move || {
            let namespace = File::open(&router.namespaces[Self::CLIENTS as usize]);
            enter_thread(&namespace.expect("the namespace is held"));
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            runtime.block_on(test(&mut router));
        });
        if let Err(cause) = thread.join() {
            std::panic::resume_unwind(cause);
        }
    }

    fn start(sites: u64) -> Option<Self> {
        let mut command = Command::new(compile_with("router", include_str!("router.c"), "", &[]));
        command.arg(sites.to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        kill_with_thread(&mut command);
        let mut process = command.spawn().expect("the router starts");
        let responses = BufReader::new(process.stdout.take().expect("a pipe"));
        let mut router = Self {
            process,
            responses,
            namespaces: Vec::new(),
        };
        let paths = router.read_line();
        router.namespaces = paths.split_whitespace().map(str::to_owned).collect();
        (router.namespaces.len() as u64 == sites).then_some(router)
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.responses.read_line(&mut line).expect("a response");
        line
    }

    fn call(&mut self, line: &str) -> u64 {
        let input = self.process.stdin.as_mut().expect("a pipe");
        input.write_all(line.as_bytes()).expect("the router runs");
        self.read_line().trim().parse().expect("a byte count")
    }

    /// Returns options that run each node in its site.
    pub fn cluster_options(&self) -> ClusterOptions {
        let sites = self.namespaces.iter().enumerate().skip(1);
        let hosts = Vec::from_iter(sites.map(|(site, path)| Host {
            enter: vec!["nsenter".into(), format!("--net={path}")],
            ..Host::at(format!("10.98.{site}.1:2379"))
        }));
        ClusterOptions {
            nodes: hosts.len() as u64,
            hosts: Some(hosts),
            ..ClusterOptions::default()
        }
    }

    /// Changes both directions of the link between two sites. The link from a site to itself is the
    /// uplink that all its packets share, and has only a rate and a buffer.
    ///
    /// # Panics
    /// If a site does not exist.
    pub fn shape(&mut self, a: u64, b: u64, shape: Shape) {
        for (from, to) in [(a, b), (b, a)] {
            self.call(&format!(
                "set {from} {to} {} {} {} {} {}\n",
                shape.delay.as_micros(),
                shape.loss,
                shape.bits_per_second,
                shape.buffer_bytes,
                shape.packet_bytes_max
            ));
        }
    }

    /// Returns the bytes delivered between two sites in both directions, including IP headers.
    ///
    /// # Panics
    /// If a site does not exist.
    pub fn carried_bytes(&mut self, a: u64, b: u64) -> u64 {
        self.call(&format!("get {a} {b}\n")) + self.call(&format!("get {b} {a}\n"))
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
