//! Reads from the page cache must be correct, and never reach the disk.

use std::fs::{self, File};
use std::io::{IoSliceMut, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Once;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use rustix::io::{ReadWriteFlags, preadv2};
use tempfile::TempDir;

use super::same_results::scan;
use super::work::{default_engine, key, noise, write};
use super::*;
use crate::Cached;

const MISS: Result<Option<Bytes>, EngineError> = Err(EngineError::NotCached);
const CACHESTAT: libc::c_long = 451;

unsafe extern "C" {
    /// Each thread may read only a limited number of bytes per millisecond from the page cache.
    /// This sets the clock by which the calling thread's limit is measured. The clock then stands
    /// still until the next call.
    #[link_name = "strata_page_cache_set_time"]
    safe fn set_time(ms: i64);
}

fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|file| file.unwrap().path());
    let mut paths =
        Vec::from_iter(paths.filter(|path| path.extension() == Some(extension.as_ref())));
    paths.sort_by_key(|path| std::cmp::Reverse(path.metadata().map_or(0, |it| it.len())));
    paths
}

/// Removes all tables and blob files from the page cache.
pub(super) fn evict(directory: &Path) {
    let paths = ["sst", "blob"].map(|kind| files(directory, kind)).concat();
    for file in paths.iter().flat_map(File::open) {
        wait_until("an eviction", || {
            file.sync_all().unwrap();
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
            cached_pages(&file) == 0 || !is_supported()
        });
    }
}

fn cached_pages(file: &File) -> u64 {
    let (whole, mut counts) = ([0u64; 2], [0u64; 5]);
    // SAFETY: the arrays have the layouts of `cachestat_range` and `cachestat`.
    unsafe {
        libc::syscall(
            CACHESTAT,
            file.as_raw_fd(),
            &raw const whole,
            &raw mut counts,
            0,
        )
    };
    counts[0]
}

/// Returns whether attempts can work here. It asks the system, and not the code under test.
///
/// If they cannot, reads use only the block cache, and the tests pass without checking any attempt. So
/// that nobody trusts such a pass, this reports a skip, and fails if `CI` is set.
fn is_supported() -> bool {
    let (file, mut byte) = (tempfile::tempfile().unwrap(), [0]);
    file.write_all_at(&byte, 0).unwrap();
    let buffers = &mut [IoSliceMut::new(&mut byte)];
    if cached_pages(&file) > 0 && preadv2(&file, buffers, 0, ReadWriteFlags::NOWAIT).is_ok() {
        return true;
    }
    let reason = "reads from the page cache need Linux 6.5, and a file system with RWF_NOWAIT";
    assert!(std::env::var_os("CI").is_none(), "{reason}");
    static REPORT: Once = Once::new();
    // The test harness would hide the output of `eprintln!`.
    REPORT.call_once(|| writeln!(std::io::stderr(), "SKIPPED: {reason}").unwrap());
    false
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) {
    for _ in 0..12_000 {
        if is_done() {
            return;
        }
        thread::park_timeout(Duration::from_millis(10));
    }
    panic!("waited in vain for {what}");
}

/// Runs `read` inside an attempt, if the system supports those.
fn attempting<T>(read: impl Fn() -> T) -> T {
    let mut result = (!is_supported()).then(&read);
    wait_until("an attempt", || {
        let _ = page_cache::attempt(Default::default(), |_| {
            result = result
                .take()
                .or_else(|| page_cache::is_running().then(&read));
            Ok(())
        });
        result.is_some()
    });
    result.unwrap()
}

fn with_values(count: u64, bytes: usize) -> (TempDir, RocksEngine) {
    let (directory, engine) = default_engine();
    write(&engine, |b| {
        (0..count).for_each(|n| b.put(Cf::Default, key(n), noise(n, bytes)))
    });
    engine.flush().unwrap();
    (directory, engine)
}

/// A get that hangs while it opens a blob file, because a named pipe has taken that file's place.
pub(super) struct HangingOpen {
    engine: RocksEngine,
    reader: JoinHandle<()>,
    directory: TempDir,
}

impl HangingOpen {
    pub(super) fn start() -> Self {
        let (directory, engine) = with_values(1, 10_000);
        let path = &files(directory.path(), "blob")[0];
        fs::remove_file(path).unwrap();
        nix::unistd::mkfifo(path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let (other, (sender, receiver)) = (engine.clone(), std::sync::mpsc::channel());
        let reader = thread::Builder::new().spawn(move || {
            sender
                .send(fs::canonicalize("/proc/thread-self/syscall").unwrap())
                .unwrap();
            other.get(Cf::Default, &key(0)).unwrap_err();
        });
        let (call, open) = (receiver.recv().unwrap(), format!("{} ", libc::SYS_openat));
        wait_until("the open", || {
            fs::read_to_string(&call).unwrap().starts_with(&open)
        });
        Self {
            engine,
            reader: reader.unwrap(),
            directory,
        }
    }
}

impl Drop for HangingOpen {
    fn drop(&mut self) {
        let _writer = File::create(&files(self.directory.path(), "blob")[0]);
        wait_until("the get", || self.reader.is_finished());
    }
}

#[test]
fn small_values_are_read_from_the_page_cache_and_large_ones_are_not() {
    for (bytes, is_served) in [(200, true), (4096, true), (100_000, false)] {
        let (_directory, engine) = with_values(200, bytes);
        engine.get(Cf::Default, &key(0)).unwrap();
        let found = attempting(|| engine.get_cached(Cf::Default, &key(150)));
        match is_served && is_supported() {
            true => assert_eq!(found, Ok(Some(noise(150, bytes).into()))),
            false => assert_eq!(found, MISS),
        }
    }
}

#[test]
fn burst_of_gets_stays_within_the_allowance_of_its_thread() {
    const COUNT: u64 = 400;
    // A thread's allowance for reads from the page cache grows by 256 KiB per millisecond. An idle
    // thread can save up 10 ms worth of it.
    const BYTES_PER_MS: u64 = 256 << 10;
    const BURST_MS: u64 = 10;
    // Besides its value, a get uses up some of the thread's read allowance for its key, for
    // headers, and for its share of a table's blocks.
    const OVERHEAD_BYTES_MAX: usize = 1 << 10;
    // The zeros are compressed, so that even the large ones need only a small read.
    let blobs = EngineOptions::default().blob_bytes_min;
    for (value, blob_bytes_min) in [
        (noise(0, 60_000), blobs),
        (vec![0; 60_000], blobs),
        (vec![0; 100_000], blobs),
        (vec![0; 50_000], None),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            blob_bytes_min,
            ..EngineOptions::default()
        };
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        write(&engine, |b| {
            (0..COUNT).for_each(|n| b.put(Cf::Default, key(n), value.clone()))
        });
        engine.flush().unwrap();
        engine.get(Cf::Default, &key(0)).unwrap();
        let is_served = |n| engine.get_cached(Cf::Default, &key(n)).is_ok();
        if !is_supported() {
            assert!(!(1..COUNT).any(is_served));
            continue;
        }
        let read_in_bursts = || {
            let mut served = 0;
            // Read two bursts. Before the first, the thread has been idle for a second, and has
            // saved up its full allowance. Before the second, it has earned only one more
            // millisecond's worth.
            for (now_ms, earned_ms) in [(1000, BURST_MS), (1001, BURST_MS + 1)] {
                set_time(now_ms);
                // A get may begin as long as any of the thread's read allowance is left, so the
                // last one exceeds the allowance. The number of gets is therefore rounded up.
                let gets_of = |bytes: usize| (earned_ms * BYTES_PER_MS).div_ceil(bytes as u64);
                while served < gets_of(value.len() + OVERHEAD_BYTES_MAX) {
                    served += 1;
                    // Reads from the page cache are suspended whenever any test in this process
                    // opens an SST file, so a get may need retries.
                    wait_until("a get within the allowance", || is_served(served));
                }
                served += (served + 1..COUNT).take_while(|n| is_served(*n)).count() as u64;
                assert!(served <= gets_of(value.len()), "{served} gets");
            }
        };
        // Read on a new thread. The read allowance and its clock are per thread, so this starts
        // with an unused allowance, and stopping the clock affects no other test.
        thread::scope(|scope| scope.spawn(read_in_bursts).join().unwrap());
    }
}

/// Tables hold large values if they come from a snapshot, or from a release without blob files.
#[test]
fn attempt_does_not_decompress_a_large_neighbour() {
    for (neighbour_bytes, is_served) in [(30_000, true), (1 << 20, false)] {
        let directory = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            blob_bytes_min: None,
            ..EngineOptions::default()
        };
        let engine = RocksEngine::open(directory.path(), &options).unwrap();
        write(&engine, |batch| {
            for n in [0, 2] {
                batch.put(Cf::Default, key(n), "small");
                batch.put(Cf::Default, key(n + 1), vec![0; neighbour_bytes]);
            }
        });
        engine.flush().unwrap();
        engine.get(Cf::Default, &key(0)).unwrap();
        let found = attempting(|| engine.get_cached(Cf::Default, &key(2)));
        match is_served && is_supported() {
            true => assert_eq!(found, Ok(Some("small".into()))),
            false => assert_eq!(found, MISS),
        }
    }
}

#[test]
fn miss_starts_no_read_of_the_disk_and_is_no_damage() {
    for (bytes, kind) in [(200, "sst"), (4096, "blob")] {
        let (directory, engine) = with_values(200, bytes);
        engine.get(Cf::Default, &key(0)).unwrap();
        evict(directory.path());
        let file = File::open(&files(directory.path(), kind)[0]).unwrap();
        let before = cached_pages(&file);
        let get = || engine.get_cached(Cf::Default, &key(150));
        // The end of the first get must not end the attempt around both.
        assert_eq!(attempting(|| [get(), get()]), [MISS; 2]);
        assert_eq!((cached_pages(&file), engine.damage().get()), (before, None));
    }
}

#[test]
fn attempt_neither_opens_a_file_nor_logs_that() {
    let (directory, engine) = with_values(2, 4096);
    let log = || fs::read_to_string(directory.path().join("LOG")).unwrap();
    assert_eq!(attempting(|| engine.get_cached(Cf::Default, &key(0))), MISS);
    assert!(!log().contains("open failed"));
    fs::remove_file(&files(directory.path(), "blob")[0]).unwrap();
    engine.get(Cf::Default, &key(0)).unwrap_err();
    assert!(log().contains("open failed"));
}

#[test]
fn attempt_leaves_a_full_log_to_another_thread() {
    let (directory, engine) = with_values(1, 4096);
    fs::remove_file(&files(directory.path(), "blob")[0]).unwrap();
    let is_full = || fs::metadata(directory.path().join("LOG")).unwrap().len() >= 4 << 20;
    // Each failure to open the file logs one line.
    let fail = || drop(engine.get(Cf::Default, &key(0)).unwrap_err());
    assert!((0..100_000).inspect(|_| fail()).any(|_| is_full()));
    assert_eq!(attempting(|| engine.get_cached(Cf::Default, &key(0))), MISS);
    assert!(is_full());
    fail();
    assert!(!is_full());
}

#[test]
fn get_does_not_wait_for_a_thread_that_opens_its_file() {
    // Called only to print `SKIPPED` if this system does not support reads from the page cache. The
    // test then passes without checking them.
    is_supported();
    let open = HangingOpen::start();
    // This outlasts the pause after the flush.
    for _ in 0..30 {
        assert_eq!(open.engine.get_cached(Cf::Default, &key(0)), MISS);
        thread::park_timeout(Duration::from_millis(10));
    }
}

#[test]
fn corrupt_block_is_left_to_a_reader_thread() {
    let (directory, engine) = with_values(200, 200);
    let table = File::options()
        .write(true)
        .open(&files(directory.path(), "sst")[0]);
    table.unwrap().write_all_at(b"corrupt", 100).unwrap();
    assert_eq!(attempting(|| engine.get_cached(Cf::Default, &key(0))), MISS);
    assert_eq!(engine.damage().get(), None);
    assert!(engine.get(Cf::Default, &key(0)).is_err() && engine.damage().get().is_some());
}

#[test]
fn partly_cached_tables_never_yield_an_older_value_or_a_shorter_scan() {
    const KEYS: u64 = 6000;
    let directory = tempfile::tempdir().unwrap();
    let options = EngineOptions {
        block_cache_bytes: 1,
        ..EngineOptions::default()
    };
    let engine = RocksEngine::open(directory.path(), &options).unwrap();
    let memory = crate::mem::MemEngine::new(crate::EngineKind::Kv);
    let version = |n, ts| crate::keys::mvcc_key(&key(n), Some(ts));
    for step in 1..=3 {
        let fill = |batch: &mut WriteBatch| {
            for n in (0..KEYS).step_by(step) {
                match step {
                    3 => batch.delete(Cf::Write, version(n, 1)),
                    _ => batch.put(Cf::Write, version(n, 1), noise(n, 50 * step)),
                }
            }
        };
        write(&memory, fill);
        write(&engine, fill);
        engine.flush().unwrap();
        if step == 1 {
            engine.compact(Cf::Write).unwrap();
        }
    }
    let (snapshot, mut hits, mut misses) = (engine.snapshot(), 0, 0);
    let view = Cached(&snapshot);
    for seed in 0..16 {
        evict(directory.path());
        for file in files(directory.path(), "sst").iter().flat_map(File::open) {
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM).unwrap();
            let pages = file.metadata().unwrap().len().div_ceil(4096);
            for (page, _) in (0..)
                .zip(noise(seed + pages, pages as usize))
                .filter(|it| it.1 > 32)
            {
                file.read_at(&mut [0], page * 4096).unwrap();
            }
        }
        for n in (seed..KEYS).step_by(97) {
            let found = attempting(|| view.get(Cf::Write, &version(n, 1)));
            assert!(
                found == MISS || found == memory.get(Cf::Write, &version(n, 1)),
                "{n}"
            );
            for end in [version(n, 0), version(n + 20, 0)] {
                let range = (&version(n, 9)[..], Some(&end[..]));
                for direction in [Direction::Forward, Direction::Backward] {
                    match attempting(|| scan(&view, Cf::Write, range, direction, usize::MAX)) {
                        Err(EngineError::NotCached) => misses += 1,
                        found => {
                            assert_eq!(
                                found,
                                scan(&memory, Cf::Write, range, direction, usize::MAX)
                            );
                            hits += 1;
                        }
                    }
                }
            }
        }
    }
    assert!(
        misses > 100 && (hits > 100 || !is_supported()),
        "{hits} hits, {misses} misses"
    );
}
