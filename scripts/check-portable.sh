#!/usr/bin/env bash
# Fails if a binary needs more than the oldest system that docs/install.md names, Ubuntu 22.04.
#
#   scripts/check-portable.sh FILE
#
# A binary starts on the machine that built it, so running it there proves nothing. This script reads
# which libraries it needs, which versions of them, and in which directories of its own it searches.
set -euo pipefail
binary=${1:?usage: scripts/check-portable.sh FILE}

# The libraries of that system that a binary may need, and their newest versions of symbols.
libraries='^(lib(c|m)\.so\.6|libgcc_s\.so\.1|ld-linux.*)$'
declare -A newest=([GLIBC]=2.35 [GCC]=12.0.0)

headers=$(LC_ALL=C objdump -p "$binary")
excess=()
while read -r library; do
    [[ $library =~ $libraries ]] || excess+=("$library")
done < <(awk '$1 ~ /^(NEEDED|RPATH|RUNPATH)$/ { print $2 }' <<<"$headers")
while read -r version; do
    limit=${newest[${version%%_*}]:-}
    [ -n "$limit" ] && printf '%s\n' "${version#*_}" "$limit" | sort -CV || excess+=("$version")
done < <(awk '/^Version References/ { listed = 1 } listed && NF == 4 { print $4 }' <<<"$headers")

if [ ${#excess[@]} -gt 0 ]; then
    echo "$binary needs more than Ubuntu 22.04 has: ${excess[*]}" >&2
    echo "Build the files of a release on Debian 12; see docs/install.md#compilers." >&2
    exit 1
fi
