//! The clients of a load, which send requests back to back or on a schedule.

use super::kind::Kind;
use super::plan::Plan;
use super::schedule::Schedule;
use super::target::Target;
use crate::args::LoadArgs;
use crate::exit::Failure;
use hdrhistogram::Histogram;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Upper bound of the latency histograms, which keep three significant digits.
const LATENCY_MAX_US: u64 = 60_000_000;

/// The results of one client, or of all clients combined.
pub struct Results {
    /// Time from the first request to the last response.
    pub elapsed: Duration,
    /// Longest interval in which no client got a response. This includes the interval between the
    /// last response and the end of the run.
    pub longest_gap: Duration,
    /// Latency of the successful calls, in microseconds.
    pub latency: Histogram<u64>,
    /// Number of keys that successful calls wrote or read.
    pub operations: u64,
    /// Bytes of the keys and values that were written.
    pub written_bytes: u64,
    /// Number of calls that failed.
    pub errors: u64,
    /// Number of calls that were scheduled but never sent.
    pub unsent: u64,
    /// The message of the first error.
    pub first_error: Option<String>,
    /// Number of responses whose values differ from those written.
    pub wrong: u64,
    /// Regions that were accessed, as indexes into `Plan::regions`.
    pub touched: BTreeSet<usize>,
    /// Whether a write of each key was acknowledged. All clients share it.
    keys: Arc<[AtomicBool]>,
}

impl Results {
    fn new(keys: Arc<[AtomicBool]>) -> Result<Self, Failure> {
        Ok(Self {
            elapsed: Duration::ZERO,
            longest_gap: Duration::ZERO,
            latency: Histogram::new_with_max(LATENCY_MAX_US, 3).map_err(Failure::error)?,
            operations: 0,
            written_bytes: 0,
            errors: 0,
            unsent: 0,
            first_error: None,
            wrong: 0,
            touched: BTreeSet::new(),
            keys,
        })
    }

    /// Returns the indexes of the keys with an acknowledged write, in ascending order.
    pub fn acknowledged_keys(&self) -> Vec<u64> {
        let indexes = 0..self.keys.len() as u64;
        Vec::from_iter(indexes.filter(|index| self.keys[*index as usize].load(Ordering::Relaxed)))
    }

    fn add(&mut self, other: Results) {
        // This cannot fail, as both histograms have the same bounds.
        let _ = self.latency.add(&other.latency);
        self.operations += other.operations;
        self.written_bytes += other.written_bytes;
        self.errors += other.errors;
        self.first_error = self.first_error.take().or(other.first_error);
        self.wrong += other.wrong;
        self.touched.extend(other.touched);
    }
}

#[derive(Default)]
struct Live {
    operations: AtomicU64,
    errors: AtomicU64,
    /// Time of the last acknowledgement, in microseconds since the start.
    last_us: AtomicU64,
    /// Longest time between two acknowledgements, in microseconds.
    gap_us: AtomicU64,
}

impl Live {
    /// Records an acknowledgement, or the end of the run. `at` is the time since the start.
    fn on_acknowledged(&self, at: Duration) {
        let at_us = u64::try_from(at.as_micros()).unwrap_or(u64::MAX);
        let before_us = self.last_us.fetch_max(at_us, Ordering::Relaxed);
        let gap_us = at_us.saturating_sub(before_us);
        self.gap_us.fetch_max(gap_us, Ordering::Relaxed);
    }
}

/// Runs a load for its configured duration, printing progress to stderr once per second.
///
/// # Errors
/// If the histograms cannot be created.
pub async fn run(
    target: &impl Target,
    kind: Kind,
    plan: &Plan,
    args: &LoadArgs,
) -> Result<Results, Failure> {
    let live = Arc::new(Live::default());
    let started = Instant::now();
    let schedule = Arc::new(Schedule::new(
        started,
        Duration::from_secs(args.seconds),
        args.rate,
    ));
    let keys: Arc<[_]> = (0..plan.keys()).map(|_| AtomicBool::new(false)).collect();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..args.clients {
        let worker = Worker {
            target: target.clone(),
            kind,
            plan: plan.clone(),
            live: live.clone(),
            schedule: schedule.clone(),
            random: ChaCha8Rng::seed_from_u64(number),
            chosen: Vec::new(),
            results: Results::new(keys.clone())?,
        };
        tasks.spawn(worker.run(started));
    }
    let line = tokio::spawn(print_progress(kind, live.clone(), started));
    let mut all = Results::new(keys)?;
    for results in tasks.join_all().await {
        all.add(results);
    }
    line.abort();
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
    all.elapsed = started.elapsed();
    all.unsent = schedule.unsent();
    live.on_acknowledged(all.elapsed);
    all.longest_gap = Duration::from_micros(live.gap_us.load(Ordering::Relaxed));
    Ok(all)
}

struct Worker<T> {
    target: T,
    kind: Kind,
    plan: Plan,
    live: Arc<Live>,
    schedule: Arc<Schedule>,
    random: ChaCha8Rng,
    /// The keys of the current call.
    chosen: Vec<u64>,
    results: Results,
}

impl<T: Target> Worker<T> {
    async fn run(mut self, started: Instant) -> Results {
        while let Some(begun) = self.schedule.turn().await {
            self.kind
                .choose(&self.plan, &mut self.random, &mut self.chosen);
            match self.target.call(self.kind, &self.plan, &self.chosen).await {
                Ok(correct) => self.on_response(correct, begun, started),
                Err(error) => {
                    self.results.errors += 1;
                    self.results
                        .first_error
                        .get_or_insert_with(|| error.to_string());
                    self.live.errors.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        self.results
    }

    fn on_response(&mut self, correct: bool, begun: Instant, started: Instant) {
        let micros = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.results.latency.saturating_record(micros);
        self.results.wrong += u64::from(!correct);
        let keys = self.kind.keys_per_call();
        self.results.operations += keys;
        // Record only the first key's region as accessed. A transfer is the only call that can span
        // two regions. Its second region is very likely to be recorded by another transfer during
        // the run.
        let first = self.chosen.first().copied().unwrap_or_default();
        self.results.touched.insert(self.plan.region_index(first));
        if self.kind.is_write() {
            for index in &self.chosen {
                self.results.keys[*index as usize].store(true, Ordering::Relaxed);
                self.results.written_bytes += self.plan.pair_bytes(*index);
            }
        }
        self.live.operations.fetch_add(keys, Ordering::Relaxed);
        self.live.on_acknowledged(started.elapsed());
    }
}

/// Prints progress once per second. On a terminal, each line overwrites the previous one.
async fn print_progress(kind: Kind, live: Arc<Live>, started: Instant) {
    let mut before = 0;
    let terminal = std::io::stderr().is_terminal();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let operations = live.operations.load(Ordering::Relaxed);
        let line = format!(
            "{} {:3} s  {:8} ops/s  {} errors",
            kind.name(),
            started.elapsed().as_secs(),
            operations - before,
            live.errors.load(Ordering::Relaxed)
        );
        before = operations;
        let mut out = std::io::stderr().lock();
        let _ = if terminal {
            write!(out, "\r\x1b[K{line}").and_then(|()| out.flush())
        } else {
            writeln!(out, "{line}")
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_is_tracked_despite_out_of_order_responses() {
        let live = Live::default();
        for at_ms in [5, 7, 40, 39, 45] {
            live.on_acknowledged(Duration::from_millis(at_ms));
        }
        assert_eq!(live.gap_us.load(Ordering::Relaxed), 33_000);
        // The time from the last response to the end of the run also counts as a gap, because the
        // cluster may never respond again.
        live.on_acknowledged(Duration::from_millis(100));
        assert_eq!(live.gap_us.load(Ordering::Relaxed), 55_000);
    }
}
