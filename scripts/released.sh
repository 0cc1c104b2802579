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
    sed -i 's/^name = "strata"$/name = "strata-released"/' "$source/crates/strata/Cargo.toml"
    export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$cache/target}"
    export ROCKSDB_LIB_DIR="${ROCKSDB_LIB_DIR:-$cache/rocksdb}" ROCKSDB_STATIC=1
    # Tests need its behaviour, not its speed.
    quick=()
    for crate in "$source"/crates/*; do quick+=(--config "profile.release.package.strata-${crate##*/}.opt-level=0"); done
    [ $# -lt 2 ] || quick=()
    (cd "$source" && cargo "${quick[@]}" build --release --locked --workspace --bin strata-released) >&2
    # Moved, so that a build that was cut off leaves no half of a program.
    cp "$CARGO_TARGET_DIR/release/strata-released" "$program.new"
    mv "$program.new" "$program"
fi
echo "$program"
