//! Tests of the two kinds of Raft engine: their format versions, and switching from one to the
//! other.

use super::*;

const KINDS: [RaftEngineKind; 2] = [RaftEngineKind::Log, RaftEngineKind::RocksDb];

fn options_of(raft_engine: RaftEngineKind) -> EngineOptions {
    EngineOptions {
        raft_engine,
        ..options()
    }
}

/// Creates a store's directory with the given Raft engine and 3,000 log entries, starting at index
/// 11.
fn dir_of(kind: RaftEngineKind) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut open = DataDir::open(dir.path(), &options_of(kind), &expected()).unwrap();
    let spec = ClusterSpec::new(&[1, 2, 3], "strata", 6, 3).unwrap();
    open.bootstrap(&spec.ident(1, 42), &spec.layout()).unwrap();
    for index in 11..=3010 {
        let mut batch = WriteBatch::new();
        batch.put(
            Cf::RaftLog,
            keys::raft_log(2, index),
            vec![index as u8; 700],
        );
        let raft = &open.engines().raft;
        raft.write(&batch, Durability::Unsynced).unwrap();
    }
    dir
}

/// Opens a directory read-only, and returns the kind and contents of its Raft engine.
fn raft_content(dir: &Path) -> (RaftEngineKind, BTreeMap<Vec<u8>, Vec<u8>>) {
    let reader = DataDirReader::open(dir, &options()).unwrap();
    let mut found = BTreeMap::new();
    let raft = &reader.engines().raft;
    raft.scan_once(Cf::RaftLog, b"", None, &mut |key, value| {
        found.insert(key.to_vec(), value.to_vec());
        std::ops::ControlFlow::Continue(())
    })
    .unwrap();
    (reader.raft_engine(), found)
}

#[test]
fn earlier_format_stays_until_it_is_upgraded() {
    let [log, rocksdb] = KINDS;
    for (kind, versions, current) in [(log, &[2, 4, 8][..], 10), (rocksdb, &[3, 7], 9)] {
        let dir = dir_of(kind);
        let file = dir.path().join("FORMAT");
        for version in versions {
            let old = format!("strata {version}\n");
            fs::write(&file, &old).unwrap();
            let opened = DataDir::open(dir.path(), &options(), &expected()).unwrap();
            assert_eq!(
                (opened.raft_engine(), fs::read_to_string(&file).unwrap()),
                (kind, old)
            );
            opened.upgrade_format().unwrap();
            assert_eq!(
                fs::read_to_string(&file).unwrap(),
                format!("strata {current}\n")
            );
        }
    }
}

#[test]
fn dir_keeps_the_raft_engine_it_was_created_with() {
    for (kind, format) in KINDS.into_iter().zip(["strata 10\n", "strata 9\n"]) {
        let dir = dir_of(kind);
        let found = fs::read_to_string(dir.path().join("FORMAT")).unwrap();
        assert_eq!(found, format);
        let again = DataDir::open(dir.path(), &options_of(kind.other()), &expected()).unwrap();
        assert_eq!((again.raft_engine(), again.truncated_at()), (kind, None));
        // The format version stored in the `StoreIdent` does not depend on the kind of Raft engine.
        assert_eq!(again.ident().unwrap().format_version, 2);
        drop(again);
        let (found, content) = raft_content(dir.path());
        assert_eq!(found, kind);
        assert!(content.len() > 3000);
        let [has, has_not] =
            [kind, kind.other()].map(|kind| files::engine_dir(dir.path(), EngineKind::Raft, kind));
        assert!(has.exists() && !has_not.exists());
    }
}

#[test]
fn raft_engine_change_preserves_data_in_both_directions() {
    let dir = dir_of(RaftEngineKind::Log);
    let (_, content) = raft_content(dir.path());
    for kind in [RaftEngineKind::RocksDb, RaftEngineKind::Log] {
        let change = |to| change_raft_engine(dir.path(), &options(), to);
        assert_eq!(change(kind), Ok(true));
        assert!(raft_content(dir.path()) == (kind, content.clone()));
        assert_eq!(change(kind), Ok(false));
        open(dir.path(), &expected()).unwrap();
        let old = files::engine_dir(dir.path(), EngineKind::Raft, kind.other());
        assert!(!old.exists(), "the old engine still uses space");
    }
    let nowhere = dir.path().join("absent");
    let error = change_raft_engine(&nowhere, &options(), RaftEngineKind::Log).unwrap_err();
    assert!(matches!(error, DataDirError::NoStore { .. }), "{error}");
    assert!(!nowhere.exists());
}

/// Simulates two kills of the process: one during the copy, and one right after the rename of
/// `FORMAT`.
#[test]
fn crash_rule_raft_engine_change_is_atomic() {
    for kind in KINDS {
        let [dir, other] = [dir_of(kind), dir_of(kind.other())];
        let opened = open(dir.path(), &expected()).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, keys::raft_log(2, 3011), "in this engine alone");
        let written = opened.engines().raft.write(&batch, Durability::Synced);
        written.unwrap();
        drop(opened);
        let (_, content) = raft_content(dir.path());
        let raft = |kind| files::engine_dir(dir.path(), EngineKind::Raft, kind);
        // Killed during the copy: the incomplete new engine is ignored.
        let theirs = files::engine_dir(other.path(), EngineKind::Raft, kind.other());
        fs::rename(&theirs, raft(kind.other())).unwrap();
        assert!(raft_content(dir.path()) == (kind, content.clone()));
        drop(open(dir.path(), &expected()).unwrap());
        assert!(!raft(kind.other()).exists(), "removed at startup");
        assert!(raft_content(dir.path()) == (kind, content.clone()));
        // Killed after the rename of `FORMAT`: the new engine is active, but the old one still
        // exists.
        let away = dir.path().join("away");
        fs::create_dir(&away).unwrap();
        for file in fs::read_dir(raft(kind)).unwrap() {
            let file = file.unwrap();
            fs::copy(file.path(), away.join(file.file_name())).unwrap();
        }
        change_raft_engine(dir.path(), &options(), kind.other()).unwrap();
        fs::rename(&away, raft(kind)).unwrap();
        drop(open(dir.path(), &expected()).unwrap());
        assert!(!raft(kind).exists(), "removed at startup");
        assert!(raft_content(dir.path()) == (kind.other(), content));
    }
}
