#!/usr/bin/env bash
# Builds the binary of the release with the given commit, once, and prints its path. Nodes are upgraded from it.
#
# Its source is in this repository's history. It shares the dependencies that are compiled already; its
# name is another one, so that it takes no other program's place.
set -euo pipefail
cd "$(dirname "$0")/.."

commit=${1:?usage: scripts/released.sh COMMIT [optimized]}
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
    options=(--release --manifest-path crates/strata/Cargo.toml) output=release
    # Benchmarks do not run its simulator, and it is never compiled again.
    options+=(--config=profile.release.{package.strata-sim.opt-level=0,incremental=false})
    if [ $# -lt 2 ]; then
        # Tests need its behaviour, not its speed. Today's profiles reuse today's dependencies.
        options=(--workspace) output=debug
        profiles='/^\[/ { inside = /^\[profile/ }'
        { git show "$commit:Cargo.toml" | awk "$profiles !inside"; awk "$profiles inside && !/^strata/" Cargo.toml; } >"$source/Cargo.toml"
        for crate in $(sed -n 's/^name = "\(strata.*\)"/\1/p' "$source/Cargo.lock"); do
            options+=(--config="profile.dev.package.$crate."{opt-level=0,codegen-units=16})
        done
    fi
    # As today, so that the features of shared dependencies are equal. This only shortens the lock file.
    sed -i 's/^tikv-client = \("[0-9.]*"\)/tikv-client = { version = \1, default-features = false }/' "$source/tests/Cargo.toml"
    (cd "$source" && cargo build "${options[@]}" --bin strata-released) >&2
    # Moved, so that a build that was cut off leaves no half of a program.
    cp "$CARGO_TARGET_DIR/$output/strata-released" "$program.new"
    mv "$program.new" "$program"
fi
echo "$program"
