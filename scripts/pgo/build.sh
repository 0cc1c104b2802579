#!/usr/bin/env bash
# Builds the `dist` binary with profile-guided optimization of both the Rust code and RocksDB:
#
#   scripts/pgo/build.sh DIR        writes DIR/strata
#
# Each step has a directory in DIR. Run the script again to continue after an interruption. A step
# starts afresh if its inputs have changed. See "Builds" in CONTRIBUTING.md.
set -euo pipefail
shopt -s inherit_errexit
[ $# = 1 ] || { echo "usage: scripts/pgo/build.sh DIR" >&2; exit 2; }
work=$(realpath -m "$1")
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/pgo/steps.sh
. scripts/pgo/steps.sh

mkdir -p "$work"
exec 9>"$work/lock"
flock -n 9 || fail "another build is using $work"
# A failed build must not leave an earlier binary to be released.
rm -f "$work/strata"

cxx=${CXX:-c++}
[[ $("$cxx" --version) = *"Free Software Foundation"* ]] || fail "$cxx is not GCC; set CXX=g++"
[ -z "${CARGO_ENCODED_RUSTFLAGS:-}" ] || fail "CARGO_ENCODED_RUSTFLAGS is set; use RUSTFLAGS"
read -ra rustflags <<<"${RUSTFLAGS:-}"
host=$(rustc --print host-tuple)
export ROCKSDB_STATIC=1

#   rocksdb DIR FLAGS
#
# The flags go through a wrapper, because any edit of build-rocksdb.sh recompiles everybody's library.
rocksdb() { CXX=$PWD/scripts/pgo/cxx.sh PGO_CXX=$cxx PGO_FLAGS=$2 PGO_DIR=$work scripts/build-rocksdb.sh "$1"; }

#   strata DIR ROCKSDB_DIR RUSTFLAG...
#
# With an explicit target, Cargo does not apply the flags to build scripts and macros.
strata() {
    local flags=("${rustflags[@]}" "${@:3}") IFS=$'\x1f'
    CARGO_ENCODED_RUSTFLAGS="${flags[*]}" ROCKSDB_LIB_DIR=$2 \
        cargo build --profile dist --locked -p strata --target "$host" --target-dir "$1"
    if [ "$(sources)" != "$source_inputs" ]; then
        rm "$1/INPUTS"
        fail "the sources changed during the build; run it again"
    fi
}

# Each process adds its counts to the files in counts/ when it exits, so a training always starts afresh.
train() {
    rm -rf "$work/counts"
    mkdir "$work/counts"
    env -u GCOV_PREFIX -u GCOV_PREFIX_STRIP LLVM_PROFILE_FILE="$work/counts/%m.profraw" \
        STRATA_BIN="$work/instrumented-strata/$host/dist/strata" python3 -B -m bench.training 9>&-
    check_counts "$work/counts"
    llvm-profdata merge -o "$work/training/strata.profdata" "$work"/counts/*.profraw
}

# The commit is not an input: it only changes a string, and a commit of documents should cost no training.
sources() { contents Cargo.toml Cargo.lock crates proto; }
code() { cat "$@" | grep -vE '^\s*#' | digest; }
# Settings that reach the compilers through Cargo. Those that `make setup` writes change no code.
cargo_settings() {
    local file
    env | grep -E '^(CARGO_(PROFILE|TARGET_.*_(LINKER|RUSTFLAGS))|RUSTFLAGS=|(\w+_)?(CC|CXX|CFLAGS|CXXFLAGS|JEMALLOC)[_=])' | sort || true
    for file in {.cargo,"${CARGO_HOME:-$HOME/.cargo}"}/config{,.toml}; do
        [ ! -f "$file" ] || grep -q '^# Written by .make setup' "$file" || cat "$file"
    done
}
source_inputs=$(sources)

inputs="$PWD $work $("$cxx" --version) $(code scripts/build-rocksdb.sh scripts/pgo/cxx.sh) $(contents Cargo.lock)"
inputs+=" $cxx_generate_flags"
step "$work/instrumented-rocksdb" "$inputs" rocksdb "$work/instrumented-rocksdb" "$cxx_generate_flags"

inputs+=" $source_inputs $(rustc -vV) $(cargo_settings) ${rust_generate_flags[*]}"
step "$work/instrumented-strata" "$inputs" strata "$work/instrumented-strata" "$work/instrumented-rocksdb" \
    "${rust_generate_flags[@]}"

inputs+=" $(contents bench/{training.py,harness/*.py,load})"
# The counts are the only output outside a step's directory.
[ -d "$work/counts" ] || rm -f "$work/training/DONE"
step "$work/training" "$inputs" train
check_counts "$work/counts"

inputs+=" $(contents "$work/counts" "$work/training/strata.profdata") $cxx_use_flags"
step "$work/optimized-rocksdb" "$inputs" rocksdb "$work/optimized-rocksdb" "$cxx_use_flags"

map=$work/optimized-strata/strata.map
use=(-Cprofile-use="$work/training/strata.profdata" "-Clink-arg=-Wl,-Map=$map")
# Cargo always runs, so that the binary names the current commit.
rm -f "$work/optimized-strata/DONE"
step "$work/optimized-strata" "$inputs ${use[*]}" strata "$work/optimized-strata" "$work/optimized-rocksdb" "${use[@]}"

# No metric shows whether calls arrive in batches, so the last name checks that part of the training.
check_used "$map" rocksdb::DBImpl strata_{raft,raftstore,storage,txn,server} strata_server::tikv::batch
install "$work/optimized-strata/$host/dist/strata" "$work/strata.new"
mv "$work/strata.new" "$work/strata"
