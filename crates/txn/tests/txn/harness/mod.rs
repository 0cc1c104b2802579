//! Two stores with the production `TxnService` and `Coordinator`, stepped on the test's thread.
//!
//! * `world`: regions, the engine and the clock, which implement `Host` and `SystemHost`.
//! * `view`: snapshots that count the work done on them.
//! * `language`: requests as text; its header lists the commands.
//! * `render`: responses and stored records as text.
//!
//! A future is polled only after it has been woken. If a wake-up is lost, the call therefore never
//! completes.

mod language;
mod render;
mod view;
mod world;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::LocalPool;
use futures::future::{AbortHandle, abortable};
use futures::task::LocalSpawnExt;
use parking_lot::MutexGuard;
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::{Context, UnsafeDestroyRangeRequest};
use strata_storage::keys::mvcc_key;
use strata_storage::{Cf, Durability, Engine, WriteBatch};
use strata_txn::{
    GcOptions, GcProgress, Refusal, Request, Response, Timestamp, TxnOptions, TxnService,
};

pub use language::{Line, bytes, timestamp};
pub use render::show;
pub use view::Work;
pub use world::{Gate, State};
use world::{Node, World, respond};

/// The default timeout of a call, as in the Rust client.
pub const CALL_TIME: Duration = Duration::from_secs(2);
pub const HOUR: Duration = Duration::from_secs(3600);
pub const KEY_BYTES_MAX: usize = 4096;
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A call in progress.
pub struct Call<T = Vec<String>> {
    output: Rc<RefCell<Option<T>>>,
    abort: AbortHandle,
}

impl<T> Call<T> {
    pub fn is_pending(&self) -> bool {
        self.output.borrow().is_none()
    }

    #[track_caller]
    pub fn take(&self) -> T {
        self.output.take().expect("the call has completed")
    }
}

impl Call {
    /// Asserts that the call has completed with this output. `...` matches any text.
    #[track_caller]
    pub fn expect(&self, expected: &str) {
        let found = self.take().join("\n");
        assert!(
            matches(expected, &found),
            "expected {expected}\nfound {found}"
        );
    }
}

/// Initially one region holds all keys, and store 1 leads it. Time and timestamps start at zero.
/// Until the clock moves, region 1 allocates 1, 2 and so on, so tests can use small timestamps.
pub struct Cluster {
    world: Arc<World>,
    pool: RefCell<LocalPool>,
}

impl Cluster {
    pub fn new() -> Self {
        Self::with(3 * HOUR, ENTRY_BYTES_MAX)
    }

    pub fn with_life_time(life_time: Duration) -> Self {
        Self::with(life_time, ENTRY_BYTES_MAX)
    }

    pub fn with_entry_bytes_max(bytes: usize) -> Self {
        Self::with(3 * HOUR, bytes)
    }

    fn with(life_time: Duration, max_entry_bytes: usize) -> Self {
        let gc = GcOptions { life_time };
        let world = Arc::new(World::new(gc, max_entry_bytes));
        for id in [1, 2] {
            let options = TxnOptions {
                max_key_bytes: KEY_BYTES_MAX,
                max_entry_bytes,
                max_response_bytes: RESPONSE_BYTES_MAX,
                gc,
            };
            let node = Arc::new(Node {
                id,
                world: world.clone(),
            });
            world
                .state
                .lock()
                .services
                .push(Arc::new(TxnService::new(node, options)));
        }
        Cluster {
            world,
            pool: RefCell::default(),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.world.state.lock()
    }

    pub fn service(&self, store_id: u64) -> Arc<TxnService> {
        self.world.service(store_id)
    }

    pub fn now(&self) -> Duration {
        self.state().now
    }

    pub fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Call<T> {
        let (output, (future, abort)) = (Rc::new(RefCell::new(None)), abortable(future));
        let slot = output.clone();
        let task = async move { drop(slot.replace(future.await.ok())) };
        self.pool.borrow().spawner().spawn_local(task).unwrap();
        self.settle();
        Call { output, abort }
    }

    /// Drops a call's future, as a gRPC server does when the client has gone.
    pub fn cancel<T>(&self, call: Call<T>) {
        assert!(call.is_pending());
        call.abort.abort();
        self.settle();
    }

    fn settle(&self) {
        self.pool.borrow_mut().run_until_stalled();
    }

    /// Advances the clock by `time`. Fires each timer that becomes due, and runs the futures that
    /// the timer wakes.
    pub fn advance(&self, time: Duration) {
        let until = self.now() + time;
        while self.world.fire_timer(until) {
            self.settle();
        }
    }

    /// Closes a gate, so that all work that reaches it from now on is held back.
    pub fn hold(&self, gate: Gate) {
        self.state().closed.push(gate);
    }

    /// Returns how many pieces of work are waiting at a gate.
    pub fn held(&self, gate: Gate) -> usize {
        self.state()
            .parked
            .iter()
            .filter(|(at, _)| *at == gate)
            .count()
    }

    /// Releases the oldest piece of work that is held at a gate.
    pub fn release_one(&self, gate: Gate) {
        let mut state = self.state();
        let place = state.parked.iter().position(|(at, _)| *at == gate);
        let (_, work) = state.parked.remove(place.expect("work is held"));
        drop(state);
        work();
        self.settle();
    }

    /// Opens a gate, so that new work passes through. Work that is already held at the gate stays
    /// held.
    pub fn open(&self, gate: Gate) {
        self.state().closed.retain(|closed| *closed != gate);
    }

    pub fn release(&self, gate: Gate) {
        self.open(gate);
        while self.held(gate) > 0 {
            self.release_one(gate);
        }
    }

    /// Returns a context that addresses the leader of the region that holds `key`.
    pub fn context(&self, key: &[u8]) -> Context {
        let state = self.state();
        let replica = &state.regions[state.position(&memcomparable::encode(key))];
        Context {
            region_id: replica.region.id,
            region_epoch: replica.region.region_epoch,
            peer: Some(replica.leader()),
            ..Context::default()
        }
    }

    /// Sends a request. Region errors are returned as `Err`, and aborts are returned inside the
    /// response.
    pub fn send(
        &self,
        store_id: u64,
        request: Request,
        time: Duration,
    ) -> Call<Result<Response, Refusal>> {
        self.spawn(respond(
            self.service(store_id),
            (None, strata_txn::Call::Unary),
            request,
            self.now() + time,
        ))
    }

    /// Starts a command of the test language. The command must consist of a single request.
    pub fn start(&self, text: &str) -> Call {
        let mut line = Line::parse(text);
        let time = line.number("timeout").map_or(CALL_TIME, ms);
        let context = line.context(self);
        let store_id = context.peer.unwrap_or_default().store_id;
        let (service, deadline) = (self.service(store_id), self.now() + time);
        if line.verb == "destroy_range" {
            let request = UnsafeDestroyRangeRequest {
                context: Some(Context {
                    api_version: context.api_version,
                    ..Context::default()
                }),
                start_key: line.key("start"),
                end_key: line.key("end"),
            };
            line.finish();
            return self.spawn(async move {
                let result = service.destroy_range(request, deadline).await;
                vec![result.map_or_else(render::refusal, |()| "ok".to_owned())]
            });
        }
        let call = match line.flag("streamed") {
            true => strata_txn::Call::Streamed,
            false => strata_txn::Call::Unary,
        };
        let (grants, request) = (line.grants(), line.request(context));
        self.spawn(async move {
            let result = respond(service, (grants, call), request, deadline).await;
            result.map_or_else(|refusal| vec![render::refusal(refusal)], render::response)
        })
    }

    /// Runs any command of the test language. It must complete without the clock advancing.
    #[track_caller]
    pub fn run(&self, text: &str) -> Vec<String> {
        match text.split_whitespace().collect::<Vec<_>>()[..] {
            ["dump"] => return render::dump(&self.world.engine, false),
            ["dump", "--raw"] => return render::dump(&self.world.engine, true),
            ["advance", time] => self.advance(ms(time.parse().unwrap())),
            ["split", key] => self.state().split(&bytes(key)),
            ["merge", key] => self.state().merge(&bytes(key)),
            ["elect", key, store_id] => self.state().elect(&bytes(key), store_id.parse().unwrap()),
            ["safe_points", txn, gc] => {
                let mut state = self.state();
                (state.gc.txn_safe_point, state.gc.gc_safe_point) = (timestamp(txn), timestamp(gc));
                state
                    .regions
                    .iter_mut()
                    .for_each(|replica| replica.term += 1);
            }
            ["write", start_ts, commit_ts, ref mutations @ ..] => {
                for mutation in mutations {
                    let key = show(&language::mutation(mutation).key);
                    self.script(&format!(
                        "prewrite {start_ts} {mutation}\ncommit {start_ts} {commit_ts} {key}"
                    ));
                }
            }
            _ => {
                let call = self.start(text);
                assert!(!call.is_pending(), "`{text}` is waiting");
                return call.take();
            }
        }
        vec!["ok".to_owned()]
    }

    /// Runs lines of the form `COMMAND => OUTPUT`. If a line has no arrow, its expected output is
    /// `ok`. A line that starts with an arrow adds a line to the previous command's expected
    /// output. `...` matches any text.
    #[track_caller]
    pub fn script(&self, text: &str) {
        let mut steps: Vec<(&str, String)> = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            match line.split_once("=> ").unwrap_or((line, "ok")) {
                ("", more) => steps.last_mut().unwrap().1 += &format!("\n{more}"),
                (command, output) => steps.push((command, output.to_owned())),
            }
        }
        for (command, expected) in steps {
            let found = self.run(command).join("\n");
            assert!(
                matches(&expected, &found),
                "{command}\nexpected {expected}\nfound    {found}"
            );
        }
    }

    /// Writes records directly to the engine, bypassing the stores. Each item is a key, an optional
    /// timestamp, and the encoded record.
    pub fn plant(&self, cf: Cf, records: impl IntoIterator<Item = (String, Option<u64>, Vec<u8>)>) {
        let mut batch = WriteBatch::default();
        for (key, ts, record) in records {
            batch.put(cf, mvcc_key(&bytes(&key), ts), record);
        }
        self.world.engine.write(&batch, Durability::Synced).unwrap();
    }

    /// Writes `count` versions of a key directly to the engine. Version `n` has the value `n`, the
    /// start timestamp `2n - 1`, and the commit timestamp `2n`.
    pub fn plant_versions(&self, key: &str, count: u64) {
        let record = |n: u64| {
            [
                &b"P\x02"[..],
                &(2 * n - 1).to_be_bytes(),
                n.to_string().as_bytes(),
            ]
            .concat()
        };
        self.plant(
            Cf::Write,
            (1..=count).map(|n| (key.to_owned(), Some(2 * n), record(n))),
        );
    }

    /// Returns the work done on snapshots since the last call.
    pub fn take_work(&self) -> Work {
        std::mem::take(&mut self.world.work.lock())
    }

    /// Starts garbage collection on both stores.
    pub fn start_gc(&self) {
        for store_id in [1, 2] {
            let service = self.service(store_id);
            self.spawn(async move { service.collect_garbage().await });
        }
    }

    pub fn gc_progress(&self) -> GcProgress {
        self.world.coordinator.gc_progress(self.now())
    }

    pub fn reachable_point(&self) -> (Timestamp, String) {
        let now_ts = Timestamp::compose(self.now().as_millis() as u64, 0);
        self.world
            .coordinator
            .reachable_point(now_ts, &self.state().gc)
    }

    /// Advances the clock far enough for one GC round, and for the pass that then deletes old
    /// versions.
    pub fn advance_round(&self) {
        let gc = self.world.gc_options;
        self.advance(gc.round_interval() + 10 * gc.report_interval());
    }

    /// Requests `safe_point`, and waits until GC has reached it. GC must already be running.
    #[track_caller]
    pub fn collect(&self, safe_point: u64) {
        self.state().gc.requested = safe_point;
        self.advance_round();
        assert_eq!(
            self.state().gc.gc_safe_point,
            safe_point,
            "{:?}",
            self.world.coordinator.gc_progress(Duration::ZERO)
        );
    }
}

impl Drop for Cluster {
    /// Breaks the reference cycle between the services and the world.
    fn drop(&mut self) {
        let mut state = self.state();
        let cycles = (
            std::mem::take(&mut state.services),
            std::mem::take(&mut state.parked),
        );
        drop(state);
        drop(cycles);
    }
}

/// Runs a script on a new cluster; see [`Cluster::script`].
#[track_caller]
pub fn script(text: &str) {
    Cluster::new().script(text);
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else {
        return pattern == text;
    };
    // A wildcard never matches a line break, so that it cannot hide unexpected lines of output.
    text.strip_prefix(head).is_some_and(|rest| {
        let line_end = rest.find('\n').unwrap_or(rest.len());
        (0..=line_end).any(|skipped| rest.get(skipped..).is_some_and(|rest| matches(tail, rest)))
    })
}

#[test]
fn wildcards_match_within_one_line() {
    assert!(matches("a...c...", "abcd") && matches("a...\nb", "ax\nb"));
    assert!(!matches("a...c", "abcd") && !matches("a...", "a\nb") && !matches("a", "ab"));
}
