//! Tests what survives a crash when the data engine has no write-ahead log.

use bytes::Bytes;

use super::image::copy;
use super::*;

/// Returns settings for a data engine without a WAL.
fn without_wal(kv_memtable_bytes: usize) -> EngineOptions {
    EngineOptions {
        kv_wal: false,
        kv_memtable_bytes,
        ..options()
    }
}

/// With atomic flush the WAL may be off, because a crash leaves a consistent state.
#[test]
fn crash_rule_atomic_flush_keeps_families_consistent_without_a_wal() {
    let dir = tempfile::tempdir().unwrap();
    let settings = without_wal(options().kv_memtable_bytes);
    let engine = RocksEngine::open(dir.path(), &settings).unwrap();
    let write = |n: u32, durability| {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, "z", n.to_string());
        batch.put(Cf::Raft, "applied", n.to_string());
        engine.write(&batch, durability).unwrap();
    };
    write(1, Durability::Unsynced);
    write(2, Durability::Synced);
    write(3, Durability::Unsynced);
    let crashed = copy(dir.path());
    let after = RocksEngine::open(crashed.path(), &settings).unwrap();
    for (cf, key) in [(Cf::Raw, "z"), (Cf::Raft, "applied")] {
        let found = after.get(cf, key.as_bytes()).unwrap();
        assert_eq!(found.as_deref(), Some(&b"2"[..]));
    }
}

/// When the memtable of one column family is full, RocksDB must flush all families up to the same
/// batch. If the applied index were behind the data, entries would be applied twice. If it were
/// ahead, entries would be skipped.
#[test]
fn crash_rule_full_memtable_flushes_all_families_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let settings = without_wal(256 << 10);
    let engine = RocksEngine::open(dir.path(), &settings).unwrap();
    for n in 0..2_000_u32 {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, format!("z{n:06}"), vec![7; 1 << 10]);
        batch.put(Cf::Raft, "applied", n.to_string());
        engine.write(&batch, Durability::Unsynced).unwrap();
    }
    let crashed = copy(dir.path());
    drop(engine);
    let after = RocksEngine::open(crashed.path(), &settings).unwrap();
    let applied = after.get(Cf::Raft, b"applied").unwrap();
    let applied: u32 = String::from_utf8(applied.expect("it was flushed automatically").to_vec())
        .unwrap()
        .parse()
        .unwrap();
    assert!(applied < 1_999, "a part is in memory only");
    for n in 0..2_000_u32 {
        let found = after.get(Cf::Raw, format!("z{n:06}").as_bytes()).unwrap();
        assert_eq!(found.is_some(), n <= applied, "key {n}, applied {applied}");
    }
}

/// A synced write must be in the SST files when it returns, even during concurrent flushes. RocksDB
/// alone does not guarantee this, because it may wait for the wrong memtable (see
/// `rocks/flush.rs`).
#[test]
fn crash_rule_synced_write_is_durable_despite_concurrent_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &without_wal(64 << 10)).unwrap();
    std::thread::scope(|scope| {
        for writer in 0..4_u32 {
            let engine = &engine;
            scope.spawn(move || {
                for n in 0..60_u32 {
                    let key = format!("{writer}-{n}");
                    let mut batch = WriteBatch::new();
                    batch.put(Cf::Raft, key.clone(), "state");
                    // Write to `Cf::Raw` in only some batches, so that the column families get
                    // different memtable IDs.
                    if (writer + n) % 3 == 0 {
                        batch.put(Cf::Raw, format!("z{key}"), vec![7; 4 << 10]);
                    }
                    engine.write(&batch, Durability::Synced).unwrap();
                    let found = engine.get_durable(Cf::Raft, key.as_bytes()).unwrap();
                    assert!(found.is_some(), "{key} is in memory only");
                }
            });
        }
    });
}

/// Without a WAL, memtable contents become durable when RocksDB flushes all column families. With a
/// WAL, the engine cannot tell which writes are durable.
#[test]
fn get_durable_returns_only_flushed_values() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &without_wal(256 << 10)).unwrap();
    assert!(engine.is_durable_by_flush());
    let applied = || engine.get_durable(Cf::Raft, b"applied").unwrap();
    let write = |n: u32| {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, format!("z{n:04}"), vec![7; 4 << 10]);
        batch.put(Cf::Raft, "applied", n.to_string());
        engine.write(&batch, Durability::Unsynced).unwrap();
    };
    write(1);
    assert_eq!(applied(), None);
    engine.make_durable().unwrap();
    write(2);
    assert_eq!(applied().as_deref(), Some(&b"1"[..]));
    let mut next = 3;
    while applied().as_deref() == Some(&b"1"[..]) {
        assert!(next < 100_000, "no automatic flush happened");
        write(next);
        next += 1;
    }
    let reported = applied();
    let crashed = copy(dir.path());
    let after = RocksEngine::open(crashed.path(), &without_wal(256 << 10)).unwrap();
    let number = |found: Option<Bytes>| {
        let text = String::from_utf8(found.unwrap().to_vec()).unwrap();
        text.parse::<u32>().unwrap()
    };
    // Everything reported as durable survives a crash.
    let left = after.get(Cf::Raft, b"applied").unwrap();
    assert!(
        number(reported.clone()) <= number(left.clone()),
        "{reported:?} {left:?}"
    );
    let left = number(left);
    assert!(left < next);
    // All column families were flushed together.
    for n in 1..next {
        let found = after.get(Cf::Raw, format!("z{n:04}").as_bytes()).unwrap();
        assert_eq!(found.is_some(), n <= left, "key {n}, applied {left}");
    }

    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &options()).unwrap();
    assert!(!engine.is_durable_by_flush());
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raft, "applied", "1");
    engine.write(&batch, Durability::Synced).unwrap();
    assert_eq!(engine.get_durable(Cf::Raft, b"applied").unwrap(), None);
}
