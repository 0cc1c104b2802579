//! Starts and crashes servers.
//!
//! * Start: the service is restored from its checkpoint, and the replica is restored from the disk.
//!   The commit index is raised to the service's applied index.
//! * Crash: memory is lost, and a random prefix of the unsynced writes survives. The service
//!   reverts to its checkpoint. With `service_may_survive`, it sometimes keeps its latest state
//!   instead.

use std::collections::BTreeMap;

use rand::RngExt;
use strata_raft::{Config, PeerId, RawNode};

use super::disk::{BOOTSTRAP, Image};
use super::faults::Fault;
use super::group::{Event, Group};
use super::options::{ELECTION_TIMEOUT, TICK};
use super::server::Process;
use super::service::Service;
use crate::rules::{Rule, View};

impl Group {
    /// Starts a server that is down, from its disk.
    pub fn start(&mut self, id: PeerId) {
        self.trace(|| format!("{id} starts"));
        let now = self.now;
        let server = self.servers.get_mut(&id).expect("the server exists");
        assert!(server.process.is_none(), "server {id} is up already");
        server.incarnation += 1;
        let disk = server.disk.clone();
        let service = disk.current(|image| Service::restore(&image.checkpoint));
        let applied = service.applied.index;
        disk.tamper(|image| image.hard_state.commit = image.hard_state.commit.max(applied));
        disk.current(|image| self.history.on_start(id, applied, image));
        let hard_state = disk.current(|image| image.hard_state);
        let config = Config {
            id,
            applied,
            election_timeout: ELECTION_TIMEOUT,
            max_bytes_per_message: self.options.bytes_per_message,
            max_inflight_messages: self.options.inflight_messages,
            quiet_after_start: hard_state.term > BOOTSTRAP.term || hard_state.vote != 0,
            seed: self.options.seed ^ (server.incarnation << 32),
            ..Config::default()
        };
        let clock = server.clock;
        let node = match RawNode::new(&config, disk, clock.read(now)) {
            Ok(node) => node,
            Err(error) => {
                let detail = format!("server {id} does not start: {error}");
                return self.history.violate(Rule::Restart, detail);
            }
        };
        let mut process = Process {
            node,
            service,
            unsynced: Default::default(),
            to_apply: Default::default(),
            apply_scheduled: false,
            view: View::default(),
            reads: BTreeMap::new(),
        };
        process.view = process.read_view();
        server.process = Some(process);
        let first_tick = clock
            .simulated(TICK)
            .mul_f64(self.rng.random_range(0.01..1.0));
        self.schedule(first_tick, id, true, Event::Tick);
        self.touch(id);
    }

    /// Stops a server immediately. A random prefix of its unsynced writes survives.
    pub fn crash(&mut self, id: PeerId) {
        let Some(server) = self.servers.get_mut(&id) else {
            return;
        };
        let Some(process) = server.process.take() else {
            return;
        };
        let kept = self.rng.random_range(0..=server.disk.unsynced_batches());
        if self.traced {
            eprintln!("{:9.3} {id} crashes", self.now.as_secs_f64());
        }
        server.disk.crash(kept);
        let survives = self.options.service_may_survive && self.rng.random_bool(0.5);
        let fault = self.options.fault;
        server.disk.tamper(|image| {
            if survives && process.service.applied.index > image.checkpoint.at.index {
                image.checkpoint = std::rc::Rc::new(process.service.checkpoint());
            }
            break_image(fault, image);
        });
        self.untouch(id);
    }
}

/// Applies a planted fault to the disk image after a crash.
fn break_image(fault: Option<Fault>, image: &mut Image) {
    match fault {
        Some(Fault::ForgetVote) => image.hard_state.vote = 0,
        Some(Fault::LoseSyncedEntries) => {
            let kept = image.entries.len().saturating_sub(3);
            image.entries.truncate(kept);
            let last = image.last_index();
            image.hard_state.commit = image.hard_state.commit.min(last);
        }
        _ => {}
    }
}
