//! Tests that transactions which compete for one key take turns. Up to sixteen clients, which
//! behave like TiKV's Go client, lock and update the key in simulated time.

use std::time::Duration;

use strata_mutator::Mutator;
use strata_txn::Timestamp;

use crate::harness::{Call, Cluster, Gate};

const CLIENTS: usize = 16;
const TICK: Duration = Duration::from_micros(50);
/// The time of a round of replication, within a zone and between zones.
const NEAR: Duration = Duration::from_micros(700);
const FAR: Duration = Duration::from_millis(12);
/// The mean time of a message, in ticks. The actual times vary by about as much, as on a busy
/// machine.
const MESSAGE_TICKS: u32 = 3;
const RUN_TIME: Duration = Duration::from_secs(4);
/// Transactions that begin within this time after the start are not measured.
const WARM_UP: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq)]
enum Step {
    Begin,
    GetTimestamp,
    Lock,
    Commit,
}

struct Client {
    /// Whether this client begins a new transaction after a conflict, instead of asking for the
    /// lock again.
    restarts: bool,
    step: Step,
    /// When the request for the transaction's current step arrives at the store or the oracle.
    due: Duration,
    call: Option<Call>,
    began: Duration,
    start_ts: u64,
    for_update_ts: u64,
}

fn timestamp(cluster: &Cluster) -> u64 {
    let mut state = cluster.state();
    let now = Timestamp::compose(state.now.as_millis() as u64, 0);
    state.last_ts = now.0.max(state.last_ts + 1);
    state.last_ts
}

impl Client {
    /// Performs the current step of this client's transaction: getting a timestamp, locking the key
    /// or committing. Returns `None` while the store has not responded. Otherwise returns the
    /// transaction's next step, and the number of network messages whose delays must pass before
    /// that step begins.
    fn advance(&mut self, cluster: &Cluster) -> Option<(Step, u32)> {
        let (start, for_update) = (self.start_ts, self.for_update_ts);
        let line = match self.step {
            Step::Begin => {
                self.start_ts = timestamp(cluster);
                return Some((Step::GetTimestamp, 2));
            }
            Step::GetTimestamp => {
                self.for_update_ts = timestamp(cluster);
                return Some((Step::Lock, 2));
            }
            Step::Lock => format!("lock {start} a --streamed --first --wait=0"),
            Step::Commit => format!("prewrite {start} a=1 --1pc"),
        };
        let line = || format!("{line} --for-update={for_update} --ttl=20000");
        if self
            .call
            .get_or_insert_with(|| cluster.start(&line()))
            .is_pending()
        {
            return None;
        }
        let response = self.call.take()?.take().join(" ");
        // Choose the transaction's next step from the store's response. The number is how many
        // network messages pass before that step begins. A lock request that has waited reads an
        // engine snapshot before it responds, which is counted as one more message.
        Some(match (self.step, response.split([' ', ':']).next()?) {
            (Step::Lock, "ok") => (Step::Commit, 2),
            (Step::Lock, "conflict") if self.restarts => (Step::Begin, 3),
            (Step::Lock, "conflict") => (Step::GetTimestamp, 3),
            // Another transaction holds the key. The Go client checks that transaction's status
            // before it requests the lock again, which takes two more messages.
            (Step::Lock, "locked") => (Step::Lock, 5),
            (Step::Commit, "ok") => (Step::Begin, 2),
            _ => panic!("{response}"),
        })
    }
}

struct Measured {
    replication: Duration,
    commits_per_second: f64,
    p99_over_mean: f64,
}

/// Lets `clients` clients compete for one key, and measures their throughput and latency. After a
/// write conflict, the first `restarting` of them begin a new transaction, and the others request
/// the lock again.
fn run(clients: usize, restarting: usize, replication: Duration) -> Measured {
    let (cluster, mut rng) = (Cluster::new(), Mutator::new(1));
    let mut clients = Vec::from_iter((0..clients).map(|number| Client {
        restarts: number < restarting,
        step: Step::Begin,
        due: Duration::ZERO,
        call: None,
        began: Duration::ZERO,
        start_ts: 0,
        for_update_ts: 0,
    }));
    let (mut latencies, mut commits, mut applied_at) = (Vec::new(), 0, None);
    cluster.hold(Gate::Apply);
    while cluster.now() < RUN_TIME {
        let now = cluster.now();
        if cluster.held(Gate::Apply) > 0 && now >= *applied_at.get_or_insert(now + replication) {
            applied_at = None;
            cluster.release_one(Gate::Apply);
        }
        for client in clients.iter_mut().filter(|client| client.due <= now) {
            let Some((step, messages)) = client.advance(&cluster) else {
                continue;
            };
            if client.step == Step::Commit {
                commits += 1;
                if client.began >= WARM_UP {
                    latencies.push((now - client.began).as_secs_f64());
                }
                client.began = now;
            }
            (client.step, client.due) = (step, now);
            for _ in 0..messages {
                while !rng.one_in(MESSAGE_TICKS + 1) {
                    client.due += TICK;
                }
            }
        }
        cluster.advance(TICK);
    }
    latencies.sort_by(f64::total_cmp);
    let mean = latencies.iter().sum::<f64>() / latencies.len() as f64;
    let measured = Measured {
        replication,
        commits_per_second: f64::from(commits) / RUN_TIME.as_secs_f64(),
        p99_over_mean: latencies[latencies.len() * 99 / 100] / mean,
    };
    println!(
        "{} clients, {restarting} restarting: {:.0} a second, p99 {:.2} times the mean",
        clients.len(),
        measured.commits_per_second,
        measured.p99_over_mean
    );
    measured
}

/// Asserts that the key passes from one transaction to the next without idle time. Each transaction
/// needs two rounds of replication and at most nine messages in a row, including the hand-over of
/// the lock. If waiters had to wait for a timer instead, the throughput would be lower than that
/// allows.
fn assert_key_is_never_idle(measured: &Measured) {
    let time = 2 * (measured.replication + TICK) + 9 * MESSAGE_TICKS * TICK;
    assert!(measured.commits_per_second > 1.0 / time.as_secs_f64());
}

#[test]
fn clients_that_ask_again_take_turns() {
    for measured in [run(CLIENTS, 0, NEAR), run(2, 0, NEAR), run(CLIENTS, 0, FAR)] {
        assert!(measured.p99_over_mean < 1.5);
        assert_key_is_never_idle(&measured);
    }
}

#[test]
fn clients_that_restart_their_transactions_do_not_leave_the_key_idle() {
    for measured in [1, CLIENTS / 2, CLIENTS].map(|restarting| run(CLIENTS, restarting, NEAR)) {
        assert_key_is_never_idle(&measured);
    }
}
