//! A running watch, whose events keep a copy of an application's transactional keys.

use std::io::{BufRead, BufReader};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Instant;

use strata_tests::DEADLINE;

use super::*;

pub(super) struct Watch {
    process: Running,
    events: Receiver<Value>,
    keys: Keys,
}

impl Watch {
    pub(super) fn start(cluster: &Cluster, Moment { app, time, keys }: &Moment) -> Self {
        let line = format!("txn watch --interval 500ms --since {time} {}", scope(*app));
        let mut process = as_user(cluster, USERS[*app], &words(&line), Running::start);
        let ((sender, events), lines) = (channel(), BufReader::new(process.take_stdout()).lines());
        std::thread::spawn(move || {
            lines
                .map_while(|line| line.ok()?.parse().ok())
                .try_for_each(|event| sender.send(event))
        });
        Watch {
            process,
            events,
            keys: keys[TXN].clone(),
        }
    }

    /// Applies events up to one that `is_last` accepts. Returns false if the watch ends first.
    fn follow_until(&mut self, is_last: impl Fn(&Value) -> bool) -> bool {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let event = match self.events.recv_timeout(deadline - Instant::now()) {
                Err(RecvTimeoutError::Disconnected) => return false,
                event => event.expect("the watch reports what has happened"),
            };
            match (event["key"].as_str(), event["value"].as_str()) {
                (Some(LOCK), _) => {}
                (Some(key), Some(value)) => drop(self.keys.insert(key.into(), value.into())),
                (Some(key), None) => drop(self.keys.remove(key)),
                _ if is_last(&event) => return true,
                _ => {}
            }
        }
    }

    pub(super) fn check(&mut self, Moment { app, time, keys }: &Moment) {
        let is_running = self.follow_until(|event| {
            assert_eq!(event["type"], "resolved", "application {app}");
            event["ts"].as_u64() >= time.parse().ok()
        });
        assert!(is_running, "the watch of application {app} has ended");
        assert!(
            self.keys == keys[TXN],
            "the watch of application {app} differs from the model"
        );
    }

    pub(super) fn expect_erasure(mut self) {
        assert!(self.follow_until(|event| event["type"] == "erased"));
        self.process.kill();
    }

    pub(super) fn expect_end(mut self, reason: &str) {
        self.follow_until(|_| false);
        assert_ends_with_error(&self.process.wait(), reason);
    }
}
