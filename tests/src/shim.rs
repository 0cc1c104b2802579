//! A preloaded library that records every sync that completed, and slows some of them.
//!
//! It is compiled once with the system's C compiler, kept beside the compiled tests, and loaded into nodes by
//! `LD_PRELOAD`. For each `fdatasync` and `fsync` it appends a line to the file that `STRATA_SYNC_LOG` names:
//! the call, the length of the file when the sync began, which is certainly on disk, and its path. The line
//! is written before the call returns, so that no acknowledged write depends on a sync that is not
//! recorded.
//!
//! Files of the raft engine `log` (`raft/*.log`) have their length in advance and are reused. For these the
//! line has the end of the records when the sync began: the end of the last write that was not zeros, since
//! the header was written at offset 0.
//!
//! `STRATA_SYNC_DELAY_MS` delays each sync of a raft engine's log, as on a slower disk. While the file exists
//! that `STRATA_SYNC_STALL` names, no such sync returns. Both apply after the sync itself.
//!
//! `STRATA_SYNC_KILL_AT=N` kills the process before its Nth sync. With `STRATA_SYNC_KILL_THREAD`, only syncs
//! of the data engine count, starting with the first one by the thread of that name. While the file exists
//! that `STRATA_SYNC_SNAPSHOT_STALL` names, a snapshot file of 24 MiB or more cannot be synced.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

const SOURCE: &str = include_str!("sync_shim.c");

/// Compiles a library for `LD_PRELOAD`, unless this or another test process has done so, and
/// returns where it is: among the compiled tests, under a name that follows from its text.
///
/// # Panics
/// When there is no C compiler.
pub(crate) fn compile(name: &str, text: &str) -> PathBuf {
    let dir = library_dir();
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    let library = dir.join(format!("strata-{name}-{:016x}.so", hasher.finish()));
    if library.exists() {
        return library;
    }
    // Concurrent test processes compile in folders of their own, and their renames give the same result.
    let aside = tempfile::tempdir_in(&dir).expect("a folder for the shim");
    let source = aside.path().join("shim.c");
    let compiled = aside.path().join("shim.so");
    std::fs::write(&source, text).expect("the source is written");
    let output = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-o"])
        .arg(&compiled)
        .arg(&source)
        .arg("-ldl")
        .output()
        .expect("cc runs");
    assert!(output.status.success(), "{output:?}");
    std::fs::rename(&compiled, &library).expect("the shim gets its name");
    library
}

/// The folder of this test program, or the system's for temporary files if the path has a character that
/// separates paths in `LD_PRELOAD`.
fn library_dir() -> PathBuf {
    let program = std::env::current_exe().expect("the system names this program");
    let dir = program.parent().expect("a program is in a folder");
    match dir.to_str() {
        Some(path) if !path.contains([' ', ':']) => dir.to_owned(),
        _ => std::env::temp_dir(),
    }
}

/// One completed sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncRecord {
    /// `fdatasync`, `fsync`, or `rename` for a new file of a raft engine, which is synced before.
    pub call: String,
    /// Length of the file in bytes when the sync began; for the raft engine `log` the end of its records.
    pub length: u64,
    /// The file.
    pub path: PathBuf,
}

/// The compiled library.
#[derive(Debug, Clone)]
pub struct SyncShim {
    library: PathBuf,
}

impl SyncShim {
    /// The library, compiled if it is not there yet.
    ///
    /// # Panics
    /// When there is no C compiler.
    pub fn build() -> Self {
        static BUILT: OnceLock<PathBuf> = OnceLock::new();
        let library = BUILT.get_or_init(|| compile("shim", SOURCE));
        Self {
            library: library.clone(),
        }
    }

    /// The variables that load it into a process and say where to record.
    pub fn environment(&self, log: &Path) -> Vec<(String, String)> {
        vec![
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("STRATA_SYNC_LOG".into(), log.display().to_string()),
        ]
    }

    /// The variables that load it into a process and slow the syncs of its raft engine.
    ///
    /// # Panics
    /// When the delay is no whole number of milliseconds above 0.
    pub fn slow_environment(&self, delay: Duration) -> Vec<(String, String)> {
        let milliseconds = delay.as_millis();
        assert!(
            milliseconds > 0 && delay.subsec_nanos().is_multiple_of(1_000_000),
            "the shim counts milliseconds, not {delay:?}"
        );
        vec![
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("STRATA_SYNC_DELAY_MS".into(), milliseconds.to_string()),
        ]
    }

    /// Variables of a node whose raft engine's syncs do not return while `file` exists.
    pub fn stalling_environment(&self, file: &Path) -> Vec<(String, String)> {
        vec![
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("STRATA_SYNC_STALL".into(), file.display().to_string()),
        ]
    }

    /// The variables that load it into a process, with one of the settings above.
    pub fn with(&self, name: &str, value: impl ToString) -> [(String, String); 2] {
        [
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            (name.into(), value.to_string()),
        ]
    }

    /// The syncs recorded so far, in order, without an incomplete last line.
    ///
    /// # Panics
    /// When a line is malformed.
    pub fn read(log: &Path) -> Vec<SyncRecord> {
        let text = match std::fs::read_to_string(log) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => panic!("{}: {error}", log.display()),
        };
        text.split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .map(|line| {
                let mut words = line.trim_end().splitn(3, ' ');
                let (call, length, path) = (words.next(), words.next(), words.next());
                SyncRecord {
                    call: call.expect("a call").into(),
                    length: length.and_then(|word| word.parse().ok()).expect("a length"),
                    path: path.expect("a path").into(),
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shim_is_compiled_once_also_by_many_at_a_time() {
        let texts = ["one", "other"].map(|name| format!("int {name}_{};", std::process::id()));
        let compile = |text: &str| super::compile("test", text);
        let libraries: Vec<PathBuf> = std::thread::scope(|scope| {
            let compiling: Vec<_> = (0..3).map(|_| scope.spawn(|| compile(&texts[0]))).collect();
            let compiled = compiling.into_iter().map(|one| one.join().unwrap());
            compiled.collect()
        });
        let library = &libraries[0];
        assert!(libraries.iter().all(|one| one == library), "{libraries:?}");
        let modified = || library.metadata().unwrap().modified().unwrap();
        let before = modified();
        assert_eq!(compile(&texts[0]), *library);
        assert_eq!(modified(), before, "it was compiled again");
        let other = compile(&texts[1]);
        assert_ne!(other, *library);
        for library in [library, &other] {
            std::fs::remove_file(library).unwrap();
        }
    }

    #[test]
    fn the_shim_records_what_was_synced() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("syncs");
        let file = dir.path().join("file");
        let output = Command::new("dd")
            .args(["if=/dev/zero", "bs=1000", "count=3", "conv=fdatasync"])
            .arg(format!("of={}", file.display()))
            .envs(SyncShim::build().environment(&log))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(
            SyncShim::read(&log),
            [SyncRecord {
                call: "fdatasync".into(),
                length: 3000,
                path: file
            }]
        );
    }

    /// Writes to files named as a raft engine's are: a header, zeros ahead, records, and all of it
    /// once more when the file is used again.
    const WRITER: &str = r#"
import os, sys
folder = sys.argv[1]
fd = os.open(folder + "/000001.new", os.O_RDWR | os.O_CREAT)
os.pwrite(fd, b"h" * 44, 0)
os.fsync(fd)
os.rename(folder + "/000001.new", folder + "/000001.log")
for life in range(2):
    if life: os.pwrite(fd, b"g" * 44, 0); os.fdatasync(fd)
    os.pwrite(fd, b"r" * 100, 4096)
    os.pwrite(fd, bytes(5000), 4196)
    os.fdatasync(fd)
    os.pwrite(fd, b"r" * 50, 4196)
    os.fdatasync(fd)
os.pwrite(fd, b"g" * 44, 0)
os.fdatasync(fd)
"#;

    #[test]
    fn the_shim_records_where_the_records_of_a_raft_engine_end() {
        let dir = tempfile::tempdir().unwrap();
        let (log, raft) = (dir.path().join("syncs"), dir.path().join("raft"));
        std::fs::create_dir(&raft).unwrap();
        let output = Command::new("python3")
            .args(["-c", WRITER])
            .arg(&raft)
            .envs(SyncShim::build().environment(&log))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let file = raft.join("000001.log");
        let records = SyncShim::read(&log);
        let lengths: Vec<_> = records
            .iter()
            .filter(|record| record.path == file)
            .map(|record| (&record.call[..], record.length))
            .collect();
        let once = [("fdatasync", 4196), ("fdatasync", 4246)];
        let mut expected = vec![("rename", 44)];
        expected.extend(once);
        expected.push(("fdatasync", 44));
        expected.extend(once);
        // The header once more, as it was.
        expected.push(once[1]);
        assert_eq!(lengths, expected);
    }

    #[test]
    fn the_shim_slows_the_syncs_of_a_raft_engine_alone() {
        const DELAY: Duration = Duration::from_millis(700);
        let dir = tempfile::tempdir().unwrap();
        let took = |name: &str, delay| {
            let file = dir.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            let begun = std::time::Instant::now();
            let output = Command::new("dd")
                .args(["if=/dev/zero", "bs=10", "count=1", "conv=fdatasync"])
                .arg(format!("of={}", file.display()))
                .envs(SyncShim::build().slow_environment(delay))
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            begun.elapsed()
        };
        assert!(took("raft/000004.log", DELAY) >= DELAY);
        assert!(took("raftdb/000004.log", DELAY) >= DELAY);
        for other in ["kv/000004.log", "raftdb/000004.sst", "raft/log/IDENT"] {
            let fast = took(other, crate::DEADLINE) < crate::DEADLINE;
            assert!(fast, "{other} is slowed");
        }
    }
}
