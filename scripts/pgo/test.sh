#!/usr/bin/env bash
# Tests the checks of scripts/pgo/build.sh on a small program in Rust and C++. It takes seconds, and so
# also finds unsuitable compilers before the long build. Needs llvm-profdata.
set -euo pipefail
scripts=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/pgo/steps.sh
. "$scripts/steps.sh"
# The directory can select the toolchain.
rustc=$(rustc --print sysroot)/bin/rustc
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

#   refuses MESSAGE COMMAND...
refuses() {
    if ("${@:2}") >output 2>&1; then fail "test: this should have failed: ${*:2}"; fi
    grep -qF -- "$1" output || fail "test: expected '$1' from ${*:2}, but got: $(cat output)"
}

# A step continues after an interruption, runs once, and discards the files of other inputs.
append() { echo "$1" >>work/file; }
interrupted() { append "$1" && exit 1; }
refuses 'work ...' step work old interrupted a
step work old append b 2>/dev/null
step work old append c 2>/dev/null
[ "$(xargs <work/file)" = 'a b' ] || fail "test: a step did not continue, or ran twice"
step work new append d 2>/dev/null
[ "$(xargs <work/file)" = d ] || fail "test: a step kept the files of other inputs"

cat >main.rs <<'END'
extern "C" { fn engine(number: u64) -> u64; }
#[inline(never)]
fn serve(number: u64) -> u64 { if number % 5 == 0 { number } else { unsafe { engine(number) } } }
fn main() { std::hint::black_box((0..std::hint::black_box(1_000_000)).map(serve).max()); }
END
mkdir instrumented optimized counts
tee instrumented/00.cc >optimized/00.cc <<'END'
struct Engine { [[gnu::noipa]] static long get(long number) { return number % 7 ? number * 3 : number / 5; } };
extern "C" long engine(long number) { return Engine::get(number); }
END
cxx() {
    PGO_CXX=${CXX:-c++} PGO_FLAGS=$2 PGO_DIR=$scratch \
        "$scripts/cxx.sh" -O3 -w -fPIC -ffunction-sections -c "$scratch/$1/00.cc" -o "$1/$RANDOM.o"
    mv "$1"/*.o engine.o
}
link() { "$rustc" -O --crate-name server -Ccodegen-units=1 -Clink-arg={engine.o,-Wl\,-Map=map} main.rs -o server "$@"; }

refuses 'no profile of the Rust code' check_counts counts
refuses missing-profile cxx optimized "$cxx_use_flags"
cxx instrumented "$cxx_generate_flags"
link "${rust_generate_flags[@]}"
env -u GCOV_PREFIX -u GCOV_PREFIX_STRIP LLVM_PROFILE_FILE=counts/1.profraw ./server
check_counts counts
mkdir only-rust
cp counts/1.profraw only-rust
refuses 'no profile of RocksDB' check_counts only-rust
llvm-profdata merge -o server.profdata counts/1.profraw
use=-Cprofile-use=$scratch/server.profdata

# Both profiles are used, although the C++ source and its object have other paths now.
cxx optimized "$cxx_use_flags"
link "$use"
check_used map Engine server::serve 2>output || fail "test: $(cat output)"

link
refuses 'no profile was used for server::serve' check_used map Engine server::serve
# Other metadata gives the functions other names than in the profile, which rustc accepts.
link "$use" -Cmetadata=other
refuses 'no profile was used for server::serve' check_used map Engine server::serve
cxx optimized ''
link "$use"
refuses 'no profile was used for Engine' check_used map server::serve Engine

sed -i 's/return number % 7/if (number == 9) __builtin_trap(); &/' optimized/00.cc
refuses coverage-mismatch cxx optimized "$cxx_use_flags"
echo "pgo: the checks refuse missing, outdated and unused profiles" >&2
