//! Compiles the C++ shim against the headers of the RocksDB that is linked.

const SHIM: &str = "src/rocks/blobs/shim.cc";

fn main() {
    let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")
        .expect("librocksdb-sys exports the directory of its sources");
    println!("cargo::rerun-if-changed={SHIM}");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        // RocksDB is compiled with this definition, and both sides must agree on its inline code.
        .define("NDEBUG", "1")
        .flag(format!("-isystem{sources}/rocksdb/include"))
        .file(SHIM)
        .compile("strata_shim");
}
