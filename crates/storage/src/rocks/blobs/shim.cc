// The parts of blob support and error handling that RocksDB's C API cannot express.
// `shim.rs` declares the functions.

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstring>
#include <random>
#include <span>

#include "rocksdb/compaction_filter.h"
#include "rocksdb/db.h"
#include "rocksdb/file_system.h"
#include "rocksdb/listener.h"
#include "rocksdb/sst_file_manager.h"
#include "rocksdb/sst_file_reader.h"
#include "rocksdb/sst_partitioner.h"
#include "rocksdb/table.h"
#include "rocksdb/utilities/types_util.h"
#include "rocksdb/version.h"

static_assert(ROCKSDB_MAJOR == 11 && ROCKSDB_MINOR == 8 && ROCKSDB_PATCH == 1,
              "compare this file with db/c.cc and db/blob/blob_index.h, and verify.rs with blob_log_format.h");

using namespace rocksdb;

// The first member of each of the C API's private structs.
template <typename T>
struct Handle {
    T rep;
};

namespace {

constexpr char kName[] = "strata.blobs";
// The average distance between marks is this part of the blobs so far, but at most kMarkBytesMax.
constexpr uint64_t kMarkPart = 64;
constexpr uint64_t kMarkBytesMax = uint64_t{1} << 20;
// A compaction ends a table that refers to this much, because space is reclaimed table by table.
constexpr uint64_t kTableBlobBytesMax = uint64_t{2} << 30;
constexpr uint64_t kTableBytesMax = uint64_t{128} << 20;
constexpr uint64_t kRecordHeaderBytes = 32;
// How much a search for large values reads at each key.
constexpr uint64_t kSampleBytes = 32 << 10;

struct Reference {
    uint64_t file, bytes;
};

// Decodes a type byte, followed by the file number, the offset and the size as varints.
Reference DecodeReference(const Slice& index) {
    uint64_t fields[3] = {};
    for (size_t at = 1, field = 0, shift = 0; at < index.size() && field < 3 && shift < 64; at++) {
        const uint64_t byte = static_cast<uint8_t>(index[at]);
        fields[field] |= (byte & 127) << shift;
        shift = byte < 128 ? 0 : shift + 7;
        field += byte < 128;
    }
    return {fields[0], fields[2]};
}

std::string Varint(uint64_t number) {
    std::string encoded;
    for (; number >= 128; number >>= 7) encoded.push_back(static_cast<char>(number | 128));
    return encoded + static_cast<char>(number);
}

// The blob bytes of the table that this thread is writing.
thread_local uint64_t table_blob_bytes = 0;

// Writes the marks that `layout.rs` reads.
class Collector : public TablePropertiesCollector {
    std::string marks_, key_;
    uint64_t bytes_ = 0, shadowed_ = 0, marked_ = 0, next_ = 0;
    std::minstd_rand random_;

    void Mark() {
        marks_ += Varint(bytes_) + Varint(key_.size()) + key_;
        marked_ = bytes_;
        // Marks also serve as a sample, so their distances must not follow a pattern of the keys.
        next_ = bytes_ + random_() % (2 * std::min(bytes_ / kMarkPart, kMarkBytesMax) + 1);
    }

  public:
    explicit Collector(uint32_t seed) : random_(seed) {}

    Status AddUserKey(const Slice& key, const Slice& value, EntryType type, SequenceNumber, uint64_t) override {
        if (type == kEntryBlobIndex) {
            const uint64_t record = kRecordHeaderBytes + key.size() + DecodeReference(value).bytes;
            if (key == key_) shadowed_ += record;
            table_blob_bytes = bytes_ += record;
            key_.assign(key.data(), key.size());
            if (bytes_ >= next_) Mark();
        }
        return Status::OK();
    }
    Status Finish(UserCollectedProperties* properties) override {
        if (marked_ < bytes_) Mark();
        if (bytes_ > 0) (*properties)[kName] = Varint(shadowed_) + marks_;
        return Status::OK();
    }
    UserCollectedProperties GetReadableProperties() const override { return {}; }
    const char* Name() const override { return kName; }
};

struct Collectors : TablePropertiesCollectorFactory {
    TablePropertiesCollector* CreateTablePropertiesCollector(Context table) override {
        table_blob_bytes = 0;
        return new Collector(table.column_family_id);
    }
    const char* Name() const override { return kName; }
};

struct Partitioner : SstPartitioner {
    PartitionerResult ShouldPartition(const PartitionerRequest&) override {
        return table_blob_bytes >= kTableBlobBytesMax ? kRequired : kNotRequired;
    }
    bool CanDoTrivialMove(const Slice&, const Slice&) override { return true; }
    const char* Name() const override { return kName; }
};

struct Partitioners : SstPartitionerFactory {
    std::unique_ptr<SstPartitioner> CreatePartitioner(const SstPartitioner::Context&) const override {
        return std::make_unique<Partitioner>();
    }
    const char* Name() const override { return kName; }
};

size_t HashOf(const Slice& key) { return std::hash<std::string_view>()(key.ToStringView()); }

struct Rewrite {
    bool reads_all;
    // The sorted hashes of the keys whose blobs move. Moving another blob by mistake is harmless.
    std::vector<size_t> moved;

    bool Moves(const Slice& key) const { return std::ranges::binary_search(moved, HashOf(key)); }
};

// Set during `strata_blobs_rewrite`, whose compaction runs on the calling thread.
thread_local const Rewrite* current_rewrite = nullptr;

// Wraps the expiry filter, if any, so that only a rewrite reads blobs.
struct BlobFilter : CompactionFilter {
    std::unique_ptr<CompactionFilter> expiry;
    const Rewrite* rewrite = current_rewrite;

    Decision FilterBlobByKey(int, const Slice& key, std::string*, std::string*) const override {
        return rewrite && (rewrite->reads_all || rewrite->Moves(key)) ? Decision::kUndetermined : Decision::kKeep;
    }
    bool Filter(int level, const Slice& key, const Slice& value, std::string* copy, bool* changed) const override {
        if (expiry && expiry->Filter(level, key, value, copy, changed)) return true;
        // RocksDB writes a "changed" value to a new blob file.
        *changed = rewrite && rewrite->Moves(key);
        if (*changed) copy->assign(value.data(), value.size());
        return false;
    }
    const char* Name() const override { return kName; }
};

struct BlobFilters : CompactionFilterFactory {
    std::shared_ptr<CompactionFilterFactory> expiry;

    std::unique_ptr<CompactionFilter> CreateCompactionFilter(const CompactionFilter::Context& context) override {
        if (!expiry && !current_rewrite) return nullptr;
        auto filter = std::make_unique<BlobFilter>();
        if (expiry) filter->expiry = expiry->CreateCompactionFilter(context);
        return filter;
    }
    const char* Name() const override { return kName; }
};

Options WithoutCache() {
    BlockBasedTableOptions format;
    format.no_block_cache = true;
    Options options;
    options.table_factory.reset(NewBlockBasedTableFactory(format));
    return options;
}

// Finds the keys of a table that refer to `files`. Sets `refers` even if only old versions do,
// which a compaction drops but does not filter.
Status FindMoved(const std::string& path, std::span<const uint64_t> files, Rewrite& rewrite, bool& refers) {
    SstFileReader table(WithoutCache());
    if (Status opened = table.Open(path); !opened.ok()) return opened;
    const auto entries = table.NewTableIterator();
    std::string previous;
    for (entries->SeekToFirst(); entries->Valid(); entries->Next()) {
        ParsedEntryInfo entry;
        if (Status parsed = table.ParseTableIteratorKey(entries->key(), &entry); !parsed.ok()) return parsed;
        if (entry.type == kEntryBlobIndex && std::ranges::binary_search(files, DecodeReference(entries->value()).file)) {
            refers = true;
            if (entry.user_key != previous) rewrite.moved.push_back(HashOf(entry.user_key));
        }
        previous.assign(entry.user_key.data(), entry.user_key.size());
    }
    std::ranges::sort(rewrite.moved);
    return entries->status();
}

// The disk as RocksDB's error recovery sees it. A recovery that a failed compaction has started
// notices a later fatal error only once it finds free space, so it then always finds some.
struct RecoveryDisk : FileSystemWrapper {
    using FileSystemWrapper::FileSystemWrapper;
    std::atomic<bool> has_failed = false;

    IOStatus GetFreeSpace(const std::string& path, const IOOptions& options, uint64_t* bytes,
                          IODebugContext* debug) override {
        if (!has_failed) return target()->GetFreeSpace(path, options, bytes, debug);
        *bytes = UINT64_MAX;
        return IOStatus::OK();
    }
    const char* Name() const override { return "strata.recovery"; }
};

// Makes every error that stops writes fatal, because a stalled writer waits as long as a recovery
// is pending. A compaction that lacks space causes only a soft error, and still recovers.
struct FatalErrors : EventListener {
    std::shared_ptr<RecoveryDisk> disk;

    void OnBackgroundError(BackgroundErrorReason, Status* error) override {
        if (error->ok() || error->severity() < Status::kHardError) return;
        *error = Status(*error, std::max(error->severity(), Status::kFatalError));
        disk->has_failed = true;
    }
    void OnErrorRecoveryBegin(BackgroundErrorReason, Status error, bool* recovers) override {
        if (error.severity() >= Status::kHardError) *recovers = false;
    }
};

}  // namespace

extern "C" {

void strata_fail_stalled_writes(Handle<Options>* options) noexcept {
    auto listener = std::make_shared<FatalErrors>();
    listener->disk = std::make_shared<RecoveryDisk>(options->rep.env->GetFileSystem());
    options->rep.sst_file_manager.reset(NewSstFileManager(options->rep.env, listener->disk));
    options->rep.listeners.push_back(listener);
}

void strata_blobs_configure(Handle<Options>* options) noexcept {
    auto filters = std::make_shared<BlobFilters>();
    filters->expiry = options->rep.compaction_filter_factory;
    options->rep.compaction_filter_factory = filters;
    options->rep.table_properties_collector_factories.push_back(std::make_shared<Collectors>());
    options->rep.sst_partitioner_factory = std::make_shared<Partitioners>();
}

void strata_blobs_list(Handle<DB*>* db, Handle<ColumnFamilyHandle*>* family, void* out,
                       void (*on_file)(void*, uint64_t, uint64_t, uint64_t),
                       void (*on_table)(void*, uint64_t, int, uint64_t, uint64_t)) noexcept {
    ColumnFamilyMetaData listed;
    db->rep->GetColumnFamilyMetaData(family->rep, &listed);
    for (const auto& file : listed.blob_files) {
        on_file(out, file.blob_file_number, file.blob_file_size, file.garbage_blob_bytes);
    }
    for (const auto& level : listed.levels) {
        for (const auto& table : level.files) {
            const uint64_t oldest = table.oldest_blob_file_number;
            if (oldest != 0) on_table(out, table.file_number, level.level, table.size, oldest);
        }
    }
}

void strata_blobs_marks(const char* path, void* out, void (*on_marks)(void*, const char*, size_t)) noexcept {
    SstFileReader table(WithoutCache());
    if (!table.Open(path).ok()) return;
    const auto properties = table.GetTableProperties();
    for (const auto& [name, value] : properties->user_collected_properties) {
        if (name == kName) on_marks(out, value.data(), value.size());
    }
}

size_t strata_blobs_find_inline(const char* path, const char* const* keys, const size_t* lengths, size_t count,
                                uint64_t bytes_min) noexcept {
    SstFileReader table(WithoutCache());
    if (!table.Open(path).ok()) return 0;
    const auto entries = table.NewTableIterator();
    size_t found = 0;
    for (size_t at = 0; at < count; at++) {
        std::string target;
        if (!GetInternalKeyForSeek({keys[at], lengths[at]}, BytewiseComparator(), &target).ok()) break;
        entries->Seek(target);
        for (uint64_t read = 0; entries->Valid() && read < kSampleBytes; entries->Next()) {
            ParsedEntryInfo entry;
            if (entries->value().size() >= bytes_min && table.ParseTableIteratorKey(entries->key(), &entry).ok() &&
                entry.type == kEntryPut) {
                found++;
                break;
            }
            read += entries->key().size() + entries->value().size();
        }
    }
    return found;
}

bool strata_blobs_is_rewriting() noexcept { return current_rewrite != nullptr; }

uint64_t strata_blobs_rewrite(Handle<DB*>* db, Handle<ColumnFamilyHandle*>* family, const char* path, int level,
                              const uint64_t* files, size_t count, char** error) noexcept {
    Rewrite rewrite{count == 0, {}};
    bool is_needed = rewrite.reads_all;
    Status status = is_needed ? Status::OK() : FindMoved(path, {files, count}, rewrite, is_needed);
    CompactionJobInfo job;
    if (status.ok() && is_needed) {
        CompactionOptions options;
        options.output_file_size_limit = kTableBytesMax;
        options.max_subcompactions = 1;
        current_rewrite = &rewrite;
        status = db->rep->CompactFiles(options, family->rep, {path}, level, -1, nullptr, &job);
        current_rewrite = nullptr;
    }
    if (!status.ok()) *error = strdup(status.ToString().c_str());
    return job.stats.total_output_bytes + job.stats.total_output_bytes_blob;
}
}
