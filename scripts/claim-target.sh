#!/usr/bin/env bash
# Lets this checkout build in a target directory that another checkout used last.
#
#   scripts/claim-target.sh DIR
#
# Cargo compares only modification times. It would take the other checkout's newer output as up to
# date, and would rebuild everything for a new clone. So the sources are marked as changed, except
# that a new clone takes the other checkout's times for the files that are equal.
set -euo pipefail
cd "$(dirname "$0")/.."

record=${1:?usage: scripts/claim-target.sh DIR}/checkout
# Cargo tags only a directory that it has created itself, and refuses to clean any other.
mkdir -p "$1"
[ -e "$1/CACHEDIR.TAG" ] || echo 'Signature: 8a477f597d28d172789f06886806bc55' >"$1/CACHEDIR.TAG"

previous=$(cat "$record" 2>/dev/null || true)
[ ! "$previous" -ef . ] || exit 0

# A checkout that was set up before may have output elsewhere, which older times would make current.
[ ! -e .cargo/config.toml ] || previous=
is_equal() {
    if [ -d "$1" ]; then [ "$(ls "$1")" = "$(ls "$2" 2>/dev/null)" ]; else cmp -s "$1" "$2"; fi
}
find Cargo.toml crates proto tests ! -type l -print0 | while IFS= read -r -d '' path; do
    if [ -d "$previous" ] && is_equal "$path" "$previous/$path"; then
        touch -r "$previous/$path" "$path"
    else
        touch "$path"
    fi
done
# For a file of another package, Cargo has recorded the path in the other checkout.
{ grep -rlZE --include='*.rs' '(include_(str|bytes)!|#\[path).*"\.\./\.\./' crates proto tests || true; } | xargs -0r touch
pwd -P >"$record"
