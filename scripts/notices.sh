#!/usr/bin/env bash
# Prints the license, source and license files of each crate in the binary, which must accompany it.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo tree --locked -p strata -e normal,no-proc-macro --prefix none --format '{p} {l} {r}' |
    sed '/^strata/d; s/ (\*)$//' | sort -u | while read -r name version rest; do
    printf '\n==== %s %s: %s\n\n' "$name" "$version" "$rest"
    # Deep enough for the C libraries that some crates contain.
    find "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$name-${version#v}" -maxdepth 3 -type f \
        \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' \) -print0 | sort -z | xargs -0r cat
done
