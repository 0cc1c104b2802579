//! Latches serialize commands that write the same key of a region. A command acquires its latches
//! before it takes its snapshot, and holds them until its changes are applied.
//!
//! A command joins the queues of all its keys in one step. Commands therefore cannot deadlock, and
//! conflicting commands run in the order of their arrival. A command on a whole region waits for
//! all earlier commands, and all later ones wait for it.
//!
//! Each region has its own latch table. That is safe across a split, because a command's changes
//! are refused if the region's epoch version has changed since the command took its snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum number of commands per store that hold or wait for latches.
const COMMANDS_MAX: usize = 16 << 10;
/// Limit on the total size of the requests that hold or wait for latches. Once it is reached, new
/// commands are rejected.
const BYTES_MAX: usize = 64 << 20;

/// What a command latches: the keys that it writes, or its whole region.
pub(crate) enum Scope {
    /// Distinct keys.
    Keys(Vec<Bytes>),
    Region,
}

#[derive(Default)]
pub(crate) struct Latches(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    regions: BTreeMap<u64, RegionLatches>,
    last_ticket: u64,
    commands: usize,
    bytes: usize,
}

#[derive(Default)]
struct RegionLatches {
    /// The commands by ticket. Tickets are issued in order of arrival.
    commands: BTreeMap<u64, Command>,
    queues: BTreeMap<Bytes, VecDeque<u64>>,
    /// Tickets of the commands that latch the whole region.
    exclusive: BTreeSet<u64>,
}

struct Command {
    keys: Vec<Bytes>,
    /// The number of latches that this command holds. It holds a key's latch when it is first in
    /// that key's queue.
    held: usize,
    waker: Option<Waker>,
}

/// A command's place in the queues. Dropping it releases the latches or stops waiting for them.
pub(crate) struct Latch {
    table: Arc<Mutex<Table>>,
    region_id: u64,
    ticket: u64,
    bytes: usize,
}

impl Latches {
    /// Queues a command for its latches. Returns `None` if too many commands are waiting.
    pub(crate) fn enqueue(&self, region_id: u64, scope: Scope, bytes: usize) -> Option<Latch> {
        let mut table = self.0.lock();
        if table.commands >= COMMANDS_MAX || table.bytes >= BYTES_MAX {
            return None;
        }
        table.commands += 1;
        table.bytes += bytes;
        table.last_ticket += 1;
        let ticket = table.last_ticket;
        let region = table.regions.entry(region_id).or_default();
        let keys = match scope {
            Scope::Keys(keys) => keys,
            Scope::Region => {
                region.exclusive.insert(ticket);
                Vec::new()
            }
        };
        let mut held = 0;
        for key in &keys {
            let queue = region.queues.entry(key.clone()).or_default();
            assert_ne!(
                queue.back(),
                Some(&ticket),
                "a command latches {key:?} twice"
            );
            held += usize::from(queue.is_empty());
            queue.push_back(ticket);
        }
        region.commands.insert(
            ticket,
            Command {
                keys,
                held,
                waker: None,
            },
        );
        Some(Latch {
            table: self.0.clone(),
            region_id,
            ticket,
            bytes,
        })
    }
}

impl RegionLatches {
    fn may_run(&self, ticket: u64) -> bool {
        let command = &self.commands[&ticket];
        match self.exclusive.first() {
            Some(first) if *first < ticket => false,
            Some(first) if *first == ticket => self.commands.keys().next() == Some(&ticket),
            _ => command.held == command.keys.len(),
        }
    }

    /// Removes a command, and returns the wakers of the commands that may now run.
    fn remove(&mut self, ticket: u64) -> Vec<Waker> {
        let command = self
            .commands
            .remove(&ticket)
            .expect("a latch is released once");
        let mut candidates: Vec<u64> = self.commands.keys().next().copied().into_iter().collect();
        let mut released = 0;
        for key in command.keys {
            let queue = self
                .queues
                .get_mut(&key)
                .expect("the command is in its keys' queues");
            let place = queue
                .binary_search(&ticket)
                .expect("tickets ascend in a queue");
            queue.remove(place);
            released += usize::from(place == 0);
            match queue.front() {
                None => drop(self.queues.remove(&key)),
                Some(next) if place == 0 => {
                    self.commands
                        .get_mut(next)
                        .expect("a queued command exists")
                        .held += 1;
                    candidates.push(*next);
                }
                Some(_) => {}
            }
        }
        // `may_run` relies on the `held` count, so a wrong count could let two commands write the
        // same key concurrently.
        assert_eq!(
            released, command.held,
            "command {ticket} miscounted its latches"
        );
        if self.exclusive.remove(&ticket) {
            let next = self
                .exclusive
                .range(ticket..)
                .next()
                .copied()
                .unwrap_or(u64::MAX);
            candidates.extend(self.commands.range(ticket..next).map(|(later, _)| *later));
        }
        candidates.retain(|candidate| self.may_run(*candidate));
        let waker = |candidate| self.commands.get_mut(&candidate)?.waker.take();
        candidates.into_iter().filter_map(waker).collect()
    }
}

impl Latch {
    /// Completes when the command holds all its latches.
    pub(crate) async fn acquired(&self) {
        poll_fn(|context| {
            let mut table = self.table.lock();
            let region = table
                .regions
                .get_mut(&self.region_id)
                .expect("the region has this command");
            if region.may_run(self.ticket) {
                return Poll::Ready(());
            }
            let command = region
                .commands
                .get_mut(&self.ticket)
                .expect("may_run has found it");
            command.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Latch {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        table.commands -= 1;
        table.bytes -= self.bytes;
        let region = table
            .regions
            .get_mut(&self.region_id)
            .expect("the region has this command");
        let wakers = region.remove(self.ticket);
        if region.commands.is_empty() {
            assert!(
                region.queues.is_empty() && region.exclusive.is_empty(),
                "region {} has no commands, but the queues {:?} and {:?}",
                self.region_id,
                region.queues,
                region.exclusive
            );
            table.regions.remove(&self.region_id);
        }
        assert!(
            table.commands > 0 || (table.bytes == 0 && table.regions.is_empty()),
            "no command is left, but {} bytes in {} regions are",
            table.bytes,
            table.regions.len()
        );
        drop(table);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake};

    use super::*;

    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    struct Queued {
        latch: Latch,
        /// A bit mask of the keys that the command latches, or `None` if it latches the whole
        /// region.
        keys: Option<u8>,
        woken: Arc<Woken>,
        runs: bool,
    }

    impl Queued {
        fn conflicts_with(&self, other: &Queued) -> bool {
            let overlaps = self.keys.zip(other.keys).is_none_or(|(a, b)| a & b != 0);
            self.latch.region_id == other.latch.region_id && overlaps
        }

        fn poll_if_woken(&mut self) {
            if self.woken.0.swap(false, Ordering::Relaxed) {
                let waker = Waker::from(self.woken.clone());
                let acquired = std::pin::pin!(self.latch.acquired());
                self.runs = acquired.poll(&mut Context::from_waker(&waker)).is_ready();
            }
        }
    }

    #[test]
    fn command_runs_exactly_when_no_earlier_command_conflicts() {
        strata_mutator::run("latches", 300, |random| {
            let (latches, mut queue) = (Latches::default(), Vec::<Queued>::new());
            for _ in 0..60 {
                if queue.is_empty() || !random.one_in(2) {
                    let keys =
                        (!random.one_in(5)).then(|| *random.pick(&[0, 1, 2, 3, 4, 6, 8, 13]));
                    let named = |bits: u8| {
                        (0..4)
                            .filter(move |bit| bits >> bit & 1 == 1)
                            .map(|bit| Bytes::from(vec![bit]))
                    };
                    let scope =
                        keys.map_or(Scope::Region, |bits| Scope::Keys(named(bits).collect()));
                    let latch = latches
                        .enqueue(*random.pick(&[2, 2, 2, 3]), scope, 10)
                        .unwrap();
                    queue.push(Queued {
                        latch,
                        keys,
                        woken: Arc::new(Woken(true.into())),
                        runs: false,
                    });
                } else {
                    let ticket = random.pick(&queue).latch.ticket;
                    queue.retain(|command| command.latch.ticket != ticket);
                }
                queue.iter_mut().for_each(Queued::poll_if_woken);
                for (place, command) in queue.iter().enumerate() {
                    let waits = queue[..place]
                        .iter()
                        .any(|earlier| earlier.conflicts_with(command));
                    assert_eq!(command.runs, !waits, "command {place}");
                }
            }
            drop(queue);
            let table = latches.0.lock();
            assert_eq!(
                (table.regions.len(), table.commands, table.bytes),
                (0, 0, 0)
            );
        });
    }

    #[test]
    fn the_queue_is_bounded_in_commands_and_bytes() {
        for (count, bytes) in [(COMMANDS_MAX, 1), (4, BYTES_MAX / 4)] {
            let latches = Latches::default();
            let enqueue = || latches.enqueue(2, Scope::Keys(vec!["a".into()]), bytes);
            let mut held: Vec<Latch> = (0..count).map(|_| enqueue().unwrap()).collect();
            assert!(enqueue().is_none());
            held.pop();
            assert!(enqueue().is_some());
        }
    }
}
