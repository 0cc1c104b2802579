//! `strata check`: is a live cluster linearizable? Also: one leader a term, equal replicas.
//!
//! Load      Concurrent clients work on shared keys (`workload`) and record their operations in
//!           one history. Meanwhile all stores are polled for their leaders (`leaders`).
//! Read      Every key is read once more, so that the end of the history is known.
//! Write     The history is written to its file, before anything else can fail.
//! Judge     The simulator's checker searches for an order that explains every answer
//!           ([`strata_sim::linearizability`]).
//! Compare   The replicas of each region must become equal (`replicas`).
//! Clean up  The keys are removed.
//!
//! A failed operation is removed from the history if the client library guarantees that it was not
//! executed. Otherwise it stays with unknown outcome. An operation on several keys is one atomic step in
//! each region that it touches.
//!
//! Invariants
//! * Violations are reported even if the cluster cannot be reached at the end.
//! * Each step after the load has a time limit; together they take less than a minute.
//! * If regions changed their ranges meanwhile, operations on several keys were not atomic: then only
//!   violations on single keys count.
//!
//! `--verify` judges a history from a file instead. `--txn` checks transactions (`txn`).

mod leaders;
mod plan;
mod replicas;
mod txn;
mod verdict;
mod workload;

use crate::args::{CheckArgs, Global};
use crate::connect;
use crate::exit::{Failure, Outcome};
use leaders::Watch;
use plan::Plan;
use std::path::Path;
use std::time::{Duration, Instant};
use strata_client::{Options, RawClient};
use strata_sim::history::History;
use strata_sim::linearizability;
use verdict::{Live, Report};

/// Timeout of an operation of the load, unless `--timeout` is raised. Its outcome is unknown afterwards.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the removal of the keys, unless `--timeout` is raised.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the scheduler's list of regions at the end.
const RANGES_MAX: Duration = Duration::from_secs(5);

pub fn run(global: &Global, args: CheckArgs) -> Outcome {
    if let Some(file) = &args.verify {
        return judge(read(file)?).finish(global.format);
    }
    let file = args.history.as_deref().map(create).transpose()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("cannot start the async runtime: {error}")))?;
    if args.txn {
        return runtime.block_on(txn::run(global, &args));
    }
    let run = runtime.block_on(Run::begin(global, &args))?;
    let (history, length, leaders) = runtime.block_on(run.load());
    if let (Some(mut file), Some(path)) = (file, &args.history) {
        std::io::Write::write_all(&mut file, history.to_text().as_bytes())
            .map_err(|error| cannot("written", path, &error))?;
    }
    let mut report = judge(history);
    let compared = runtime.block_on(run.close());
    let live = Live {
        clients: args.clients,
        seconds: length.as_secs(),
        regions: run.plan.groups.len(),
        leaders,
        compared,
        ranges_changed: report.depends_on_ranges() && runtime.block_on(run.ranges_changed()),
    };
    report.live = Some(live);
    report.finish(global.format)
}

/// A `--timeout` above the default also gives a slow cluster more time here.
fn operation_timeout(global: &Global) -> Duration {
    let timeout = Duration::from_secs_f64(global.timeout);
    OPERATION_TIMEOUT.max(timeout / 4).min(timeout)
}

fn removal_timeout(global: &Global) -> Duration {
    REMOVAL_TIMEOUT.max(Duration::from_secs_f64(global.timeout) / 2)
}

fn seed(args: &CheckArgs) -> u64 {
    args.seed.unwrap_or_else(|| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        now.map_or(0, |now| now.as_nanos() as u64)
    })
}

/// Checks a history.
fn judge(history: History) -> Report {
    let began = Instant::now();
    let verdict = linearizability::check(&history);
    Report {
        took: began.elapsed(),
        history,
        verdict,
        live: None,
    }
}

/// A check of a cluster.
struct Run {
    client: RawClient,
    plan: Plan,
    clients: u64,
    length: Duration,
    removal_timeout: Duration,
    seed: u64,
}

impl Run {
    async fn begin(global: &Global, args: &CheckArgs) -> Result<Run, Failure> {
        let seed = seed(args);
        let options = Options {
            operation_timeout: operation_timeout(global),
            // Without a session a repeated write would be a second operation.
            repeat_unknown_writes: false,
            seed,
            ..connect::options(global)
        };
        let client = connect::connect_with(global, options).await?;
        let plan = Plan::new(&client).await?;
        Ok(Run {
            client,
            plan,
            clients: args.clients,
            length: Duration::from_secs(args.seconds),
            removal_timeout: removal_timeout(global),
            seed,
        })
    }

    /// Runs the load, and polls for leaders meanwhile.
    async fn load(&self) -> (History, Duration, leaders::Leaders) {
        let watch = Watch::begin(self.client.scheduler(), &self.plan).await;
        let (history, length) = workload::run(self).await;
        (history, length, watch.end().await)
    }

    /// Compares replicas, and removes the keys as far as that is possible in time.
    async fn close(&self) -> replicas::Compared {
        let compared = replicas::compare(&self.client.admin(), &self.plan.groups).await;
        let removal = workload::remove_keys(&self.client, &self.plan);
        // Keys that cannot be removed in time stay; no other check uses them.
        let _ = tokio::time::timeout(self.removal_timeout, removal).await;
        compared
    }

    /// True if regions certainly have other ranges than at the beginning.
    async fn ranges_changed(&self) -> bool {
        let holds = self.plan.still_holds(&self.client);
        matches!(tokio::time::timeout(RANGES_MAX, holds).await, Ok(Ok(false)))
    }
}

fn read(file: &Path) -> Result<History, Failure> {
    let bytes = std::fs::read(file).map_err(|error| cannot("read", file, &error))?;
    let place = file.display();
    let text = String::from_utf8(bytes).map_err(|error| {
        let line = 1 + error.as_bytes()[..error.utf8_error().valid_up_to()]
            .iter()
            .filter(|byte| **byte == b'\n')
            .count();
        Failure::error(format!(
            "{place}: line {line} is damaged: it is not valid UTF-8"
        ))
    })?;
    let history = History::from_text(&text);
    let history = history.map_err(|error| Failure::error(format!("{place}: {error}")))?;
    if history.is_empty() {
        let line = format!("{place}: the history contains no operations to verify");
        return Err(Failure::error(line));
    }
    Ok(history)
}

fn create(file: &Path) -> Result<std::fs::File, Failure> {
    crate::output_file::create_in_place(file).map_err(|error| cannot("written", file, &error))
}

fn cannot(what: &str, file: &Path, error: &std::io::Error) -> Failure {
    Failure::error(format!("{} cannot be {what}: {error}", file.display()))
}
