//! `strata-dev sim`: simulates whole clusters with injected faults ([`strata_sim::swarm`]). Each run
//! uses one thread and is fully determined by its seed.
//!
//! * With many seeds, each thread claims the next seed in turn. Each failing seed prints the
//!   command that reproduces it, and a table of counters over all seeds is printed at the end.
//! * If a single run fails, it prints its violations and its last events. It then shrinks its plan
//!   to the fewest faults that still cause the failure, and prints that plan.
//! * A run's events can be written to a trace file, or compared with an existing trace.

mod args;

pub use args::SimArgs;

use parking_lot::Mutex;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};
use strata::exit::{Failure, Outcome};
use strata::{Format, create_in_place, output};
use strata_sim::swarm::{self, Plan, trace_file};
use strata_sim::{Counters, RunReport, TxnCounters};

/// Maximum number of runs to spend on shrinking a failing plan.
const SHRINK_RUNS_MAX: usize = 300;

type Run = Result<RunReport, Box<swarm::Failure>>;

/// Runs a range of seeds or a plan, or replays a trace.
pub fn run(format: Format, args: SimArgs) -> Outcome {
    if let Some(path) = &args.replay {
        return replay(format, path);
    }
    let one_seed = args.seeds.end - args.seeds.start == 1;
    let one = match &args.plan {
        Some(path) => Some(read_plan(path)?),
        None => one_seed.then(|| draw(&args, args.seeds.start)),
    };
    if let Some(plan) = one {
        return run_one(
            format,
            &with_operations(plan, args.ops),
            args.trace.as_deref(),
        );
    }
    if args.trace.is_some() {
        let line = "--trace requires a single seed, such as --seeds 17..18, or a plan";
        return Err(Failure::CommandLine(line.into()));
    }
    run_many(format, &args)
}

fn draw(args: &SimArgs, seed: u64) -> Plan {
    match (args.txn, args.liveness) {
        (true, _) => Plan::draw_txn(seed),
        (_, true) => Plan::draw_liveness(seed),
        _ if args.feed => Plan::draw_feed(seed),
        _ if args.advice => Plan::draw_advice(seed),
        _ => Plan::draw(seed),
    }
}

fn with_operations(mut plan: Plan, ops: Option<u64>) -> Plan {
    plan.clients.operations_max = ops.or(plan.clients.operations_max);
    plan
}

/// The totals of many runs.
#[derive(Default)]
struct Sums {
    runs: u64,
    failed: u64,
    simulated: Duration,
    acknowledged: u64,
    counters: Counters,
    txn_counters: Option<TxnCounters>,
}

impl Sums {
    fn add(&mut self, run: &Run) {
        self.runs += 1;
        let (length, counters, txn_counters) = match run {
            Ok(report) => {
                self.acknowledged += report.acknowledged;
                (report.length, &report.counters, &report.txn_counters)
            }
            Err(failure) => {
                self.failed += 1;
                (failure.length, &failure.counters, &failure.txn_counters)
            }
        };
        self.simulated += length;
        self.counters.add(counters);
        if let Some(counters) = txn_counters {
            self.txn_counters.get_or_insert_default().add(counters);
        }
    }
}

fn run_many(format: Format, args: &SimArgs) -> Outcome {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let threads = args
        .threads
        .unwrap_or(cores)
        .min(args.seeds.end - args.seeds.start);
    let begun = Instant::now();
    let seeds = Mutex::new(args.seeds.clone());
    let next_seed = || seeds.lock().next();
    let sums = Mutex::new(Sums::default());
    // The first error from writing to stdout.
    let printed = Mutex::new(Ok(()));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let plan = with_operations(draw(args, seed), args.ops);
                    let run = plan.run();
                    let mut sums = sums.lock();
                    sums.add(&run);
                    if let Err(failure) = run {
                        let outcome = print_failing_seed(format, args, seed, &failure);
                        let mut printed = printed.lock();
                        if printed.is_ok() {
                            *printed = outcome;
                        }
                    }
                }
            });
        }
    });
    printed.into_inner()?;
    let sums = sums.into_inner();
    print_sums(format, &sums, threads, begun.elapsed())?;
    if sums.failed > 0 {
        return Err(Failure::No(format!(
            "{} of {} seeds failed",
            sums.failed, sums.runs
        )));
    }
    Ok(())
}

fn print_failing_seed(
    format: Format,
    args: &SimArgs,
    seed: u64,
    failure: &swarm::Failure,
) -> Outcome {
    let ops = args
        .ops
        .map_or(String::new(), |ops| format!(" --ops {ops}"));
    let mode = match (args.txn, args.liveness) {
        (true, _) => " --txn",
        (_, true) => " --liveness",
        _ if args.feed => " --feed",
        _ if args.advice => " --advice",
        _ => "",
    };
    let again = format!("strata-dev sim{mode} --seeds {seed}..{}{ops}", seed + 1);
    let violations = texts(&failure.violations);
    let line = json!({ "seed": seed, "violations": violations, "again": again });
    output::print(format, &line, || {
        let first = violations.first().and_then(|text| text.lines().next());
        format!(
            "seed {seed} failed: {}; reproduce with: {again}",
            first.unwrap_or_default()
        )
    })
}

fn texts(violations: &[impl ToString]) -> Vec<String> {
    violations.iter().map(ToString::to_string).collect()
}

/// Formats the counters both as JSON and as a table.
fn reached(counters: &Counters, txn_counters: Option<TxnCounters>) -> (Value, String) {
    let (mut object, mut rows) = (serde_json::Map::new(), Vec::new());
    let txn_rows = txn_counters.iter().flat_map(TxnCounters::rows);
    for (words, count) in counters.rows().into_iter().chain(txn_rows) {
        object.insert(words.to_owned(), count.into());
        rows.push(vec![words.to_owned(), count.to_string()]);
    }
    (object.into(), output::table(&["reached", "times"], &rows))
}

fn print_sums(format: Format, sums: &Sums, threads: u64, wall: Duration) -> Outcome {
    let simulated = sums.simulated.as_secs_f64();
    let speed = simulated / wall.as_secs_f64() / threads as f64;
    let rate = sums.acknowledged as f64 / simulated;
    let (counters, table) = reached(&sums.counters, sums.txn_counters);
    let line = json!({
        "seeds": sums.runs,
        "failed": sums.failed,
        "simulated_seconds": simulated,
        "wall_seconds": wall.as_secs_f64(),
        "threads": threads,
        "simulated_seconds_per_wall_second_and_thread": speed,
        "acknowledged": sums.acknowledged,
        "acknowledged_per_simulated_second": rate,
        "faults": sums.counters.faults,
        "counters": counters,
    });
    output::print(format, &line, || {
        format!(
            "{table}\n\n{}, {} failed: {simulated:.0} simulated seconds in {:.1} s on {}, \
             {speed:.0} per second per thread\n{} acknowledged, {rate:.0} per simulated second; \
             {}, one every {:.1} simulated seconds",
            output::count(sums.runs, "seed"),
            sums.failed,
            wall.as_secs_f64(),
            output::count(threads, "thread"),
            output::count(sums.acknowledged, "operation"),
            output::count(sums.counters.faults, "fault"),
            simulated / (sums.counters.faults.max(1)) as f64,
        )
    })
}

fn run_one(format: Format, plan: &Plan, trace_to: Option<&Path>) -> Outcome {
    let run = match trace_to {
        None => plan.run(),
        Some(path) => {
            let (run, trace) = plan.run_traced();
            let written = create_in_place(path).and_then(|mut file| {
                std::io::Write::write_all(&mut file, trace_file::write(plan, &trace).as_ref())
            });
            written.map_err(|error| of_file(path, error))?;
            run
        }
    };
    match run {
        Ok(report) => print_report(format, plan, &report),
        Err(failure) => print_failure(format, failure),
    }
}

fn print_report(format: Format, plan: &Plan, report: &RunReport) -> Outcome {
    let (counters, table) = reached(&report.counters, report.txn_counters);
    let line = json!({
        "seed": plan.seed,
        "failed": 0,
        "simulated_seconds": report.length.as_secs_f64(),
        "acknowledged": report.acknowledged,
        "faults": report.counters.faults,
        "events": report.events,
        "hash": format!("{:016x}", report.hash),
        "counters": counters,
    });
    output::print(format, &line, || {
        format!(
            "{table}\n\nseed {}: {} stores, {} regions, {}, {} acknowledged, \
             {:.1} simulated seconds\n{} events, hash {:016x}",
            plan.seed,
            plan.stores,
            plan.regions,
            output::count(report.counters.faults, "fault"),
            output::count(report.acknowledged, "operation"),
            report.length.as_secs_f64(),
            report.events,
            report.hash,
        )
    })
}

/// Prints the violations, then shrinks the plan to the faults that matter and prints it.
fn print_failure(format: Format, failure: Box<swarm::Failure>) -> Outcome {
    let seed = failure.plan.seed;
    let faults = failure.plan.strikes.len();
    if format == Format::Text {
        let events = &failure.trace;
        output::print(format, &json!(null), || {
            format!("{events}\n\n{failure}\n\nshrinking ...")
        })?;
    }
    let violations = texts(&failure.violations);
    let events = failure.trace.to_string();
    let shrunk = swarm::shrink(failure, SHRINK_RUNS_MAX);
    let small = &shrunk.failure;
    let line = json!({
        "seed": seed,
        "failed": 1,
        "violations": violations,
        "events": events.lines().collect::<Vec<_>>(),
        "shrunk": {
            "runs": shrunk.runs,
            "violations": texts(&small.violations),
            "plan": serde_json::from_str::<Value>(&small.plan.to_json()).unwrap_or_default(),
        },
    });
    output::print(format, &line, || {
        let strikes: Vec<Vec<String>> = small
            .plan
            .strikes
            .iter()
            .map(|strike| vec![strike.at_ms.to_string(), format!("{:?}", strike.kind)])
            .collect();
        format!(
            "{small}\n\n{}\n\nSave this plan to a file and run it with `strata-dev sim --plan \
             FILE`:\n{}\n\nshrunk from {faults} faults to {} in {}, {} ms of work",
            output::table(&["ms", "fault"], &strikes),
            small.plan.to_json(),
            small.plan.strikes.len(),
            output::count(shrunk.runs as u64, "run"),
            small.plan.length_ms,
        )
    })?;
    Err(Failure::No(format!("seed {seed} failed")))
}

fn replay(format: Format, path: &Path) -> Outcome {
    let text = read(path)?;
    let (plan, expected) = trace_file::read(&text).map_err(|error| of_file(path, error))?;
    let (_, trace) = plan.run_traced();
    match trace_file::compare(&expected, &trace) {
        Ok(()) => {
            let line = json!({ "seed": plan.seed, "equal": true, "events": trace.count() });
            output::print(format, &line, || {
                format!("equal: {}", output::count(trace.count(), "event"))
            })
        }
        Err(difference) => Err(Failure::No(format!("{}: {difference}", path.display()))),
    }
}

fn read_plan(path: &Path) -> Result<Plan, Failure> {
    Plan::from_json(&read(path)?).map_err(|error| of_file(path, error))
}

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path).map_err(|error| of_file(path, error))
}

fn of_file(path: &Path, error: impl std::fmt::Display) -> Failure {
    Failure::error(format!("{}: {error}", path.display()))
}
