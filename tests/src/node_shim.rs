//! A preloaded library that gives a node its own clocks, and redirects its connections to proxies.
//!
//! * Clocks: `CLOCK_REALTIME` can be offset. `CLOCK_BOOTTIME`, which measures leases, can run
//!   faster or slower. The test writes the offset and the rate to a small file, which the node maps
//!   into memory. Both values can therefore change while the node runs, and they survive a restart.
//!   `CLOCK_MONOTONIC`, which the kernel uses for timeouts, is unchanged.
//! * Ports: `NEMESIS_REDIRECTS` maps the port of each other node to the port of the proxy that
//!   leads to that node.
//!
//! Like [`crate::SyncShim`], the library is compiled once with the system's C compiler.
//!
//! Invariant: a node's `CLOCK_BOOTTIME` never goes backwards and never jumps.
//!
//! The shared clock state works like a seqlock. A reader in the node first reads the real time and
//! then the state, and waits while the test is writing the state. To change the rate, the test
//! first blocks readers, and only then chooses the time at which the new rate starts.
//!
//! If a reader sees the old state, it must therefore have read the real time before the change. For
//! any time before the change, the old and the new state give the same result, because the new
//! state also stores the previous rate. It stores no older rates, so a reader retries if the state
//! has changed more than once since it read the real time.

use crate::shim::compile;
use nix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL
#define REDIRECTS_MAX 64

/* Written by the test; `version` is odd while it writes. */
struct clocks {
    uint64_t version;
    int64_t wall_offset;
    int64_t turn, boottime_at_turn, rate_before, rate_after;
};

static struct clocks *shared;
static struct { uint16_t from, to; } redirects[REDIRECTS_MAX];
static int redirect_count;
static int (*real_gettime)(clockid_t, struct timespec *);
static int (*real_connect)(int, const struct sockaddr *, socklen_t);
static int (*real_timedwait)(pthread_cond_t *, pthread_mutex_t *, const struct timespec *);

__attribute__((constructor)) static void begin(void) {
    real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_connect = dlsym(RTLD_NEXT, "connect");
    real_timedwait = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!real_timedwait) real_timedwait = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    char *word = getenv("NEMESIS_REDIRECTS");
    while (word && *word && redirect_count < REDIRECTS_MAX) {
        redirects[redirect_count].from = strtoul(word, &word, 10);
        if (*word++ != '=') abort();
        redirects[redirect_count++].to = strtoul(word, &word, 10);
        if (*word == ',') word++;
    }
    const char *path = getenv("NEMESIS_CLOCKS");
    if (!path) return;
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) abort();
    void *at = mmap(NULL, sizeof *shared, PROT_READ, MAP_SHARED, file, 0);
    if (at == MAP_FAILED) abort();
    close(file);
    shared = at;
}

static struct clocks now_shared(void) {
    struct clocks seen;
    uint64_t version;
    do {
        while ((version = __atomic_load_n(&shared->version, __ATOMIC_ACQUIRE)) & 1) sched_yield();
        memcpy(&seen, shared, sizeof seen);
        __atomic_thread_fence(__ATOMIC_ACQUIRE);
    } while (version != __atomic_load_n(&shared->version, __ATOMIC_RELAXED));
    return seen;
}

static int64_t wall_offset(void) { return shared ? now_shared().wall_offset : 0; }

static struct timespec moved(struct timespec time, int64_t by) {
    int64_t all = time.tv_sec * SECOND + time.tv_nsec + by;
    time.tv_sec = all / SECOND;
    time.tv_nsec = all % SECOND;
    return time;
}

static int raw_gettime(clockid_t clock, struct timespec *time) {
    /* The allocator asks for the time before constructors run. */
    if (real_gettime) return real_gettime(clock, time);
    return syscall(SYS_clock_gettime, clock, time);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!shared) return raw_gettime(clock, time);
    struct clocks seen;
    uint64_t before;
    int result;
    do {
        before = __atomic_load_n(&shared->version, __ATOMIC_ACQUIRE);
        result = raw_gettime(clock, time);
        if (result != 0) return result;
        seen = now_shared();
    } while (seen.version - before > 2); /* Each change adds two. */
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) {
        *time = moved(*time, seen.wall_offset);
    } else if (clock == CLOCK_BOOTTIME) {
        int64_t at = time->tv_sec * SECOND + time->tv_nsec, since = at - seen.turn;
        int64_t rate = since < 0 ? seen.rate_before : seen.rate_after;
        int64_t gained = (int64_t)((__int128)since * rate / 1000000);
        *time = moved(*time, seen.boottime_at_turn - seen.turn + gained);
    }
    return result;
}

int gettimeofday(struct timeval *time, void *zone) {
    struct timespec now;
    (void)zone;
    int result = clock_gettime(CLOCK_REALTIME, &now);
    time->tv_sec = now.tv_sec;
    time->tv_usec = now.tv_nsec / 1000;
    return result;
}

time_t time(time_t *out) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (out) *out = now.tv_sec;
    return now.tv_sec;
}

/* The bit with which glibc marks a condition variable that uses CLOCK_MONOTONIC. */
#define USES_MONOTONIC_CLOCK 2

/* RocksDB's timers wait for a time of the wall clock, and jemalloc's for one of the monotonic clock.
   An invalid deadline fails without releasing the mutex, and jemalloc then blocks new threads. */
int pthread_cond_timedwait(pthread_cond_t *c, pthread_mutex_t *m, const struct timespec *until) {
    if (c->__data.__wrefs & USES_MONOTONIC_CLOCK) return real_timedwait(c, m, until);
    struct timespec real = moved(*until, -wall_offset());
    if (real.tv_sec < 0 || real.tv_nsec < 0) real = (struct timespec){0, 0};
    return real_timedwait(c, m, &real);
}

int connect(int socket, const struct sockaddr *to, socklen_t length) {
    struct sockaddr_in changed;
    if (to->sa_family == AF_INET && length >= sizeof changed) {
        memcpy(&changed, to, sizeof changed);
        for (int i = 0; i < redirect_count; i++)
            if (ntohs(changed.sin_port) == redirects[i].from) {
                changed.sin_port = htons(redirects[i].to);
                return real_connect(socket, (struct sockaddr *)&changed, sizeof changed);
            }
    }
    return real_connect(socket, to, length);
}
"#;

/// Returns the path of the library, compiling it if necessary.
fn library() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| compile("node-shim", SOURCE))
}

/// Returns the environment variables that give a node its clocks and port redirects.
pub(crate) fn environment(
    clocks: &NodeClocks,
    redirects: &BTreeMap<u16, u16>,
) -> Vec<(String, String)> {
    let redirects: Vec<String> = redirects
        .iter()
        .map(|(from, to)| format!("{from}={to}"))
        .collect();
    vec![
        ("LD_PRELOAD".into(), library().display().to_string()),
        ("NEMESIS_CLOCKS".into(), clocks.path.display().to_string()),
        ("NEMESIS_REDIRECTS".into(), redirects.join(",")),
    ]
}

/// The clocks of one node.
#[derive(Debug)]
pub struct NodeClocks {
    path: PathBuf,
    file: File,
    version: u64,
    state: State,
}

/// The clock state that the node reads. Times are in nanoseconds. A rate is the deviation from real
/// time, in parts per million.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct State {
    wall_offset: i64,
    turn: i64,
    boottime_at_turn: i64,
    rate_before: i64,
    rate_after: i64,
}

/// Returns the machine's real `CLOCK_BOOTTIME`, in nanoseconds.
fn boottime() -> i64 {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every Linux has CLOCK_BOOTTIME");
    time.tv_sec() * 1_000_000_000 + time.tv_nsec()
}

impl State {
    fn boottime(&self, at: i64) -> i64 {
        let since = at - self.turn;
        let rate = if since < 0 {
            self.rate_before
        } else {
            self.rate_after
        };
        let gained = i128::from(since) * i128::from(rate) / 1_000_000;
        self.boottime_at_turn + since + i64::try_from(gained).expect("a short run")
    }
}

impl NodeClocks {
    /// Creates clocks that show the real time, backed by a file at `path`.
    ///
    /// # Panics
    /// If the file cannot be created.
    pub fn create(path: &Path) -> Self {
        let file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .open(path)
            .expect("a file for the clocks");
        let mut clocks = Self {
            path: path.to_owned(),
            file,
            version: 0,
            state: State {
                wall_offset: 0,
                turn: 0,
                boottime_at_turn: 0,
                rate_before: 0,
                rate_after: 0,
            },
        };
        clocks.change(|_| {});
        clocks
    }

    /// Returns the environment variables that make a node use these clocks.
    #[must_use]
    pub fn environment(&self) -> Vec<(String, String)> {
        environment(self, &BTreeMap::new())
    }

    /// Sets the offset of the wall clock from the real time, in seconds.
    pub fn set_wall_offset(&mut self, seconds: i64) {
        self.change(|state| state.wall_offset = seconds * 1_000_000_000);
    }

    /// Sets how much faster than real time `CLOCK_BOOTTIME` runs, in parts per million. A negative
    /// value slows the clock down, and -1,000,000 stops it.
    ///
    /// # Panics
    /// If the clock would run backwards.
    pub fn set_rate(&mut self, parts_per_million: i64) {
        assert!(parts_per_million >= -1_000_000, "the clock would go back");
        self.change(|state| {
            let turn = boottime();
            *state = State {
                turn,
                boottime_at_turn: state.boottime(turn),
                rate_before: state.rate_after,
                rate_after: parts_per_million,
                ..*state
            };
        });
    }

    /// Changes the state while readers are blocked.
    fn change(&mut self, change: impl FnOnce(&mut State)) {
        self.put(&(self.version + 1).to_ne_bytes(), 0);
        change(&mut self.state);
        let state = &self.state;
        let fields = [
            state.wall_offset,
            state.turn,
            state.boottime_at_turn,
            state.rate_before,
            state.rate_after,
        ];
        let bytes: Vec<u8> = fields.iter().flat_map(|word| word.to_ne_bytes()).collect();
        self.put(&bytes, 8);
        self.version += 2;
        self.put(&self.version.to_ne_bytes(), 0);
    }

    fn put(&self, bytes: &[u8], at: u64) {
        let written = self.file.write_all_at(bytes, at);
        written.expect("the clocks are written");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Returns the Unix time in seconds, as a process that uses these clocks sees it.
    fn wall(clocks: &NodeClocks) -> i64 {
        let output = Command::new("date")
            .arg("+%s")
            .envs(environment(clocks, &BTreeMap::new()))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        text.trim().parse().unwrap()
    }

    #[test]
    fn wall_clock_offset_moves_time_in_both_directions() {
        let dir = tempfile::tempdir().unwrap();
        let mut clocks = NodeClocks::create(&dir.path().join("clocks"));
        let start = wall(&clocks);
        for (offset, expected) in [(7200, 7200), (-7200, -7200), (0, 0)] {
            clocks.set_wall_offset(offset);
            let moved = wall(&clocks) - start - expected;
            assert!((0..600).contains(&moved), "{offset}: off by {moved} s");
        }
    }

    /// Waits 50 ms by each clock. Fails if a wait ends early, with an error, or not at all.
    const WAITER: &str = r#"
#include <errno.h>
#include <pthread.h>
#include <unistd.h>

static int times_out(clockid_t clock) {
    pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
    pthread_condattr_t attributes;
    pthread_cond_t condition;
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, clock);
    pthread_cond_init(&condition, &attributes);
    struct timespec now;
    clock_gettime(clock, &now);
    long long end = now.tv_sec * 1000000000LL + now.tv_nsec + 50000000;
    struct timespec until = {end / 1000000000, end % 1000000000};
    pthread_mutex_lock(&mutex);
    int result;
    do result = pthread_cond_timedwait(&condition, &mutex, &until);
    while (result == 0);
    clock_gettime(clock, &now);
    return result == ETIMEDOUT && now.tv_sec * 1000000000LL + now.tv_nsec >= end;
}

int main(void) {
    alarm(120);
    return !(times_out(CLOCK_REALTIME) && times_out(CLOCK_MONOTONIC));
}
"#;

    #[test]
    fn timed_waits_by_either_clock_ignore_the_wall_clock_offset() {
        // More than the machine's uptime, so that a shifted monotonic deadline would be negative.
        const TEN_YEARS: i64 = 10 * 365 * 24 * 3600;
        let waiter = crate::shim::compile_with("waiter", WAITER, "", &["-pthread"]);
        let dir = tempfile::tempdir().unwrap();
        let mut clocks = NodeClocks::create(&dir.path().join("clocks"));
        for offset in [TEN_YEARS, -TEN_YEARS] {
            clocks.set_wall_offset(offset);
            let status = Command::new(&waiter).envs(clocks.environment()).status();
            assert!(status.unwrap().success(), "offset {offset}");
        }
    }

    #[test]
    fn boottime_follows_its_rate_and_never_jumps() {
        let mut state = State {
            wall_offset: 0,
            turn: 1_000,
            boottime_at_turn: 1_000,
            rate_before: 0,
            rate_after: 50_000,
        };
        assert_eq!(state.boottime(1_000), 1_000);
        assert_eq!(state.boottime(2_001_000), 2_101_000);
        state = State {
            turn: 2_001_000,
            boottime_at_turn: state.boottime(2_001_000),
            rate_before: 50_000,
            rate_after: -1_000_000,
            ..state
        };
        assert_eq!(state.boottime(1_001_000), 1_051_000);
        assert_eq!(state.boottime(9_000_000), 2_101_000);
    }
}
