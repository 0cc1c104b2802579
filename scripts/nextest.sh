#!/usr/bin/env bash
# Runs cargo-nextest with a profile of .config/nextest.toml, then lists the slowest and the skipped tests.
#
#   scripts/nextest.sh PROFILE [ARGUMENT...]
set -euo pipefail
cd "$(dirname "$0")/.."

profile=${1:?usage: scripts/nextest.sh PROFILE [ARGUMENT...]}
shift
scripts/test-tools.sh nextest
# Tests of clusters wait more than they compute.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) + 2))}
reports=target/nextest/$profile
mkdir -p "$reports"
TEST_TIMES=$(mktemp "$PWD/$reports/times-XXXXXX")
export TEST_TIMES
trap 'mv "$TEST_TIMES" "$reports/times"' EXIT
failed=0
cargo nextest run --locked --workspace --profile "$profile" --status-level slow \
    --config "target.'cfg(unix)'.runner = ['$PWD/scripts/time-test.sh']" "$@" </dev/null || failed=$?
[ -s "$TEST_TIMES" ] || exit $failed

# Times depend on the machine, so they never fail a run. Bash writes them with the locale's decimal sign.
export LC_ALL=C
tr , . <"$TEST_TIMES" | awk 'NF == 5 { print $1 + $2, $3, $4, $5 }' | sort -rn | awk -v listed=10 -v limit=20 '
    NR == 1 { printf "The %d slowest tests, and any above %d CPU-seconds:\n  CPU s  elapsed s\n", listed, limit }
    NR <= listed || $1 > limit { printf "%7.1f %10.1f  %s %s\n", $1, $2, $3, $4 }
    { total += $1 }
    END { printf "%d tests took %.1f CPU-minutes.\n", NR, total / 60 }'
echo "User, system and elapsed seconds of each test: $reports/times"
# One test asks for a missing tool on purpose.
sed -n '/strata-no-such-tool/d; s/.*\(SKIPPED: .*\)/\1/p' "$reports/junit.xml" | sort -u
exit $failed
