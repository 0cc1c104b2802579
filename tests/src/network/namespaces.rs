//! Network namespaces: one for each node, and a hub namespace for the test's own threads.
//!
//! ```text
//!   test's threads      hub: bridge 10.99.0.254
//!                        |        |        |        veth pairs
//!   nodes             node 1   node 2   node 3      10.99.0.1, .2, .3
//! ```
//!
//! The namespaces have no names. Instead, a sleeping process keeps each namespace alive, and the
//! kernel kills that process when the thread that started it exits. A namespace and its links
//! disappear with its last process, so nothing is leaked even if the test is killed. The host's
//! network is never changed.
//!
//! Each node has a static neighbour (ARP) table. To cut a link, the sender's entry for the receiver
//! is pointed at a MAC address that does not exist, so packets are lost without an error.

use super::Cuts;
use crate::process::kill_with_thread;
use crate::proxy::Impairment;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};

const HUB: u64 = 254;
const PORT: u16 = 2379;
/// MAC address prefixes: `LIVE` for the nodes, and `DEAD` for addresses that do not exist.
const LIVE: &str = "02:00:00:00:00";
const DEAD: &str = "02:00:00:00:dd";

/// A sleeping process that keeps a namespace alive.
#[derive(Debug)]
struct Holder(Child);

/// Namespaces for a cluster.
#[derive(Debug)]
pub struct Namespaces {
    hub: Holder,
    nodes: Vec<Holder>,
    netem: bool,
}

/// Returns the wrapper command that enters the namespace of a process.
fn enter(process: u32) -> Vec<String> {
    vec!["nsenter".into(), format!("--net=/proc/{process}/ns/net")]
}

impl Holder {
    fn start() -> Result<Self, String> {
        let mut command = Command::new("unshare");
        command
            .args(["--net", "sh", "-c", "echo held && exec sleep infinity"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        kill_with_thread(&mut command);
        let mut child = command.spawn().map_err(|e| format!("unshare: {e}"))?;
        let mut first_line = [0; 5];
        let held = child
            .stdout
            .as_mut()
            .expect("a pipe")
            .read_exact(&mut first_line);
        let mut holder = Holder(child);
        if held.is_ok() && &first_line == b"held\n" {
            return Ok(holder);
        }
        let _ = holder.0.kill();
        let mut error_output = String::new();
        let stderr = holder.0.stderr.as_mut().expect("a pipe");
        let _ = stderr.read_to_string(&mut error_output);
        Err(error_output.trim().to_owned())
    }

    /// Runs `ip` or `tc` in the namespace in batch mode, with one command per line.
    fn run(&self, program: &str, lines: &[String]) -> Result<(), String> {
        let args = enter(self.0.id());
        let mut process = Command::new(&args[0])
            .args(&args[1..])
            .args([program, "-batch", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|e| format!("{}: {e}", args[0]))?;
        let mut stdin = process.stdin.take().expect("a pipe");
        let written = stdin.write_all(lines.join("\n").as_bytes());
        drop(stdin);
        let output = process.wait_with_output().map_err(|e| e.to_string())?;
        match (written, output.status.success()) {
            (Ok(()), true) => Ok(()),
            _ => {
                let error_output = String::from_utf8_lossy(&output.stderr);
                Err(format!("{program}: {}", error_output.trim()))
            }
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the `ip` command that sets the neighbour table entry for a node.
fn neighbour(id: u64, prefix: &str) -> String {
    format!("neigh replace 10.99.0.{id} lladdr {prefix}:{id:02x} nud permanent dev eth0")
}

impl Namespaces {
    /// Creates the namespaces for `count` nodes. The calling thread must outlive them, because they
    /// are destroyed when it exits.
    ///
    /// # Errors
    /// If this machine or this user cannot create namespaces.
    pub fn create(count: u64) -> Result<Self, String> {
        let hub = Holder::start()?;
        let nodes: Result<Vec<Holder>, String> = (0..count).map(|_| Holder::start()).collect();
        let nodes = nodes?;
        let mut lines = vec![
            "link set lo up".to_owned(),
            "link add name hub type bridge forward_delay 0".to_owned(),
            format!("link set hub address {LIVE}:{HUB:02x}"),
            format!("addr add 10.99.0.{HUB}/24 dev hub"),
            "link set hub up".to_owned(),
        ];
        for (id, node) in (1..).zip(&nodes) {
            let holder = node.0.id();
            lines.push(format!(
                "link add name v{id} type veth peer name eth0 netns {holder} \
                 address {LIVE}:{id:02x}"
            ));
            lines.push(format!("link set v{id} master hub up"));
        }
        hub.run("ip", &lines)?;
        for (id, node) in (1..).zip(&nodes) {
            let mut lines = vec![
                "link set lo up".to_owned(),
                format!("addr add 10.99.0.{id}/24 dev eth0"),
                "link set eth0 up".to_owned(),
                neighbour(HUB, LIVE),
            ];
            let others = (1..=count).filter(|other| *other != id);
            lines.extend(others.map(|other| neighbour(other, LIVE)));
            node.run("ip", &lines)?;
        }
        let probe = [
            "qdisc add dev lo root netem delay 1ms".to_owned(),
            "qdisc del dev lo root".to_owned(),
        ];
        let netem = hub.run("tc", &probe).is_ok();
        Ok(Self { hub, nodes, netem })
    }

    /// Returns whether the kernel can delay and drop packets.
    pub fn has_netem(&self) -> bool {
        self.netem
    }

    /// Opens the hub namespace.
    ///
    /// # Panics
    /// If the namespace no longer exists.
    pub fn hub(&self) -> File {
        File::open(format!("/proc/{}/ns/net", self.hub.0.id())).expect("the hub is held")
    }

    /// Opens a node's namespace.
    ///
    /// # Panics
    /// If the namespace no longer exists.
    pub fn of_node(&self, id: u64) -> File {
        let holder = self.holder(id).0.id();
        File::open(format!("/proc/{holder}/ns/net")).expect("the namespace is held")
    }

    fn holder(&self, id: u64) -> &Holder {
        &self.nodes[usize::try_from(id - 1).expect("a small id")]
    }

    /// Returns the ids of the processes that hold the namespaces.
    pub fn holders(&self) -> Vec<u32> {
        let all = self.nodes.iter().chain([&self.hub]);
        all.map(|holder| holder.0.id()).collect()
    }

    pub(super) fn address(&self, id: u64) -> String {
        format!("10.99.0.{id}:{PORT}")
    }

    pub(super) fn enter(&self, id: u64) -> Vec<String> {
        enter(self.holder(id).0.id())
    }

    pub(super) fn cut(&mut self, cuts: &Cuts) {
        let count = self.nodes.len() as u64;
        for from in 1..=count {
            let others = (1..=count).filter(|to| *to != from);
            let lines: Vec<String> = others
                .map(|to| {
                    let dead = cuts.contains(&(from, to));
                    neighbour(to, if dead { DEAD } else { LIVE })
                })
                .collect();
            let done = self.holder(from).run("ip", &lines);
            done.expect("the neighbours are changed");
        }
    }

    pub(super) fn set_impairment(&mut self, impairment: Impairment) {
        let line = if impairment == Impairment::default() {
            "qdisc replace dev eth0 root pfifo".to_owned()
        } else {
            format!(
                "qdisc replace dev eth0 root netem delay {}us {}us loss {}%",
                impairment.delay.as_micros(),
                impairment.jitter.as_micros(),
                impairment.loss * 100.0
            )
        };
        for node in &self.nodes {
            let done = node.run("tc", std::slice::from_ref(&line));
            done.expect("the kernel has netem");
        }
    }
}

/// Moves the calling thread to a namespace. Threads and processes that it starts later inherit the
/// namespace.
///
/// # Panics
/// If the user lacks permission.
pub(crate) fn enter_thread(namespace: &File) {
    // SAFETY: the descriptor is open, and the call affects only this thread.
    let result = unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) };
    let error = std::io::Error::last_os_error();
    assert_eq!(result, 0, "a namespace is joined: {error}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::one_way;
    use std::net::UdpSocket;
    use std::time::Duration;

    /// Reports the test as skipped. Fails the test instead if `NEMESIS_NETWORK` explicitly selects
    /// namespaces.
    fn not_tested(reason: &str) {
        assert_ne!(
            std::env::var(super::super::CHOICE).as_deref(),
            Ok("namespaces"),
            "there are no namespaces: {reason}"
        );
        crate::skip(&format!("no network namespaces: {reason}"));
    }

    /// Calls `run` on a thread in a node's namespace.
    fn inside<T: Send>(namespaces: &Namespaces, id: u64, run: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                enter_thread(&namespaces.of_node(id));
                run()
            });
            thread.join().expect("the thread ends")
        })
    }

    fn bound(namespaces: &Namespaces, id: u64) -> UdpSocket {
        inside(namespaces, id, || {
            let socket = UdpSocket::bind(format!("10.99.0.{id}:7000")).unwrap();
            let limit = Some(crate::DEADLINE);
            socket.set_read_timeout(limit).unwrap();
            socket
        })
    }

    fn send(sockets: &[UdpSocket], from: usize, to: usize, packet: &[u8]) {
        let address = format!("10.99.0.{to}:7000");
        sockets[from - 1].send_to(packet, address).unwrap();
    }

    /// Sends a packet from node `from` to node `to`. Returns whether the next packet that `to`
    /// receives is this packet.
    fn arrives(sockets: &[UdpSocket], from: usize, to: usize) -> bool {
        send(sockets, from, to, b"open");
        let mut packet = [0; 4];
        sockets[to - 1].recv_from(&mut packet).is_ok() && &packet == b"open"
    }

    #[test]
    fn namespace_cut_drops_packets_in_one_direction_only() {
        let mut namespaces = match Namespaces::create(3) {
            Ok(namespaces) => namespaces,
            Err(reason) => return not_tested(&reason),
        };
        let sockets = [1, 2, 3].map(|id| bound(&namespaces, id));
        assert!(arrives(&sockets, 1, 2) && arrives(&sockets, 2, 1));
        namespaces.cut(&one_way(1, &[2]));
        // This packet must be dropped. If it were delivered, the last assertion would read it
        // instead of the expected packet, and fail.
        send(&sockets, 1, 2, b"lost");
        assert!(arrives(&sockets, 2, 1) && arrives(&sockets, 1, 3));
        namespaces.cut(&Cuts::new());
        assert!(arrives(&sockets, 1, 2));
    }

    /// Namespaces must not leak if a test is killed before it can run destructors. To simulate
    /// that, a thread exits without dropping its namespaces.
    #[test]
    fn namespaces_are_destroyed_when_their_thread_exits() {
        let made = std::thread::spawn(|| {
            Namespaces::create(3).map(|namespaces| {
                let holders = namespaces.holders();
                std::mem::forget(namespaces);
                holders
            })
        });
        let holders = match made.join().expect("the thread ends") {
            Ok(holders) => holders,
            Err(reason) => return not_tested(&reason),
        };
        assert_eq!(holders.len(), 4);
        let until = std::time::Instant::now() + crate::DEADLINE;
        for holder in holders {
            // Wait for the holder process to lose its namespace. Waiting for the process to
            // disappear would not work: nothing reaps it, so it remains as a zombie.
            while std::fs::read_link(format!("/proc/{holder}/ns/net")).is_ok() {
                assert!(std::time::Instant::now() < until, "{holder} is left");
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }
}
