//! Simulates repeated power cuts at arbitrary points.
//!
//! The recovered state must be the state after the last synced batch, or after a later batch. The
//! tests keep all of these states for comparison.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use strata_mutator::by_tier;

use super::generator::BatchGenerator;
use super::mem_dir::MemDir;
use super::{Content, FILE_BYTES, all, change, open_with, put_entry, put_record, write};
use crate::batch::WriteBatch;
use crate::engine::Durability;
use crate::keys;
use crate::raft_log::log::Log;

struct Run {
    dir: MemDir,
    file_bytes: u64,
    log: Log<MemDir>,
    /// The states that recovery may produce: the state after the last synced batch, and the state
    /// after each later batch.
    states: Vec<Content>,
    generator: BatchGenerator,
    rng: ChaCha8Rng,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = MemDir::default();
        let file_bytes = [6 << 10, FILE_BYTES][rng.random_range(0..2)];
        Self {
            log: open_with(&dir, file_bytes),
            dir,
            file_bytes,
            states: vec![Content::new()],
            generator: BatchGenerator::new(rng.random_bool(0.5)),
            rng,
        }
    }

    /// Writes a batch. Returns false if the node stopped during the write.
    fn write(&mut self) -> bool {
        let batch = self.generator.batch(&mut self.rng);
        let is_synced = self.rng.random_bool(0.4);
        let mut state = self.states.last().unwrap().clone();
        change(&mut state, &batch);
        self.states.push(state);
        let durability = match is_synced {
            true => Durability::Synced,
            false => Durability::Unsynced,
        };
        if self.log.write(&batch, durability).is_err() {
            return false;
        }
        if is_synced {
            self.states.drain(..self.states.len() - 1);
        }
        true
    }

    /// Runs the node until a power cut or a kill, and then restarts it.
    fn generation(&mut self) {
        let batches = self.rng.random_range(0..60);
        if self.rng.random_bool(0.7) {
            let changes = self.rng.random_range(0..2 * batches + 6);
            self.dir.stop_after(changes);
        }
        let has_stopped = (0..batches).any(|_| !self.write());
        self.dir.resume();
        if self.rng.random_bool(0.8) {
            self.dir = self.dir.crash(&mut self.rng);
            self.reopen();
            // The state that survived the crash is durable.
            self.states.drain(..self.states.len() - 1);
        } else {
            // Killing the process loses no batch, except possibly the one that was being written.
            let count = self.states.len();
            self.reopen();
            assert!(self.states.len() + usize::from(has_stopped) >= count);
        }
    }

    fn reopen(&mut self) {
        self.log = open_with(&self.dir, self.file_bytes);
        let found = all(&self.log);
        // If the recovered contents match several expected states, continue from the newest match.
        let position = self.states.iter().rposition(|state| *state == found);
        let position = position.unwrap_or_else(|| {
            let lengths: Vec<_> = self.states.iter().map(Content::len).collect();
            panic!(
                "{} keys match none of the states with {lengths:?} keys",
                found.len()
            )
        });
        self.states.truncate(position + 1);
    }
}

#[test]
fn crash_loses_only_a_suffix_of_the_unsynced_batches() {
    for seed in 0..by_tier(25, 150) {
        eprintln!("seed {seed}");
        let mut run = Run::new(seed);
        for _ in 0..25 {
            run.generation();
        }
    }
}

/// Runs a short workload that recycles files, and simulates a crash after each of its file
/// operations in turn.
#[test]
fn crash_after_any_file_operation_keeps_synced_data() {
    for has_long_file in [false, true] {
        let whole = MemDir::default();
        history(&whole, has_long_file, None);
        let counts = whole.counts();
        assert!(counts.generations > counts.created, "{counts:?}");
        for stop in 0..counts.changes {
            let dir = MemDir::default();
            let stopped = history(&dir, has_long_file, Some(stop));
            for seed in 0..by_tier(1, 6) {
                let mut rng = ChaCha8Rng::seed_from_u64(seed);
                let left = dir.crash(&mut rng);
                let log = open_with(&left, FILE_BYTES);
                let found = all(&log);
                let is_state = found == stopped.before || found == stopped.after;
                assert!(is_state, "stopped at {stop}, seed {seed}");
                // The log accepts new writes and keeps the recovered contents.
                write(&log, &put_record("later", b"1"));
                let mut expected = found;
                change(&mut expected, &put_record("later", b"1"));
                assert_eq!(all(&open_with(&left, FILE_BYTES)), expected);
            }
        }
    }
}

/// The two states that recovery may produce after a crash has interrupted the `history` workload.
struct History {
    /// The state after the last acknowledged batch. The field `after` holds this state plus the
    /// interrupted batch.
    before: Content,
    after: Content,
}

/// Writes synced batches that overwrite each other, until the node stops after `stop` file
/// operations.
fn history(dir: &MemDir, has_long_file: bool, stop: Option<usize>) -> History {
    if let Some(stop) = stop {
        dir.stop_after(stop);
    }
    let mut before = Content::new();
    // The simulated crash may happen before the log has been created.
    let Ok(log) = super::try_open(dir, FILE_BYTES) else {
        let after = before.clone();
        return History { before, after };
    };
    for round in 0..60 {
        let batch = history_batch(round, has_long_file);
        let mut after = before.clone();
        change(&mut after, &batch);
        if log.write(&batch, Durability::Synced).is_err() {
            return History { before, after };
        }
        before = after;
    }
    History {
        after: before.clone(),
        before,
    }
}

fn history_batch(round: u64, has_long_file: bool) -> WriteBatch {
    let long = if has_long_file && round.is_multiple_of(8) {
        40_000
    } else {
        3_000
    };
    let mut batch = put_entry(7, round, &vec![round as u8; long]);
    // Truncate the front of the log and overwrite the hard state.
    batch.append(super::delete_entries(7, 0, round.saturating_sub(2)));
    batch.append(put_record(keys::raft_state(7), &round.to_le_bytes()));
    if round == 0 {
        batch.append(put_record(keys::store_ident(), b"written once"));
    }
    batch
}

#[test]
fn unsynced_writes_survive_when_the_process_is_killed() {
    let dir = MemDir::default();
    let mut expected = Content::new();
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let mut generator = BatchGenerator::new(false);
    for _ in 0..40 {
        let log = open_with(&dir, FILE_BYTES);
        assert_eq!(all(&log), expected);
        for _ in 0..rng.random_range(0..20) {
            let batch = generator.batch(&mut rng);
            write(&log, &batch);
            change(&mut expected, &batch);
        }
    }
}

/// A killed process leaves unsynced writes, which the next process can read. Readers assume that
/// recovered data is durable, so opening the log must sync these writes.
#[test]
fn recovered_data_is_durable_after_opening() {
    for seed in 0..50 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = MemDir::default();
        let log = open_with(&dir, FILE_BYTES);
        for index in 0..=seed {
            write(&log, &put_entry(1, index, &[1; 700]));
        }
        drop(log);
        let shown = all(&open_with(&dir, FILE_BYTES));
        assert_eq!(shown.len() as u64, seed + 1);
        let left = dir.crash(&mut rng);
        assert_eq!(all(&open_with(&left, FILE_BYTES)), shown, "seed {seed}");
    }
}

/// Rotating to a new file syncs the previous file. A thread that waits only for records in the
/// previous file therefore does not sync the new file. When this thread updates the synced marker,
/// it must exclude the new file's records, because the marker could reach the disk before those
/// records.
#[test]
fn synced_marker_excludes_unsynced_records_after_rotation() {
    for seed in 0..40 {
        let dir = MemDir::default();
        let log = open_with(&dir, FILE_BYTES);
        let first = put_entry(1, 1, &vec![1; FILE_BYTES as usize * 2 / 3]);
        write(&log, &first);
        write(
            &log,
            &put_entry(1, 2, &vec![2; FILE_BYTES as usize * 2 / 3]),
        );
        log.sync_to(1).unwrap();
        let left = dir.crash(&mut ChaCha8Rng::seed_from_u64(seed));
        let found = all(&open_with(&left, FILE_BYTES));
        let mut expected = Content::new();
        change(&mut expected, &first);
        let key = keys::raft_log(1, 1);
        assert_eq!(found.get(&key[..]), expected.get(&key[..]), "seed {seed}");
    }
}

/// When a process is killed, the next process can read its unsynced writes. A sync by the next
/// process must therefore make those writes durable too.
#[test]
fn sync_also_persists_unsynced_writes_of_the_previous_process() {
    for seed in 0..50 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let dir = MemDir::default();
        let log = open_with(&dir, FILE_BYTES);
        for index in 0..seed {
            write(&log, &put_entry(1, index, &[1; 700]));
        }
        drop(log);
        let log = open_with(&dir, FILE_BYTES);
        match seed % 2 {
            0 => log.make_durable().unwrap(),
            _ => super::write_synced(&log, &put_entry(2, 1, b"next")),
        }
        let expected = all(&log);
        let left = dir.crash(&mut rng);
        assert_eq!(all(&open_with(&left, FILE_BYTES)), expected, "seed {seed}");
    }
}

/// All records have the same length. If a new record overwrote a torn one in place, the stale
/// records after it would line up and look valid again.
#[test]
fn records_after_a_torn_record_never_reappear() {
    let mut gaps = 0;
    for seed in 0..60 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut dir = MemDir::default();
        let mut expected = Content::new();
        for generation in 0..20 {
            let log = open_with(&dir, FILE_BYTES);
            assert_eq!(all(&log), expected, "seed {seed}, generation {generation}");
            let mut states = vec![expected];
            let count = rng.random_range(1..8);
            for index in 0..count {
                let batch = put_entry(1, index, &[generation; 900]);
                let mut state = states[index as usize].clone();
                change(&mut state, &batch);
                states.push(state);
                write(&log, &batch);
            }
            dir = dir.crash(&mut rng);
            let log = open_with(&dir, FILE_BYTES);
            expected = all(&log);
            let kept = states.iter().position(|state| *state == expected);
            gaps += usize::from(kept.unwrap() + 1 < states.len());
            // Write and sync a new record with the same length and sequence number as the torn
            // record.
            let batch = put_entry(2, u64::from(generation), &[generation; 900]);
            super::write_synced(&log, &batch);
            change(&mut expected, &batch);
            dir = dir.crash(&mut rng);
        }
    }
    assert!(gaps > 200, "{gaps} crashes tore a record");
}
