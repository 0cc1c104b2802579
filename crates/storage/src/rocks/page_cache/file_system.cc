// The file system of the data engine. `mod.rs` explains it, and declares the functions.

#include <fcntl.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <optional>
#include <utility>

#include "env/io_posix.h"
#include "rocksdb/file_system.h"
#include "rocksdb/options.h"
#include "util/coding.h"

using namespace rocksdb;

namespace {

// How much one attempt may read. Table blocks count with their original size, and blobs with their stored size.
// Reader threads handle larger reads.
constexpr size_t kAttemptBytesMax = size_t{64} << 10;
// How fast one thread's attempts may read: a fraction of what it could copy, but more than it can serve in small
// values. Otherwise, the thousands of gets in a few batches would keep Raft's tasks waiting.
constexpr int64_t kBytesPerMs = int64_t{256} << 10;
// A thread may save up its allowance for this long, which is also the longest tick of the clock.
constexpr int64_t kBurstMs = 10;
// No attempt begins for this long after a step of opening a file, because another may follow.
constexpr int64_t kPauseMs = 100;
// A refused attempt is wasted work, so this many in a row cause a pause too.
constexpr int kRefusalsMax = 16;
// The same on x86-64 and arm64. Older C libraries do not define it.
constexpr long kCachestat = 451;

struct Attempt {
    bool is_running, is_refused;
    size_t bytes;
};

thread_local Attempt attempt;
// The file that this thread has opened, until it reads another one or begins another get or scan.
thread_local const void* opened;
// The time up to which this thread has used its allowance, in units of 1 / kBytesPerMs ms.
thread_local int64_t spent_until;
// The time that a test has passed in for this thread's allowance. Pauses are shared, and always use the real clock.
thread_local std::optional<int64_t> given_time_ms;

std::atomic<bool> is_supported;
std::atomic<int> opening_steps;
std::atomic<int64_t> paused_until_ms;

int64_t NowMs() {
    timespec now{};
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1'000'000;
}

void Pause() { paused_until_ms = NowMs() + kPauseMs; }

void Spend(size_t bytes) {
    const int64_t now = given_time_ms.value_or(NowMs());
    spent_until = std::max(spent_until, (now - kBurstMs) * kBytesPerMs) + static_cast<int64_t>(bytes);
}

// Runs a call that may wait for the disk while RocksDB holds the mutex of a file that it opens.
IOStatus WhileOpening(auto step) {
    opening_steps++;
    IOStatus status = step();
    Pause();
    opening_steps--;
    return status;
}

IOStatus Refuse() {
    attempt.is_refused = true;
    return IOStatus::IOError();
}

bool IsCached(int fd, uint64_t offset, uint64_t bytes) {
    const uint64_t page = getpagesize(), range[] = {offset, bytes};
    uint64_t counts[5] = {};
    return syscall(kCachestat, fd, range, counts, 0) == 0 && counts[0] > (offset + bytes - 1) / page - offset / page;
}

// Returns how much a table's block grows when it is decompressed. A small value can share its block
// with a large one. The block begins with its original size, and its trailer with its compression type.
size_t Growth(Slice block) {
    constexpr size_t kTrailerBytes = 5;
    const size_t bytes = block.size();
    uint32_t original = 0;
    if (bytes > kTrailerBytes && block[bytes - kTrailerBytes] == kLZ4Compression) GetVarint32(&block, &original);
    return original > bytes ? original - bytes : 0;
}

bool HasCachestat() {
    const auto exists = [] { return !IsCached(-1, 0, 1) && errno == EBADF; };
    if (prctl(PR_GET_SECCOMP) <= 0) return exists();
    // A filter of system calls may kill the caller.
    const pid_t child = fork();
    if (child == 0) _exit(prctl(PR_SET_DUMPABLE, 0) != 0 || !exists());
    int status = 1;
    return child > 0 && waitpid(child, &status, 0) == child && status == 0;
}

// Reaches a protected member. A second descriptor would double the number of open files.
struct Descriptor : PosixRandomAccessFile {
    static int Of(FSRandomAccessFile* file) { return static_cast<PosixRandomAccessFile*>(file)->*&Descriptor::fd_; }
};

class File : public FSRandomAccessFileOwnerWrapper {
    const int fd_ = Descriptor::Of(target());
    // An update of the access time could wait for the file system's journal.
    const bool is_usable_ = fcntl(fd_, F_SETFL, O_NOATIME) == 0;

    IOStatus Blocking(auto call) const {
        if (opened == this) return WhileOpening(call);
        opened = nullptr;
        return call();
    }

  public:
    using FSRandomAccessFileOwnerWrapper::FSRandomAccessFileOwnerWrapper;

    IOStatus Read(uint64_t offset, size_t bytes, const IOOptions& options, Slice* result, char* buffer,
                  IODebugContext* debug) const override {
        if (!attempt.is_running) {
            return Blocking([&] { return target()->Read(offset, bytes, options, result, buffer, debug); });
        }
        attempt.bytes += bytes;
        if (!is_usable_ || attempt.is_refused || attempt.bytes > kAttemptBytesMax) return Refuse();
        // On a miss, RWF_NOWAIT starts a read, and that waits if the device's queue is full.
        if (!IsCached(fd_, offset, bytes)) return Refuse();
        const iovec part{buffer, bytes};
        const ssize_t read = preadv2(fd_, &part, 1, static_cast<off_t>(offset), RWF_NOWAIT);
        if (read < 0 && errno == EOPNOTSUPP) is_supported = false;
        if (read != static_cast<ssize_t>(bytes)) return Refuse();
        const size_t growth = Growth({buffer, bytes});
        attempt.bytes += growth;
        Spend(bytes + std::min(growth, kAttemptBytesMax));
        if (attempt.bytes > kAttemptBytesMax) return Refuse();
        *result = Slice(buffer, bytes);
        return IOStatus::OK();
    }
    IOStatus Prefetch(uint64_t offset, size_t bytes, const IOOptions& options, IODebugContext* debug) override {
        if (attempt.is_running) return IOStatus::OK();
        return Blocking([&] { return target()->Prefetch(offset, bytes, options, debug); });
    }
};

// RocksDB logs a refusal to open a blob file. That is no fault, and writing the line could wait.
struct QuietLog : LoggerWrapper {
    std::shared_ptr<Logger> log;

    explicit QuietLog(const std::shared_ptr<Logger>& log) : LoggerWrapper(log.get()), log(log) {}
    using LoggerWrapper::Logv;
    void Logv(const char* format, va_list values) override {
        if (!attempt.is_running) log->Logv(format, values);
    }
    void Flush() override {
        if (!attempt.is_running) log->Flush();
    }
    // A thread that finds the file full replaces it.
    size_t GetLogFileSize() const override { return attempt.is_running ? 0 : log->GetLogFileSize(); }
};

struct Files : FileSystemWrapper {
    Files() : FileSystemWrapper(FileSystem::Default()) { is_supported = HasCachestat(); }

    IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options,
                                 std::unique_ptr<FSRandomAccessFile>* file, IODebugContext* debug) override {
        // A refusal pauses the attempts too, because a reader thread is about to open the file.
        return WhileOpening([&] {
            if (attempt.is_running) return Refuse();
            IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
            if (status.ok()) *file = std::make_unique<File>(std::move(*file));
            opened = file->get();
            return status;
        });
    }
    IOStatus NewLogger(const std::string& path, const IOOptions& options, std::shared_ptr<Logger>* log,
                       IODebugContext* debug) override {
        IOStatus status = target()->NewLogger(path, options, log, debug);
        if (status.ok()) *log = std::make_shared<QuietLog>(*log);
        return status;
    }
    const char* Name() const override { return "strata.files"; }
};

}  // namespace

extern "C" {

// The C API's struct begins with the options.
void strata_page_cache_configure(Options* options) noexcept {
    static Env* const env = NewCompositeEnv(std::make_shared<Files>()).release();
    options->env = env;
}

bool strata_page_cache_begin() noexcept {
    const int64_t now = NowMs();
    const bool is_paused = opening_steps > 0 || now < paused_until_ms;
    return attempt.is_running = is_supported && !is_paused && spent_until <= given_time_ms.value_or(now) * kBytesPerMs;
}

bool strata_page_cache_is_running() noexcept { return attempt.is_running; }

bool strata_page_cache_end() noexcept {
    thread_local int refusals;
    const Attempt ended = std::exchange(attempt, {});
    if (ended.bytes > 0) refusals = ended.is_refused ? refusals + 1 : 0;
    if (refusals == kRefusalsMax) {
        refusals = 0;
        Pause();
    }
    return ended.is_refused;
}

void strata_page_cache_on_value(size_t bytes) noexcept {
    if (attempt.bytes > 0 && bytes > attempt.bytes) Spend(bytes - attempt.bytes);
}

void strata_page_cache_on_read() noexcept { opened = nullptr; }

// Only `tests/nonblocking.rs` declares and calls this.
void strata_page_cache_set_time(int64_t ms) noexcept { given_time_ms = ms; }
}
