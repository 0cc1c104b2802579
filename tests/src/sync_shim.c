/* Records, delays and interrupts syncs; see shim.rs. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static int log_fd = -1;
static long delay_ms = 0, kill_at = 0;
static const char *stall, *snapshot_stall, *kill_thread;

__attribute__((constructor)) static void open_log(void) {
    const char *path = getenv("STRATA_SYNC_LOG");
    if (path) log_fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    const char *delay = getenv("STRATA_SYNC_DELAY_MS");
    if (delay) delay_ms = atol(delay);
    const char *count = getenv("STRATA_SYNC_KILL_AT");
    if (count) kill_at = atol(count);
    kill_thread = getenv("STRATA_SYNC_KILL_THREAD");
    snapshot_stall = getenv("STRATA_SYNC_SNAPSHOT_STALL");
    stall = getenv("STRATA_SYNC_STALL");
}

#define FILES 65536
/* Ends of records plus one; 0 where nothing was written. */
static long long written[FILES], synced[FILES];
static pthread_mutex_t ends = PTHREAD_MUTEX_INITIALIZER;

static int path_of(int fd, char *path, size_t room) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, room - 1);
    if (length <= 0) return 0;
    path[length] = 0;
    return 1;
}

static int is_below(const char *path, const char *name, const char *folder) {
    size_t length = strlen(folder);
    return name - path >= (long)length && strncmp(name - length, folder, length) == 0;
}

/* RocksDB appends to its logs, so nothing that is said of places in files concerns these. */
static int is_raft_log(const char *path) {
    const char *name = strrchr(path, '/');
    if (!name || !(is_below(path, name, "/raft") || is_below(path, name, "/raftdb"))) return 0;
    size_t length = strlen(name);
    return length > 4 && strcmp(name + length - 4, ".log") == 0;
}

static int is_in(const char *path, const char *directory) {
    const char *name = strrchr(path, '/');
    return name && is_below(path, name, directory);
}

static void rest_ms(long ms) {
    struct timespec rest = {ms / 1000, ms % 1000 * 1000000};
    while (nanosleep(&rest, &rest) != 0 && errno == EINTR) {}
}

static void pass_time(void) {
    rest_ms(delay_ms);
    struct timespec pause = {0, 2 * 1000000};
    while (stall && access(stall, F_OK) == 0) nanosleep(&pause, NULL);
}

#define SNAPSHOT_STALL_BYTES (24 << 20)

static void interrupt(int fd, off_t length) {
    static _Atomic long counted;
    char path[4096], thread[16] = "";
    if (!path_of(fd, path, sizeof path)) return;
    if (snapshot_stall && length >= SNAPSHOT_STALL_BYTES && is_in(path, "/snapshots"))
        while (access(snapshot_stall, F_OK) == 0) rest_ms(2);
    if (kill_thread) {
        prctl(PR_GET_NAME, thread);
        if (!is_in(path, "/kv") || (counted == 0 && strcmp(thread, kill_thread) != 0)) return;
    }
    if (++counted == kill_at) raise(SIGKILL);
}

static int recorded(const char *name, int fd) {
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    struct stat before;
    int known = fstat(fd, &before) == 0 && fd < FILES;
    if (known && (kill_at || snapshot_stall)) interrupt(fd, before.st_size);
    pthread_mutex_lock(&ends);
    long long end = known ? written[fd] : 0;
    pthread_mutex_unlock(&ends);
    int result = real(fd);
    int saved = errno;
    if (result == 0 && known && (log_fd >= 0 || delay_ms > 0 || stall)) {
        char path[4096], line[4352];
        if (path_of(fd, path, sizeof path)) {
            if ((delay_ms > 0 || stall) && is_raft_log(path)) pass_time();
            /* Two syncs of a file may end in another order than they began. */
            pthread_mutex_lock(&ends);
            if (end > synced[fd]) synced[fd] = end;
            long long length = synced[fd] ? synced[fd] - 1 : (long long)before.st_size;
            int bytes = snprintf(line, sizeof line, "%s %lld %s\n", name, length, path);
            if (log_fd >= 0 && write(log_fd, line, bytes) != bytes) _exit(111);
            pthread_mutex_unlock(&ends);
        }
    }
    errno = saved;
    return result;
}

static ssize_t placed(const char *name, int fd, const void *data, size_t bytes, off_t at) {
    ssize_t (*real)(int, const void *, size_t, off_t) =
        (ssize_t (*)(int, const void *, size_t, off_t))dlsym(RTLD_NEXT, name);
    char path[4096], there[64];
    static const char zeros[32];
    int is_fill = bytes >= sizeof zeros && memcmp(data, zeros, sizeof zeros) == 0;
    /* A header that is written once more begins nothing. */
    int is_again = at == 0 && bytes <= sizeof there &&
        pread(fd, there, bytes, 0) == (ssize_t)bytes && memcmp(data, there, bytes) == 0;
    ssize_t result = real(fd, data, bytes, at);
    int saved = errno;
    if (result > 0 && log_fd >= 0 && fd < FILES && !is_fill && !is_again &&
        path_of(fd, path, sizeof path) && is_raft_log(path)) {
        pthread_mutex_lock(&ends);
        written[fd] = at + result + 1;
        if (at == 0) synced[fd] = 0;
        pthread_mutex_unlock(&ends);
    }
    errno = saved;
    return result;
}

ssize_t pwrite(int fd, const void *data, size_t bytes, off_t at) {
    return placed("pwrite", fd, data, bytes, at);
}

ssize_t pwrite64(int fd, const void *data, size_t bytes, off64_t at) {
    return placed("pwrite64", fd, data, bytes, at);
}

/* A log gets its name with its header in it, synced under another name. */
int rename(const char *from, const char *to) {
    int (*real)(const char *, const char *) =
        (int (*)(const char *, const char *))dlsym(RTLD_NEXT, "rename");
    struct stat made;
    int known = log_fd >= 0 && is_raft_log(to) && stat(from, &made) == 0;
    int result = real(from, to);
    int saved = errno;
    if (result == 0 && known) {
        char line[4352];
        int bytes = snprintf(line, sizeof line, "rename %lld %s\n", (long long)made.st_size, to);
        if (write(log_fd, line, bytes) != bytes) _exit(111);
    }
    errno = saved;
    return result;
}

int close(int fd) {
    if (fd >= 0 && fd < FILES) {
        pthread_mutex_lock(&ends);
        written[fd] = synced[fd] = 0;
        pthread_mutex_unlock(&ends);
    }
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, "close");
    return real(fd);
}

int fdatasync(int fd) { return recorded("fdatasync", fd); }
int fsync(int fd) { return recorded("fsync", fd); }
