#!/usr/bin/env bash
# Fails if a strata binary comes from a test build. Cargo writes both kinds to the same path.
#
#   scripts/check-binary.sh FILE
set -euo pipefail

binary=${1:?usage: scripts/check-binary.sh FILE}
[ -x "$binary" ] || { echo "$binary is missing; run: make build" >&2; exit 1; }
# The symbol of the variable that holds a thread's fault.
if grep -qF strata_planted_faults6faults7PLANTED "$binary"; then
    echo "$binary is a test build with planted faults; build it again while no tests run" >&2
    exit 1
fi
