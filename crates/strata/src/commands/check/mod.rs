//! `strata check`: verifies that a live cluster is linearizable, has at most one leader per term,
//! and has consistent replicas.
//!
//! 1. Concurrent clients operate on shared keys (`workload`) and record their operations in one
//!    history. Meanwhile, all stores are polled for their leaders (`leaders`).
//! 2. Every key is read once more, to establish the final state.
//! 3. The history is written to its file immediately, so that it is saved even if a later step
//!    fails.
//! 4. The checker searches for an order that explains every response
//!    ([`strata_checker::linearizability`]).
//! 5. The replicas of each region must hold the same data (`replicas`).
//! 6. The keys are deleted.
//!
//! A failed operation is removed from the history if the client library guarantees that it was not
//! executed. Otherwise it stays, with an unknown outcome. A multi-key operation counts as one
//! atomic step in each region that it touches.
//!
//! Invariants
//! * Violations are reported even if the cluster cannot be reached at the end.
//! * Each step after the load has a time limit, except that the comparison of replicas continues
//!   as long as they make progress.
//! * Multi-key operations are not atomic if region ranges change during the run. In that case, only
//!   single-key violations count.
//!
//! `--verify` checks a history from a file instead. `--txn` checks transactions (`txn`).

mod leaders;
mod plan;
mod replicas;
mod txn;
mod verdict;
mod workload;

use crate::args::{CheckArgs, Global};
use crate::connect;
use crate::exit::{Context, Failure, Outcome};
use leaders::Watch;
use plan::Plan;
use std::path::Path;
use std::time::{Duration, Instant};
use strata_checker::history::History;
use strata_checker::linearizability;
use strata_client::{Options, RawClient};
use strata_proto::refusal::OTHER_CLUSTER;
use verdict::{Live, Report};

/// Timeout of one operation. A large `--timeout` extends it. A write that times out may have an
/// unknown outcome.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for deleting the keys. A large `--timeout` extends it.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for listing the regions at the end.
const LIST_REGIONS_TIMEOUT: Duration = Duration::from_secs(5);

pub fn run(global: &Global, args: CheckArgs) -> Outcome {
    if let Some(file) = &args.verify {
        return check_history(read(file)?).finish(global.format);
    }
    let file = args.history.as_deref().map(create).transpose()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    if args.txn {
        return runtime.block_on(txn::run(global, &args));
    }
    let run = runtime.block_on(Run::begin(global, &args))?;
    let (history, length, leaders) = runtime.block_on(run.load());
    if let (Some(mut file), Some(path)) = (file, &args.history) {
        std::io::Write::write_all(&mut file, history.to_text().as_bytes())
            .map_err(|error| cannot("written", path, &error))?;
    }
    let mut report = check_history(history);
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

/// Returns the timeout of one operation. It grows with `--timeout`, so that the user can give a
/// slow cluster more time.
fn operation_timeout(global: &Global) -> Duration {
    let timeout = Duration::from_secs_f64(global.timeout);
    OPERATION_TIMEOUT.max(timeout / 4).min(timeout)
}

fn removal_timeout(global: &Global) -> Duration {
    REMOVAL_TIMEOUT.max(Duration::from_secs_f64(global.timeout) / 2)
}

fn seed(args: &CheckArgs) -> u64 {
    args.seed.unwrap_or_else(|| {
        let now = std::time::UNIX_EPOCH.elapsed();
        now.map_or(0, |now| now.as_nanos() as u64)
    })
}

/// Checks a history.
fn check_history(history: History) -> Report {
    let began = Instant::now();
    let verdict = linearizability::check(&history);
    Report {
        took: began.elapsed(),
        history,
        verdict,
        live: None,
    }
}

/// One run of the check against a live cluster.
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
            // Do not retry a write whose outcome is unknown. Without a session, the retry could be
            // executed as a second write, which the history would not contain.
            repeat_unknown_writes: false,
            seed,
            ..connect::options(global)
        };
        let client = connect::connect_with(global, options).await?;
        let plan = Plan::new(&client).await?;
        // The check's load tolerates every error, because it runs during faults. It would therefore
        // hide that an address leads to another cluster, so one read tests for that first.
        if let Err(error) = client.get(&plan.groups[0].keys[0]).await
            && OTHER_CLUSTER.matches(&error.to_string())
        {
            return Err(error.into());
        }
        Ok(Run {
            client,
            plan,
            clients: args.clients,
            length: Duration::from_secs(args.seconds),
            removal_timeout: removal_timeout(global),
            seed,
        })
    }

    /// Runs the load while polling for leaders.
    async fn load(&self) -> (History, Duration, leaders::Leaders) {
        let watch = Watch::begin(self.client.scheduler(), &self.plan).await;
        let (history, length) = workload::run(self).await;
        (history, length, watch.end().await)
    }

    /// Compares the replicas, and deletes as many keys as time allows.
    async fn close(&self) -> replicas::Compared {
        let compared = replicas::compare(&self.client.admin(), &self.plan.groups).await;
        let removal = workload::remove_keys(&self.client, &self.plan);
        // Ignore a timeout. Leftover keys are harmless, because no other check uses them.
        let _ = tokio::time::timeout(self.removal_timeout, removal).await;
        compared
    }

    /// Returns true if the region ranges are known to have changed since the check started.
    async fn ranges_changed(&self) -> bool {
        let holds = self.plan.still_holds(&self.client);
        matches!(
            tokio::time::timeout(LIST_REGIONS_TIMEOUT, holds).await,
            Ok(Ok(false))
        )
    }
}

fn read(file: &Path) -> Result<History, Failure> {
    let bytes = std::fs::read(file).map_err(|error| cannot("read", file, &error))?;
    let path = file.display();
    let text = String::from_utf8(bytes).map_err(|error| {
        let line = 1 + error.as_bytes()[..error.utf8_error().valid_up_to()]
            .iter()
            .filter(|byte| **byte == b'\n')
            .count();
        Failure::error(format!(
            "{path}: line {line} is damaged: it is not valid UTF-8"
        ))
    })?;
    let history = History::from_text(&text);
    let history = history.context(&path)?;
    if history.is_empty() {
        let line = format!("{path}: the history contains no operations to verify");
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
