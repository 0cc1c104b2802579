//! The filters of write records must skip tables, and never hide a record.

use proptest::prelude::*;
use rocksdb::PerfMetric::BloomSstMissCount;
use rocksdb::{Options, SliceTransform, SstFileWriter};
use tempfile::TempDir;

use super::same_results::scan;
use super::work::{count, write};
use super::*;
use crate::engine::EngineKind;
use crate::keys::mvcc_key;
use crate::mem::MemEngine;
use crate::snapshot::{DiskFiles, SnapshotEngine as _, TableWriter as _};

/// Keys that are prefixes of each other, around the ends of groups, and keys that resemble markers.
const KEYS: [&[u8]; 9] = [
    b"",
    b"\0",
    b"x\0\0\x01",
    b"x\0\0\x01abc",
    b"x\0\0\x01abc\0",
    b"x\0\0\x01abc\0\xf7",
    b"x\0\0\x01abc\0\xff\xff\xff\xff\xff\xff\xff\xff",
    b"x\0\0\x02",
    b"\xff",
];
const TIMESTAMPS: [u64; 4] = [0, 1, 1 << 40, u64::MAX];

#[derive(Clone, Copy, Debug)]
enum Writer {
    Memtable,
    Snapshot,
    /// Writes filters of whole keys, as 0.6.0 does.
    Released,
    /// A planted fault: its prefixes lack their last byte.
    Faulty,
}

#[derive(Clone, Debug)]
enum Step {
    Put(Writer, Vec<Vec<u8>>),
    Delete(Vec<u8>),
    DeleteRange(Vec<u8>, Vec<u8>),
    Flush,
    Compact,
}

struct Both {
    cf: Cf,
    memory: MemEngine,
    disk: RocksEngine,
    dir: TempDir,
    puts: usize,
}

fn released_options() -> Options {
    let mut format = options::table_format(EngineKind::Kv);
    format.set_bloom_filter(options::BLOOM_BITS, false);
    format.set_partition_filters(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&format);
    options
}

impl Both {
    fn new(cf: Cf) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(&dir.path().join("kv")).unwrap();
        // A store writes its identity first. Compactions ignore a snapshot from before any write.
        put(&disk, Cf::Raft, "ident", "", Durability::Unsynced);
        Self {
            cf,
            memory: MemEngine::new(EngineKind::Kv),
            disk,
            dir,
            puts: 0,
        }
    }

    fn write(&self, fill: impl Fn(&mut WriteBatch)) {
        write(&self.memory, &fill);
        write(&self.disk, &fill);
    }

    fn put(&mut self, writer: Writer, mut keys: Vec<Vec<u8>>) {
        keys.sort();
        keys.dedup();
        self.puts += 1;
        let (cf, name) = (self.cf, self.puts.to_string());
        let fill = |batch: &mut WriteBatch| {
            keys.iter()
                .for_each(|key| batch.put(cf, key.clone(), name.clone()))
        };
        write(&self.memory, fill);
        let files = DiskFiles::open(&self.dir.path().join("tables")).unwrap();
        match writer {
            Writer::Memtable => return write(&self.disk, fill),
            Writer::Snapshot => {
                let mut table = RocksEngine::table_writer(&files, &name, cf).unwrap();
                keys.iter()
                    .for_each(|key| table.put(key, name.as_bytes()).unwrap());
                table.finish().unwrap();
            }
            Writer::Released | Writer::Faulty => {
                let mut options = released_options();
                if matches!(writer, Writer::Faulty) {
                    options.set_prefix_extractor(SliceTransform::create(
                        version_filter::NAME,
                        |key| &key[..key.len() - 9],
                        None,
                    ));
                }
                let mut table = SstFileWriter::create(&options);
                table.open(files.path(&name)).unwrap();
                keys.iter().for_each(|key| table.put(key, &name).unwrap());
                table.finish().unwrap();
            }
        }
        self.disk.ingest_table(&files, &name, cf).unwrap();
    }
}

/// Compares the scans between the bounds of each key, and from them to the end of the data.
fn compare(memory: &impl ReadView, disk: &impl ReadView, cf: Cf) -> Result<(), TestCaseError> {
    for key in KEYS {
        let mut bounds = Vec::from(TIMESTAMPS.map(|ts| mvcc_key(key, Some(ts))));
        bounds.extend([mvcc_key(key, None), after_versions(key), b"{".to_vec()]);
        for start in &bounds {
            prop_assert_eq!(memory.get(cf, start), disk.get(cf, start));
            for end in &bounds {
                for direction in [Direction::Forward, Direction::Backward] {
                    let range = (&start[..], Some(&end[..]));
                    prop_assert_eq!(
                        scan(memory, cf, range, direction, usize::MAX),
                        scan(disk, cf, range, direction, usize::MAX)
                    );
                }
            }
        }
    }
    Ok(())
}

fn after_versions(key: &[u8]) -> Vec<u8> {
    strata_keys::successor(&mvcc_key(key, Some(0)))
}

fn run(cf: Cf, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let (mut both, mut snapshots) = (Both::new(cf), Vec::new());
    for step in steps {
        match step {
            Step::Put(writer, keys) => both.put(writer, keys),
            Step::Delete(key) => both.write(|batch| batch.delete(cf, key.clone())),
            Step::DeleteRange(start, end) => {
                both.write(|batch| batch.delete_range(cf, start.clone(), end.clone()))
            }
            Step::Flush => {
                snapshots.push((both.memory.snapshot(), both.disk.snapshot()));
                both.disk.flush().unwrap();
            }
            Step::Compact => both.disk.compact(cf).unwrap(),
        }
        compare(&both.memory, &both.disk, cf)?;
    }
    for (memory, disk) in snapshots {
        compare(&memory, &disk, cf)?;
    }
    drop(both.disk);
    let with = OpenWith::new(&options(), false);
    let dir = both.dir.path().join("kv");
    let reader = RocksEngine::open_read_only(EngineKind::Kv, &dir, None, &options(), with).unwrap();
    compare(&both.memory, &reader, cf)
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    use proptest::collection::vec;
    use proptest::sample::select;
    // Some records are cut short, so that they have no timestamp or no prefix.
    let record = || {
        (
            select(&KEYS[..]),
            select(&TIMESTAMPS[..]),
            select(&[0, 0, 0, 0, 3, 8, 9][..]),
        )
            .prop_map(|(key, ts, cut)| {
                let whole = mvcc_key(key, Some(ts));
                whole[..whole.len() - cut].to_vec()
            })
    };
    let writer = select(&[Writer::Memtable, Writer::Snapshot, Writer::Released][..]);
    let step = prop_oneof![
        6 => (writer, vec(record(), 1..8)).prop_map(|(writer, keys)| Step::Put(writer, keys)),
        2 => record().prop_map(Step::Delete),
        1 => (record(), record()).prop_map(|(start, end)| Step::DeleteRange(start, end)),
        2 => Just(Step::Flush),
        1 => Just(Step::Compact),
    ];
    vec(step, 1..20)
}

proptest! {
    #![proptest_config(crate::proptest_config::seeded(40))]

    #[test]
    fn versions_match_the_in_memory_engine(steps in steps(), is_v2: bool) {
        run(if is_v2 { Cf::Write2 } else { Cf::Write }, steps)?;
    }
}

#[test]
fn comparison_detects_a_filter_that_hides_versions() {
    let put = |writer| vec![Step::Put(writer, vec![mvcc_key(KEYS[3], Some(1))])];
    run(Cf::Write, put(Writer::Snapshot)).unwrap();
    run(Cf::Write, put(Writer::Faulty)).unwrap_err();
}

/// The filters have many partitions, some of which end between the versions of a key.
#[test]
fn large_table_is_skipped_only_for_absent_keys_and_can_be_read_without_prefixes() {
    for writer in [Writer::Memtable, Writer::Snapshot] {
        let mut both = Both::new(Cf::Write);
        let record = |key: u32, ts| mvcc_key(&key.to_be_bytes(), Some(ts));
        let records =
            Vec::from_iter((0..20_000).flat_map(|key| [4, 2].map(|ts| record(2 * key, ts))));
        both.put(writer, records.clone());
        both.disk.flush().unwrap();
        let snapshot = both.disk.snapshot();
        let skipped = count(BloomSstMissCount, || {
            for key in 0..40_000 {
                for (ts, versions) in [(u64::MAX, 2), (3, 1)] {
                    let range = (&record(key, ts)[..], Some(&record(key, 0)[..]));
                    let found = scan(&snapshot, Cf::Write, range, Direction::Forward, 9).unwrap();
                    assert_eq!(
                        found.len(),
                        if key % 2 == 0 { versions } else { 0 },
                        "key {key}"
                    );
                }
            }
        });
        assert!(skipped > 38_000, "{skipped} of 40,000 reads");

        drop((snapshot, both.disk));
        let (path, name) = (both.dir.path().join("kv"), Cf::Write.name());
        let families = [(name, released_options())];
        let old =
            Database::open_cf_with_opts_for_read_only(&Options::default(), path, families, false)
                .unwrap();
        let family = old.cf_handle(name).unwrap();
        let mut iterator = old.raw_iterator_cf(&family);
        for (key, next) in records.iter().zip(&records[1..]) {
            assert!(old.get_cf(&family, key).unwrap().is_some());
            iterator.seek(strata_keys::successor(key));
            assert_eq!(iterator.key(), Some(&next[..]));
        }
        for key in 0..19_999 {
            iterator.seek(record(2 * key + 1, 0));
            assert_eq!(iterator.key(), Some(&record(2 * key + 2, 4)[..]));
        }
    }
}
