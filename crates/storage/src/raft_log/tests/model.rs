//! Writes random batches to the log and the in-memory engine, and checks that their reads agree.

use std::ops::ControlFlow;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use strata_mutator::by_tier;

use super::generator::{self, BatchGenerator};
use super::mem_dir::MemDir;
use super::{FILE_BYTES, open_with};
use crate::engine::{Cf, Direction, Durability, Engine, EngineError, EngineKind, ReadView};
use crate::mem::MemEngine;
use crate::raft_log::files::LogDir;
use crate::raft_log::log::Log;
use crate::raft_log::recovery::LiveFile;

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;
type Range<'a> = (&'a [u8], Option<&'a [u8]>);
type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Collects up to `limit` pairs from a scan.
fn pairs(limit: usize, scan: impl FnOnce(Visitor<'_>)) -> Pairs {
    let mut found = Vec::new();
    scan(&mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        if found.len() == limit {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    found
}

fn compare_range(log: &Log<MemDir>, model: &impl ReadView, range: Range<'_>, limit: usize) {
    for direction in [Direction::Forward, Direction::Backward] {
        let found = pairs(limit, |visit| {
            log.scan(Cf::RaftLog, range, direction, visit).unwrap();
        });
        let expected = pairs(limit, |visit| {
            let (start, end) = range;
            model
                .scan(Cf::RaftLog, start, end, direction, visit)
                .unwrap();
        });
        assert_eq!(found, expected, "{direction:?} in {range:?} up to {limit}");
    }
}

fn compare(log: &Log<MemDir>, model: &impl ReadView, rng: &mut ChaCha8Rng) {
    compare_range(log, model, (b"", None), usize::MAX);
    for _ in 0..10 {
        let (start, end) = (generator::key(rng), generator::key(rng));
        let found = log.get(Cf::RaftLog, &start).unwrap();
        let expected = model.get(Cf::RaftLog, &start).unwrap();
        assert_eq!(found.as_deref(), expected.as_deref(), "under {start:?}");
        let limit = [1, 3, usize::MAX][rng.random_range(0..3)];
        compare_range(log, model, (&start, Some(&end)), limit);
        compare_range(log, model, (&start, None), limit);
    }
}

struct Run {
    dir: MemDir,
    file_bytes: u64,
    log: Log<MemDir>,
    model: MemEngine,
    /// The files that slow readers hold, and that the log therefore cannot recycle.
    readers: Vec<Vec<LiveFile<<MemDir as LogDir>::File>>>,
    generator: BatchGenerator,
    rng: ChaCha8Rng,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = MemDir::default();
        let file_bytes = [8 << 10, FILE_BYTES, 300 << 10][rng.random_range(0..3)];
        Self {
            log: open_with(&dir, file_bytes),
            dir,
            file_bytes,
            model: MemEngine::new(EngineKind::Raft),
            readers: Vec::new(),
            generator: BatchGenerator::new(rng.random_bool(0.5)),
            rng,
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..40) {
            0 => self.readers.push(self.log.live_files()),
            1 if !self.readers.is_empty() => {
                self.readers.remove(0);
                compare(&self.log, &self.model, &mut self.rng);
            }
            2 => {
                // Simulate a restart after the process was killed. No write is lost.
                self.log = open_with(&self.dir, self.file_bytes);
                // The reopened log does not know about older readers, and may recycle their files.
                self.readers.clear();
            }
            3..6 => compare(&self.log, &self.model, &mut self.rng),
            _ => {
                let batch = self.generator.batch(&mut self.rng);
                let durability = match self.rng.random_bool(0.3) {
                    true => Durability::Synced,
                    false => Durability::Unsynced,
                };
                self.log.write(&batch, durability).unwrap();
                self.model.write(&batch, durability).unwrap();
            }
        }
    }
}

#[test]
fn log_matches_the_in_memory_engine() {
    let (mut reused, mut removed) = (0, 0);
    for seed in 0..by_tier(12, 60) {
        eprintln!("seed {seed}");
        let mut run = Run::new(seed);
        for _ in 0..600 {
            run.step();
        }
        run.readers.clear();
        compare(&run.log, &run.model, &mut run.rng);
        run.log = open_with(&run.dir, run.file_bytes);
        compare(&run.log, &run.model, &mut run.rng);
        let counts = run.dir.counts();
        let files = run.dir.numbers().len();
        // A generation is one use of a file. If there are far more generations than created files,
        // then files were recycled.
        reused += usize::from(counts.generations > 2 * counts.created);
        removed += usize::from(counts.created > files);
    }
    let least = by_tier(4, 20);
    assert!(reused > least && removed > least, "{reused} {removed}");
}

#[test]
fn empty_log_has_no_keys_and_no_files() {
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    let model = MemEngine::new(EngineKind::Raft);
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    compare(&log, &model, &mut rng);
    log.make_durable().unwrap();
    log.write(&Default::default(), Durability::Synced).unwrap();
    // Nothing is written before the first batch.
    assert!(dir.numbers().is_empty());
    assert_eq!(log.used_bytes(), 0);
}

#[test]
fn batch_with_a_foreign_column_family_is_refused_entirely() {
    let dir = MemDir::default();
    let log = open_with(&dir, FILE_BYTES);
    let foreign = EngineError::ForeignColumnFamily {
        engine: EngineKind::Raft,
        cf: Cf::Lock,
    };
    assert_eq!(log.get(Cf::Lock, b"a"), Err(foreign.clone()));
    let mut batch = super::put_record("a", b"1");
    batch.put(Cf::Lock, "a", "1");
    assert_eq!(log.write(&batch, Durability::Synced), Err(foreign.clone()));
    let visit = &mut |_: &[u8], _: &[u8]| panic!("visited");
    let scanned = log.scan(Cf::Lock, (b"", None), Direction::Forward, visit);
    assert_eq!(scanned, Err(foreign));
    assert_eq!(super::all(&log), Default::default());
    super::write_synced(&log, &super::put_record("a", b"1"));
    assert_eq!(super::get(&log, b"a").unwrap().as_deref(), Some(&b"1"[..]));
}
