//! A preloaded library that records every completed sync, and can delay syncs.
//!
//! The library is compiled once with the system's C compiler, kept next to the test binaries, and
//! loaded into nodes with `LD_PRELOAD`. For each `fdatasync` and `fsync`, it appends a line to the
//! file that `STRATA_SYNC_LOG` names. The line holds the name of the call, the file's length when
//! the sync began, and the file's path. That length is the number of bytes that the sync makes
//! durable. The line is written before the call returns, so a sync is always recorded before the
//! node can acknowledge a write that depends on it.
//!
//! Files of the Raft engine `log` (`raft/*.log`) are preallocated and reused, so their length says
//! nothing about their content. For these files, the line instead holds the offset at which the
//! records ended when the sync began. To find this offset, the library tracks the end of the last
//! write that contained non-zero data. Tracking starts over when a reused file gets a new header.
//!
//! `STRATA_SYNC_DELAY_MS` delays each sync of a Raft engine's log, to simulate a slow disk.
//! `STRATA_SYNC_STALL` names a file. While that file exists, the same syncs do not return.
//! Both the delay and the blocking happen after the real sync has completed.
//!
//! `STRATA_SYNC_KILL_AT=N` kills the process before its Nth sync. If `STRATA_SYNC_KILL_THREAD`
//! names a thread, only syncs of the data engine are counted, and counting starts with that
//! thread's first sync of the data engine.
//!
//! `STRATA_SYNC_SNAPSHOT_STALL` names a file. For as long as that file exists, syncs of snapshot
//! files of 24 MiB or more block.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

const SOURCE: &str = include_str!("sync_shim.c");

/// Compiles a library for `LD_PRELOAD` and returns its path. Reuses the library if any test process
/// has already compiled it. The library is stored next to the test binaries, under a name that
/// includes a hash of its source.
///
/// # Panics
/// If there is no C compiler.
pub(crate) fn compile(name: &str, text: &str) -> PathBuf {
    compile_with(name, text, ".so", &["-shared", "-fPIC"])
}

/// Like [`compile`], for any kind of output. Without `flags`, the output is an executable.
pub(crate) fn compile_with(name: &str, text: &str, suffix: &str, flags: &[&str]) -> PathBuf {
    let dir = library_dir();
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    let library = dir.join(format!("strata-{name}-{:016x}{suffix}", hasher.finish()));
    if library.exists() {
        return library;
    }
    // Compile in a private directory and then rename the result, so that concurrent test processes
    // never load a partly written library.
    let aside = tempfile::tempdir_in(&dir).expect("a directory for the shim");
    let source = aside.path().join("shim.c");
    let compiled = aside.path().join("shim.so");
    std::fs::write(&source, text).expect("the source is written");
    let output = Command::new("cc")
        .args(flags)
        .args(["-O2", "-Wall", "-o"])
        .arg(&compiled)
        .arg(&source)
        .arg("-ldl")
        .output()
        .expect("cc runs");
    assert!(output.status.success(), "{output:?}");
    std::fs::rename(&compiled, &library).expect("the shim is renamed");
    library
}

/// Returns the directory of this test binary. If that path contains a character that `LD_PRELOAD`
/// treats as a separator, returns the system's temporary directory instead.
fn library_dir() -> PathBuf {
    let binary = std::env::current_exe().expect("the path of the test binary");
    let dir = binary
        .parent()
        .expect("the test binary has a parent directory");
    match dir.to_str() {
        Some(path) if !path.contains([' ', ':']) => dir.to_owned(),
        _ => std::env::temp_dir(),
    }
}

/// One completed sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncRecord {
    /// The system call: `fdatasync`, `fsync` or `rename`. A rename is recorded because the Raft
    /// engine syncs a new file under a temporary name and then renames it.
    pub call: String,
    /// Length of the file in bytes when the sync began. For the Raft engine `log`, this is the end
    /// of the file's records.
    pub length: u64,
    /// Path of the synced file.
    pub path: PathBuf,
}

/// The compiled library.
#[derive(Debug, Clone)]
pub struct SyncShim {
    library: PathBuf,
}

impl SyncShim {
    /// Compiles the library if necessary.
    ///
    /// # Panics
    /// If there is no C compiler.
    pub fn build() -> Self {
        static BUILT: OnceLock<PathBuf> = OnceLock::new();
        let library = BUILT.get_or_init(|| compile("shim", SOURCE));
        Self {
            library: library.clone(),
        }
    }

    /// Returns the environment variables that load the library and record syncs in `log`.
    pub fn environment(&self, log: &Path) -> Vec<(String, String)> {
        vec![
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("STRATA_SYNC_LOG".into(), log.display().to_string()),
        ]
    }

    /// Returns the environment variables that load the library and delay the Raft engine's syncs.
    ///
    /// # Panics
    /// If the delay is not a positive whole number of milliseconds.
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

    /// Returns the environment variables that block the Raft engine's syncs while `file` exists.
    pub fn stalling_environment(&self, file: &Path) -> Vec<(String, String)> {
        vec![
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            ("STRATA_SYNC_STALL".into(), file.display().to_string()),
        ]
    }

    /// Returns the environment variables that load the library and set `name` to `value`. `name` is
    /// one of the `STRATA_SYNC_*` variables that the module documentation describes.
    pub fn with(&self, name: &str, value: impl ToString) -> [(String, String); 2] {
        [
            ("LD_PRELOAD".into(), self.library.display().to_string()),
            (name.into(), value.to_string()),
        ]
    }

    /// Returns the syncs recorded so far, in order. An incomplete last line is ignored.
    ///
    /// # Panics
    /// If a line is malformed.
    pub fn read(log: &Path) -> Vec<SyncRecord> {
        let text = match std::fs::read_to_string(log) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
            Err(error) => panic!("{}: {error}", log.display()),
        };
        text.split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
            .map(|line| {
                let mut fields = line.trim_end().splitn(3, ' ');
                let (call, length, path) = (fields.next(), fields.next(), fields.next());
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
    fn shim_is_cached_and_safe_to_compile_concurrently() {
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
    fn shim_records_the_synced_file_and_its_length() {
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

    /// A Python script that writes a file as the Raft engine `log` does: a header, then records,
    /// with zeros preallocated after them. The script then reuses the file and writes everything
    /// again.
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
    fn shim_tracks_the_end_of_records_in_raft_log_files() {
        if !crate::has_tools("shim", &["python3"]) {
            return;
        }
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
        // In its last step, the script rewrites the header without changing it. That write must not
        // reset the offset at which the library believes the records end.
        expected.push(once[1]);
        assert_eq!(lengths, expected);
    }

    #[test]
    fn shim_delays_only_syncs_of_raft_engine_logs() {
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
