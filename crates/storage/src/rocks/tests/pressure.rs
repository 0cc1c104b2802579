//! Tests the write pressure that the engine reports while compactions lag, and the CPU priority of
//! the compaction threads.

use super::work::default_engine;
use super::*;
use crate::rocks::pressure::LEVEL0_FILES;

#[test]
fn pressure_rises_with_level_0_files_before_writes_are_delayed() {
    let (_directory, engine) = default_engine();
    let family = engine.inner.existing(Cf::Raw).unwrap().unwrap();
    // Postpone compactions by raising the number of level 0 files that triggers them. Disabling
    // compactions would also disable RocksDB's write delays.
    let trigger = LEVEL0_FILES.end.to_string();
    let postponed = [("level0_file_num_compaction_trigger", &trigger[..])];
    engine.inner.db.set_options_cf(family, &postponed).unwrap();
    let mut percent = 0;
    for files in 1..LEVEL0_FILES.end {
        put(&engine, Cf::Raw, "key", "value", Durability::Unsynced);
        engine.flush().unwrap();
        let pressure = engine.pressure();
        assert!(
            !pressure.is_delayed && !pressure.is_stopped,
            "{files}: {pressure:?}"
        );
        assert_eq!(
            pressure.percent > percent,
            files > LEVEL0_FILES.start,
            "{files}: {pressure:?}"
        );
        percent = pressure.percent;
    }
    assert_eq!(percent, 95);
}

#[test]
fn flushes_proceed_without_compactions_and_keep_level_0_bounded() {
    let (_directory, engine) = default_engine();
    for family in engine.inner.families.existing() {
        let off = [("disable_auto_compactions", "true")];
        engine.inner.db.set_options_cf(family, &off).unwrap();
    }
    engine.pace_flushes(true);
    for number in 0..40 {
        let value = number.to_string();
        put(&engine, Cf::Raw, "key", &value, Durability::Unsynced);
        engine.make_durable_now().unwrap();
    }
    assert!(engine.inner.is_behind() && !engine.inner.is_far_behind());
    assert_eq!(engine.get(Cf::Raw, b"key").unwrap().unwrap(), "39");
    put(&engine, Cf::Raw, "key", "paced", Durability::Synced);
    assert_eq!(
        engine.get_durable(Cf::Raw, b"key").unwrap().unwrap(),
        "paced"
    );
    assert_eq!(engine.pressure().percent, 80);
}

#[cfg(target_os = "linux")]
#[test]
#[allow(clippy::disallowed_methods)]
fn stalled_write_fails_when_a_flush_finds_the_disk_full() {
    const HANG: std::time::Duration = std::time::Duration::from_secs(60);
    const FILE_NUMBER_MAX: u32 = 200;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    put(&engine, Cf::Default, "a", "small", Durability::Unsynced);
    engine.flush().unwrap();
    // The next write finds the memtable full, so it starts a flush just before it stalls.
    let large = "v".repeat(2 * options().kv_memtable_bytes);
    put(&engine, Cf::Default, "b", &large, Durability::Unsynced);
    engine.stall_writes(Cf::Default, true);
    for number in 0..FILE_NUMBER_MAX {
        let table = dir.path().join(format!("{number:06}.sst"));
        if !table.exists() {
            std::os::unix::fs::symlink("/dev/full", table).unwrap();
        }
    }
    let (sender, result) = std::sync::mpsc::sync_channel(1);
    let writer = std::thread::spawn(move || {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Default, "c", "stalled");
        sender
            .send(engine.write(&batch, Durability::Unsynced))
            .unwrap();
    });
    let error = result
        .recv_timeout(HANG)
        .expect("the write ends")
        .unwrap_err();
    assert!(error.to_string().contains("free up space"), "{error}");
    writer.join().unwrap();
}

#[cfg(target_os = "linux")]
#[test]
fn compactions_have_a_lower_priority_than_flushes() {
    let (_directory, _engine) = default_engine();
    let niceness = |name: &str| -> Vec<i32> {
        let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let stats =
            threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
        // The nice value is field 19 in proc(5), and the name is field 2.
        let nice = |stat: String| {
            stat.split_once(name)?
                .1
                .split_whitespace()
                .nth(16)?
                .parse()
                .ok()
        };
        stats.filter_map(nice).collect()
    };
    let (flushes, compactions) = (niceness("(rocksdb:high)"), niceness("(rocksdb:low)"));
    assert!(!compactions.is_empty());
    assert_eq!(
        compactions,
        vec![(flushes[0] + 10).min(19); compactions.len()]
    );
}
