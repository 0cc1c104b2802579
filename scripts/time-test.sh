#!/usr/bin/env bash
# Runs one test for scripts/nextest.sh, and appends its CPU time and elapsed time to $TEST_TIMES.
# The CPU time includes the processes that the test has waited for, such as its nodes.
#
#   scripts/time-test.sh BINARY --exact NAME [ARGUMENT...]
[ "${2:-}" = --exact ] || exec "$@"
TIMEFORMAT="%U %S %R $CARGO_PKG_NAME $3"
{ time "$@" 2>&3 3>&-; } 3>&2 2>>"$TEST_TIMES"
