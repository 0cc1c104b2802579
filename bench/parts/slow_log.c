/* A library for LD_PRELOAD that gives a node a log device of limited bandwidth.
 *
 * A sync of the Raft log takes at least as long as the bytes that its thread has written since its last
 * sync would take at $STRATA_LOG_BANDWIDTH bytes per second. The node must have one log writer. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NANOSECONDS 1000000000LL

static __thread long long unsynced;

ssize_t write(int fd, const void *data, size_t bytes) {
    ssize_t written = syscall(SYS_write, fd, data, bytes);
    if (written > 0) unsynced += written;
    return written;
}

int fdatasync(int fd) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    const char *bandwidth = getenv("STRATA_LOG_BANDWIDTH");
    if (!bandwidth || strcmp(thread, "log-0") != 0) return syscall(SYS_fdatasync, fd);

    /* The real sync runs within this time, so that the shared disk does not add to it. */
    struct timespec end;
    clock_gettime(CLOCK_MONOTONIC, &end);
    long long nanoseconds = end.tv_nsec + unsynced * NANOSECONDS / atoll(bandwidth);
    end.tv_sec += nanoseconds / NANOSECONDS;
    end.tv_nsec = nanoseconds % NANOSECONDS;
    unsynced = 0;
    int result = syscall(SYS_fdatasync, fd);
    /* This call leaves errno unchanged. */
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, NULL) == EINTR) {}
    return result;
}
