#!/usr/bin/env bash
# Runs the unmodified integration tests of the crate tikv-client against a new three-node cluster.
# Cargo fetches the crate, which is then built in the cache with its own lock file.
#
#   STRATA_BIN=PATH [PORT=23890] scripts/test-rust-suite.sh [FILTER]
set -euo pipefail
cd "$(dirname "$0")/.."

strata=${STRATA_BIN:?set STRATA_BIN to the binary to test}
filter=${1:-}
port=${PORT:-23890}
crate=tikv-client-0.4.0
test_count=33
cache=${STRATA_CACHE:-$HOME/.cache/strata}/rust-client-suite

fail() {
    echo "rust suite: $*" >&2
    exit 1
}

# The process tests depend on the same version.
cargo fetch --locked --quiet
archives=("${CARGO_HOME:-$HOME/.cargo}"/registry/cache/*/"$crate.crate")
mkdir -p "$cache"
tar -xzf "${archives[0]}" -C "$cache"
# The suite would otherwise compile OpenSSL.
if pkg-config --exists openssl 2>/dev/null; then export OPENSSL_NO_VENDOR=1; fi
binaries=$(CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 cargo test --locked --quiet --no-run \
    --manifest-path "$cache/$crate/Cargo.toml" --target-dir "$cache/target" --features integration-tests \
    --test integration_tests --test failpoint_tests --message-format json-render-diagnostics 2>"$cache/build.log" |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p' | sort) || fail "$(cat "$cache/build.log")"

scratch=$(mktemp -d)
"$strata" up --port "$port" --data-dir "$scratch/data" >"$scratch/up.log" 2>&1 &
cluster=$!
finish() {
    local code=$?
    kill "$cluster" 2>/dev/null || true
    wait "$cluster" || true
    if [ "$code" = 0 ]; then rm -rf "$scratch"; else echo "rust suite: the logs are in $scratch" >&2; fi
}
trap finish EXIT
# The suite deletes all keys, so it must not reach another cluster that already has the port.
deadline=$((SECONDS + 120))
until grep -qs "cluster ready" "$scratch/up.log"; do
    if ! kill -0 "$cluster" 2>/dev/null || ((SECONDS > deadline)); then fail "$(cat "$scratch/up.log")"; fi
    sleep 0.2
done
export STRATA_ENDPOINTS=127.0.0.1:$port PD_ADDRS=127.0.0.1:$port MULTI_REGION=1 RUST_BACKTRACE=0

# The suite expects 40 regions over four-byte transactional keys of the default keyspace.
for step in {1..40}; do
    boundary=$(printf '78000000%08xff0000000000000000f7' $((step * 2 ** 32 / 41)))
    # A split keeps the region's ID for the rightmost part.
    : "${region:=$("$strata" region find --hex "$boundary" --format json |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["region_id"])')}"
    "$strata" region split "$region" --hex --key "$boundary" >/dev/null
done

# As in the crate's Makefile: one process for each test, and the transactional tests first.
passed=0 failed=0
for kind in txn_ raw_; do
    while read -r binary; do
        for name in $("$binary" --list "$filter" | sed -n "s/^\($kind.*\): test$/\1/p"); do
            began=$SECONDS
            if timeout 600 "$binary" --exact "$name" </dev/null >"$scratch/$name.log" 2>&1; then
                result=ok passed=$((passed + 1))
            else
                result=FAILED failed=$((failed + 1))
                tail -n 30 "$scratch/$name.log"
            fi
            echo "$name: $result ($((SECONDS - began)) s)"
        done
    done <<<"$binaries"
done
echo "$passed passed, $failed failed"
((failed == 0 && passed > 0)) || exit 1
[ -n "$filter" ] || ((passed == test_count)) || fail "expected $test_count tests"
