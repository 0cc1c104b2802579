#!/usr/bin/env bash
# Writes tests/fixtures/COMMIT.tar.gz: the data directory of a killed node of that release, with half of
# its keys flushed and half in its logs. COMMIT.strata is a backup of the same keys, and
# COMMIT-repository.tar.gz a continuous backup, with a base and a log. Run it once for each new release.
# Each half also has a keyspace with a quota and values for blob files, a held lock, a user and a merged
# region. The cluster has a leader zone.
#
#   scripts/make-fixture.sh COMMIT [PORT]
set -euo pipefail
cd "$(dirname "$0")/.."

commit=${1:?usage: scripts/make-fixture.sh COMMIT [PORT]}
export STRATA_ENDPOINTS=127.0.0.1:${2:-23790}
strata=$(scripts/build-old-release.sh "$commit")
fixture=$PWD/tests/fixtures/$commit
scratch=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$scratch"' EXIT
cd "$scratch"

# RocksDB records the host name in its tables, a follower in its repository, and a lock in its owner.
anonymous=(unshare --map-root-user --uts sh -c 'hostname fixture && exec "$@"' sh)

region_of() {
    "$strata" region find "$1" --format json | python3 -c 'import json, sys; print(json.load(sys.stdin)["region_id"])'
}

# Writes keys with the prefix $1, then ends the node with the signal $2.
write() {
    "${anonymous[@]}" "$strata" node --id 1 --addr "$STRATA_ENDPOINTS" --data-dir data --labels zone=east \
        --initial-cluster "1=$STRATA_ENDPOINTS" &
    until "$strata" kv put expiring value --ttl $((100 * 365 * 86400)); do kill -0 $! && sleep 1 || exit; done
    for n in {10..50}; do "$strata" kv put "$1/$n" "value $n"; done
    "$strata" kv delete-range "$1/10" "$1/20"
    "$strata" kv delete "$1/50"
    for api in v1 v2; do
        printf 'put %s old\n' "$1/"{deleted,long,short} | "$strata" txn --api $api
        "$strata" txn --api $api put "$1/long" "$(printf '%01000d' 0)"
        "$strata" txn --api $api put "$1/short" $api
        "$strata" txn --api $api delete "$1/deleted"
    done
    "$strata" keyspace create "$1"
    "$strata" kv put --keyspace "$1" raw "$1"
    "$strata" txn put --keyspace "$1" transactional "$1"
    for command in kv txn; do "$strata" $command put --keyspace "$1" large "$(printf '%08192d' 1)"; done
    # The command kills its holder, which therefore cannot release the lock. That is its guard's parent.
    "${anonymous[@]}" "$strata" lock job --keyspace "$1" --ttl 1h -- \
        sh -c "kill -KILL \$(awk '/^PPid/ { print \$2 }' /proc/\$PPID/status); sleep 60" || [ $? = 137 ]
    "$strata" cluster set leader-zone east
    "$strata" quota set 1GiB --keyspace "$1"
    "$strata" user add "$1"
    "$strata" user grant "$1" --keyspace "$1"
    "$strata" user grant "$1" --prefix "$1/" --read-only
    # With transactions, a boundary must be an encoded key. This one is "m".
    "$strata" region split "$(region_of "$1")" --hex --key 6d00000000000000f8
    "$strata" region merge "$(region_of "$1")"
    "$strata" backup create - >"$fixture.strata"
    "${anonymous[@]}" "$strata" backup follow repository --once
    kill "-$2" $!
    wait $! || true
}
write flushed TERM
write logged KILL
pack() { tar --exclude 'LOG*' --owner 0 --group 0 --numeric-owner --sort name -czf "$2" -C "$1" .; }
pack data "$fixture.tar.gz"
pack repository "$fixture-repository.tar.gz"
