//! Tests of the log on a real disk.

use std::ops::ControlFlow;

use super::{delete_entries, put_entry, put_record};
use crate::engine::{Cf, Direction, Durability, Engine, EngineKind, ReadView};
use crate::keys;
use crate::raft_log::{RaftLogEngine, RecoveryError};

const FILE_BYTES: u64 = 64 << 10;

fn open(dir: &std::path::Path) -> RaftLogEngine {
    RaftLogEngine::open(dir, FILE_BYTES, None).unwrap()
}

fn indexes(view: &impl ReadView, region_id: u64, direction: Direction) -> Vec<u64> {
    let (start, end) = keys::raft_log_range(region_id);
    let mut found = Vec::new();
    view.scan(Cf::RaftLog, &start, Some(&end), direction, &mut |key, _| {
        found.push(keys::parse_raft_log(key).unwrap().1);
        ControlFlow::Continue(())
    })
    .unwrap();
    found
}

fn names(dir: &std::path::Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let name = |entry: std::io::Result<std::fs::DirEntry>| entry.unwrap().file_name();
    let mut names: Vec<_> = entries
        .map(|entry| name(entry).into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn log_survives_reopening_and_recycles_its_files() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("raft");
    for start in 0..5 {
        let engine = open(&dir);
        assert_eq!(engine.kind(), EngineKind::Raft);
        for index in 200 * start..200 * (start + 1) {
            let mut batch = put_entry(1, index, &[index as u8; 1_000]);
            batch.append(delete_entries(1, 0, index.saturating_sub(9)));
            engine.write(&batch, Durability::Unsynced).unwrap();
        }
        engine.make_durable().unwrap();
        let last = 200 * (start + 1);
        let expected: Vec<_> = (last - 10..last).collect();
        assert_eq!(indexes(&engine, 1, Direction::Forward), expected);
        assert!(engine.used_bytes() <= 8 * FILE_BYTES);
    }
    let engine = open(&dir);
    let found = engine.get(Cf::RaftLog, &keys::raft_log(1, 999)).unwrap();
    assert_eq!(found.as_deref(), Some(&[231; 1_000][..]));
    let files = names(&dir);
    assert!(files.len() < 12, "{files:?}");
    let is_known = |name: &String| name.ends_with(".log") || name == "synced";
    assert!(files.iter().all(is_known), "{files:?}");
}

#[test]
fn read_only_open_does_not_modify_the_log() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("raft");
    let none = RaftLogEngine::open_read_only(&dir, None).unwrap();
    assert_eq!(none.used_bytes(), 0);
    assert!(!dir.exists());
    let engine = open(&dir);
    let batch = put_record(keys::raft_state(1), b"state");
    engine.write(&batch, Durability::Synced).unwrap();
    drop(engine);
    let contents = || {
        let names = names(&dir).into_iter();
        let read = names.map(|name| (std::fs::read(dir.join(&name)).unwrap(), name));
        read.collect::<Vec<_>>()
    };
    let before = contents();
    assert_eq!(names(&dir), ["000001.log", "synced"]);
    let reader = RaftLogEngine::open_read_only(&dir, None).unwrap();
    let found = reader.get(Cf::RaftLog, &keys::raft_state(1)).unwrap();
    assert_eq!(found.as_deref(), Some(&b"state"[..]));
    assert!(contents() == before, "a reader wrote");
}

/// Damages the log in several ways and checks each error message. Then repairs the directory by
/// hand, as an operator would.
#[test]
fn log_with_a_missing_tail_is_refused_with_advice() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("raft");
    let engine = open(&dir);
    for index in 0..100 {
        let batch = put_entry(1, index, &[1; 1_000]);
        engine.write(&batch, Durability::Synced).unwrap();
    }
    drop(engine);
    let refusal = || match RaftLogEngine::open(&dir, FILE_BYTES, None) {
        Err(RecoveryError::Damage(damage)) => format!("{damage}; {}", damage.advice()),
        other => panic!("{other:?}"),
    };
    let newest = dir.join("000002.log");
    let whole = std::fs::read(&newest).unwrap();
    // Truncate only the last record.
    let filled = whole.iter().rposition(|byte| *byte != 0).unwrap();
    std::fs::write(&newest, &whole[..filled]).unwrap();
    let line = refusal();
    assert!(
        line.contains("000002.log: damaged record at offset "),
        "{line}"
    );
    std::fs::remove_file(&newest).unwrap();
    let line = refusal();
    assert!(
        line.contains("synced: the log was synced in generation 2"),
        "{line}"
    );
    std::fs::write(&newest, &whole).unwrap();
    let marker = dir.join("synced");
    let kept = std::fs::read(&marker).unwrap();
    std::fs::write(&marker, &kept[..20]).unwrap();
    let line = refusal();
    assert!(line.contains("remove it to start without"), "{line}");
    std::fs::remove_file(&marker).unwrap();
    assert_eq!(indexes(&open(&dir), 1, Direction::Forward).len(), 100);
    assert_eq!(
        std::fs::read(&marker).unwrap(),
        kept,
        "the marker is recreated"
    );
}

#[test]
fn log_ignores_files_that_are_not_named_like_log_files() {
    let dir = tempfile::tempdir().unwrap();
    let others = [
        "1.log",
        "0000001.log",
        "abc.log",
        "000001.txt",
        "LOG",
        "+00001.log",
    ];
    for name in others {
        std::fs::write(dir.path().join(name), b"other").unwrap();
    }
    let engine = open(dir.path());
    let batch = put_record("a", b"1");
    engine.write(&batch, Durability::Synced).unwrap();
    drop(engine);
    assert_eq!(names(dir.path()).len(), others.len() + 2);
    std::fs::create_dir(dir.path().join("000007.log")).unwrap();
    let refused = RaftLogEngine::open(dir.path(), FILE_BYTES, None);
    assert!(matches!(refused, Err(RecoveryError::System(_))));
}
