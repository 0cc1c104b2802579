#!/usr/bin/env bash
# Builds the binary of the release with the given commit, once, and prints its path. Nodes are upgraded from it.
#
# Its source is in this repository's history, and it is built with the libraries of its own lock file, so
# that it stores and sends what the release does. Its name is another one, so that it takes no other
# program's place.
set -euo pipefail
cd "$(dirname "$0")/.."

commit=${1:?usage: scripts/build-old-release.sh COMMIT [optimized]}
cache=${STRATA_CACHE:-$HOME/.cache/strata}
program=$cache/released/strata-$commit${2:+-optimized}
if [ ! -x "$program" ]; then
    git cat-file -e "$commit^{commit}" 2>/dev/null || {
        echo "released: commit $commit is missing; run: git fetch --unshallow" >&2
        exit 1
    }
    source=$cache/released/source
    rm -rf "$source"
    mkdir -p "$source"
    # With old modification times, cargo would reuse the crates of another release.
    git archive "$commit" | tar -xm -C "$source"
    sed -i '/^\[\[bin/,/^name/s/"strata"/"strata-released"/' "$source/crates/strata/Cargo.toml"
    export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$cache/target}"
    export ROCKSDB_LIB_DIR="${ROCKSDB_LIB_DIR:-$cache/rocksdb}" ROCKSDB_STATIC=1
    export BUILD_COMMIT=$commit
    # Benchmarks do not run its simulator, and it is never compiled again.
    options=(--release --config=profile.release.{package.strata-sim.opt-level=0,incremental=false}) output=release
    if [ $# -lt 2 ]; then
        # Tests need its behaviour, not its speed, so one profile without optimization replaces its own.
        options=(--config=profile.dev.{debug=false,debug-assertions=false,incremental=false}) output=debug
        git show "$commit:Cargo.toml" | awk '/^\[/ { inside = /^\[profile/ } !inside' >"$source/Cargo.toml"
    fi
    # The system's C++ runtime may be older than the compiler, as crates/storage/build.rs explains.
    ln -s "$("${CXX:-c++}" -print-file-name=libstdc++.a)" "$source/"
    (cd "$source/crates/strata" && cargo rustc --locked "${options[@]}" --bin strata-released -- -L "native=$source") >&2
    # Moved, so that a build that was cut off leaves no half of a program.
    cp "$CARGO_TARGET_DIR/$output/strata-released" "$program.new"
    mv "$program.new" "$program"
fi
echo "$program"
