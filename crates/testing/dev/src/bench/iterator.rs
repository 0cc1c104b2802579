//! `strata-dev bench iterator`: fills a temporary data engine and iterates over it on one thread.
//!
//! This shows the lowest possible cost of a scan, because no server is involved. The engine and its
//! encoding are the same as on a node with default settings. As in `bench scan`, each scan starts
//! at a random key and its result is verified.

use super::args::IteratorArgs;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use strata::bench::{Kind, Plan, command_line};
use strata::exit::{Failure, Outcome};
use strata::{Format, output};
use strata_proto::stratapb::RawSpace;
use strata_storage::keys;
use strata_storage::{
    Direction, Durability, Engine, EngineError, EngineOptions, ReadView, RocksEngine, WriteBatch,
    raw_value,
};

/// Size of each write batch when filling the engine.
const BATCH_BYTES: usize = 1 << 20;
const SPACE: RawSpace = RawSpace::RawV1;

/// A directory that is removed on drop.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Counters for one run.
#[derive(Debug, Default, PartialEq, Eq)]
struct Visited {
    scans: u64,
    keys: u64,
    /// Number of scans that returned unexpected pairs.
    wrong: u64,
}

/// Fills the engine, measures the scans and prints the result.
///
/// # Errors
/// A usage error if `--limit` exceeds `--keys`, exit code 1 if a scan returns wrong data, and an
/// error if the engine or its directory fails.
pub fn run(format: Format, args: &IteratorArgs) -> Outcome {
    if args.keys < args.limit {
        return Err(Failure::CommandLine(format!(
            "--keys {} is less than --limit {}: raise --keys",
            args.keys, args.limit
        )));
    }
    let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let dir = ScratchDir(parent.join(format!("strata-bench-{}", std::process::id())));
    std::fs::create_dir_all(&dir.0).map_err(|error| {
        Failure::error(format!(
            "cannot create {}: {error}; choose another --dir",
            dir.0.display()
        ))
    })?;
    let engine = RocksEngine::open(&dir.0, &EngineOptions::default()).map_err(Failure::error)?;
    let plan = Plan::without_regions(Kind::Get, args.keys, args.value_size);
    fill(&engine, &plan).map_err(Failure::error)?;
    let started = Instant::now();
    let until = started + Duration::from_secs(args.seconds);
    let is_first = std::cell::Cell::new(true);
    let is_due = || is_first.replace(false) || Instant::now() < until;
    let visited = iterate(&engine, &plan, args.limit, is_due).map_err(Failure::error)?;
    let seconds = started.elapsed().as_secs_f64();
    print(format, args, &visited, seconds)?;
    if visited.wrong > 0 {
        return Err(Failure::No(format!(
            "{} scans did not return the data written",
            visited.wrong
        )));
    }
    Ok(())
}

fn print(format: Format, args: &IteratorArgs, visited: &Visited, seconds: f64) -> Outcome {
    let keys_per_second = visited.keys as f64 / seconds.max(f64::EPSILON);
    let row = json!({
        "target": "rocksdb",
        "kind": "iterator",
        "command": command_line(),
        "seconds": seconds,
        "value_size": args.value_size,
        "keys": args.keys,
        "keys_per_call": args.limit,
        "calls": visited.scans,
        "operations": visited.keys,
        "ops_per_second": keys_per_second,
        "wrong_answers": visited.wrong,
    });
    output::print(format, &row, || {
        format!(
            "iterator: {keys_per_second:.0} keys/s  {} wrong scans\n\
             {} keys in {} scans in {seconds:.1} s by one thread, values of {} bytes",
            visited.wrong, visited.keys, visited.scans, args.value_size
        )
    })
}

/// Writes all keys of the plan, and makes them durable.
fn fill(engine: &RocksEngine, plan: &Plan) -> Result<(), EngineError> {
    let mut batch = WriteBatch::new();
    for index in 0..plan.keys() {
        let key = keys::raw_key(SPACE, &plan.key(index));
        let value = raw_value::encode(&plan.value(index), None);
        batch.put(keys::raw_cf(SPACE), key, value);
        if batch.approximate_bytes() >= BATCH_BYTES {
            engine.write(&batch, Durability::Unsynced)?;
            batch.clear();
        }
    }
    engine.write(&batch, Durability::Synced)
}

/// Repeatedly scans `limit` keys from a random start key, while `should_continue` returns true.
fn iterate(
    engine: &RocksEngine,
    plan: &Plan,
    limit: u64,
    should_continue: impl Fn() -> bool,
) -> Result<Visited, EngineError> {
    let mut random = ChaCha8Rng::seed_from_u64(limit);
    let mut visited = Visited::default();
    while should_continue() {
        let first = random.random_range(0..=plan.keys() - limit);
        let start = keys::raw_key(SPACE, &plan.key(first));
        let mut index = first;
        let mut correct = true;
        let cf = keys::raw_cf(SPACE);
        engine.scan(cf, &start, None, Direction::Forward, &mut |key, value| {
            let key = keys::parse_raw_key(SPACE, key);
            let value = raw_value::decode(value).ok().map(|decoded| decoded.value);
            correct &= key.as_deref() == Some(&plan.key(index)[..]);
            correct &= value == Some(&plan.value(index)[..]);
            index += 1;
            if index == first + limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        visited.scans += 1;
        visited.keys += index - first;
        visited.wrong += u64::from(!correct || index != first + limit);
    }
    Ok(visited)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn open(dir: &std::path::Path) -> RocksEngine {
        RocksEngine::open(dir, &EngineOptions::default()).unwrap()
    }

    fn times(count: u64) -> impl Fn() -> bool {
        let left = Cell::new(count);
        move || {
            let should_continue = left.get() > 0;
            left.set(left.get().saturating_sub(1));
            should_continue
        }
    }

    #[test]
    fn iterator_benchmark_detects_a_missing_key() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        let plan = Plan::without_regions(Kind::Get, 50, 16);
        fill(&engine, &plan).unwrap();
        let visited = iterate(&engine, &plan, 50, times(3)).unwrap();
        let expected = Visited {
            scans: 3,
            keys: 150,
            wrong: 0,
        };
        assert_eq!(visited, expected);
        let mut batch = WriteBatch::new();
        batch.delete(keys::raw_cf(SPACE), keys::raw_key(SPACE, &plan.key(20)));
        engine.write(&batch, Durability::Unsynced).unwrap();
        assert_eq!(iterate(&engine, &plan, 50, times(3)).unwrap().wrong, 3);
    }
}
