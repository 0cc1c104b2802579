//! Salvages copies of a data directory, each of which has one file deleted or one bit flipped.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use strata_backup::Space;
use strata_backup::archive::Reader;
use strata_keys::{memcomparable, range_contains};
use strata_proto::kvrpcpb::KeyRange;

use super::*;

const SPACES: [Space; 2] = [Space::RawV1, Space::TxnV1];
const KEYS: u64 = 600;
/// The range of key numbers that each round of writes overwrites or deletes. Each round except the
/// last is flushed to its own SST files. The last round's writes exist only in the logs.
const ROUNDS: [Range<u64>; 3] = [0..KEYS, 200..300, 400..500];

/// The keys whose values are in blob files. No later round changes them.
const BLOBS: [u64; 3] = [50, 350, 550];

type Pairs = BTreeMap<(Space, Bytes), Bytes>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    Missing,
    FirstByte,
    MiddleByte,
    LastByte,
}

impl Damage {
    fn apply(self, file: &Path) {
        let mut bytes = fs::read(file).unwrap();
        // Ignore trailing zeros when choosing the byte to damage, because log files are padded with
        // them.
        let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let offset = match self {
            Damage::Missing => return fs::remove_file(file).unwrap(),
            Damage::FirstByte => 0,
            Damage::MiddleByte => last / 2,
            Damage::LastByte => last,
        };
        if let Some(byte) = bytes.get_mut(offset) {
            *byte ^= 0x10;
        }
        fs::write(file, bytes).unwrap();
    }
}

fn key(number: u64) -> Bytes {
    format!("key/{number:04}").into()
}

/// Starts a cluster, performs all rounds of writes, and kills the nodes. Returns the cluster, and
/// the expected data after each round.
async fn written() -> (Cluster, Vec<Pairs>) {
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let (mut pairs, mut states) = (Pairs::new(), Vec::new());
    for (round, numbers) in (0..).zip(ROUNDS) {
        if round > 0 {
            for id in cluster.ids() {
                cluster.stop(id, nix::sys::signal::Signal::SIGTERM).await;
            }
            cluster.start_all();
            cluster.wait_ready().await;
        }
        let raw = cluster.client().await;
        let v1 = transactions(&raw, ApiVersion::V1);
        for numbers in Vec::from_iter(numbers).chunks(50) {
            let (deleted, kept) = numbers.split_at(if round == 0 { 0 } else { 10 });
            let deleted = Vec::from_iter(deleted.iter().map(|n| key(*n)));
            let bytes = |n| if BLOBS.contains(&n) { 10_000 } else { 300 };
            let value = |n: u64| random_bytes(round * KEYS + n, bytes(n));
            let kept = Vec::from_iter(kept.iter().map(|n| (key(*n), value(*n))));
            eventually("a commit", || {
                v1.run(async |txn| {
                    for key in &deleted {
                        txn.delete(key).await?;
                    }
                    for (key, value) in &kept {
                        txn.put(key, value.clone()).await?;
                    }
                    Ok(())
                })
            })
            .await;
            eventually("a batch", || raw.batch_put(kept.clone(), 0)).await;
            for key in &deleted {
                eventually("a deletion", || raw.delete(key)).await;
            }
            pairs.retain(|(_, key), _| !deleted.contains(key));
            for space in SPACES {
                pairs.extend(
                    kept.iter()
                        .map(|(key, value)| ((space, key.clone()), value.clone())),
                );
            }
        }
        v1.flush().await;
        cluster.assert_replicas_equal().await;
        states.push(pairs.clone());
    }
    cluster.kill_all();
    (cluster, states)
}

struct Rescued {
    pairs: Pairs,
    missing: Vec<KeyRange>,
}

impl Rescued {
    fn read(file: &Path) -> Self {
        let (mut reader, mut pairs) = (
            Reader::new(fs::File::open(file).unwrap()).unwrap(),
            Pairs::new(),
        );
        while let Some(block) = reader.next_block().unwrap() {
            pairs.extend(
                block
                    .pairs
                    .into_iter()
                    .map(|pair| ((block.space, pair.key), pair.value)),
            );
        }
        let missing = reader.header().missing.clone();
        Rescued { pairs, missing }
    }

    fn lists_as_missing(&self, (space, key): &(Space, Bytes)) -> bool {
        let compared = match space {
            Space::RawV1 => key.to_vec(),
            _ => memcomparable::encode(key),
        };
        let mut gaps = self.missing.iter();
        gaps.any(|gap| range_contains(&gap.start_key, &gap.end_key, &compared))
    }

    /// Returns whether `space` has lost keys in the middle of its range: its first and last keys
    /// are present, but some other expected key is missing.
    fn has_inner_gap(&self, space: Space, expected: &Pairs) -> bool {
        let has = |number| self.pairs.contains_key(&(space, key(number)));
        let is_lost = |key: &(Space, Bytes)| key.0 == space && !self.pairs.contains_key(key);
        !self.missing.is_empty() && has(0) && has(KEYS - 1) && expected.keys().any(is_lost)
    }
}

fn holds_data(file: &str) -> bool {
    [".sst", ".log", "MANIFEST"]
        .iter()
        .any(|part| file.contains(part))
}

/// Returns the test cases: every combination of a file in `directory` and a kind of damage.
fn cases(directory: &Path) -> Vec<(PathBuf, Damage)> {
    let mut cases = Vec::new();
    for path in files(directory).into_keys() {
        let file = path.strip_prefix(directory).unwrap();
        let mut kinds = vec![Damage::Missing, Damage::MiddleByte];
        if holds_data(text(file)) {
            kinds.extend([Damage::FirstByte, Damage::LastByte]);
        }
        if !text(file).contains("LOG.old") {
            cases.extend(kinds.into_iter().map(|damage| (file.to_owned(), damage)));
        }
    }
    cases
}

async fn assert_damage_is_contained(id: u64, raft_directory: &str) {
    let (cluster, states) = written().await;
    let (flushed, latest) = (&states[1], &states[2]);
    let (original, healthy) = (&cluster.spec(id).dir, &cluster.spec(3).dir);
    assert!(original.join(raft_directory).exists());
    let (mut inner_gaps, mut partial_logs) = (BTreeSet::new(), 0);
    let mut lost_blobs = BTreeSet::new();
    for (file, damage) in cases(original) {
        let scratch = tempfile::tempdir().unwrap();
        let (node, archive) = (scratch.path().join("node"), scratch.path().join("archive"));
        copy_directory(original, &node);
        damage.apply(&node.join(&file));
        let (before, done) = (files(&node), salvage(&archive, &[&node]));
        let (name, case) = (text(&file), format!("{file:?}, {damage:?}: {done:?}"));
        assert!(files(&node) == before, "the directory has changed: {case}");
        assert!(!done.stderr.contains("strata-salvage-"), "{case}");
        if done.code == 3 {
            assert!(
                name.starts_with("kv/MANIFEST") && damage != Damage::LastByte,
                "{case}"
            );
        } else {
            let rescued = Rescued::read(&archive);
            assert_eq!(done.code, i32::from(!rescued.missing.is_empty()), "{case}");
            if rescued.pairs == *latest {
                continue;
            }
            let is_blob = name.ends_with(".blob");
            assert!(is_blob || holds_data(name), "{case}");
            if is_blob {
                let lost =
                    Vec::from_iter(latest.keys().filter(|key| !rescued.pairs.contains_key(key)));
                assert!(
                    lost.iter().all(|lost| BLOBS.map(key).contains(&lost.1)),
                    "{lost:?}: {case}"
                );
                assert!(
                    damage == Damage::Missing || lost.len() == 1,
                    "{lost:?}: {case}"
                );
                lost_blobs.extend(lost.into_iter().map(|lost| (lost.0, damage)));
            }
            for key in states[0].keys() {
                let (found, expected) = (rescued.pairs.get(key), latest.get(key));
                let is_reported = done.stderr.contains("outdated")
                    || (found.is_none() && rescued.lists_as_missing(key));
                assert!(found == expected || is_reported, "{key:?}: {case}");
                if name.starts_with(raft_directory) {
                    assert!(
                        found == expected || found == flushed.get(key),
                        "{key:?}: {case}"
                    );
                }
            }
            partial_logs +=
                u32::from(name.starts_with(raft_directory) && rescued.pairs != *flushed);
            let with_gap = SPACES
                .into_iter()
                .filter(|space| !is_blob && rescued.has_inner_gap(*space, latest));
            inner_gaps.extend(with_gap.map(|space| (space, damage)));
        }
        assert!(done.stderr.contains(text(&node)), "{case}");
        let done = salvage(&archive, &[&node, healthy]).expect(0);
        assert!(
            Rescued::read(&archive).pairs == *latest,
            "{done:?} after {case}"
        );
    }
    for space in SPACES {
        for damage in [Damage::Missing, Damage::MiddleByte, Damage::LastByte] {
            assert!(inner_gaps.contains(&(space, damage)), "{inner_gaps:?}");
        }
    }
    assert!(partial_logs > 0);
    assert_eq!(lost_blobs.len(), 2 * SPACES.len(), "{lost_blobs:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_with_rocksdb_engine_limits_the_loss_from_a_damaged_file() {
    assert_damage_is_contained(1, "raftdb").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_with_log_engine_limits_the_loss_from_a_damaged_file() {
    assert_damage_is_contained(2, "raft").await;
}
