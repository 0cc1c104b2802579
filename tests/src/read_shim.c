/* A library for LD_PRELOAD that slows down pread, for tests and benchmarks.
 *
 * While the file $STRATA_READ_DELAY exists, each read takes a millisecond more, as from a cloud disk.
 * Each read of a table or blob file above 32 KiB appends the name of its thread to $STRATA_READ_LOG, if set,
 * and then waits while the file $STRATA_READ_STALL exists. That size is one test value: a flush can end
 * a table after any write.
 * Direct reads, with which a node probes its disk, wait only if that file is not empty.
 * While reads are delayed or logged, nonblocking reads find nothing in the page cache.
 * While the file $STRATA_COMPACTION_STALL exists, compaction threads wait before syncing a data table. A stalled
 * read could block flushes too, because RocksDB opens tables under locks that several files share.
 * While the file $STRATA_FETCH_STALL exists, the threads that fetch old entries of the Raft log wait before each read.
 * If that file is not empty, they wait only for 200 ms.
 * If $STRATA_REFUSED_CALL is `cachestat`, that call kills the process, as a container's filter may. If it is
 * `preadv2`, nonblocking reads are not supported, as on some file systems. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static int exists(const char *variable) {
    const char *path = getenv(variable);
    return path && access(path, F_OK) == 0;
}

static int is_refused(const char *call) {
    const char *refused = getenv("STRATA_REFUSED_CALL");
    return refused && strcmp(refused, call) == 0;
}

__attribute__((constructor)) static void forbid_cachestat(void) {
    enum { CACHESTAT = 451 };
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, CACHESTAT, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_KILL_PROCESS),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    if (!is_refused("cachestat")) return;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program)) abort();
}

static int is_stalled(int fd) {
    const char *path = getenv("STRATA_READ_STALL");
    struct stat file;
    return path && stat(path, &file) == 0 && (file.st_size > 0 || !(fcntl(fd, F_GETFL) & O_DIRECT));
}

static int is_data_table(int fd, off_t bytes_min) {
    char link[64], path[4096] = {0};
    struct stat file;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/kv/") &&
           (strstr(path, ".sst") || strstr(path, ".blob")) && fstat(fd, &file) == 0 && file.st_size > bytes_min;
}

static int is_thread(const char *part) {
    char name[16] = {0};
    prctl(PR_GET_NAME, name);
    return strstr(name, part) != NULL;
}

static void delay_fetch(void) {
    const char *path = getenv("STRATA_FETCH_STALL");
    struct stat file;
    while (path && is_thread("read-log") && stat(path, &file) == 0) {
        usleep(file.st_size > 0 ? 200000 : 2000);
        if (file.st_size > 0) return;
    }
}

int fdatasync(int fd) {
    while (exists("STRATA_COMPACTION_STALL") && is_thread("rocksdb:low") && is_data_table(fd, 0)) usleep(2000);
    return syscall(SYS_fdatasync, fd);
}

ssize_t pread64(int fd, void *buffer, size_t bytes, off64_t offset) {
    const char *log = getenv("STRATA_READ_LOG");
    if (log && is_data_table(fd, 32 << 10)) {
        char name[16] = {0};
        prctl(PR_GET_NAME, name);
        int out = open(log, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
        dprintf(out, "%s\n", name);
        close(out);
        while (is_stalled(fd)) usleep(2000);
    }
    delay_fetch();
    if (exists("STRATA_READ_DELAY")) usleep(1000);
    return syscall(SYS_pread64, fd, buffer, bytes, offset);
}

ssize_t pread(int fd, void *buffer, size_t bytes, off_t offset) {
    return pread64(fd, buffer, bytes, offset);
}

ssize_t preadv2(int fd, const struct iovec *parts, int count, off_t offset, int flags) {
    if (!(flags & RWF_NOWAIT)) return pread64(fd, parts->iov_base, parts->iov_len, offset);
    if (is_refused("preadv2") || exists("STRATA_READ_DELAY") || getenv("STRATA_READ_LOG")) {
        errno = is_refused("preadv2") ? EOPNOTSUPP : EAGAIN;
        return -1;
    }
    return syscall(SYS_preadv2, fd, parts, count, offset, 0L, flags);
}
