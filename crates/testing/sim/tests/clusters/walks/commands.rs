//! The commands of a walk. A script starts with `cluster`, and ends at the first violation that a
//! checker reports.
//!
//! | command | effect |
//! |---|---|
//! | `cluster [log-limit=N] [transactions]` | starts three stores, and waits for their elections |
//! | `leader KEY STORE` | moves the leader of the key's region |
//! | `show KIND... [PLACE...]` | from now on, prints only these kinds of lines, or `all` but `heartbeat`; a place is `s1`, `r2` or `s1r2` |
//! | `wait MS` | lets time pass |
//! | `put KEY=VALUE` | writes a raw key at its region's leader |
//! | `fill N` | puts `key1` to `keyN`, each with 80 bytes |
//! | `split KEY` | splits the key's region at the key, once per script |
//! | `indexes REGION` | prints each store's indexes of a region |
//! | `ranges REGION...` | prints each store's ranges of these regions |
//! | `stop STORE`, `start STORE` | kills or restarts a store |
//! | `slow-disk STORE` | makes a store's log syncs take 500 ms |
//! | `block REGION STORE`, `unblock` | drops a region's Raft messages to a store, or stops that |
//! | `break-stream CHUNKS` | breaks the next snapshot stream after this many chunks |
//! | `plant FAULT` | switches on a fault of `strata-planted-faults`, by its Rust name |
//! | `check` | runs the final checks |
//!
//! `clients` has the transactional commands.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use strata_keys::memcomparable::encode;
use strata_planted_faults::{Fault, Planting, plant};
use strata_raft::Storage as _;
use strata_raftstore::{Peer, RequestBody, StoreOptions, split_ids};
use strata_sim::{
    AttemptResult, CallOptions, Cluster, ClusterOptions, Crash, Envelope, FilterAction, FilterId,
    NetworkConditions,
};
use strata_storage::bootstrap::FIRST_ALLOCATED_ID;
use strata_storage::{Cf, MemEngine, keys};

use super::clients::Clients;
use super::printer::Printer;
use super::render;
use crate::common::{SECOND, leader_at, move_leader, ms, put_body, short_logs};

/// The time that a message takes between two stores. It is longer than a disk sync.
const NETWORK_DELAY: Duration = Duration::from_micros(500);
/// The time of a sync on a slow disk. It is longer than a command and the events that follow from
/// it, so the sync is still pending when the command's output ends.
const SLOW_SYNC: Duration = Duration::from_millis(500);
/// How long after a Raft tick each command of a script starts. Its request then ends before the
/// next tick. The extra 7 µs keep the request's events from coinciding with those that the tick has
/// caused.
const AFTER_TICK: Duration = Duration::from_micros(5_007);
/// How long a command keeps running after its response, so that the followers' resulting events are
/// printed too. It includes a round of heartbeats.
const SETTLE_TIME: Duration = Duration::from_millis(150);

/// The state of a golden script of `docs/walks.md` while it runs on a simulated cluster.
pub struct Walk {
    cluster: Cluster,
    printer: Printer,
    /// Present if the cluster serves transactions.
    clients: Option<Clients>,
    filters: Vec<FilterId>,
    planting: Option<Planting>,
    has_failed: bool,
}

impl Walk {
    /// Creates the simulated cluster that a script's first command, `cluster`, describes.
    pub fn start(words: &[&str], seed: u64) -> Self {
        assert_eq!(words[0], "cluster", "a script starts with `cluster`");
        let (printer, has_transactions) = (Printer::default(), words.contains(&"transactions"));
        let limit = words
            .iter()
            .find_map(|word| word.strip_prefix("log-limit="));
        let mut cluster = Cluster::new(ClusterOptions {
            store: limit.map_or_else(StoreOptions::default, |limit| short_logs(number(limit))),
            network: NetworkConditions {
                delay: (NETWORK_DELAY, NETWORK_DELAY),
                ..NetworkConditions::reliable()
            },
            wall_spread_ms: 0,
            // Transactions need the scheduler's timestamps.
            scheduler: has_transactions,
            fixed_timing: true,
            tap: printer.tap(),
            ..ClusterOptions::new(3, seed)
        });
        let clients = has_transactions.then(|| Clients::start(&mut cluster, printer.clone()));
        cluster.run_for(3 * SECOND);
        assert_eq!(cluster.why_unconverged(), None);
        Walk {
            cluster,
            printer,
            clients,
            filters: Vec::new(),
            planting: None,
            has_failed: false,
        }
    }

    /// Runs a command, and returns its output.
    pub fn run(&mut self, words: &[&str]) -> Vec<String> {
        if self.has_failed {
            return Vec::new();
        }
        self.execute(words);
        self.run_past_tick();
        let mut lines = self.printer.take_lines();
        if let Some(violation) = self.cluster.checker.violations().first() {
            self.has_failed = true;
            lines.push(format!("checker: {violation}"));
        }
        lines
    }

    /// Runs until [`AFTER_TICK`] after a tick, unless it is that time already.
    fn run_past_tick(&mut self) {
        let tick = self.cluster.options.store.tick_interval.as_micros();
        let phase = self.cluster.now().as_micros() % tick;
        let wait = (tick + AFTER_TICK.as_micros() - phase) % tick;
        self.cluster.run_for(Duration::from_micros(wait as u64));
    }

    fn execute(&mut self, words: &[&str]) {
        let cluster = &mut self.cluster;
        match *words {
            ["leader", key, store] => {
                move_leader(cluster, key, number(store));
                cluster.run_for(SECOND);
            }
            ["show", ref kinds @ ..] => self.printer.show(kinds),
            ["wait", time] => cluster.run_for(ms(number(time))),
            ["put", pair] => {
                let (key, value) = pair.split_once('=').expect("KEY=VALUE");
                self.request(key, &format!("put {pair}"), put_body(key, value));
            }
            ["fill", count] => self.fill(number(count)),
            ["split", key] => self.split(key),
            ["indexes", region] => self.print_indexes(number(region)),
            ["ranges", ref regions @ ..] => self.print_ranges(regions),
            ["stop", store] => cluster.crash_store(number(store), Crash::Kill),
            ["start", store] => cluster.start_store(number(store)),
            ["slow-disk", store] => {
                cluster.store_mut(number(store)).disk.sync = (SLOW_SYNC, SLOW_SYNC);
            }
            ["block", region, store] => self.block(number(region), number(store)),
            ["unblock"] => {
                for filter in self.filters.drain(..) {
                    cluster.network.remove_filter(filter);
                }
            }
            ["break-stream", chunks] => cluster.break_stream_after(number(chunks) as u32),
            ["plant", name] => self.plant(name),
            ["check"] => self.check(),
            _ => match &mut self.clients {
                Some(clients) => {
                    clients.execute(cluster, words);
                    cluster.run_for(SETTLE_TIME);
                }
                None => panic!("unknown command: {words:?}"),
            },
        }
    }

    /// Sends a request to the leader of a key's region, and runs until the events that follow from
    /// it have ended.
    fn request(&mut self, key: &str, text: &str, body: RequestBody) {
        let store = leader_at(&mut self.cluster, key);
        let region_id = self.cluster.region_of(key.as_bytes()).id;
        self.printer.on_request(store, region_id, text);
        let call = (self.cluster).call(store, region_id, body, &CallOptions::default());
        match self.cluster.wait_for(call) {
            AttemptResult::Responded(_) => {}
            failure => self.printer.print(format!("client: {failure:?}")),
        }
        self.cluster.run_for(SETTLE_TIME);
    }

    fn fill(&mut self, count: u64) {
        for key in (1..=count).map(|number| format!("key{number}")) {
            let body = put_body(&key, &"v".repeat(80));
            self.request(&key, &format!("put {key}"), body);
        }
    }

    fn split(&mut self, key: &str) {
        let ids = split_ids(self.cluster.region_of(key.as_bytes()), 1);
        let body = RequestBody::Split {
            keys: vec![encode(key.as_bytes()).into()],
            ids: FIRST_ALLOCATED_ID..FIRST_ALLOCATED_ID + ids,
            keep_until_ms: 0,
        };
        self.request(key, &format!("split at {key}"), body);
    }

    fn block(&mut self, region_id: u64, store: u64) {
        let filter = move |envelope: &Envelope<'_>| match (envelope.message.region_id, envelope.to)
            == (region_id, store)
        {
            true => FilterAction::Drop,
            false => FilterAction::Pass,
        };
        self.filters.push(self.cluster.network.add_filter(filter));
    }

    fn plant(&mut self, name: &str) {
        let mut faults = [Fault::ALL, Fault::DIRECTED, Fault::SCRIPTED].concat();
        faults.retain(|fault| format!("{fault:?}") == name);
        assert!(!faults.is_empty(), "there is no fault {name}");
        // Only one fault can be planted at a time.
        self.planting = None;
        self.planting = Some(plant(faults.pop()));
    }

    fn check(&mut self) {
        self.printer.show(&[]);
        let violation = match &self.clients {
            Some(clients) => clients.check().err().map(|anomaly| anomaly.to_string()),
            None => (self.cluster.finish().err()).map(|found| found[0].to_string()),
        };
        // If a checker has found a violation during the run, `run` prints it, so it must not be
        // printed here too.
        if self.cluster.checker.violations().is_empty() {
            let text = violation.as_deref().unwrap_or("no violation");
            self.printer.print(format!("checker: {text}"));
        }
    }

    fn peer(&self, store: u64, region_id: u64) -> Option<&Peer<MemEngine>> {
        let shards = self.cluster.store(store).core.as_ref()?.shards();
        let mut peers = shards.iter().flat_map(|shard| shard.peers());
        peers.find(|peer| peer.region_id() == region_id)
    }

    fn print_indexes(&self, region_id: u64) {
        for store in self.cluster.store_ids() {
            let Some(peer) = self.peer(store, region_id) else {
                self.printer.print(format!("s{store} is stopped"));
                continue;
            };
            let (log, state) = (peer.raft().storage(), peer.apply_state());
            self.printer.print(format!(
                "s{store} r{region_id} truncated={} first={} applied={} last={}, entries on disk: {}",
                state.truncated_index,
                log.first_index().unwrap(),
                state.applied_index,
                log.last_index().unwrap(),
                render::indexes(&self.stored_entries(store, region_id)),
            ));
        }
    }

    /// Returns the indexes of a region's entries in a store's Raft engine.
    fn stored_entries(&self, store: u64, region_id: u64) -> Vec<u64> {
        let ((start, end), mut found) = (keys::raft_log_range(region_id), Vec::new());
        let mut visit = |key: &[u8], _: &[u8]| {
            found.extend(keys::parse_raft_log(key).map(|(_, index)| index));
            ControlFlow::Continue(())
        };
        let raft = &self.cluster.store(store).engines.raft;
        raft.inspect(Cf::RaftLog, &start, &end, &mut visit).unwrap();
        found
    }

    fn print_ranges(&self, regions: &[&str]) {
        for store in self.cluster.store_ids() {
            let describe = |id: &&str| {
                let entry = self.cluster.store(store).entry(number(id));
                match (entry, self.peer(store, number(id))) {
                    (Some(entry), _) => format!("r{id} {}", render::range(&entry.region)),
                    (None, Some(_)) => format!("r{id} waits for a snapshot"),
                    (None, None) => format!("r{id} has no peer"),
                }
            };
            let ranges = Vec::from_iter(regions.iter().map(describe));
            (self.printer).print(format!("s{store} {}", ranges.join(", ")));
        }
    }
}

fn number(word: &str) -> u64 {
    word.parse()
        .unwrap_or_else(|_| panic!("{word} is not a number"))
}

pub fn bytes(word: &str) -> Bytes {
    Bytes::copy_from_slice(word.as_bytes())
}
