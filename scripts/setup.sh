#!/usr/bin/env bash
# Prepares a machine for building StrataKV, and skips what is already done.
#
#   1. system packages: a C and C++ compiler, make, git and libclang (for RocksDB's bindings);
#      with --tests also optional ones: iproute2 (network namespaces), openssl and curl (TLS tests)
#      and valgrind (which counts the instructions of the hot paths)
#   2. the versions of Rust and GCC, checked only
#   3. RocksDB, compiled once and kept as $HOME/.cache/strata/rocksdb/librocksdb.a, which every later
#      build links
#   4. .cargo/config.toml, which tells Cargo where that library is
#
# With --compilers, it stops after step 2, for a build that compiles its own RocksDB.
#
# Safe to run again at any time, also when an earlier run was cut off.
set -euo pipefail
cd "$(dirname "$0")/.."

cache=${STRATA_CACHE:-$HOME/.cache/strata}
rust_needed=1.100
gcc_needed=16

say() { printf 'setup: %s\n' "$*" >&2; }
fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }

# 1. System packages ---------------------------------------------------------
missing=()
command -v gcc >/dev/null || missing+=(gcc)
command -v g++ >/dev/null || missing+=(g++)
command -v make >/dev/null || missing+=(make)
command -v git >/dev/null || missing+=(git)
# Not libclang-cpp.so, the C++ interface, which other packages bring along without libclang.
found_libclang() {
    local dir
    # Debian's directories, then Fedora's and Arch's.
    for dir in ${LIBCLANG_PATH:+"$LIBCLANG_PATH"} /usr/lib/llvm*/lib '/usr/lib/*' /usr/lib64 /usr/lib64/llvm*/lib* /usr/lib; do
        [ -f "$dir" ] || compgen -G "$dir/libclang.so*" || compgen -G "$dir/libclang-[0-9]*.so*" && return
    done
}
found_libclang >/dev/null || missing+=(libclang-dev)
[ ${#missing[@]} -eq 0 ] || command -v apt-get >/dev/null ||
    fail "missing: ${missing[*]}; on Fedora: dnf install gcc-c++ make git clang-devel; on Arch: pacman -S base-devel git clang"
# Without iproute2 the tests cut connections with proxies; without the others no instructions are
# counted.
optional=()
[ -x /usr/sbin/ip ] || command -v ip >/dev/null || optional+=(iproute2)
command -v openssl >/dev/null || optional+=(openssl)
command -v curl >/dev/null || optional+=(curl)
command -v valgrind >/dev/null || optional+=(valgrind)
[ "${1:-}" = --tests ] || optional=()
if [ "$(id -u)" = 0 ]; then
    as_root=()
elif command -v sudo >/dev/null && sudo -n true 2>/dev/null; then
    as_root=(sudo)
elif [ ${#missing[@]} -gt 0 ]; then
    fail "install the missing packages and try again: apt-get install ${missing[*]}"
else
    [ ${#optional[@]} -eq 0 ] || say "continuing without ${optional[*]}; to install: apt-get install ${optional[*]}"
    optional=()
fi
if [ ${#missing[@]} -gt 0 ] || { [ ${#optional[@]} -gt 0 ] && command -v apt-get >/dev/null; }; then
    say "installing ${missing[*]} ${optional[*]}"
    "${as_root[@]}" apt-get update -qq </dev/null || [ ${#missing[@]} -eq 0 ]
    if [ ${#missing[@]} -gt 0 ]; then
        DEBIAN_FRONTEND=noninteractive "${as_root[@]}" apt-get install -y -qq "${missing[@]}" </dev/null >/dev/null
    fi
    if [ ${#optional[@]} -gt 0 ]; then
        DEBIAN_FRONTEND=noninteractive "${as_root[@]}" apt-get install -y -qq "${optional[@]}" </dev/null >/dev/null ||
            say "could not install ${optional[*]}; continuing without them"
    fi
fi

# 2. Compilers ---------------------------------------------------------------
[ -f "$HOME/.cargo/env" ] && . "$HOME/.cargo/env"
command -v cargo >/dev/null ||
    fail "no Rust toolchain; install Rust $rust_needed or newer with rustup, then try again"
have=$(rustc --version | cut -d' ' -f2)
oldest=$(printf '%s\n%s\n' "$rust_needed" "$have" | sort -V | head -n 1)
[ "$oldest" = "$rust_needed" ] ||
    fail "Rust $have is older than $rust_needed; run: rustup update stable"
cxx=${CXX:-c++}
have=$("$cxx" -dumpversion)
[ "${have%%.*}" -ge "$gcc_needed" ] ||
    fail "$cxx has version $have, but GCC $gcc_needed or newer is required; see docs/install.md#compilers"

[ "${1:-}" != --compilers ] || exit 0

# 3. RocksDB -----------------------------------------------------------------
target=${CARGO_TARGET_DIR:-$cache/target}
scripts/claim-target.sh "$target"
# The bindings and the library must come from one source. The library, the shims of the storage crate
# and the C++ runtime must come from one compiler.
version=$(grep -A1 '^name = "librocksdb-sys"$' Cargo.lock | sed -n 's/^version = "\(.*\)"$/\1/p')
[ -n "$version" ] || fail "Cargo.lock does not list librocksdb-sys"
library=$cache/rocksdb
build="$version $(grep -v '^#' scripts/build-rocksdb.sh | cksum) $("$cxx" --version | sed -n 1p)"
if [ ! -f "$library/librocksdb.a" ] || [ "$(cat "$library/VERSION" 2>/dev/null)" != "$build" ]; then
    say "compiling RocksDB ($version), once; this takes 4 to 10 minutes on two cores"
    # The version is written last, so that a run that was cut off is continued.
    rm -f "$library/VERSION"
    scripts/build-rocksdb.sh "$library"
    # What linked an earlier library would keep it: cargo does not look at the library itself.
    for profile in dev release dist; do
        cargo clean --profile "$profile" --locked -p librocksdb-sys --target-dir "$target"
    done
    printf '%s\n' "$build" >"$library/VERSION"
    rm -rf "$library/units"
fi

# 4. Cargo -------------------------------------------------------------------
config=.cargo/config.toml
header="# Written by \`make setup\`, so that Cargo and editors share the builds of make."
if [ ! -e "$config" ] || [ "$(head -n 1 "$config")" = "$header" ]; then
    mkdir -p .cargo
    wanted="$header
[build]
target-dir = '$target'
rustc-wrapper = 'scripts/rustc-wrapper.sh'

[env]
ROCKSDB_LIB_DIR = '$library'
ROCKSDB_STATIC = '1'
AWS_LC_SYS_NO_JITTER_ENTROPY = '1'"
    [ "$(cat "$config" 2>/dev/null)" = "$wanted" ] || printf '%s\n' "$wanted" >"$config"
elif ! grep -q ROCKSDB_LIB_DIR "$config"; then
    say "keeping your $config; add ROCKSDB_LIB_DIR = '$library' and ROCKSDB_STATIC = '1' under [env]"
fi
