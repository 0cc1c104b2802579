//! Tests of column families that are created on demand, and of scans that must not read the disk.

use bytes::Bytes;
use strata_proto::metapb::Region;

use super::image::copy;
use super::*;
use crate::rocks::engine::OpenWith;
use crate::rocks::tombstones::SKIPPED_MAX;
use crate::{MemEngine, region_checksum};

const ON_DEMAND: [Cf; 3] = [Cf::Default2, Cf::Lock2, Cf::Write2];

/// Returns the on-demand column families that exist in the database in `directory`.
pub(crate) fn created_on_demand(directory: &Path) -> Vec<Cf> {
    let names = Database::list_cf(&rocksdb::Options::default(), directory).unwrap();
    let exists = |cf: &Cf| names.iter().any(|name| name == cf.name());
    ON_DEMAND.into_iter().filter(exists).collect()
}

fn without_wal() -> EngineOptions {
    EngineOptions {
        kv_wal: false,
        ..options()
    }
}

fn open_read_only(directory: &Path) -> RocksEngine {
    let with = OpenWith::new(&options(), false);
    RocksEngine::open_read_only(crate::EngineKind::Kv, directory, None, &options(), with).unwrap()
}

fn keys(view: &dyn ReadView, cf: Cf, direction: Direction) -> Result<Vec<Bytes>, EngineError> {
    let mut keys = Vec::new();
    view.scan(cf, b"", None, direction, &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    })?;
    Ok(keys)
}

#[test]
fn reads_and_deletions_do_not_create_on_demand_column_families() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    for cf in ON_DEMAND {
        let mut batch = WriteBatch::new();
        batch.delete(cf, "zk");
        batch.delete_range(cf, "za", "zz");
        batch.put(Cf::Raw, cf.name(), "v");
        engine.write(&batch, Durability::Synced).unwrap();
        assert!(engine.get(Cf::Raw, cf.name().as_bytes()).unwrap().is_some());
        let snapshot = engine.snapshot();
        for view in [
            &engine as &dyn ReadView,
            &snapshot,
            &crate::Cached(&snapshot),
        ] {
            assert_eq!(view.get(cf, b"zk"), Ok(None));
            assert_eq!(keys(view, cf, Direction::Backward), Ok(Vec::new()));
        }
        assert_eq!(engine.approximate_bytes(cf, b"a", b"zz"), Ok(0));
        assert_eq!(engine.get_durable(cf, b"zk"), Ok(None));
        assert_eq!(
            engine.nearest_key(cf, (b"a", b"zz"), Direction::Forward, 10),
            Ok(None)
        );
        engine.compact(cf).unwrap();
    }
    engine.flush().unwrap();
    engine.compact_deleted(u64::MAX).unwrap();
    engine.find_garbage(0, &mut || true).unwrap();
    engine.compact_garbage(&mut || true).unwrap();
    drop(engine);
    assert_eq!(
        open_read_only(directory.path()).get(Cf::Lock2, b"zk"),
        Ok(None)
    );
    drop(open(directory.path()).unwrap());
    assert_eq!(created_on_demand(directory.path()), []);
}

#[test]
fn column_family_created_by_its_first_put_survives_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    let before = engine.snapshot();
    let mut batch = WriteBatch::new();
    batch.put(Cf::Lock2, "zk", "v");
    batch.put(Cf::Lock2, "zl", "v");
    batch.delete(Cf::Lock2, "zl");
    assert!(
        !engine.write_at_once(&batch).unwrap(),
        "creating it waits for the disk"
    );
    assert_eq!(created_on_demand(directory.path()), []);
    engine.write(&batch, Durability::Unsynced).unwrap();
    assert_eq!(created_on_demand(directory.path()), [Cf::Lock2]);
    assert!(engine.write_at_once(&batch).unwrap());
    assert_eq!(keys(&before, Cf::Lock2, Direction::Forward), Ok(Vec::new()));
    drop((before, engine));
    let stored = |view: &dyn ReadView| keys(view, Cf::Lock2, Direction::Forward).unwrap();
    assert_eq!(stored(&open_read_only(directory.path())), ["zk"]);
    assert_eq!(stored(&open(directory.path()).unwrap()), ["zk"]);
    assert_eq!(created_on_demand(directory.path()), [Cf::Lock2]);
}

#[test]
fn range_deletion_applies_to_a_family_created_in_the_same_batch() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put(Cf::Write2, "za", "v");
    batch.put(Cf::Write2, "zc", "v");
    batch.delete_range(Cf::Write2, "za", "zb");
    engine.write(&batch, Durability::Unsynced).unwrap();
    assert_eq!(
        keys(&engine, Cf::Write2, Direction::Forward).unwrap(),
        ["zc"]
    );
}

#[test]
fn crash_rule_atomic_flush_covers_families_that_were_created_later() {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &without_wal()).unwrap();
    let write = |value: &'static str| {
        let mut batch = WriteBatch::new();
        for cf in [Cf::Raft].into_iter().chain(ON_DEMAND) {
            batch.put(cf, "zk", value);
        }
        engine.write(&batch, Durability::Unsynced).unwrap();
    };
    let assert_crash_leaves = |expected: Option<&'static str>| {
        let image = copy(directory.path());
        let restarted = RocksEngine::open(image.path(), &without_wal()).unwrap();
        for cf in [Cf::Raft].into_iter().chain(ON_DEMAND) {
            assert_eq!(
                restarted.get(cf, b"zk"),
                Ok(expected.map(Bytes::from)),
                "{cf}"
            );
        }
    };
    write("first");
    assert_crash_leaves(None);
    engine.make_durable().unwrap();
    write("second");
    assert_crash_leaves(Some("first"));
}

#[test]
fn checksum_ignores_empty_on_demand_families() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    let region = Region {
        id: 7,
        end_key: "m".into(),
        ..Region::default()
    };
    let sum = || region_checksum(&engine, &region, 0).unwrap();
    let mut seen = vec![region_checksum(&MemEngine::new_pair().kv, &region, 0).unwrap()];
    for cf in ON_DEMAND {
        put(&engine, cf, "zz", "outside", Durability::Unsynced);
        assert_eq!(Some(&sum()), seen.last());
        put(&engine, cf, "zk", "inside", Durability::Unsynced);
        assert!(!seen.contains(&sum()));
        seen.push(sum());
    }
    assert_eq!(sum().keys, 3);
}

#[test]
fn cache_only_scan_fails_instead_of_reading_the_disk() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    let cached = |direction| keys(&crate::Cached(&engine.snapshot()), Cf::Write, direction);
    put(&engine, Cf::Write, "za", "v", Durability::Unsynced);
    assert_eq!(cached(Direction::Forward).unwrap(), ["za"]);
    engine.flush().unwrap();
    put(&engine, Cf::Write, "zb", "v", Durability::Unsynced);
    super::nonblocking::evict(directory.path());
    for direction in [Direction::Forward, Direction::Backward] {
        assert_eq!(cached(direction), Err(EngineError::NotCached));
    }
    keys(&engine.snapshot(), Cf::Write, Direction::Forward).unwrap();
    assert_eq!(cached(Direction::Backward).unwrap(), ["zb", "za"]);
}

#[test]
fn cache_only_scan_fails_instead_of_skipping_many_tombstones() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    let mut batch = WriteBatch::new();
    for n in 0..4 * SKIPPED_MAX {
        batch.delete(Cf::Write, format!("za{n:04}"));
    }
    batch.put(Cf::Write, "zb", "v");
    engine.write(&batch, Durability::Unsynced).unwrap();
    let snapshot = engine.snapshot();
    assert_eq!(
        keys(&crate::Cached(&snapshot), Cf::Write, Direction::Forward),
        Err(EngineError::NotCached)
    );
    assert_eq!(
        keys(&snapshot, Cf::Write, Direction::Forward).unwrap(),
        ["zb"]
    );
}
