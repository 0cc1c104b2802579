//! Tests of the estimates against RocksDB, and of the rates.

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use strata_keys::{PlainKey, Space};
use strata_proto::metapb::Region;
use strata_raftstore::{KeySample, SAMPLED_EVERY};
use strata_storage::{
    Cf, Durability, Engine, EngineOptions, RocksEngine, WriteBatch, keys, raw_value,
};

use super::live_scan::LiveScan;
use super::*;
use crate::DataSizes as _;

fn scope(keyspace_id: Option<u32>, prefix: &'static str) -> UsageScope {
    UsageScope {
        keyspace_id,
        prefix: prefix.into(),
    }
}

fn runs(bounds: &[(&'static str, &'static str)]) -> RegionRanges {
    let regions = Vec::from_iter(bounds.iter().map(|&(start, end)| Region {
        start_key: start.into(),
        end_key: end.into(),
        ..Region::default()
    }));
    RegionRanges::new(regions.iter())
}

fn open() -> (tempfile::TempDir, RocksEngine) {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &EngineOptions::default()).unwrap();
    (dir, engine)
}

fn write(engine: &RocksEngine, fill: impl FnOnce(&mut WriteBatch)) {
    let mut batch = WriteBatch::new();
    fill(&mut batch);
    engine.write(&batch, Durability::Unsynced).unwrap();
}

fn key(prefix: &str, number: u64) -> Vec<u8> {
    keys::data_key(format!("{prefix}{number:05}").as_bytes())
}

/// Writes 10 MB of incompressible values.
fn load(engine: &RocksEngine, prefix: &str, count: u64, expires_at_ms: Option<u64>) {
    let mut random = ChaCha8Rng::seed_from_u64(count);
    let mut value = vec![0; (10_000_000 / count) as usize];
    write(engine, |batch| {
        for number in 0..count {
            random.fill_bytes(&mut value);
            batch.put(
                Cf::Raw,
                key(prefix, number),
                raw_value::encode(&value, expires_at_ms),
            );
        }
    });
}

#[track_caller]
fn assert_near(found: u64, expected: u64) {
    assert!(
        found.abs_diff(expected) <= expected / 5,
        "{found} is not about {expected}"
    );
}

#[test]
fn neighbours_with_other_value_sizes_are_estimated_in_memtables_tables_and_blobs() {
    let (_dir, engine) = open();
    for (prefix, count) in [("a/", 50_000), ("b/", 5_000), ("c/", 200)] {
        load(&engine, prefix, count, None);
    }
    let all = runs(&[("b", ""), ("", "b")]);
    let some = runs(&[("0", "1"), ("a/1", "a/2"), ("a/3", "b")]);
    for _ in 0..2 {
        for (runs, prefix, megabytes, keys) in [
            (&all, "a/", 10, 50_000),
            (&all, "b/", 10, 5_000),
            (&all, "c/", 10, 200),
            (&all, "d/", 0, 0),
            (&all, "", 30, 55_200),
            (&some, "", 6, 30_000),
            (&some, "b/", 0, 0),
        ] {
            let size = runs.estimate(&engine, &scope(None, prefix)).unwrap();
            assert_near(size.bytes, megabytes * 1_000_000);
            assert_near(size.keys, keys);
        }
        let region = Region {
            start_key: "b".into(),
            ..Region::default()
        };
        assert_near(engine.region_bytes(&region).unwrap(), 20_000_000);
        engine.make_durable().unwrap();
        assert!(engine.approximate_bytes(Cf::Raw, b"za", b"zd").unwrap() > 0);
    }
}

#[test]
fn keys_are_estimated_where_blobs_alternate_with_unflushed_values() {
    let (_dir, engine) = open();
    let (mut random, mut value) = (ChaCha8Rng::seed_from_u64(0), vec![0; 50_000]);
    for turn in 0..3_000 {
        random.fill_bytes(&mut value);
        write(&engine, |batch| {
            batch.put(Cf::Raw, key("a/", turn * 7_919 % 3_000), value.clone())
        });
        if turn == 2_200 {
            engine.make_durable().unwrap();
        }
    }
    let size = runs(&[("", "")])
        .estimate(&engine, &scope(None, "a/"))
        .unwrap();
    assert_near(size.bytes, 150_000_000);
    assert_near(size.keys, 3_000);
}

#[test]
fn transactional_key_counts_once_unless_its_last_change_deletes_it() {
    let mut value = vec![0; 100_000];
    ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut value);
    let (_dir, engine) = open();
    write(&engine, |batch| {
        for kinds in ["P", "PPP", "PD", "DP", "PLR", "R"] {
            for (ts, kind) in (1..).zip(kinds.bytes()) {
                let key = keys::mvcc_key(format!("x\0\0\x07{kinds}").as_bytes(), Some(ts));
                batch.put(Cf::Default2, key.clone(), value.clone());
                batch.put(Cf::Write2, key, vec![kind]);
            }
        }
    });
    for _ in 0..2 {
        let scopes = [
            scope(Some(7), ""),
            scope(Some(7), "P"),
            scope(Some(6), ""),
            scope(None, ""),
        ];
        let keys = scopes.map(|scope| runs(&[("", "")]).estimate(&engine, &scope).unwrap().keys);
        assert_eq!(keys, [4, 3, 0, 0]);
        let size = runs(&[("", "")]).estimate(&engine, &scope(Some(7), "P"));
        assert_near(size.unwrap().bytes, 900_000);
        engine.make_durable().unwrap();
    }
}

#[test]
fn audit_omits_the_deleted_and_expired_values_that_the_estimate_counts() {
    let (_dir, engine) = open();
    load(&engine, "a/", 5_000, Some(100));
    engine.make_durable().unwrap();
    write(&engine, |batch| {
        (0..2_500).for_each(|n| batch.delete(Cf::Raw, key("a/", n * 2)))
    });
    let (runs, scope) = (runs(&[("", "")]), scope(None, "a/"));
    let size = runs.estimate(&engine, &scope).unwrap();
    assert_near(size.bytes, 10_000_000);
    assert_near(size.keys, 2_500);
    for (now_ms, megabytes) in [(99, 5), (101, 0)] {
        assert_eq!(audit(&engine, now_ms).bytes() / 1_000_000, megabytes);
    }
}

fn audit(engine: &RocksEngine, now_ms: u64) -> LiveScan {
    let mut scan = LiveScan::new(runs(&[("", "")]).of(&scope(None, "a/")));
    while !scan.is_done() {
        scan = scan.step(engine, now_ms).unwrap();
    }
    scan
}

#[test]
fn audit_of_compressible_values_predicts_their_size_after_a_compaction() {
    for bytes in [200, 2_000, 5_000, 400_000] {
        let (_dir, engine) = open();
        let (mut random, mut part, count) = (
            ChaCha8Rng::seed_from_u64(0),
            vec![0; bytes / 4],
            24_000_000 / bytes as u64,
        );
        write(&engine, |batch| {
            for number in 0..count {
                random.fill_bytes(&mut part);
                batch.put(
                    Cf::Raw,
                    key("a/", number),
                    raw_value::encode(&part.repeat(4), None),
                );
            }
        });
        engine.make_durable().unwrap();
        write(&engine, |batch| {
            (0..count)
                .filter(|n| n % 4 != 0)
                .for_each(|n| batch.delete(Cf::Raw, key("a/", n)))
        });
        let predicted = audit(&engine, 0).bytes();
        engine.compact(Cf::Raw).unwrap();
        assert_near(
            predicted,
            engine.approximate_bytes(Cf::Raw, b"za", b"zb").unwrap(),
        );
    }
}

#[test]
fn audit_measures_the_versions_that_garbage_collection_will_remove() {
    let mut value = vec![0; 1_000_000];
    ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut value);
    let (_dir, engine) = open();
    write(&engine, |batch| {
        for kinds in ["P", "PPP", "PD", "DP", "PLRL", "RRRRP"] {
            for (ms, kind) in (1..).zip(kinds.bytes()) {
                let start_ts = strata_txn::Timestamp::compose(ms, 0).0;
                let key = |ts| keys::mvcc_key(format!("a/{kinds}").as_bytes(), Some(ts));
                batch.put(
                    Cf::Write,
                    key(start_ts + 1),
                    [&[kind, 0][..], &start_ts.to_be_bytes()].concat(),
                );
                if kind == b'P' {
                    batch.put(Cf::Default, key(start_ts), value.clone());
                }
            }
        }
    });
    let scan = audit(&engine, 0);
    let old = scan.old_versions();
    assert_eq!(
        (
            scan.bytes() / 1_000_000,
            old.bytes / 1_000_000,
            old.replaced_ms
        ),
        (8, 3, 3)
    );
}

#[test]
fn rates_are_attributed_to_scopes_and_regions_until_they_expire() {
    let cycle = [
        // Only its space shows that this key is not in keyspace 7.
        (2, Space::TxnV1, "x\0\0\x07a/", true),
        (2, Space::RawV1, "a/a long raw key", false),
        (3, Space::RawV2, "r\0\0\x07a/", false),
        (4, Space::TxnV2, "x\0\0\x07b/a long key", false),
    ];
    let cycle = cycle.map(|(region_id, space, key, is_write)| KeySample {
        region_id,
        space,
        key: PlainKey::new(space, key.as_bytes())
            .encode()
            .as_ref()
            .to_vec()
            .into(),
        is_write,
        is_first: true,
    });
    let (mut rates, samples) = (
        Rates::default(),
        Vec::from_iter(cycle.into_iter().cycle().take(256)),
    );
    (0..30).for_each(|_| rates.add(&samples));
    let (sorted, each) = (rates.sorted(), 64 * SAMPLED_EVERY);
    for (scope, reads, writes) in [
        (scope(None, ""), 1, 1),
        (scope(None, "a/a long raw"), 1, 0),
        (scope(Some(7), "b/a long"), 1, 0),
        (scope(Some(7), ""), 2, 0),
        (scope(Some(7), "a/"), 1, 0),
        (scope(Some(0), ""), 0, 0),
    ] {
        let found = sorted.of_scope(&scope);
        assert_eq!(
            (found.reads_per_second, found.writes_per_second),
            (reads * each, writes * each),
            "{scope:?}"
        );
    }
    assert_eq!(sorted.of_regions()[&3].reads_per_second, each);
    (0..20).for_each(|_| rates.add(&[]));
    assert_eq!(rates.sorted().total(), Default::default());
}

#[test]
fn estimate_is_reused_in_proportion_to_its_cost_within_limits() {
    let (led, other): (LedRegions, LedRegions) = (Vec::new().into(), Vec::new().into());
    for (took_ms, unchanged_ms, changed_ms) in [(10, 2_000, 100), (600_000, 20_000, 20_000)] {
        let (meter, ms) = (Meter::default(), Duration::from_millis);
        let last = Estimates {
            led: led.clone(),
            runs: runs(&[]),
            sizes: BTreeMap::new(),
            region_bytes: BTreeMap::new(),
            at: ms(0),
            took: ms(took_ms),
        };
        *meter.listed.lock() = Some((1, Arc::new(last)));
        for (version, led, end) in [
            (1, &led, unchanged_ms),
            (2, &led, changed_ms),
            (1, &other, changed_ms),
        ] {
            assert!(meter.reusable(ms(end - 1), version, led).is_some());
            assert!(meter.reusable(ms(end), version, led).is_none());
        }
        for (led, end) in [(&led, AGE_MAX), (&other, REUSE_TIME_MAX)] {
            assert!(meter.recent(end - ms(1), led).is_some() && meter.recent(end, led).is_none());
        }
    }
}
