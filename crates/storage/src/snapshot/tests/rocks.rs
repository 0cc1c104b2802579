//! Snapshot tests with RocksDB and real files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::*;
use crate::disk::DiskEngine;
use crate::rocks::EngineOptions;

fn options(wal: bool) -> EngineOptions {
    EngineOptions {
        block_cache_bytes: 1 << 20,
        kv_memtable_bytes: 1 << 20,
        log_file_bytes: 1 << 20,
        kv_wal: wal,
        ..EngineOptions::default()
    }
}

struct Node {
    engines: Engines<DiskEngine>,
    files: DiskFiles,
    dir: PathBuf,
}

fn node(dir: &Path, wal: bool) -> Node {
    use crate::engine::EngineKind::{Kv, Raft};
    let open = |kind: crate::EngineKind| {
        DiskEngine::open(kind, &dir.join(kind.to_string()), &options(wal)).unwrap()
    };
    Node {
        engines: Engines::new(open(Kv), open(Raft)),
        files: DiskFiles::open(&dir.join("snapshots")).unwrap(),
        dir: dir.to_owned(),
    }
}

impl Node {
    /// Simulates a process restart.
    fn reopen(self, wal: bool) -> Self {
        let dir = self.dir.clone();
        drop(self);
        node(&dir, wal)
    }
}

fn flip_bit(path: &Path, bit: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[bit / 8] ^= 1 << (bit % 8);
    let before = std::fs::metadata(path).unwrap().modified().unwrap();
    std::fs::write(path, bytes).unwrap();
    // Advance the modification time, in case the file system's clock has not ticked since the last
    // write.
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_modified(before + Duration::from_millis(10))
        .unwrap();
}

fn path_of(files: &DiskFiles, suffix: &str) -> PathBuf {
    let name = names(files).into_iter().find(|name| name.ends_with(suffix));
    files.path(&name.unwrap())
}

/// Returns a node with several chunks of incompressible data, and a new generator for its region.
fn large(dir: &Path) -> (Node, SnapshotManager<DiskFiles>, Generator<DiskEngine>) {
    let from = node(&dir.join("from"), true);
    fill(&from.engines.kv);
    let mut rng = rng(1);
    for number in 0..1200 {
        let value: Vec<u8> = (0..4096).map(|_| rand::RngExt::random(&mut rng)).collect();
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, format!("zbig{number:04}"), value);
        from.engines.kv.write(&batch, Durability::Unsynced).unwrap();
    }
    let manager = open(&from.files);
    let view = from.engines.kv.snapshot();
    let generator = Generator::begin(&manager, view, REGION).unwrap();
    (from, manager, generator)
}

#[test]
fn dropped_generator_leaves_no_files_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (from, manager, mut generator) = large(dir.path());
    let mut max = 0;
    while max < 2 * CHUNK_BYTES as u64 {
        let worked = generator.step(64 << 10).unwrap();
        assert!(matches!(worked, Generated::Working), "{max} bytes at most");
        let lengths = names(&from.files).into_iter();
        let lengths = lengths.filter_map(|name| from.files.length(&name).unwrap());
        max = lengths.max().unwrap_or(0);
    }
    drop(generator);
    assert!(names(&from.files).is_empty());
    assert_eq!(manager.used_bytes(), 0);
}

#[test]
fn snapshot_in_memory_is_sent_like_any_other_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (from, manager, mut generator) = large(dir.path());
    generator.keep_in_memory().unwrap();
    let snapshot = loop {
        assert!(names(&from.files).is_empty());
        if let Generated::Done(snapshot) = generator.step(64 << 10).unwrap() {
            break snapshot;
        }
    };
    drop(generator);
    assert_eq!(from.files.memory_bytes(), snapshot.total_bytes());
    let to = node(&dir.path().join("to"), true);
    install(&to.engines, transfer(&snapshot, &open(&to.files)));
    assert_eq!(
        snapshot_data(&to.engines.kv, &region(REGION)),
        snapshot_data(&from.engines.kv, &region(REGION))
    );
    assert!(names(&from.files).is_empty());
    drop(snapshot);
    manager.retain(|_| false).unwrap();
    assert_eq!(from.files.memory_bytes(), 0);

    let view = from.engines.kv.snapshot();
    let mut dropped = Generator::<DiskEngine>::begin(&manager, view, REGION).unwrap();
    dropped.keep_in_memory().unwrap();
    while from.files.memory_bytes() < CHUNK_BYTES as u64 {
        dropped.step(64 << 10).unwrap();
    }
    drop(dropped);
    assert_eq!(from.files.memory_bytes(), 0);
}

#[test]
fn installing_sst_files_leaves_them_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (from, _, mut generator) = large(dir.path());
    let mut steps = 0;
    let snapshot = loop {
        steps += 1;
        if let Generated::Done(snapshot) = generator.step(64 << 10).unwrap() {
            break snapshot;
        }
    };
    assert!(steps > 30, "{steps} steps: not in bounded pieces");
    assert!(snapshot.meta().files[3].length > 4 * CHUNK_BYTES as u64);
    let to = node(&dir.path().join("to"), true);
    for cf in DATA {
        put(&to.engines.kv, cf, "zd", "old");
        put(&to.engines.kv, cf, "zy", "mine");
    }
    let received = transfer(&snapshot, &open(&to.files));
    let view = to.engines.kv.snapshot();
    install(&to.engines, received.clone());
    let region = region(REGION);
    assert_eq!(
        snapshot_data(&to.engines.kv, &region),
        snapshot_data(&from.engines.kv, &region)
    );
    // An older engine snapshot still sees the old data.
    assert_eq!(view.get(Cf::Raw, b"zd").unwrap().unwrap(), "old");
    drop(view);
    // The snapshot files are unchanged, even after the engine compacts.
    for cf in DATA {
        to.engines.kv.as_kv().unwrap().compact(cf).unwrap();
    }
    for file in 0..received.meta().files.len() as u32 {
        received.verify_file(file).unwrap();
    }
    let manager = open(&to.files);
    drop(received);
    assert_eq!(manager.retain(|_| false).unwrap().len(), 1);
    assert!(names(&to.files).is_empty());
    let to = to.reopen(true);
    assert_eq!(
        snapshot_data(&to.engines.kv, &region),
        snapshot_data(&from.engines.kv, &region)
    );
    assert_eq!(to.engines.kv.get(Cf::Raw, b"zy").unwrap().unwrap(), "mine");
}

#[test]
fn crash_rule_snapshot_install_recovers_with_real_files() {
    let dir = tempfile::tempdir().unwrap();
    let from = node(&dir.path().join("from"), true);
    fill(&from.engines.kv);
    let snapshot = generate(&open(&from.files), &from.engines.kv, REGION);
    for wal in [true, false] {
        for stop in [1, 2, 10, 11, 14, 17, 18] {
            let path = dir.path().join(format!("to-{wal}-{stop}"));
            let to = node(&path, wal);
            for cf in DATA {
                put(&to.engines.kv, cf, "zd", "old");
            }
            let received = transfer(&snapshot, &open(&to.files));
            let hard = hard_state(TERM, 71, INDEX);
            let begun = begin_install(None, [], received.meta(), &hard).unwrap();
            to.engines.kv.write(&begun.kv, Durability::Synced).unwrap();
            if stop > 1 {
                to.engines
                    .raft
                    .write(&begun.raft, Durability::Synced)
                    .unwrap();
            }
            let mut installer = Installer::new(to.engines.kv.clone(), received);
            for _ in 2..stop {
                if installer.step([]).unwrap() == Installed::Done {
                    break;
                }
            }
            drop(installer);
            let to = to.reopen(wal);
            if let Some(found) = recover_install(&to.engines, REGION).unwrap() {
                assert_eq!(found.raft.is_some(), stop == 1);
                if let Some(raft) = found.raft {
                    to.engines.raft.write(&raft, Durability::Synced).unwrap();
                }
                let manager = open(&to.files);
                let again = manager.find_received(REGION, found.index, found.term);
                let mut installer = Installer::new(to.engines.kv.clone(), again.unwrap());
                while installer.step([]).unwrap() == Installed::Working {}
            }
            let to = to.reopen(wal);
            let region = region(REGION);
            assert_eq!(
                snapshot_data(&to.engines.kv, &region),
                snapshot_data(&from.engines.kv, &region),
                "wal {wal}, stop {stop}"
            );
            assert_eq!(state_of(&to.engines.kv), PeerState::Normal);
        }
    }
}

#[test]
fn bad_input_flipped_bit_in_sst_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let from = node(&dir.path().join("from"), true);
    fill(&from.engines.kv);
    let snapshot = generate(&open(&from.files), &from.engines.kv, REGION);
    let to = node(&dir.path().join("to"), true);
    put(&to.engines.kv, Cf::Raw, "zd", "old");
    let received = transfer(&snapshot, &open(&to.files));
    for file in 0..received.meta().files.len() as u32 {
        received.verify_changed_file(file).unwrap();
    }
    flip_bit(&path_of(&to.files, "_raw.sst"), 400);
    let mut installer = Installer::new(to.engines.kv.clone(), received);
    let error = loop {
        if let Err(error) = installer.step([]) {
            break error;
        }
    };
    assert!(
        matches!(error, SnapshotError::FileChecksum { .. }),
        "{error}"
    );
    assert_eq!(to.engines.kv.get(Cf::Raw, b"zd").unwrap().unwrap(), "old");
    // If a corrupt table gets past the checksums, the engine refuses to ingest it and keeps
    // working.
    let garbage = path_of(&to.files, "_lock.sst");
    std::fs::write(&garbage, vec![7; 4096]).unwrap();
    let name = garbage.file_name().unwrap().to_str().unwrap();
    let error = to
        .engines
        .kv
        .ingest_table(&to.files, name, Cf::Lock)
        .unwrap_err();
    assert!(matches!(error, SnapshotError::Table { .. }), "{error}");
    put(&to.engines.kv, Cf::Raw, "ze", "still serving");
}

#[test]
fn transfer_resumes_from_synced_data_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let from = node(&dir.path().join("from"), true);
    fill(&from.engines.kv);
    let snapshot = generate(&open(&from.files), &from.engines.kv, REGION);
    let files = DiskFiles::open(&dir.path().join("to")).unwrap();
    let mut before = receiver(&open(&files), snapshot.meta());
    before.accept(&snapshot.read_chunk(0, 0).unwrap()).unwrap();
    before.accept(&snapshot.read_chunk(4, 0).unwrap()).unwrap();
    before.sync().unwrap();
    before.accept(&snapshot.read_chunk(5, 0).unwrap()).unwrap();
    let synced = before.progress();
    drop(before);
    let manager = open(&files);
    let mut after = receiver(&manager, snapshot.meta());
    assert_eq!(after.progress(), synced);
    drop(after);
    // A partial file that was corrupted in the meantime is received again from the start.
    flip_bit(&path_of(&files, "_raw2.part"), 99);
    let manager = open(&files);
    after = receiver(&manager, snapshot.meta());
    assert_eq!(after.progress().parts[0], synced.parts[0]);
    assert_eq!(after.progress().parts[4].synced, 0);
    send(&snapshot, &mut after);
    let whole = after.finish().unwrap();
    assert!(
        whole
            .display_path()
            .contains("_(default|lock|write|raw|raw2|session).sst")
    );
}

#[test]
fn disk_files_return_typed_errors() {
    let dir = tempfile::tempdir().unwrap();
    let files = DiskFiles::open(&dir.path().join("deep/er")).unwrap();
    files.create("a").unwrap();
    files.append("a", 0, b"hello").unwrap();
    let wrong = files.append("a", 3, b"x").unwrap_err();
    assert!(matches!(
        wrong,
        SnapshotError::FileLength {
            found: 5,
            expected: 3,
            ..
        }
    ));
    let short = files.read("a", 2, 9).unwrap_err();
    assert!(matches!(
        short,
        SnapshotError::FileLength {
            found: 5,
            expected: 11,
            ..
        }
    ));
    assert!(matches!(
        files.read("b", 0, 1),
        Err(SnapshotError::File { .. })
    ));
    assert_eq!(files.length("b").unwrap(), None);
    files.truncate("a", 9).unwrap();
    files.truncate("a", 2).unwrap();
    assert_eq!(files.read("a", 0, 2).unwrap(), "he");
    files.rename("a", "b").unwrap();
    files.remove("a").unwrap();
    files.sync("b").unwrap();
    files.sync_dir().unwrap();
    assert_eq!(files.list().unwrap(), [("b".to_owned(), 2)]);
}

#[test]
fn bad_input_append_on_a_full_device_reports_disk_full() {
    // Link the file to `/dev/full`, where every write fails for lack of space.
    let dir = tempfile::tempdir().unwrap();
    let files = DiskFiles::open(dir.path()).unwrap();
    std::os::unix::fs::symlink("/dev/full", files.path("part")).unwrap();
    let error = files.append("part", 0, b"x").unwrap_err();
    assert!(matches!(error, SnapshotError::DiskFull { .. }), "{error}");
    assert!(!error.is_fatal());
}

#[test]
fn verified_file_is_checked_again_after_a_write_or_restart() {
    let dir = tempfile::tempdir().unwrap();
    let from = node(&dir.path().join("from"), true);
    fill(&from.engines.kv);
    let snapshot = generate(&open(&from.files), &from.engines.kv, REGION);
    let to = node(&dir.path().join("to"), true);
    let received = transfer(&snapshot, &open(&to.files));
    let position = |name| received.meta().files.iter().position(|f| f.name == name);
    let raw = position("raw").unwrap() as u32;
    let damaged = |checked: Result<(), SnapshotError>| {
        matches!(checked, Err(SnapshotError::FileChecksum { .. }))
    };
    // Corrupt the file. The changed modification time causes the file to be verified again. Then
    // restore the old modification time to simulate silent disk corruption.
    let path = path_of(&to.files, "_raw.sst");
    let written = std::fs::metadata(&path).unwrap().modified().unwrap();
    flip_bit(&path, 400);
    assert!(damaged(received.verify_changed_file(raw)), "written to");
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.set_modified(written).unwrap();
    assert!(received.verify_changed_file(raw).is_ok(), "not read again");
    assert!(damaged(received.verify_file(raw)));
    let (id, index, term) = (REGION, received.meta().index, received.meta().term);
    let again = open(&to.files).find_received(id, index, term).unwrap();
    assert!(damaged(again.verify_changed_file(raw)), "another process");
}

#[test]
fn install_creates_only_non_empty_column_families() {
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (
        node(&dir.path().join("from"), false),
        node(&dir.path().join("to"), false),
    );
    let (sent, received, region) = (open(&from.files), open(&to.files), region(REGION));
    let created = || crate::rocks::created_on_demand(&dir.path().join("to/kv"));
    let checksum = |kv| crate::region_checksum(kv, &region, CLOCK_MS).unwrap();
    write_states(&from.engines.kv, &region, INDEX);
    put(&from.engines.kv, Cf::Write, "zc", "v");
    let snapshot = generate(&sent, &from.engines.kv, REGION);
    let is_known_to_earlier_releases = |name: &str| {
        !Content::from_name(name)
            .unwrap()
            .cf()
            .is_created_on_demand()
    };
    assert!(
        snapshot
            .meta()
            .files
            .iter()
            .all(|file| is_known_to_earlier_releases(&file.name))
    );
    install(&to.engines, transfer(&snapshot, &received));
    assert_eq!(created(), []);

    write_states(&from.engines.kv, &region, INDEX + 1);
    for (cf, key) in [(Cf::Lock2, "zz"), (Cf::Write2, "zc"), (Cf::Default2, "zc")] {
        put(&from.engines.kv, cf, key, "v");
    }
    assert_ne!(checksum(&from.engines.kv), checksum(&to.engines.kv));
    let to = node(&dir.path().join("later"), false);
    install(
        &to.engines,
        transfer(&generate(&sent, &from.engines.kv, REGION), &open(&to.files)),
    );
    let to = to.reopen(false);
    assert_eq!(
        crate::rocks::created_on_demand(&dir.path().join("later/kv")),
        [Cf::Default2, Cf::Write2]
    );
    assert_eq!(
        snapshot_data(&to.engines.kv, &region),
        snapshot_data(&from.engines.kv, &region)
    );
    assert_eq!(checksum(&from.engines.kv), checksum(&to.engines.kv));
}
