#!/usr/bin/env bash
# Fails if the API has a break that the version does not allow, or that the changelog's first entry does not name.
#
#   scripts/check-semver.sh ARGUMENT...    # those of `cargo semver-checks`
set -euo pipefail
cd "$(dirname "$0")/.."

# A step such as 0.8 to 0.9 may break anything, so the tool would compare nothing. Call it a minor one to list the breaks.
report=$(cargo semver-checks "$@" --color never --release-type minor) && exit
echo "$report"
breaks=$(sed -n '/^Failed in:/,/^$/s/^  //p' <<<"$report")
[ -n "$breaks" ] || exit 1
cargo semver-checks "$@"

entry=$(awk '/^## / { entries++ } entries == 1' CHANGELOG.md)
failed=0
while read -r line; do
    # A line has a path, as in `struct a::B, previously in`, or else a bare name, as in `field c of struct B`.
    name=$(sed -E 's/^[^:]*(::\w+)*::(\w+).*/\2/; t; s/^\S+ (\w+).*/\1/' <<<"$line")
    if ! grep -qwF -- "$name" <<<"$entry"; then
        echo "CHANGELOG.md has no upgrade step for $name: $line" >&2
        failed=1
    fi
done <<<"$breaks"
exit $failed
