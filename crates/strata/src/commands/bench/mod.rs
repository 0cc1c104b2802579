//! `strata bench`: a load generator.
//!
//! 1. `plan` spreads keys over all regions, and derives values from a seed.
//! 2. `load` runs one task per client, each with one request in flight. `kind` chooses the keys of
//!    each call, `schedule` decides when it is sent, and a `target` sends it.
//! 3. `report` prints throughput, latency percentiles, errors and bytes written.
//!
//! The target here is a StrataKV cluster (`server`, and `txn` for the transactional loads).
//! `strata-dev bench` runs the same generator against other targets.
//!
//! Every response is verified: a get compares the whole value, and after a run of puts, a sample of
//! the acknowledged keys is read back.

mod kind;
mod load;
mod plan;
mod report;
mod schedule;
mod server;
mod target;
mod txn;
mod usage;

use crate::args::{BenchCommand, Format, Global, LoadArgs};
use crate::exit::{Context, Failure, Outcome};
use load::Results;
use report::Report;
use std::collections::BTreeSet;
use usage::Usage;

pub use kind::Kind;
pub use plan::Plan;
pub use server::Server;
pub use target::{CallResult, Target};
pub use txn::after_transfer;

/// Number of keys that are read back after a run of puts.
const SAMPLE: u64 = 1000;

/// The default number of CPUs per load generator thread. A node uses the same ratio for its network
/// threads. With one thread per CPU, the generator would compete with the servers for CPU time.
const PROCESSORS_PER_THREAD: usize = 2;

/// Returns the number of load generator threads.
fn threads(args: &LoadArgs) -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    match args.threads as usize {
        0 => (processors / PROCESSORS_PER_THREAD).max(1),
        given => given,
    }
}

/// Starts the load generator's threads.
pub fn runtime(args: &LoadArgs) -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads(args))
        .enable_all()
        .build()
        .context("cannot start the load generator's threads")
}

/// Runs one benchmark.
pub fn run(global: &Global, command: BenchCommand) -> Outcome {
    let (kind, args) = match command {
        BenchCommand::Put(args) => (Kind::Put, args),
        BenchCommand::Get(args) => (Kind::Get, args),
        BenchCommand::BatchPut(args) => (Kind::BatchPut { batch: args.batch }, args.load),
        BenchCommand::BatchGet(args) => (Kind::BatchGet { batch: args.batch }, args.load),
        BenchCommand::Scan(args) => (Kind::Scan { limit: args.limit }, args.load),
        BenchCommand::TxnGet(args) => (Kind::TxnGet(args.api), args.load),
        BenchCommand::TxnPut(args) => (Kind::TxnPut(args.api), args.load),
        BenchCommand::Transfer(args) => (Kind::Transfer(args.api), args.load),
        BenchCommand::Timestamp(args) => (Kind::Timestamp, args),
    };
    runtime(&args)?.block_on(async {
        let server = Server::connect(global, kind, &args).await?;
        let plan = Plan::new(&server, kind, &args).await?;
        run_load(global.format, "strata", server, kind, &plan, &args).await
    })
}

/// Returns the command line, for inclusion in the report.
pub fn command_line() -> Vec<String> {
    std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect()
}

/// Runs one kind of load, and prints a report that calls the target `name`. A read load writes its
/// keys first, and a write load reads back a sample afterwards.
///
/// # Errors
/// A usage error if the plan has too few keys, exit code 1 if a response is wrong, and an error if
/// no call succeeds.
pub async fn run_load(
    format: Format,
    name: &'static str,
    mut target: impl Target,
    kind: Kind,
    plan: &Plan,
    args: &LoadArgs,
) -> Outcome {
    plan.check_calls(kind)?;
    let is_transfer = matches!(kind, Kind::Transfer(_));
    if !args.loaded && !kind.is_write() && kind != Kind::Timestamp {
        let pairs = (0..plan.keys()).map(|index| match is_transfer {
            true => (plan.key(index), txn::opening_balance()),
            false => (plan.key(index), plan.value(index)),
        });
        target.load(pairs).await?;
        target.settle().await?;
    }
    let mut report = measure(name, &target, kind, plan, args).await?;
    target.settle().await?;
    if kind.is_write() {
        report.results.wrong += verify_sample(&target, plan, &report.results).await?;
    } else if is_transfer {
        let unchanged = txn::is_total_unchanged(&target, plan).await?;
        report.results.wrong += u64::from(!unchanged);
    }
    finish(format, &report)
}

/// Runs the load and builds the report.
async fn measure(
    name: &'static str,
    target: &impl Target,
    kind: Kind,
    plan: &Plan,
    args: &LoadArgs,
) -> Result<Report, Failure> {
    let before = Usage::of(&args.server_pids);
    let results = load::run(target, kind, plan, args).await?;
    let after = Usage::of(&args.server_pids);
    let regions: BTreeSet<u64> = results
        .touched
        .iter()
        .filter_map(|partition| Some(plan.regions.get(*partition)?.region.id))
        .collect();
    let mut stores = BTreeSet::new();
    if let Some(scheduler) = target.scheduler() {
        for info in scheduler.all_regions().await? {
            if regions.contains(&info.region.id) {
                stores.extend(info.leader.map(|leader| leader.store_id));
            }
        }
    }
    let usage = before.zip(after);
    Ok(Report {
        target: name,
        kind,
        args: args.clone(),
        regions: regions.len(),
        stores: stores.len(),
        usage: usage.map(|(before, after)| after.since(&before, results.operations)),
        results,
    })
}

fn finish(format: Format, report: &Report) -> Outcome {
    crate::output::print(format, &report.to_json(), || report.to_text())?;
    let results = &report.results;
    if results.wrong > 0 {
        let help = match report.args.loaded {
            true => "with --loaded, use the same sizes as the run that wrote the keys",
            false => "run `strata check` to verify the cluster",
        };
        return Err(Failure::No(format!(
            "{} responses differ from the values written: {help}",
            results.wrong
        )));
    }
    if results.operations == 0 {
        return Err(Failure::error(format!(
            "no operation succeeded ({}): see `strata status`",
            results
                .first_error
                .as_deref()
                .unwrap_or("no error was reported")
        )));
    }
    Ok(())
}

/// Reads back a sample of the acknowledged keys. Returns the number of wrong values.
async fn verify_sample(
    target: &impl Target,
    plan: &Plan,
    results: &Results,
) -> Result<u64, Failure> {
    let acknowledged = results.acknowledged_keys();
    let step = (acknowledged.len() as u64 / SAMPLE).max(1) as usize;
    let mut wrong = 0;
    for index in acknowledged.iter().step_by(step) {
        if target.get(&plan.key(*index)).await? != Some(plan.value(*index)) {
            wrong += 1;
        }
    }
    Ok(wrong)
}
