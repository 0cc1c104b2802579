//! Tests how much a get reads from disk when the data exceeds the block cache.

use rocksdb::PerfMetric::{BlockReadByte, BloomMemtableMissCount, BloomSstMissCount};

use super::work::{count, key, noise, write};
use super::*;
use crate::snapshot::{DiskFiles, SnapshotEngine as _, TableWriter as _};

/// Number of keys. It is chosen so that their bloom filter is about twice as large as the cache.
const KEYS: u64 = 400_000;

fn open_with_small_cache(directory: &Path) -> RocksEngine {
    let options = EngineOptions {
        block_cache_bytes: 256 << 10,
        open_files_max: 20,
        ..EngineOptions::default()
    };
    RocksEngine::open(directory, &options).unwrap()
}

fn assert_gets_read_little(engine: &RocksEngine) {
    let get = |n: u64| {
        assert!(
            engine
                .get(Cf::Raw, &key(n * 7919 % KEYS))
                .unwrap()
                .is_some()
        )
    };
    let bytes = count(BlockReadByte, || (0..1000).for_each(get)) / 1000;
    assert!((1..20_000).contains(&bytes), "{bytes} bytes for each get");
}

#[test]
fn get_reads_a_few_small_blocks_of_a_large_table() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open_with_small_cache(directory.path());
    write(&engine, |b| {
        (0..KEYS).for_each(|n| b.put(Cf::Raw, key(n), "value"))
    });
    engine.compact(Cf::Raw).unwrap();
    assert_gets_read_little(&engine);
    assert!(engine.cached_bytes(Cf::Raw) <= 256 << 10);
}

#[test]
fn get_reads_few_bytes_from_an_unpartitioned_table() {
    let directory = tempfile::tempdir().unwrap();
    let mut format = rocksdb::BlockBasedOptions::default();
    format.set_bloom_filter(10.0, false);
    let mut options = rocksdb::Options::default();
    options.set_block_based_table_factory(&format);
    let (mut table, path) = (
        rocksdb::SstFileWriter::create(&options),
        directory.path().join("table"),
    );
    table.open(&path).unwrap();
    (0..KEYS).for_each(|n| table.put(key(n), "value").unwrap());
    table.finish().unwrap();
    let engine = open_with_small_cache(&directory.path().join("kv"));
    assert!(engine.ingest(Cf::Raw, &path, true).is_ok());
    assert_gets_read_little(&engine);
}

#[test]
fn ingested_snapshot_table_filters_absent_keys() {
    let directory = tempfile::tempdir().unwrap();
    let files = DiskFiles::open(&directory.path().join("snapshots")).unwrap();
    let mut table = RocksEngine::table_writer(&files, "table", Cf::Raw).unwrap();
    (0..10_000).for_each(|n| table.put(&key(2 * n), b"value").unwrap());
    table.finish().unwrap();
    let engine = open_with_small_cache(&directory.path().join("kv"));
    engine.ingest_table(&files, "table", Cf::Raw).unwrap();
    let filtered = count(BloomSstMissCount, || {
        for n in 0..20_000 {
            let found = engine.get(Cf::Raw, &key(n)).unwrap();
            assert_eq!(found.is_none(), n % 2 == 1, "key {n}");
        }
    });
    assert!(filtered > 9500, "{filtered} of 10,000 absent keys");
}

/// There are more tables than the engine may keep open, so gets encounter every kind of cache miss:
/// unopened tables, uncached index partitions and uncached data blocks.
#[test]
fn cache_only_get_returns_the_latest_value_or_a_cache_miss() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open_with_small_cache(directory.path());
    write(&engine, |b| {
        (0..2000).for_each(|n| b.put(Cf::Raw, key(n), "old"))
    });
    engine.compact(Cf::Raw).unwrap();
    engine.stall_writes(Cf::Raw, false);
    for n in 0..2000 {
        write(&engine, |b| b.put(Cf::Raw, key(n), noise(n, 1000)));
        if n % 25 == 24 {
            engine.flush().unwrap();
        }
    }
    let _paused = super::nonblocking::HangingOpen::start();
    let (snapshot, mut hits) = (engine.snapshot(), 0);
    for n in (0..2000).map(|n| n / 4 * 7919 % 2000) {
        let expected = Ok(Some(noise(n, 1000).into()));
        let cached_gets = || {
            for view in [&engine as &dyn ReadView, &snapshot] {
                let found = view.get_cached(Cf::Raw, &key(n));
                assert!(
                    found == expected || found == Err(EngineError::NotCached),
                    "{found:?}"
                );
                hits += u64::from(found.is_ok());
            }
        };
        assert_eq!(count(BlockReadByte, cached_gets), 0);
        assert_eq!(engine.get(Cf::Raw, &key(n)), expected);
    }
    assert!((100..3900).contains(&hits), "{hits} hits of 4,000");
}

#[test]
fn raw_get_skips_a_memtable_without_its_key_but_sees_its_range_deletions() {
    for cf in [Cf::Raw, Cf::Raw2] {
        let directory = tempfile::tempdir().unwrap();
        let engine = open_with_small_cache(directory.path());
        write(&engine, |b| {
            (0..20_000).for_each(|n| b.put(cf, key(n), "value"))
        });
        engine.flush().unwrap();
        write(&engine, |b| b.delete_range(cf, key(50), key(20_000)));
        let get = |n| assert_eq!(engine.get(cf, &key(n)).unwrap().is_some(), n < 50);
        let skipped = count(BloomMemtableMissCount, || (0..100).for_each(get));
        assert_eq!(skipped, 99, "only the start of the range is in the filter");
    }
}
