//! Compiles the C++ shims against the headers of the RocksDB that is linked.

const SHIMS: [&str; 2] = [
    "src/rocks/blobs/shim.cc",
    "src/rocks/page_cache/file_system.cc",
];

fn main() {
    let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")
        .expect("librocksdb-sys exports the directory of its sources");
    for shim in SHIMS {
        println!("cargo::rerun-if-changed={shim}");
    }
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        // RocksDB is compiled with these definitions, and both sides must agree on its inline code.
        .define("NDEBUG", "1")
        .define("ROCKSDB_PLATFORM_POSIX", "1")
        .define("OS_LINUX", "1")
        .flag(format!("-isystem{sources}/rocksdb/include"))
        .flag(format!("-isystem{sources}/rocksdb"))
        .files(SHIMS)
        .compile("strata_shim");
}
