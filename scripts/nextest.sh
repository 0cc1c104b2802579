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
cargo nextest run --locked --workspace --profile "$profile" --status-level slow "$@" </dev/null

report=target/nextest/$profile/junit.xml
echo "Slowest tests:"
sed -n 's/.*<testcase name="\([^"]*\)".* time="\([0-9]*\).*/  \2 s  \1/p' "$report" | sort -rn | sed -n 1,10p
# One test asks for a missing tool on purpose.
sed -n '/strata-no-such-tool/d; s/.*\(SKIPPED: .*\)/\1/p' "$report" | sort -u
