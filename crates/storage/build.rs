//! Compiles the C++ shims against the headers of the RocksDB that is linked, and selects the C++
//! runtime.

use std::path::{Path, PathBuf};
use std::{env, fs};

const SHIMS: [&str; 2] = [
    "src/rocks/blobs/shim.cc",
    "src/rocks/page_cache/file_system.cc",
];
const RUNTIME: &str = "libstdc++.a";

fn main() {
    let sources = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")
        .expect("librocksdb-sys exports the directory of its sources");
    for shim in SHIMS {
        println!("cargo::rerun-if-changed={shim}");
    }
    let mut build = cc::Build::new();
    build
        .cpp(true)
        .std("c++23")
        // RocksDB is compiled with these definitions, and both sides must agree on its inline code.
        .define("NDEBUG", "1")
        .define("ROCKSDB_PLATFORM_POSIX", "1")
        .define("OS_LINUX", "1")
        .flag(format!("-isystem{sources}/rocksdb/include"))
        .flag(format!("-isystem{sources}/rocksdb"))
        .files(SHIMS)
        .compile("strata_shim");
    link_runtime_statically(&build.get_compiler());
}

/// The compiler is usually newer than a system's `libstdc++.so`, and a binary that needed that file
/// would not start there. librocksdb-sys always asks for `-lstdc++`, so this function puts the
/// static library into a directory that the linker searches before the compiler's own.
fn link_runtime_statically(compiler: &cc::Tool) {
    let printed = compiler
        .to_command()
        .arg(format!("-print-file-name={RUNTIME}"))
        .output()
        .expect("the C++ compiler runs");
    let printed = String::from_utf8(printed.stdout).expect("the compiler's path is UTF-8");
    let library = Path::new(printed.trim());
    assert!(
        library.is_absolute(),
        "the C++ compiler has no {RUNTIME}; on Fedora, install libstdc++-static"
    );
    let dir = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    let link = dir.join(RUNTIME);
    // An earlier run may have left a link to another compiler's library.
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(library, link).expect("OUT_DIR is writable");
    println!("cargo::rerun-if-changed={}", library.display());
    println!("cargo::rustc-link-search=native={}", dir.display());
}
